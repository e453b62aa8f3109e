"""The gradients of all workers of the simulator, in as few passes as fit the processor's caches."""

import functools
import logging
import math
import weakref
from collections.abc import Callable, Sequence
from typing import Any, Literal

import torch
from torch import Tensor
from torch.autograd.graph import saved_tensors_hooks
from torch.func import vmap

from decentral.tasks import Sampler, Task, fetch, read
from decentral.tasks.task import in_memory, least_target
from decentral.training.cuda_graph import CudaGraphs
from decentral.training.flat_model import FlatModel
from decentral.training.gradients import (
    average_and_clip,
    gradient_variance,
    lower_precision,
    seed_generators,
)
from decentral.training.measurements import squared_norm
from decentral.training.parallel_passes import ParallelPasses
from decentral.training.pass_sizes import THREAD_BYTES, has_convolutions, workers_at_once
from decentral.training.recorded_pass import Fixed, RecordedPasses, is_known
from decentral.training.recording import Tensors
from decentral.training.segment import Batches
from decentral.training.stacked_layers import StackedLayers

log = logging.getLogger(__name__)

Mode = Literal["set", "add", "none"]  # what to do with the gradient of a micro-batch
NOTHING_FIXED = Fixed()
# More passes keep a GPU busy without a CUDA graph, and a graph's memory grows with each.
MOST_PASSES_OF_A_GRAPH = 64


