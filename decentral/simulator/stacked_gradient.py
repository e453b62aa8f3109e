"""The gradients of all workers of the simulator, in as few passes as fit the processor's caches."""

import functools
import logging
import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Literal

import torch
from torch import Tensor

from decentral.simulator.fast.cuda_graph import CudaGraphs
from decentral.simulator.fast.parallel_passes import ParallelPasses
from decentral.simulator.fast.recorded_pass import Fixed, RecordedPasses, global_hooks, is_known
from decentral.simulator.pass_sizes import THREAD_BYTES, has_convolutions, workers_at_once
from decentral.simulator.stacked_pass import StackedPass
from decentral.simulator.stacking_check import Obstacle, Watch, failed, find_obstacle
from decentral.simulator.worker_modules import WorkerModules
from decentral.tasks import FullSampler, Sampler, Task, fetch, read
from decentral.tasks.generators import seed_torch
from decentral.tasks.task import in_memory, least_target, targets
from decentral.training.flat_model import FlatModel, Tensors, copy_tensors
from decentral.training.gradients import average_and_clip, gradient_variance
from decentral.training.measurements import squared_norm
from decentral.training.segment import Batches
from decentral.training.snapshot import Snapshot

log = logging.getLogger(__name__)

Mode = Literal["set", "add", "none"]  # what to do with the gradient of a micro-batch
NOTHING_FIXED = Fixed()
# More passes keep a GPU busy without a CUDA graph, and a graph's memory grows with each.
MAX_PASSES_OF_A_GRAPH = 64


