"""Computes the gradients of all simulated workers, stacked or each on its own module."""

import functools
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from itertools import starmap
from typing import Any

import torch
from torch import Tensor

from decentral.core.segment import Batches
from decentral.engines.simulator.choice_of_path import (
    Shortcut,
    choose_shortcut,
    first_obstacle,
)
from decentral.engines.simulator.chunked_passes import ChunkedPasses
from decentral.engines.simulator.collated_batches import form_of
from decentral.engines.simulator.fast.background_passes import BackgroundPasses
from decentral.engines.simulator.fast.parallel_passes import using_threads
from decentral.engines.simulator.fast.recorded_pass import (
    code_of,
)
from decentral.engines.simulator.shared_edit import edit_all
from decentral.engines.simulator.shared_tensors import SharedTensorGuard, constant_variables
from decentral.engines.simulator.stacked_batches import Selection, StackedBatches, in_groups
from decentral.engines.simulator.stacked_pass import StackedPass
from decentral.engines.simulator.stacked_workers import Mode, StackedWorkers, rows_of
from decentral.engines.simulator.stacking_check import (
    Obstacle,
)
from decentral.engines.simulator.worker_modules import Job, WorkerModules
from decentral.tasks import Sampler, Task
from decentral.tasks.data import in_memory, is_collated, least_target
from decentral.training.model.changed_tensors import untrained_tensors
from decentral.training.model.flat_model import FlatModel, Tensors
from decentral.training.model.gradients import gradient_variance
from decentral.training.model.loss_scaling import LossScaling
from decentral.training.model.module_pass import ModulePass
from decentral.training.step_hooks import Edit
from decentral.utils.messages import say_once, warn