class StackedGradient:
    """The gradients of all n workers, [n, D]. All workers start from the same model.

    One forward and backward pass, by torch.func.vmap, computes `chunk` workers: see
    `workers_at_once`. Workers run one by one, each with a plain pass,

    - if the model is large,
    - if vmap refuses the model; a warning says so,
    - under autocast: vmap splits a linear layer into a product and a sum, and autocast would round
      the product only, unlike on a worker of a cluster.

    Args:
        cuda_graph: launch all passes of a micro-batch as one CUDA graph, if the model permits it.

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
    ):
        self._model, self._task, self.sampler = model, task, sampler
        self._clip_norm, self._autocast = clip_norm, autocast
        self.batches, self.measures = Batches(accumulate), False
        self.variance: Tensor | None = None
        self._square = torch.zeros(n, dtype=torch.float64, device=model.device)
        self.parameters = model.x.repeat(n, 1)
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
        records = model.device == "cpu" and not self._convolves and is_known(task, model.module)
        # If the data is in memory, a recorded pass gets indices, and reads the samples itself.
        self._passes_read = records and in_memory(task.train)
        self._least_target = least_target(task.train) if self._passes_read else -math.inf
        if model.takes_vmap is None:
            model.takes_vmap = self._takes_vmap()
            if model.takes_vmap and autocast is not None:
                log.warning("autocast rounds otherwise under vmap, so workers run one by one")
        self.chunk = 1  # workers in one pass
        if model.takes_vmap and autocast is None:
            self.chunk = workers_at_once(model, n, records)
            kept_mb = model.pass_bytes / 1e6
            log.info("%d of %d workers at once: each keeps %.3g MB", self.chunk, n, kept_mb)
        few = n <= MOST_PASSES_OF_A_GRAPH * self.chunk
        graphs = cuda_graph and few and model.device != "cpu"
        self._graphs = CudaGraphs(model.module) if graphs else None
        self._parallel: ParallelPasses | None = None
        self._recorded = RecordedPasses() if records and self.chunk > 1 else None

    def threads_worth(self, allowed: int) -> int:
        """As many threads as the work is worth, but no more than `allowed`.

        The results do not depend on it, unless a pass has a single worker.
        """
        most = allowed
        if self._model.pass_bytes:  # without vmap it is not known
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
        if self._model.device != "cpu" or not self._convolves:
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
        batch = self._batch(micro, rows)
        first = micro if isinstance(micro, int) else max(micro)
        seed_generators(self.sampler.seed(first), self._model.device)
        if self._graphs is None or rows is not None:
            return self._passes(batch, mode, rows)
        return self._graphs(lambda b: self._passes(b, mode), batch, (mode, self.measures))

    def _passes(self, batch: Tensors, mode: Mode, rows: Sequence[int] | None = None) -> Tensor:
        """Do the work of `_pass` on a batch that has been read."""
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
            loss, *found = fixed.call(compute, others)
        else:
            loss, *found = self._recorded(compute, fixed, others)
        after, parts = found[: len(self._buffers)], found[len(self._buffers) :]
        if mode != "none" and not fixed.places:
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
        ends = len(self._parameters), len(self._parameters) + len(self._buffers)
        parameters = [
            tensor.detach().requires_grad_(differentiates) for tensor in tensors[: ends[0]]
        ]
        # A copy, because under vmap BatchNorm does not update buffers with gaps in memory.
        buffers = {
            name: tensor.clone()
            for name, tensor in zip(self._buffers, tensors[slice(*ends)], strict=True)
        }
        with torch.set_grad_enabled(differentiates):
            named = dict(zip(self._parameters, parameters, strict=True))
            loss = self._losses(model, named, buffers, self._samples(tensors[ends[1] :]))
            total = loss.sum()
        gradients = ()
        if differentiates:
            gradients = torch.autograd.grad(total, parameters, materialize_grads=True)
        return loss.detach(), *(buffer.detach() for buffer in buffers.values()), *gradients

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
        if self._passes_read:
            return (drawn(sampler.indices),)
        seeds = functools.partial(drawn, sampler.sample_seeds)
        return self._model.cast(read(self._task.train, drawn(sampler.indices), seeds))

    def _samples(self, batch: Tensors) -> Tensors:
        """The samples of what `_batch` has returned."""
        return self._model.cast(fetch(self._task.train, *batch)) if self._passes_read else batch

    def _losses(
        self,
        model: FlatModel,
        parameters: dict[str, Tensor],
        buffers: dict[str, Tensor],
        batch: tuple[Tensor, ...],
    ) -> Tensor:
        if self.chunk > 1:
            return self._stacked(model, parameters, buffers, batch)
        parameters, buffers = (
            {name: view[0] for name, view in views.items()} for views in (parameters, buffers)
        )
        with lower_precision(self._autocast, self._model.device):
            loss = self._loss(model, parameters, buffers, tuple(tensor[0] for tensor in batch))
        return loss.unsqueeze(0)

    def _stacked(self, model: FlatModel, *arguments: Any) -> Tensor:
        """`_loss` of several workers: its arguments have a first axis for them."""
        # Made anew each time: as an attribute it would form a reference cycle with this object,
        # and keep n models in memory until the garbage collector runs.
        vmapped = vmap(functools.partial(self._loss, model), randomness="different")
        with StackedLayers(self._least_target):
            return vmapped(*arguments)

    def _loss(
        self,
        model: FlatModel,
        parameters: dict[str, Tensor],
        buffers: dict[str, Tensor],
        batch: tuple[Tensor, ...],
    ) -> Tensor:
        return model(parameters, buffers, functools.partial(self._task.compute, batch=batch))[0]

    def _takes_vmap(self) -> bool:
        """Try vmap on one worker's batch, and measure the memory that autograd needs for it.

        Logs the reason if vmap refuses the model.
        """
        parameters, buffers = (
            {name: view[:1].clone() for name, view in views.items()}
            for views in (self._parameters, self._buffers)
        )
        for leaf in parameters.values():
            leaf.requires_grad_()
        saved: list[weakref.ref[Tensor]] = []  # weak, because autograd frees some of them early

        def save(tensor: Tensor) -> Tensor:
            tensor = tensor.detach()  # an operation that saves its output would keep itself alive
            saved.append(weakref.ref(tensor))
            return tensor

        batch = tuple(tensor[:1].clone() for tensor in self._samples(self._batch(0)))
        try:
            with torch.enable_grad(), saved_tensors_hooks(save, lambda tensor: tensor):
                loss = self._stacked(self._model, parameters, buffers, batch)
        except (RuntimeError, NotImplementedError) as error:
            reason = str(error).strip().split("\n")[0]
            log.warning("vmap cannot take this model, so workers run one by one: %s", reason)
            return False
        blocks = [t.untyped_storage() for t in (ref() for ref in saved) if t is not None]
        kept = {block.data_ptr(): block.nbytes() for block in blocks}
        del loss, blocks  # they hold all that autograd kept
        gradient = self.value[0].nbytes
        self._model.pass_bytes = sum(kept.values()) + gradient
        self._model.tensor_bytes = max([gradient, *kept.values()])
        self._model.sample_bytes = math.ceil(sum(kept.values()) / len(batch[0][0]))
        return True


def _rows(tensors: Tensors, where: slice | Sequence[int]) -> Tensors:
    return tuple(tensor[where] for tensor in tensors)
