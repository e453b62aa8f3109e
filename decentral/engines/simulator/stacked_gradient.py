"""Computes the gradients of all simulated workers, in passes that fit the processor's caches."""

import functools
import logging
import math
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from itertools import starmap
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor

from decentral.engines.simulator.collated_batches import form_of
from decentral.engines.simulator.fast.background_passes import BackgroundPasses
from decentral.engines.simulator.fast.cuda_graph import CudaGraphs
from decentral.engines.simulator.fast.parallel_passes import ParallelPasses, using_threads
from decentral.engines.simulator.fast.recorded_pass import (
    Fixed,
    RecordedPasses,
    code_of,
    global_hooks,
    runs_only_library_code,
)
from decentral.engines.simulator.fast.recurrent_layers import min_workers
from decentral.engines.simulator.kept_activations import KeptActivations
from decentral.engines.simulator.pass_sizes import (
    MAX_REPLAYED_BYTES,
    THREAD_BYTES,
    free_bytes,
    has_convolutions,
    workers_at_once,
)
from decentral.engines.simulator.shared_edit import edit_all
from decentral.engines.simulator.shared_tensors import SharedTensorGuard, constant_variables
from decentral.engines.simulator.stacked_batches import Selection, StackedBatches, in_groups
from decentral.engines.simulator.stacked_pass import StackedPass
from decentral.engines.simulator.stacking_check import (
    Obstacle,
    Watch,
    allows_background_passes,
    find_obstacle,
    obstacle_from_error,
)
from decentral.engines.simulator.worker_modules import Job, WorkerModules
from decentral.tasks import Sampler, Task
from decentral.tasks.data import in_memory, is_collated, least_target, targets
from decentral.tasks.snapshot import Snapshot
from decentral.tasks.weights import nonzero
from decentral.training.measurements import squared_norm
from decentral.training.model.changed_tensors import untrained_tensors
from decentral.training.model.flat_model import FlatModel, Tensors, copy_tensors
from decentral.training.model.gradients import Reduction, gradient_variance
from decentral.training.model.loss_scaling import LossScaling
from decentral.training.model.module_pass import ModulePass, PassResults
from decentral.training.segment import Batches
from decentral.training.step_hooks import Edit
from decentral.utils.generators import seed_torch
from decentral.utils.messages import say, say_once, warn

log = logging.getLogger(__name__)

Mode = Literal["set", "add", "none"]  # what to do with the gradient of a micro-batch
NOTHING_FIXED = Fixed()
# With more passes the GPU is busy even without a CUDA graph, and each pass adds to a graph's
# memory.
MAX_PASSES_OF_A_GRAPH = 64