class StackedGradient:
    """The gradients of all n workers, [n, D]. All workers start from the same model.

    `passes` computes several workers at once on one module. If that does not match plain modules
    (see choice_of_path.py), each worker gets a separate module, and a message gives the reason.
    `Gradient` describes the other attributes.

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
        self._workers = workers = StackedWorkers(
            model, n, clip_norm, clip_before_average, mean_over
        )
        self.parameters = workers.parameters
        self.value = workers.value
        self.buffers = workers.buffers
        self.counters = workers.counters
        self.reduction = workers.reduction
        self.layout = model.parameters
        self.batches = Batches(accumulate)
        self.measures = False
        self.variance: Tensor | None = None
        self.scaling = LossScaling(self.parameters) if autocast == "float16" else None
        self._is_collated = is_collated(task.train)
        self._checked_forms: set[int] = set()  # hashes of the collated batches that were stacked
        self._background: BackgroundPasses | None = None
        self._count = 0  # the number of micro-batches computed so far
        untrained = untrained_tensors(model.module, task.loss_for(model.module))
        shared = untrained if modules is None else modules.base
        self._guard = SharedTensorGuard(shared if n > 1 else {})

        shortcut = choose_shortcut(model, task, cuda_graph, has_own_step)
        as_indices = shortcut is Shortcut.REPLAY and in_memory(task.train)
        self.loader = StackedBatches(model, task, sampler, as_indices)
        stacked = StackedPass(task, tuple(workers.buffers_by_name), autocast)
        if as_indices:
            stacked.least_target = least_target(task.train)
        self.passes: ChunkedPasses | WorkerModules
        if modules is not None:
            self.passes = modules
        elif model.takes_vmap is None and (
            obstacle := first_obstacle(model, stacked, self.loader, n, shortcut)
        ):
            self._use_modules(obstacle)
        else:
            self.passes = ChunkedPasses(model, stacked, self.loader, workers, shortcut)

    @property
    def modules(self) -> WorkerModules | None:
        """The workers' own modules, or None while they are stacked."""
        return self.passes if isinstance(self.passes, WorkerModules) else None

    @property
    def sampler(self) -> Sampler:
        return self.loader.sampler

    @contextmanager
    def segment(self) -> Iterator[None]:
        """Enclose the steps between two calls of the user's callbacks.

        Raises:
            RunError: If the steps change an untrained tensor that the workers share.
        """
        if isinstance(self.passes, ChunkedPasses):
            self.passes.begin_segment()
        with self._guard.watching():
            yield

    def edit(self, function: Edit) -> None:
        """Call `function` with each worker's model, or once for all, and keep its changes."""
        if isinstance(self.passes, ChunkedPasses):
            with self._guard.allowing():
                if edit_all(self._shared_module, self._workers.buffers_by_name, function):
                    self.passes.is_unverified = True  # it may have switched on other code
                    return
        modules = self.separate_modules("before_step uses values in which workers differ")
        for row, worker in enumerate(self.sampler.workers):
            modules.edit(worker, [tensor[row] for tensor in self._workers.models], function)

    @functools.cached_property
    def _shared_module(self) -> ModulePass:
        return ModulePass(self._model, self._task)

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

    def separate_modules(
        self, reason: str = "training has changed the state of the model"
    ) -> WorkerModules:
        """Give each worker its own module, unless it has one, for state in which they differ."""
        if isinstance(self.passes, WorkerModules):
            return self.passes
        return self._use_modules(Obstacle(reason, has_state=True))

    def changed_tensors(self, row: int) -> dict[str, Tensor]:
        """Return the tensors that the worker in `row` has changed. Stacked workers have none."""
        if self.modules is None:
            return {}
        return self.modules.changed_tensors(self.sampler.workers[row])

    def load_changed_tensors(self, row: int, tensors: Mapping[str, Tensor]) -> None:
        """Load the result of `changed_tensors` into the worker in `row`."""
        if tensors:
            self.separate_modules().load_tensors(self.sampler.workers[row], tensors)

    def _use_modules(self, obstacle: Obstacle) -> WorkerModules:
        """Stop using vmap, and give each worker its own module. Log `obstacle` as the reason."""
        tell = warn if obstacle.needs_action else say_once
        tell(f"workers run one by one, each with its own module: {obstacle.reason}")
        self._model.takes_vmap = False
        counts_targets = self.reduction.targets is not None
        workers = len(self.parameters)
        self.passes = WorkerModules(
            self._model, self._task, self._autocast, workers, obstacle.has_state, counts_targets
        )
        if workers > 1:
            self._guard.tensors = self.passes.base
        return self.passes

    def useful_threads(self, allowed: int) -> int:
        """Return how many CPU threads the gradient computation can use, at most `allowed`."""
        if isinstance(self.passes, WorkerModules):
            return allowed
        return self.passes.useful_threads(allowed)

    def use_threads(self, threads: int) -> int:
        """Decide how to use `threads` CPU threads. Return the number of torch threads in a step."""
        if isinstance(self.passes, ChunkedPasses):
            return self.passes.use_threads(threads)
        if self._model.has_background_passes:
            self._background = BackgroundPasses(threads)
        return threads

    def __call__(self, step: int) -> Tensor:
        """Compute all workers' gradients at `step` into `self.value`. Return the losses, [n]."""
        self.parameters.grad = self.value
        self._workers.measures = self.measures
        if self.measures:
            self._workers.squared_norms.zero_()
        self.reduction.clear_loss_parts()
        losses = [self._pass(self._everyone(micro), mode) for micro, mode in self._micros(step)]
        if self.scaling is not None:
            self.scaling.unscale_(self.value, self._model.sum_shards)
        if self.measures:
            self.variance = gradient_variance(self._workers.squared_norms, self.value, len(losses))
        self.reduction.finish_(self.value, len(losses))
        return self.reduction.mean_loss(losses)

    def for_workers(self, rows: Sequence[int], steps: Sequence[int]) -> Tensor:
        """Compute the gradients of the workers in `rows` only, each at its step in `steps`.

        Only these rows of `value` change. Returns the losses of these workers, [k].
        """
        reduction = self.reduction
        reduction.clear_loss_parts(rows)
        per_micro = zip(*(self._micros(step) for step in steps), strict=True)
        losses = [
            self._pass(Selection(rows, [micro for micro, _ in micros]), micros[0][1])
            for micros in per_micro
        ]
        if len(losses) > 1 or reduction.clip_norm is not None or reduction.measures_norm:
            gradient = self.value[rows]
            reduction.finish_(gradient, len(losses))
            self.value[rows] = gradient
            if (square := reduction.square) is not None:
                reduction.square = square.new_zeros(len(self.value))
                reduction.square[rows] = square
        return reduction.mean_loss(losses)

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
        batch = self.loader.load(selection)
        if not self._is_collated or self.modules is not None:
            return self._pass_of_batch(batch, selection, mode)
        nests: Any = batch[0]
        forms = [*map(form_of, nests)]

        def compute(places: list[int]) -> Tensor:
            form = hash((forms[places[0]], len(places) > 1))  # a single worker needs no vmap
            if form not in self._checked_forms and isinstance(self.passes, ChunkedPasses):
                self._checked_forms.add(form)
                # Other shapes may reach other code.
                self.passes.is_unverified |= not self.passes.only_library_code
            if len(places) == len(nests):
                return self._pass_of_batch(batch, selection, mode)
            own: Any = ([nests[place] for place in places],)
            return self._pass_of_batch(own, selection.at(places), mode)

        return in_groups(forms, compute)

    def _pass_of_batch(self, batch: Tensors, selection: Selection, mode: Mode) -> Tensor:
        """Compute a `batch` whose workers have equal shapes, and return their losses."""
        passes = self.passes
        if isinstance(passes, ChunkedPasses):
            if not passes.is_unverified:
                return passes(batch, selection, mode)
            result = passes.verified(batch, selection, mode, self._shared_module)
            if isinstance(result, Tensor):
                return result
            passes = self._use_modules(result)
        return self._module_passes(passes, self.loader.samples(batch), selection, mode)

    def _module_passes(
        self, modules: WorkerModules, batch: Tensors | None, selection: Selection, mode: Mode
    ) -> Tensor:
        """Compute one worker at a time, each on its own module, and return the losses.

        Without a `batch`, each worker's is read just before its pass.
        """
        rows = selection.rows

        def job(place: int, row: int) -> Job:
            own = rows_of(batch, _one(place)) if batch else self.loader.load(selection.at([place]))
            seed = self.sampler.seed(selection.micros[place], row)
            scale = None if self.scaling is None else self.scaling.scale[row]
            return Job(
                self.sampler.workers[row],
                rows_of(self._workers.models, _one(row)),
                own,
                seed,
                scale,
            )

        background = self._background if mode != "none" and len(rows) > 1 else None
        passes = modules.passes(starmap(job, enumerate(rows)), mode != "none", background)
        with using_threads(1) if background else nullcontext():
            losses = {k: self._workers.store(results, _one(rows[k]), mode) for k, results in passes}
        return torch.cat([losses[place] for place in range(len(rows))])


def _one(index: int) -> slice:
    return slice(index, index + 1)
