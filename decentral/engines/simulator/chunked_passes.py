"""Computes stacked workers on the module that they share, in chunks that fit the caches."""

import functools
import logging
import math
from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor

from decentral.engines.simulator.choice_of_path import (
    Shortcut,
    chunk_size,
)
from decentral.engines.simulator.fast.cuda_graph import CudaGraphs
from decentral.engines.simulator.fast.parallel_passes import ParallelPasses
from decentral.engines.simulator.fast.recorded_pass import (
    Fixed,
    RecordedPasses,
    code_of,
    global_hooks,
    runs_only_library_code,
)
from decentral.engines.simulator.kept_activations import KeptActivations
from decentral.engines.simulator.pass_sizes import (
    MAX_REPLAYED_BYTES,
    THREAD_BYTES,
    has_convolutions,
    workers_at_once,
)
from decentral.engines.simulator.stacked_batches import Selection, StackedBatches
from decentral.engines.simulator.stacked_pass import StackedPass
from decentral.engines.simulator.stacked_workers import Mode, StackedWorkers, rows_of
from decentral.engines.simulator.stacking_check import (
    Obstacle,
    Watch,
    obstacle_from_error,
)
from decentral.inspection.snapshot import Snapshot
from decentral.tasks.data import is_collated, least_target, targets
from decentral.training.model.flat_model import FlatModel, Tensors
from decentral.training.model.module_pass import ModulePass, PassResults
from decentral.utils.generators import seed_torch
from decentral.utils.messages import say

log = logging.getLogger(__name__)

NOTHING_FIXED = Fixed()
# With more passes the GPU is busy even without a CUDA graph, and each pass adds to a graph's
# memory.
MAX_PASSES_OF_A_GRAPH = 64