class StackedGradient:
    """The gradients of all n workers, [n, D]. All workers start from the same model.

    One forward and backward pass computes `chunk` workers with `torch.func.vmap`; see
    `workers_at_once`. A pass has a single worker if the model is large, or under autocast: vmap
    splits a linear layer into a product and a sum, and autocast would round only the product.

    If stacked passes do not match plain modules (see stacking_check.py), each worker gets a
    separate module, and a message gives the reason. interfaces.py describes the attributes.

    `accumulate` is the number of micro-batches per step. With `cuda_graph`, all passes of a
    micro-batch are launched as one CUDA graph, if possible. `modules` are the per-worker modules of
    an earlier gradient of the same model. `Reduction` describes the clipping and `mean_over`.
    `has_own_step` says that a method or a schedule of the user runs between the passes.

    In the methods, `mode` says whether to "set" or "add" the gradients to `value`; "none" skips
    them.
    """

    def __init__(
        self,
        model: FlatModel,
        task: Task,
        sampler: Sampler,
        n: int,
        clip_norm: float | None = None,
        accumulate: int = 1,
        autocast: str | None = None,
        cuda_graph: bool = False,
        modules: WorkerModules | None = None,
        clip_before_average: bool = False,
        mean_over: str = "batches",
        has_own_step: bool = False,
    ):
        self._model = model
        self._task = task
        self._autocast = autocast
        self.batches = Batches(accumulate)
        self.measures = False
        self.variance: Tensor | None = None
        self._squared_norms = torch.zeros(n, dtype=torch.float64, device=model.device)
        self.parameters = model.x.repeat(n, 1)
        self.reduction = Reduction(self.parameters, clip_norm, clip_before_average, mean_over)
        self.scaling = LossScaling(self.parameters) if autocast == "float16" else None
        self.layout = model.parameters
        self.buffers = model.b.repeat(n, 1)
        self.value = torch.zeros_like(self.parameters)
        self._parameters = model.parameters.views(self.parameters)
        self._gradients = tuple(model.parameters.views(self.value).values())
        self.counters = {
            name: counter.expand(n, *counter.shape).clone()
            for name, counter in model.counters().items()
        }
        self.buffers_by_name = model.buffers.views(self.buffers) | self.counters
        self._models = *self._parameters.values(), *self.buffers_by_name.values()
        self._fixed: dict[tuple[int, int, Mode], Fixed] = {}
        self._convolves = has_convolutions(model)
        self._only_library_code = not task.hooks and runs_only_library_code(task, model.module)
        self._is_collated = is_collated(task.train)
        self._checked_forms: set[int] = set()  # hashes of the collated batches that were stacked
        may_record = model.device == "cpu" and not (self._convolves or self._is_collated)
        records = may_record and self._only_library_code
        as_indices = records and in_memory(task.train)
        self._loader = StackedBatches(model, task, sampler, as_indices)
        self._stacked = StackedPass(task, tuple(self.buffers_by_name), autocast)
        self._graphs: CudaGraphs | None = None
        self._parallel: ParallelPasses | None = None
        self._background: BackgroundPasses | None = None
        self._recorded: RecordedPasses | None = None
        self._unused_by_recorded: Sequence[int] = ()  # a replay does not report them
        self._lock = threading.Lock()  # of `reduction`, for parallel passes
        self._check_next_pass = False
        self._count = 0  # the number of micro-batches computed so far
        self._seeds: dict[int, int] = {}  # of the current pass by row, if workers have own draws
        self.modules = modules
        self.chunk = 1  # workers per pass
        untrained = untrained_tensors(model.module, task.loss_for(model.module))
        shared = untrained if modules is None else modules.base
        self._guard = SharedTensorGuard(shared if n > 1 else {})
        self._snapshot_constants()

        def chunk() -> int:
            return workers_at_once(model, n, records) if autocast is None else 1

        if model.takes_vmap is None and task.after_step is not None:
            self._use_modules(Obstacle("after_step needs the model of each worker", has_state=True))
        if model.takes_vmap is None:
            model.free_bytes = free_bytes(model.device)
            first = self._loader.trial_samples(n)
            model.takes_vmap = True
            obstacle = find_obstacle(model, self._stacked, first, chunk)
            if not obstacle and self.scaling is not None:
                obstacle = Obstacle("float16 needs a loss scale for each worker")
            if not obstacle and not self._gains(chunk()):
                reason = "stacking would not make this model faster"
                obstacle = Obstacle(reason, has_state=bool(model.kept_activations))
            if obstacle:
                model.has_background_passes = allows_background_passes(model, self._stacked, first)
                self._use_modules(obstacle)
            elif autocast is not None:
                say_once("autocast rounds differently under vmap, so workers run one by one")
        if self.modules is not None:
            return
        self._stacked = replace(self._stacked, counts_targets=mean_over == "targets")
        self._kept = KeptActivations(model, task, model.kept_activations)
        self.chunk = chunk()
        log.info(
            "%d of %d workers at once: each keeps %.3g MB", self.chunk, n, model.pass_bytes / 1e6
        )
        # A graph would keep the first step's attributes, and takes only tensors.
        cuda_graph = cuda_graph and not task.hooks and not self._is_collated
        if cuda_graph and n <= MAX_PASSES_OF_A_GRAPH * self.chunk and model.device != "cpu":
            self._graphs = CudaGraphs(model.module, task.loss)
        # A user's code between the passes could change what a user's model reads.
        may_record &= not (task.hooks or has_own_step) and in_memory(task.train)
        is_small = self.chunk * model.pass_bytes <= MAX_REPLAYED_BYTES
        if self.chunk > 1 and (records or (may_record and is_small)) and not model.has_own_draws:
            self._recorded = RecordedPasses(code_of(task, model.module))

    @property
    def loader(self) -> StackedBatches:
        return self._loader

    @property
    def sampler(self) -> Sampler:
        return self._loader.sampler

    def _gains(self, chunk: int) -> bool:
        """Return whether passes of `chunk` workers are faster than a module for each worker.

        Convolutions on a CPU gain only through `ParallelPasses`, which supports neither collated
        batches nor kept activations.
        """
        model = self._model
        if model.recurrent and chunk < min_workers(model.module):
            return False
        if self._is_collated or model.kept_activations:
            return chunk > 1 and not (self._convolves and model.device == "cpu")
        return True

    @contextmanager
    def segment(self) -> Iterator[None]:
        """Enclose the steps between two calls of the user's callbacks.

        Raises:
            RunError: If the steps change an untrained tensor that the workers share.
        """
        self._begin_segment()
        with self._guard.watching():
            yield

    def edit(self, function: Edit) -> None:
        """Call `function` with each worker's model, or once for all, and keep its changes."""
        if self.modules is None:
            with self._guard.allowing():
                if edit_all(self._shared_module, self.buffers_by_name, function):
                    self._check_next_pass = True  # it may have switched on other code
                    return
            self._use_modules(Obstacle("before_step uses values in which workers differ", True))
        assert self.modules is not None
        for row, worker in enumerate(self.sampler.workers):
            self.modules.edit(worker, [tensor[row] for tensor in self._models], function)

    @functools.cached_property
    def _shared_module(self) -> ModulePass:
        return ModulePass(self._model, self._task)

    def _begin_segment(self) -> None:
        """Prepare for the next steps, in case a callback has added a global hook.

        Recorded passes and CUDA graphs are discarded if the targets or global hooks changed.
        If the model or loss is user code, the next pass verifies that it still works under vmap.
        """
        if self.modules is not None:
            return
        if self._constants.changes():
            self._discard_recordings()
        self._check_next_pass = not self._only_library_code

    def _discard_recordings(self) -> None:
        self._snapshot_constants()
        self._only_library_code &= runs_only_library_code(self._task, self._model.module)
        if self._recorded is not None:
            self._recorded = RecordedPasses(code_of(self._task, self._model.module))
        self._graphs = self._graphs and CudaGraphs(self._model.module, self._task.loss)

    def model_of(self, row: int) -> FlatModel:
        """Return the model with the integer buffers and Python attributes of the worker in `row`.

        The result is valid until the next call or pass.
        """
        model = self._model
        if self.modules is not None:
            model = self.modules.model_of(self.sampler.workers[row])
        for name, counter in self.counters.items():
            if name not in model.caches:
                model.module.get_buffer(name).copy_(counter[row])
        return model

    @property
    def is_uniform(self) -> bool:
        """Whether all workers share one module and have equal integer buffers."""
        alike = (bool((counter == counter[:1]).all()) for counter in self.counters.values())
        return self.modules is None and all(alike)

    def _snapshot_constants(self) -> None:
        """Snapshot the targets and global hooks, to detect when recordings become stale."""
        train = self._task.train
        self._constants = Snapshot(targets=targets(train), hooks=global_hooks())
        if self._loader.as_indices:
            self._stacked = replace(self._stacked, least_target=least_target(train))

    def separate_modules(self) -> WorkerModules:
        """Give each worker its own module, to load tensors in which they differ."""
        if self.modules is None:
            self._use_modules(Obstacle("training has changed the state of the model", True))
        assert self.modules is not None
        return self.modules

    def changed_tensors(self, row: int) -> dict[str, Tensor]:
        """Return the tensors that the worker in `row` has changed. Stacked workers have none."""
        if self.modules is None:
            return {}
        return self.modules.changed_tensors(self.sampler.workers[row])

    def load_changed_tensors(self, row: int, tensors: Mapping[str, Tensor]) -> None:
        """Load the result of `changed_tensors` into the worker in `row`."""
        if tensors:
            self.separate_modules().load_tensors(self.sampler.workers[row], tensors)

    def _use_modules(self, obstacle: Obstacle) -> None:
        """Stop using vmap, and give each worker its own module. Log `obstacle` as the reason."""
        tell = warn if obstacle.needs_action else say_once
        tell(f"workers run one by one, each with its own module: {obstacle.reason}")
        self._model.takes_vmap = self._check_next_pass = False
        self.chunk = 1
        self._graphs = self._parallel = self._recorded = None
        counts_targets = self.reduction.targets is not None
        workers = len(self.parameters)
        self.modules = WorkerModules(
            self._model, self._task, self._autocast, workers, obstacle.has_state, counts_targets
        )
        if workers > 1:
            self._guard.tensors = self.modules.base

    def useful_threads(self, allowed: int) -> int:
        """Return how many CPU threads the gradient computation can use, at most `allowed`.

        The thread count affects the results only if one worker's operations use several threads.
        """
        if self.modules is not None:
            return allowed
        n = len(self.parameters)
        workers = n if self._convolves else workers_at_once(self._model, n)
        threads = min(allowed, max(1, round(workers * self._model.pass_bytes / THREAD_BYTES)))
        return (
            max(self._max_parallel_passes(threads), self._max_threads_per_pass(threads))
            if self._convolves
            else threads
        )

    def use_threads(self, threads: int) -> int:
        """Decide how to use `threads` CPU threads, and create a thread pool if that helps.

        Workers with their own modules may leave their backward passes to a pool. For a stacked
        convolutional model, chunks run in parallel, unless a single chunk can use more threads.

        Returns:
            The number of torch threads during steps: 1 for parallel chunks, otherwise `threads`.
        """
        if self._model.has_background_passes:
            self._background = BackgroundPasses(threads)
        parallel = self._max_parallel_passes(threads)
        if parallel == 1 or parallel < self._max_threads_per_pass(threads):
            return threads
        code = code_of(self._task, self._model.module)
        self._parallel = ParallelPasses(self._model, parallel, code)
        # The rest of a step is short, and threads slow it down if another program needs a core.
        return 1

    def _max_parallel_passes(self, threads: int) -> int:
        if self._model.device != "cpu" or not self._convolves or self.modules is not None:
            return 1
        if self._task.hooks:  # they would not reach the threads' copies of the model
            return 1
        return min(threads, math.ceil(len(self.parameters) / self.chunk))

    def _max_threads_per_pass(self, threads: int) -> int:
        """Return the maximum number of threads, up to `threads`, for one pass with convolutions.

        The number must divide the workers of the pass. Otherwise torch would sum the gradients in a
        different order.
        """
        return next(t for t in range(threads, 0, -1) if self.chunk % t == 0)

    def __call__(self, step: int) -> Tensor:
        """Compute all workers' gradients at `step` into `self.value`. Return the losses, [n]."""
        self.parameters.grad = self.value
        if self.measures:
            self._squared_norms.zero_()
        self.reduction.clear_loss_parts()
        losses = [self._pass(self._everyone(micro), mode) for micro, mode in self._micros(step)]
        if self.scaling is not None:
            self.scaling.unscale_(self.value, self._model.sum_shards)
        if self.measures:
            self.variance = gradient_variance(self._squared_norms, self.value, len(losses))
        self.reduction.finish_(self.value, len(losses))
        return self.reduction.mean_loss(losses)

    def for_workers(self, rows: Sequence[int], steps: Sequence[int]) -> Tensor:
        """Compute the gradients of the workers in `rows` only, each at its step in `steps`.

        Only these rows of `value` change. Returns the losses of these workers, [k].
        """
        self.reduction.clear_loss_parts(rows)
        per_micro = zip(*(self._micros(step) for step in steps), strict=True)
        losses = [
            self._pass(Selection(rows, [micro for micro, _ in micros]), micros[0][1])
            for micros in per_micro
        ]
        gradient = self.value[rows]
        self.reduction.finish_(gradient, len(losses))
        self.value[rows] = gradient
        return self.reduction.mean_loss(losses)

    def losses(self, step: int) -> Tensor:
        """Return each worker's loss on its batches of `step`, [n], without computing gradients."""
        self.reduction.clear_loss_parts()
        losses = [self._pass(self._everyone(micro), "none") for micro, _ in self._micros(step)]
        if self.reduction.targets is not None:
            self.reduction.targets.copy_(torch.stack(losses)[..., 1].sum(0))
        return self.reduction.mean_loss(losses)

    def _everyone(self, micro: int) -> Selection:
        return Selection.everyone(len(self.sampler.workers), micro)

    def _micros(self, step: int) -> list[tuple[int, Mode]]:
        """List `(micro-batch number, mode)` for `step`: "set" for the first, then "add"."""
        micros = self.batches.of(step)
        return [(micro, "set" if micro == micros.start else "add") for micro in micros]

    def _pass(self, selection: Selection, mode: Mode) -> Tensor:
        """Run the forward and backward pass of one micro-batch, and return each worker's loss."""
        self._count += 1
        if self._count.bit_count() > 1 or len(self.parameters) == 1:
            return self._pass_of_any_sizes(selection, mode)
        with constant_variables(code_of(self._task, self._model.module)):  # at passes 1, 2, 4, ...
            return self._pass_of_any_sizes(selection, mode)

    def _pass_of_any_sizes(self, selection: Selection, mode: Mode) -> Tensor:
        if self._is_collated and self.modules is not None:
            return self._module_passes(self.modules, None, selection, mode)
        sampler = self.sampler
        rows, micros, is_everyone = selection
        if not sampler.is_uneven or (is_everyone and len({*sampler.sizes_at(micros[0])}) == 1):
            return self._pass_of_one_size(selection, mode)
        # A loss is a mean over its batch, so batches cannot be padded. Stack those of equal size.
        sizes = [sampler.sizes_at(micro)[row] for micro, row in zip(micros, rows, strict=True)]
        return in_groups(sizes, lambda places: self._pass_of_one_size(selection.at(places), mode))

    def _pass_of_one_size(self, selection: Selection, mode: Mode) -> Tensor:
        """Load and compute a micro-batch for workers with equal batch sizes; return losses."""
        batch = self._loader.load(selection)
        if not self._is_collated or self.modules is not None:
            return self._pass_of_batch(batch, selection, mode)
        nests: Any = batch[0]
        forms = [*map(form_of, nests)]

        def compute(places: list[int]) -> Tensor:
            form = hash((forms[places[0]], len(places) > 1))  # a single worker needs no vmap
            if form not in self._checked_forms and not self._only_library_code:
                self._checked_forms.add(form)
                self._check_next_pass = self.modules is None  # other shapes may reach other code
            if len(places) == len(nests):
                return self._pass_of_batch(batch, selection, mode)
            own: Any = ([nests[place] for place in places],)
            return self._pass_of_batch(own, selection.at(places), mode)

        return in_groups(forms, compute)

    def _pass_of_batch(self, batch: Tensors, selection: Selection, mode: Mode) -> Tensor:
        """Compute a `batch` whose workers have equal shapes, and return their losses."""
        if self._check_next_pass:
            losses = self._checked_passes(batch, selection, mode)
            if losses is not None:
                return losses
        if self.modules is None:
            return self._stacked_passes(batch, selection, mode)
        return self._module_passes(self.modules, self._loader.samples(batch), selection, mode)

    def _checked_passes(self, batch: Tensors, selection: Selection, mode: Mode) -> Tensor | None:
        """Compute `batch` with vmap, and verify that vmap is still valid for the model.

        Return the losses if it is. If the pass raises an error or has Python side effects, undo it,
        switch to per-worker modules, and return None.
        """
        changing = self.buffers, self._squared_norms, *self.counters.values()
        changing += () if self.reduction.targets is None else (self.reduction.targets,)
        if mode == "add" and selection.is_everyone:
            changing += (self.value,)
        elif mode == "add":
            changing += tuple(self.value[row] for row in selection.rows)
        before = [tensor.clone() for tensor in changing]
        loss_parts = {name: sums.clone() for name, sums in self.reduction.loss_parts.items()}
        watch = Watch(self._shared_module, self._task, self.sampler.seed(max(selection.micros)))
        losses = failure = None
        if self._is_collated or self._model.kept_activations or self._model.recurrent:
            self._stacked.randomness = "error"  # these workers must draw what they draw on Ray
        try:
            losses = self._stacked_passes(batch, selection, mode)
        except Exception as error:  # an error of the model itself recurs with plain modules
            failure = obstacle_from_error(error)
        self._stacked.randomness = "different"
        self._check_next_pass = False
        if obstacle := watch.obstacle() or failure:
            copy_tensors(before, changing)
            self.reduction.loss_parts = loss_parts
            self._use_modules(obstacle)
            return None
        return losses

    def _module_passes(
        self, modules: WorkerModules, batch: Tensors | None, selection: Selection, mode: Mode
    ) -> Tensor:
        """Compute one worker at a time, each on its own module, and return the losses.

        Without a `batch`, each worker's is read just before its pass.
        """
        rows = selection.rows

        def job(place: int, row: int) -> Job:
            own = _rows(batch, _one(place)) if batch else self._loader.load(selection.at([place]))
            seed = self.sampler.seed(selection.micros[place], row)
            scale = None if self.scaling is None else self.scaling.scale[row]
            return Job(self.sampler.workers[row], _rows(self._models, _one(row)), own, seed, scale)

        background = self._background if mode != "none" and len(rows) > 1 else None
        passes = modules.passes(starmap(job, enumerate(rows)), mode != "none", background)
        with using_threads(1) if background else nullcontext():
            losses = {k: self._store_results(results, _one(rows[k]), mode) for k, results in passes}
        return torch.cat([losses[place] for place in range(len(rows))])

    def _stacked_passes(self, batch: Tensors, selection: Selection, mode: Mode) -> Tensor:
        """Compute `batch` on the module that all workers share, and return the losses."""
        rows, micros, is_everyone = selection
        self._seeds = {}
        is_alone = self._is_collated and len(rows) == 1  # it draws without vmap, as on Ray
        if self._model.has_own_draws and not is_alone:
            self._seeds = {r: self.sampler.seed(m, r) for m, r in zip(micros, rows, strict=True)}
        has_groups = self.sampler.is_uneven or self._is_collated  # each needs its own seed
        seed_torch(self.sampler.seed(max(micros), rows[0] if has_groups else 0), self._model.device)
        if not is_everyone:
            return self._passes(batch, mode, rows)
        if self._graphs is None:
            return self._passes(batch, mode)
        return self._graphs(lambda b: self._passes(b, mode), batch, (mode, self.measures))

    def _passes(self, batch: Tensors, mode: Mode, rows: Sequence[int] | None = None) -> Tensor:
        """Split `batch` into chunks of workers, compute each chunk, and return all losses.

        If a GPU runs out of memory, the chunk size is halved for the rest of the run.
        """
        count = len(batch[0])
        if self._parallel is not None:
            passes = []
            for start in range(0, count, self.chunk):
                taken = slice(start, start + self.chunk)
                workers = start if rows is None else rows[taken]
                passes.append(functools.partial(self._one_pass, _rows(batch, taken), mode, workers))
            return torch.cat(self._parallel(passes))
        if count <= self.chunk and self._model.device == "cpu":
            return self._one_pass(batch, mode, 0 if rows is None else rows, self._model)
        losses = []
        start = 0
        while start < count:
            taken = slice(start, start + self.chunk)
            workers = start if rows is None else rows[taken]
            try:
                results = self._results(_rows(batch, taken), mode, workers, self._model)
            except torch.cuda.OutOfMemoryError:
                # A failed capture of a CUDA graph is repeated without the graph.
                is_capturing = self._graphs is not None and torch.cuda.is_current_stream_capturing()
                if self.chunk == 1 or is_capturing:
                    raise
                self.chunk //= 2
                say(f"the GPU is out of memory, so passes now have {self.chunk} workers")
                continue
            losses.append(self._store_results(*results))
            start = taken.stop
        return losses[0] if len(losses) == 1 else torch.cat(losses)

    def _one_pass(
        self, batch: Tensors, mode: Mode, workers: int | Sequence[int], model: FlatModel
    ) -> Tensor:
        """Run the forward and backward pass of one chunk of workers, and return their losses."""
        return self._store_results(*self._results(batch, mode, workers, model))

    def _results(
        self, batch: Tensors, mode: Mode, workers: int | Sequence[int], model: FlatModel
    ) -> tuple[PassResults, slice | Sequence[int], Mode, bool]:
        """Run the pass of one chunk, and return the arguments for `_store_results`.

        `workers` holds their indices, or the first index of a consecutive chunk. `model` is the
        current thread's copy.
        """
        if isinstance(workers, int):
            where, others = slice(workers, workers + self.chunk), batch
            fixed = self._fixed_of(where, mode)
            workers = range(workers, workers + len(batch[0]))
        else:
            where, others = workers, (*_rows(self._models, workers), *batch)
            fixed = NOTHING_FIXED
        unused, parts = self._unused_by_recorded, {}
        seeds = [self._seeds[row] for row in workers] if self._seeds else ()

        def compute(*tensors: Tensor) -> Tensors:
            nonlocal unused, parts
            results, unused, parts = self._compute(model, mode != "none", seeds, tensors)
            return results

        if self._recorded is None or mode == "none":
            tensors = fixed.call(compute, others)
        else:
            tensors = self._recorded(compute, fixed, others, may_replay=not self._check_next_pass)
            self._unused_by_recorded = unused
            # A replay omits the loss parts. A user's unused parameters may depend on the shapes.
            if parts or (unused and not self._only_library_code):
                self._recorded.stop()
        return PassResults(tensors, unused, parts), where, mode, bool(fixed.places)

    def _store_results(
        self,
        results: PassResults,
        where: slice | Sequence[int],
        mode: Mode,
        has_gradients: bool = False,
    ) -> Tensor:
        """Store a pass's buffers and gradients for the workers in `where`; return the losses.

        `has_gradients` means that the pass has already set the gradients.
        """
        loss, first = results.tensors[0], 1 + len(self.buffers_by_name)
        after, parts = results.tensors[1:first], results.tensors[first:]
        if results.loss_parts:
            self.reduction.add_loss_parts(results.loss_parts, loss, where)
        if mode != "none" and (results.unused or self.reduction.unused is not None):
            self._store_unused(results.unused, where, mode)
        targets = self.reduction.targets
        if targets is not None and mode != "none":
            targets[where] = loss[:, 1] if mode == "set" else targets[where] + loss[:, 1]
        if targets is not None and mode == "add":
            share = (loss[:, 1] / nonzero(targets[where])).to(self.value.dtype)
            for view, part in zip(self._gradients, parts, strict=True):
                view[where] = view[where].lerp(part, share.view(-1, *[1] * (part.dim() - 1)))
        elif mode != "none" and not has_gradients:
            for view, part in zip(self._gradients, parts, strict=True):
                view[where] = part if mode == "set" else view[where] + part
        if self.measures:
            for part in parts:
                self._squared_norms[where] += squared_norm(part.reshape(len(part), -1))
        for view, buffer in zip(self.buffers_by_name.values(), after, strict=True):
            view[where] = buffer
        return loss.clone()

    def _store_unused(
        self, indices: Sequence[int], where: slice | Sequence[int], mode: Mode
    ) -> None:
        """Mark the parameters that no micro-batch has used so far, for the workers in `where`."""
        flags = np.zeros(len(self._gradients), dtype=bool)
        flags[[*indices]] = True
        with self._lock:
            if self.reduction.unused is None:
                self.reduction.unused = np.zeros((len(self.parameters), len(flags)), dtype=bool)
        unused = self.reduction.unused
        unused[where] = flags if mode == "set" else unused[where] & flags

    def _fixed_of(self, where: slice, mode: Mode) -> Fixed:
        """Return cached views of the parameters and buffers of the workers in `where`.

        If `mode` is "set", the result also holds views of their gradients, as output tensors.
        """
        key = where.start, where.stop, mode
        if key not in self._fixed:
            places = _rows(self._gradients, where) if mode == "set" else ()
            self._fixed[key] = Fixed(_rows(self._models, where), places)
        return self._fixed[key]

    def _compute(
        self, model: FlatModel, differentiates: bool, seeds: Sequence[int], tensors: Tensors
    ) -> PassResults:
        """Run one pass on `tensors`, which are `(*parameters, *buffers, *batch)`.

        The results include gradients only if `differentiates`.
        """
        models, batch = tensors[: len(self._models)], tensors[len(self._models) :]
        vmaps = len(batch[0]) > 1 if self._is_collated else self.chunk > 1
        with self._kept.removing():
            samples = self._loader.samples(batch)
            return self._stacked(model, models, samples, vmaps, differentiates, seeds)


def _rows(tensors: Tensors, where: slice | Sequence[int]) -> Tensors:
    return tuple(tensor[where] for tensor in tensors)


def _one(index: int) -> slice:
    return slice(index, index + 1)