class StackedGradient:
    """The gradients of all n workers, [n, D]. All workers start from the same model.

    One forward and backward pass, by torch.func.vmap, computes `chunk` workers: see
    `workers_at_once`. A pass has a single worker if the model is large, and under autocast: vmap
    splits a linear layer into a product and a sum, and autocast would round the product only.

    If that does not give what plain modules give (stacking_check.py), each worker gets one of
    `modules`, and a warning says why.

    Args:
        cuda_graph: launch all passes of a micro-batch as one CUDA graph, if the model permits it.
        modules: those of an earlier gradient of the same model, if it had any.

    See interfaces.py for the attributes, and gradients.py for the other options.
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
    ):
        self._model, self._task, self.sampler = model, task, sampler
        self._clip_norm, self._autocast = clip_norm, autocast
        self._sizes: list[int] | None = None  # the batch size of each worker, if they differ
        if isinstance(sampler, FullSampler) and len(set(sampler.sizes)) > 1:
            self._sizes = sampler.sizes
        self.batches, self.measures = Batches(accumulate), False
        self.variance: Tensor | None = None
        self._square = torch.zeros(n, dtype=torch.float64, device=model.device)
        self.parameters = model.x.repeat(n, 1)
        self.layout = model.parameters
        self.buffers = model.b.repeat(n, 1)
        self.value = torch.zeros_like(self.parameters)
        self._parameters = model.parameters.views(self.parameters)
        self._gradients = tuple(model.parameters.views(self.value).values())
        self.counters = {
            name: counter.expand(n, *counter.shape).clone()
            for name, counter in model.counters().items()
        }
        self._buffers = model.buffers.views(self.buffers) | self.counters
        self._models = *self._parameters.values(), *self._buffers.values()
        self._fixed: dict[tuple[int, int, Mode], Fixed] = {}
        self._convolves = has_convolutions(model)
        self._is_known = is_known(task, model.module)
        records = model.device == "cpu" and not self._convolves and self._is_known
        # If the data is in memory, a recorded pass gets indices, and reads the samples itself.
        self._passes_read = records and in_memory(task.train)
        self._stacked = StackedPass(task, tuple(self._buffers), autocast)
        self._graphs: CudaGraphs | None = None
        self._parallel: ParallelPasses | None = None
        self._recorded: RecordedPasses | None = None
        self._watches = False  # whether to watch the next pass
        self.modules, self.chunk = modules, 1  # `chunk`: workers in one pass
        self._note_options()

        def chunk() -> int:
            return workers_at_once(model, n, records) if autocast is None else 1

        if model.takes_vmap is None:
            first = tuple(tensor[:2] for tensor in self._samples(self._batch(0)))
            model.takes_vmap = True
            if obstacle := find_obstacle(model, self._stacked, first, chunk):
                self._use_modules(obstacle)
            elif autocast is not None:
                log.warning("autocast rounds otherwise under vmap, so workers run one by one")
        if self.modules is not None:
            return
        self.chunk = chunk()
        log.info(
            "%d of %d workers at once: each keeps %.3g MB", self.chunk, n, model.pass_bytes / 1e6
        )
        if cuda_graph and n <= MAX_PASSES_OF_A_GRAPH * self.chunk and model.device != "cpu":
            self._graphs = CudaGraphs(model.module)
        if records and self.chunk > 1:
            self._recorded = RecordedPasses()

    def begin_segment(self) -> None:
        """Call this when the user's code may have run since the last step, as a callback does.

        If the loss or the targets have changed, what was recorded is dropped. The next pass of a
        user's model or loss is watched, because it may now do what cannot be stacked.
        """
        if self.modules is not None:
            return
        if self._options.changes():
            self._note_options()
            self._is_known &= is_known(self._task, self._model.module)
            self._recorded = RecordedPasses() if self._recorded and self._is_known else None
            self._graphs = self._graphs and CudaGraphs(self._model.module)
        self._watches = not self._is_known

    def model_of(self, row: int) -> FlatModel:
        """The model with the integer buffers and the Python attributes of one worker.

        It is valid until the next call or pass.
        """
        model = self._model
        if self.modules is not None:
            model = self.modules.model_of(self.sampler.workers[row])
        for name, own in self.counters.items():
            if name not in model.reshaped:
                model.module.get_buffer(name).copy_(own[row])
        return model

    @property
    def is_uniform(self) -> bool:
        """Whether `model_of` is the same for all workers."""
        alike = (bool((counter == counter[:1]).all()) for counter in self.counters.values())
        return self.modules is None and all(alike)

    def _note_options(self) -> None:
        """Remember what a recorded pass takes for constant."""
        train = self._task.train
        self._options = Snapshot(loss=self._task.loss, targets=targets(train), hooks=global_hooks())
        if self._passes_read:
            self._stacked = replace(self._stacked, least_target=least_target(train))

    def _use_modules(self, obstacle: Obstacle) -> None:
        """Give each worker a module of its own from now on."""
        told = ". Checkpoints have only parameters and buffers" if obstacle.has_state else ""
        log.warning("workers run one by one, each with its own module: %s%s", obstacle.reason, told)
        self._model.takes_vmap, self.chunk = False, 1
        self._graphs = self._parallel = self._recorded = None
        self.modules = WorkerModules(
            self._model, self._task, self._autocast, not obstacle.has_state
        )

    def threads_worth(self, allowed: int) -> int:
        """As many threads as the work is worth, but no more than `allowed`.

        The results do not depend on it, unless a pass has a single worker.
        """
        if not self._model.pass_bytes:  # it is not known of a model that vmap cannot take
            return allowed
        n = len(self.parameters)
        at_once = n if self._convolves else workers_at_once(self._model, n)
        most = min(allowed, max(1, round(at_once * self._model.pass_bytes / THREAD_BYTES)))
        return max(self._side_by_side(most), self._in_a_pass(most)) if self._convolves else most

    def use_threads(self, threads: int) -> int:
        """Run passes with convolutions side by side, if that keeps as many threads busy.

        Returns how many threads torch should use for the rest of a step. Beside such passes it is
        one: the rest is short, but with several threads it takes long if another program needs a
        core.
        """
        own = self._side_by_side(threads)
        if own == 1 or own < self._in_a_pass(threads):
            return threads
        self._parallel = ParallelPasses(self._model, own)
        return 1

    def _side_by_side(self, threads: int) -> int:
        """How many of the threads could each run a pass of their own."""
        if self._model.device != "cpu" or not self._convolves or self.modules is not None:
            return 1
        return min(threads, math.ceil(len(self.parameters) / self.chunk))

    def _in_a_pass(self, threads: int) -> int:
        """How many of the threads can share a pass with convolutions.

        They share its workers evenly. Otherwise torch would add up gradients in another order.
        """
        return next(t for t in range(threads, 0, -1) if self.chunk % t == 0)

    def __call__(self, step: int) -> Tensor:
        self.parameters.grad = self.value
        if self.measures:
            self._square.zero_()
        losses = [self._pass(micro, mode) for micro, mode in self._micros(step)]
        if self.measures:
            self.variance = gradient_variance(self._square, self.value, len(losses))
        return average_and_clip(losses, self.value, self._clip_norm)

    def for_workers(self, rows: Sequence[int], steps: Sequence[int]) -> Tensor:
        """Compute the gradients of the workers `rows` only, each at its own step.

        Changes only their rows of `value`. Returns their losses, [k].
        """
        each = zip(*(self._micros(step) for step in steps), strict=True)
        losses = [self._pass([micro for micro, _ in micros], micros[0][1], rows) for micros in each]
        gradient = self.value[rows]
        loss = average_and_clip(losses, gradient, self._clip_norm)
        self.value[rows] = gradient
        return loss

    def losses(self, step: int) -> Tensor:
        losses = [self._pass(micro, "none") for micro, _ in self._micros(step)]
        return torch.stack(losses).mean(0)

    def _micros(self, step: int) -> list[tuple[int, Mode]]:
        """The micro-batches of a step, each with what to do with its gradient."""
        micros = self.batches.of(step)
        return [(micro, "set" if micro == micros.start else "add") for micro in micros]

    def _pass(
        self, micro: int | Sequence[int], mode: Mode, rows: Sequence[int] | None = None
    ) -> Tensor:
        """Compute one micro-batch of all workers, or one of each worker in `rows`.

        Sets `value` to the gradients, or adds them. Returns the losses, [n] or [k].
        """
        if self._sizes is None:
            return self._pass_of_one_size(micro, mode, rows)
        # A loss is a mean over its batch, so batches cannot be padded. Stack those of equal size.
        rows = range(len(self._sizes)) if rows is None else rows
        micros = [micro] * len(rows) if isinstance(micro, int) else micro
        by_size: dict[int, list[int]] = {}
        for place, row in enumerate(rows):
            by_size.setdefault(self._sizes[row], []).append(place)
        losses: dict[int, Tensor] = {}
        for places in by_size.values():
            own_micros, own_rows = [micros[p] for p in places], [rows[p] for p in places]
            losses.update(
                zip(places, self._pass_of_one_size(own_micros, mode, own_rows), strict=True)
            )
        return torch.stack([losses[place] for place in range(len(rows))])

    def _pass_of_one_size(
        self, micro: int | Sequence[int], mode: Mode, rows: Sequence[int] | None
    ) -> Tensor:
        """Do the work of `_pass` for workers whose batches have the same size."""
        batch = self._batch(micro, rows)
        if self._watches and (losses := self._watched_passes(batch, micro, mode, rows)) is not None:
            return losses
        if self.modules is None:
            return self._stacked_passes(batch, micro, mode, rows)
        return self._module_passes(self.modules, self._samples(batch), micro, mode, rows)

    def _watched_passes(
        self, batch: Tensors, micro: int | Sequence[int], mode: Mode, rows: Sequence[int] | None
    ) -> Tensor | None:
        """`_stacked_passes` at the start of a step. If they meet an obstacle, they are undone, and
        the result is None."""
        changing = self.buffers, self._square, *self.counters.values()
        before, watch = [tensor.clone() for tensor in changing], Watch(self._model, self._task)
        self._watches, losses, failure = False, None, None
        try:
            losses = self._stacked_passes(batch, micro, mode, rows)
        except Exception as error:  # one of the model itself comes again with plain modules
            failure = failed(error)
        if obstacle := watch.obstacle() or failure:
            copy_tensors(before, changing)
            self._use_modules(obstacle)
            return None
        return losses

    def _module_passes(
        self,
        modules: WorkerModules,
        batch: Tensors,
        micro: int | Sequence[int],
        mode: Mode,
        rows: Sequence[int] | None,
    ) -> Tensor:
        """Do the work of `_pass` with the workers' own modules, and their own random numbers."""
        losses = []
        for place, row in enumerate(range(len(self.parameters)) if rows is None else rows):
            where = slice(row, row + 1)
            seed = self.sampler.seed(micro if isinstance(micro, int) else micro[place], row)
            own = _rows(self._models, where), _rows(batch, slice(place, place + 1))
            found = modules(self.sampler.workers[row], *own, seed, mode != "none")
            losses.append(self._keep(found, where, mode))
        return torch.cat(losses)

    def _stacked_passes(
        self, batch: Tensors, micro: int | Sequence[int], mode: Mode, rows: Sequence[int] | None
    ) -> Tensor:
        """Do the work of `_pass` with one module for all workers."""
        first = micro if isinstance(micro, int) else max(micro)
        row = 0 if self._sizes is None or rows is None else rows[0]  # a seed for each batch size
        seed_torch(self.sampler.seed(first, row), self._model.device)
        if self._graphs is None or rows is not None:
            return self._passes(batch, mode, rows)
        return self._graphs(lambda b: self._passes(b, mode), batch, (mode, self.measures))

    def _passes(self, batch: Tensors, mode: Mode, rows: Sequence[int] | None = None) -> Tensor:
        """Compute a batch that has been read, `chunk` workers at a time."""
        count = batch[0].shape[0]
        if count <= self.chunk and self._parallel is None:
            return self._one_pass(batch, mode, 0 if rows is None else rows, self._model)
        passes = []
        for start in range(0, count, self.chunk):
            taken = slice(start, start + self.chunk)
            own, workers = _rows(batch, taken), start if rows is None else rows[taken]
            passes.append(functools.partial(self._one_pass, own, mode, workers))
        if self._parallel is not None:
            return torch.cat(self._parallel(passes))
        return torch.cat([each(self._model) for each in passes])

    def _one_pass(
        self, batch: Tensors, mode: Mode, workers: int | Sequence[int], model: FlatModel
    ) -> Tensor:
        """The part of `_passes` for some workers, with a model for this thread.

        workers: their rows, or the first of consecutive rows.
        """
        if isinstance(workers, int):
            where, others = slice(workers, workers + self.chunk), batch
            fixed = self._fixed_of(where, mode)
        else:
            where, others = workers, (*_rows(self._models, workers), *batch)
            fixed = NOTHING_FIXED
        compute = functools.partial(self._compute, model, mode != "none")
        if self._recorded is None or mode == "none":
            found = fixed.call(compute, others)
        else:
            found = self._recorded(compute, fixed, others)
        return self._keep(found, where, "none" if fixed.places else mode)

    def _keep(self, found: Tensors, where: slice | Sequence[int], mode: Mode) -> Tensor:
        """Store the buffers and gradients that a pass has returned, and return its losses."""
        loss, first = found[0], 1 + len(self._buffers)
        after, parts = found[1:first], found[first:]
        if mode != "none":
            for view, part in zip(self._gradients, parts, strict=True):
                view[where] = part if mode == "set" else view[where] + part
        if self.measures:
            for part in parts:
                self._square[where] += squared_norm(part.flatten(1))
        for view, buffer in zip(self._buffers.values(), after, strict=True):
            view[where] = buffer
        return loss.clone()

    def _fixed_of(self, where: slice, mode: Mode) -> Fixed:
        """The models of consecutive workers, and the places of their gradients if these are set."""
        key = where.start, where.stop, mode
        if key not in self._fixed:
            places = _rows(self._gradients, where) if mode == "set" else ()
            self._fixed[key] = Fixed(_rows(self._models, where), places)
        return self._fixed[key]

    def _compute(self, model: FlatModel, differentiates: bool, *tensors: Tensor) -> Tensors:
        """Of parameters, buffers and a batch: the losses, the new buffers, and the gradients."""
        models, batch = tensors[: len(self._models)], tensors[len(self._models) :]
        return self._stacked(model, models, self._samples(batch), self.chunk > 1, differentiates)

    def _batch(
        self, micro: int | Sequence[int], rows: Sequence[int] | None = None
    ) -> tuple[Tensor, ...]:
        def drawn(of: Callable[[int], Tensor]) -> Tensor:
            """What the sampler draws for these workers, one row each."""
            if isinstance(micro, int):
                return of(micro)
            assert rows is not None, "a list of micro-batches comes with a list of workers"
            each = {m: of(m) for m in sorted(set(micro))}
            return torch.stack([each[m][row] for m, row in zip(micro, rows, strict=True)])

        sampler = self.sampler
        indices = drawn(sampler.indices)
        if self._sizes is not None and rows is not None:
            indices = indices[:, : self._sizes[rows[0]]].contiguous()
        if self._passes_read:
            return (indices,)
        seeds = functools.partial(drawn, sampler.sample_seeds)
        return self._model.cast(read(self._task.train, indices, seeds))

    def _samples(self, batch: Tensors) -> Tensors:
        """The samples of what `_batch` has returned."""
        return self._model.cast(fetch(self._task.train, *batch)) if self._passes_read else batch


def _rows(tensors: Tensors, where: slice | Sequence[int]) -> Tensors:
    return tuple(tensor[where] for tensor in tensors)