class ChunkedPasses:
    """The passes of `workers`, each of which computes a chunk of them with `torch.func.vmap`.

    Attributes:
        size: The number of workers in a chunk.
        only_library_code: Whether the model and the loss run no code of the user.
        is_unverified: Whether the model may have changed since a pass was last watched for side
            effects. No pass is replayed meanwhile.
    """

    def __init__(
        self,
        model: FlatModel,
        stacked: StackedPass,
        loader: StackedBatches,
        workers: StackedWorkers,
        shortcut: Shortcut,
    ):
        task, n = stacked.task, len(workers.parameters)
        self._model = model
        self._task = task
        self._stacked = replace(stacked, counts_targets=workers.reduction.targets is not None)
        self._loader = loader
        self._workers = workers
        self._shortcut = shortcut
        self._is_collated = is_collated(task.train)
        self._kept = KeptActivations(model, task, model.kept_activations)
        self._fixed: dict[tuple[int, int, Mode], Fixed] = {}
        self._seeds: dict[int, int] = {}  # of the current pass by row, if workers have own draws
        self._unused_by_recorded: Sequence[int] = ()  # a replay does not report them
        self._constants = self._snapshot_constants()
        self.only_library_code = not task.hooks and runs_only_library_code(task, model.module)
        self.is_unverified = False
        self.size = chunk_size(model, n, shortcut, stacked.autocast)
        log.info(
            "%d of %d workers at once: each keeps %.3g MB", self.size, n, model.pass_bytes / 1e6
        )
        self._parallel: ParallelPasses | None = None
        self._graphs: CudaGraphs | None = None
        self._recorded: RecordedPasses | None = None
        if shortcut is Shortcut.CUDA_GRAPH and n <= MAX_PASSES_OF_A_GRAPH * self.size:
            self._graphs = CudaGraphs(model.module, task.loss)
        elif self._gains_from_replay():
            self._recorded = RecordedPasses(code_of(task, model.module))

    def _gains_from_replay(self) -> bool:
        if self.size == 1 or self._model.has_own_draws:
            return False
        if self._shortcut is Shortcut.REPLAY_IF_SMALL:
            return self.size * self._model.pass_bytes <= MAX_REPLAYED_BYTES
        return self._shortcut is Shortcut.REPLAY

    def begin_segment(self) -> None:
        """Discard recorded passes and CUDA graphs if the targets or the global hooks changed."""
        if self._constants.changes():
            task, module = self._task, self._model.module
            self._constants = self._snapshot_constants()
            self.only_library_code &= runs_only_library_code(task, module)
            if self._loader.as_indices:
                self._stacked = replace(self._stacked, least_target=least_target(task.train))
            if self._recorded is not None:
                self._recorded = RecordedPasses(code_of(task, module))
            self._graphs = self._graphs and CudaGraphs(module, task.loss)
        self.is_unverified = not self.only_library_code

    def _snapshot_constants(self) -> Snapshot:
        return Snapshot(targets=targets(self._task.train), hooks=global_hooks())

    def useful_threads(self, allowed: int) -> int:
        """Return how many CPU threads the gradient computation can use, at most `allowed`.

        The thread count affects the results only if one worker's operations use several threads.
        """
        n = len(self._workers.parameters)
        convolves = has_convolutions(self._model)
        workers = n if convolves else workers_at_once(self._model, n)
        threads = min(allowed, max(1, round(workers * self._model.pass_bytes / THREAD_BYTES)))
        if convolves:
            return max(self._max_parallel_passes(threads), self._max_threads_per_pass(threads))
        return threads

    def use_threads(self, threads: int) -> int:
        """Decide how to use `threads` CPU threads, and create a thread pool if that helps.

        With `Shortcut.THREADS`, chunks run in parallel, unless a single chunk can use more threads.

        Returns:
            The number of torch threads during steps: 1 for parallel chunks, otherwise `threads`.
        """
        parallel = self._max_parallel_passes(threads)
        if parallel == 1 or parallel < self._max_threads_per_pass(threads):
            return threads
        code = code_of(self._task, self._model.module)
        self._parallel = ParallelPasses(self._model, parallel, code)
        # The rest of a step is short, and threads slow it down if another program needs a core.
        return 1

    def _max_parallel_passes(self, threads: int) -> int:
        if self._shortcut is not Shortcut.THREADS:
            return 1
        return min(threads, math.ceil(len(self._workers.parameters) / self.size))

    def _max_threads_per_pass(self, threads: int) -> int:
        """Return the maximum number of threads, up to `threads`, for one pass with convolutions.

        The number must divide the workers of the pass. Otherwise torch would sum the gradients in a
        different order.
        """
        return next(t for t in range(threads, 0, -1) if self.size % t == 0)

    def verified(
        self, batch: Tensors, selection: Selection, mode: Mode, module: ModulePass
    ) -> Tensor | Obstacle:
        """Compute `batch`, and verify that vmap is still valid for the shared `module`.

        Return the losses if it is. If the pass raises an error or has Python side effects, undo it,
        and return the obstacle.
        """
        restore = self._workers.save_results(selection, mode)
        watch = Watch(module, self._task, self._loader.sampler.seed(max(selection.micros)))
        if self._is_collated or self._model.kept_activations or self._model.recurrent:
            self._stacked.randomness = "error"  # these workers must draw what they draw on Ray
        try:
            result = self(batch, selection, mode)
        except Exception as error:  # an error of the model itself recurs with plain modules
            result = obstacle_from_error(error)
        self._stacked.randomness = "different"
        self.is_unverified = False
        result = watch.obstacle() or result
        if isinstance(result, Obstacle):
            restore()
        return result

    def __call__(self, batch: Tensors, selection: Selection, mode: Mode) -> Tensor:
        """Compute `batch`, store the results in the workers, and return their losses."""
        rows, micros, is_everyone = selection
        sampler = self._loader.sampler
        self._seeds = {}
        is_alone = self._is_collated and len(rows) == 1  # it draws without vmap, as on Ray
        if self._model.has_own_draws and not is_alone:
            self._seeds = {r: sampler.seed(m, r) for m, r in zip(micros, rows, strict=True)}
        has_groups = sampler.is_uneven or self._is_collated  # each needs its own seed
        seed_torch(sampler.seed(max(micros), rows[0] if has_groups else 0), self._model.device)
        if not is_everyone:
            return self._passes(batch, mode, rows)
        if self._graphs is None:
            return self._passes(batch, mode)
        return self._graphs(lambda b: self._passes(b, mode), batch, (mode, self._workers.measures))

    def _passes(self, batch: Tensors, mode: Mode, rows: Sequence[int] | None = None) -> Tensor:
        """Split `batch` into chunks of workers, compute each chunk, and return all losses.

        If a GPU runs out of memory, the chunk size is halved for the rest of the run.
        """
        count = len(batch[0])
        if self._parallel is not None:
            passes = []
            # A selection of workers is divided evenly too, so that the threads end together.
            size = self.size if rows is None else math.ceil(count / math.ceil(count / self.size))
            for start in range(0, count, size):
                taken = slice(start, start + size)
                workers = start if rows is None else rows[taken]
                passes.append(
                    functools.partial(self._one_pass, rows_of(batch, taken), mode, workers)
                )
            return torch.cat(self._parallel(passes))
        if count <= self.size and self._model.device == "cpu":
            return self._one_pass(batch, mode, 0 if rows is None else rows, self._model)
        losses = []
        start = 0
        while start < count:
            taken = slice(start, start + self.size)
            workers = start if rows is None else rows[taken]
            try:
                results = self._results(rows_of(batch, taken), mode, workers, self._model)
            except torch.cuda.OutOfMemoryError:
                # A failed capture of a CUDA graph is repeated without the graph.
                is_capturing = self._graphs is not None and torch.cuda.is_current_stream_capturing()
                if self.size == 1 or is_capturing:
                    raise
                self.size //= 2
                say(f"the GPU is out of memory, so passes now have {self.size} workers")
                continue
            losses.append(self._workers.store(*results))
            start = taken.stop
        return losses[0] if len(losses) == 1 else torch.cat(losses)

    def _one_pass(
        self, batch: Tensors, mode: Mode, workers: int | Sequence[int], model: FlatModel
    ) -> Tensor:
        """Run the forward and backward pass of one chunk of workers, and return their losses."""
        return self._workers.store(*self._results(batch, mode, workers, model))

    def _results(
        self, batch: Tensors, mode: Mode, workers: int | Sequence[int], model: FlatModel
    ) -> tuple[PassResults, slice | Sequence[int], Mode, bool]:
        """Run the pass of one chunk, and return the arguments for `StackedWorkers.store`.

        `workers` holds their indices, or the first index of a consecutive chunk. `model` is the
        current thread's copy.
        """
        if isinstance(workers, int):
            where, others = slice(workers, workers + self.size), batch
            fixed = self._fixed_of(where, mode)
            workers = range(workers, workers + len(batch[0]))
        else:
            where, others = workers, (*rows_of(self._workers.models, workers), *batch)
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
            tensors = self._recorded(compute, fixed, others, may_replay=not self.is_unverified)
            self._unused_by_recorded = unused
            # A replay omits the loss parts. A user's unused parameters may depend on the shapes.
            if parts or (unused and not self.only_library_code):
                self._recorded.stop()
        return PassResults(tensors, unused, parts), where, mode, bool(fixed.places)

    def _fixed_of(self, where: slice, mode: Mode) -> Fixed:
        """Return cached views of the parameters and buffers of the workers in `where`.

        If `mode` is "set", the result also holds views of their gradients, as output tensors.
        """
        key = where.start, where.stop, mode
        if key not in self._fixed:
            places = rows_of(self._workers.gradients, where) if mode == "set" else ()
            self._fixed[key] = Fixed(rows_of(self._workers.models, where), places)
        return self._fixed[key]

    def _compute(
        self, model: FlatModel, differentiates: bool, seeds: Sequence[int], tensors: Tensors
    ) -> PassResults:
        """Run one pass on `tensors`, which are `(*parameters, *buffers, *batch)`.

        The results include gradients only if `differentiates`.
        """
        models, batch = tensors[: len(self._workers.models)], tensors[len(self._workers.models) :]
        vmaps = len(batch[0]) > 1 if self._is_collated else self.size > 1
        with self._kept.removing():
            samples = self._loader.samples(batch)
            return self._stacked(model, models, samples, vmaps, differentiates, seeds)
