"""The gradient of one worker: a plain forward and backward pass of its module."""

import contextlib
import itertools
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.autograd.graph import Node

from decentral.core.comm import accumulation_dtype
from decentral.core.measurements import squared_norm
from decentral.core.reduction import Reduction
from decentral.core.segment import Batches
from decentral.network.stopwatch import Stopwatch
from decentral.tasks import Reader, Sampler, Task
from decentral.tasks.task import WithLoss, model_and_loss
from decentral.training.model.background import Background
from decentral.training.model.flat_model import FlatModel, copy_gradients, local
from decentral.training.model.gradient_buckets import GradientBuckets
from decentral.training.model.gradient_usage import GradientUsage
from decentral.training.model.gradients import gradient_variance
from decentral.training.model.loss_scaling import LossScaling
from decentral.training.model.module_pass import ModulePass
from decentral.training.model.shared_weights import SharedWeights
from decentral.utils.tensors import by_dtype, nonzero

LARGE_BYTES = 2**19  # to zero a gradient of this size takes a CPU longer than to call a hook


class _Memory(NamedTuple):
    """The memory of a gradient: all of it, the gradient in it, and a view for each parameter."""

    whole: Tensor
    value: Tensor
    views: list[Tensor]


class ModuleGradient:
    """The gradient of one worker at `parameters` [D], with the float buffers `buffers` [B].

    `Gradient` describes the common attributes. `batches` and `sampler` may be replaced between
    steps. Set `slowdown` to simulate a slow worker: a call at step k then takes slowdown(k) times
    as long.

    Args:
        model: The model to train. Its `x` becomes `parameters`.
        task: The task that provides the data and the loss.
        sampler: Draws the worker's batches.
        clip_norm: The maximum norm of the gradient, or None.
        accumulate: The number of micro-batches per step.
        autocast: The autocast dtype, or None.
        compiled: Whether to compile the module with torch.compile.
        make_reader: Builds the reader for a sampler and a device. By default, nothing prefetches.
        releases_early: Whether gradient buckets may be used before the backward pass has ended.
        bucket_bytes: The size of a gradient bucket. By default it follows the model's size.
        clip_before_average: See `Reduction`.
        mean_over: See `Reduction`.
        processes: The number of processes whose gradients the worker averages.
        shares: Whether the module may use the memory of `parameters`: see shared_weights.py.

    Attributes:
        ranges: The ranges of `parameters` that `releasing` reports, in that order.
    """

    def __init__(
        self,
        model: FlatModel,
        task: Task,
        sampler: Sampler,
        clip_norm: float | None = None,
        accumulate: int = 1,
        autocast: str | None = None,
        compiled: bool = False,
        make_reader: Callable[[Sampler, str], Reader] | None = None,
        releases_early: bool = True,
        bucket_bytes: float | None = None,
        clip_before_average: bool = False,
        mean_over: str = "batches",
        processes: int = 1,
        shares: bool = True,
    ):
        self._model = model
        self._task = task
        self._make_reader = make_reader
        self.sampler = sampler
        forward = None
        if compiled:
            module, loss = model_and_loss(model.module)
            forward = torch.compile(module)
            forward = forward if loss is None else WithLoss(forward, loss)
        self._module = ModulePass(model, task, autocast, forward, mean_over == "targets")
        self._processes = processes
        self.reduction = Reduction(
            model.x, clip_norm, clip_before_average, mean_over, model.sum_shards
        )
        self.batches = Batches(accumulate)
        self.measures = False
        self.slowdown: Callable[[int], float] | None = None
        self.variance: Tensor | None = None
        self.stopwatch = Stopwatch(model.device)
        self.data_stopwatch = Stopwatch(model.device)
        self.parameters = model.x
        self.scaling = LossScaling(self.parameters) if autocast == "float16" else None
        self.layout = model.shard
        self.buffers = model.b.clone()
        self._allocated: _Memory | None = None
        # Views of the flat tensors, one for each tensor of the module.
        views = self.layout.views(self.parameters) | model.buffers.views(self.buffers)
        self._views = [*views.values()]
        self.counters = model.counters()
        self._buckets = GradientBuckets(self._module.parameters, releases_early, bucket_bytes)
        self._all = slice(0, len(self.layout.shapes))  # a bucket of all parameters
        self._weights = SharedWeights(self._module.parameters, model.x, self._views[self._all])
        if shares and processes == 1:
            self._weights.share()
        self._changes_parameters = False
        self._copied: list[tuple[Tensor, Tensor]] = []  # see `_prepare_gradients`
        self._starts = [0, *itertools.accumulate(view.numel() for view in self._views[self._all])]
        ranges = map(self._range_of, self._buckets.buckets)
        self.ranges = [place for place in ranges if place.start < place.stop]
        self._on_range: Callable[[slice], None] | None = None
        self._waits: Stopwatch | None = None
        self._background = Background()
        self._usage = GradientUsage()  # of the current step
        self._watch_parameters()

    def _watch_parameters(self) -> None:
        """Let backward passes report to `_usage`."""
        for index, parameter in enumerate(self._module.parameters):
            if type(parameter) is nn.Parameter and parameter.requires_grad:
                self._usage.watch(index, parameter)

    @property
    def sampler(self) -> Sampler:
        return self._sampler

    @sampler.setter
    def sampler(self, sampler: Sampler) -> None:
        """Replace the sampler, and create a new batch reader for it."""
        self._sampler = sampler
        if self._make_reader is None:
            self._read = Reader(self._task.train, sampler, pin=self._model.device != "cpu")
        else:
            self._read = self._make_reader(sampler, self._model.device)

    @property
    def frozen_names(self) -> set[str]:
        """The names of the trained parameters that the model or the loss has frozen."""
        return self._module.frozen_names

    @property
    def value(self) -> Tensor:
        """The gradient that the last call computed, [D]."""
        return self._memory.value

    @property
    def memory(self) -> Tensor:
        """`value` and one more element, [D + 1], so that an all-reduce with its count fits in."""
        return self._memory.whole

    @property
    def _memory(self) -> _Memory:
        if self._allocated is None:
            whole = self.parameters.new_empty(len(self.parameters) + 1)
            value = whole[:-1]
            self._allocated = _Memory(whole, value, [*self.layout.views(value).values()])
        return self._allocated

    def free(self) -> None:
        """Release the gradient's memory until the next call, to make room for something else."""
        self._allocated = self.parameters.grad = None
        self._copied = []
        for parameter in self._module.parameters:
            parameter.grad = None

    @contextlib.contextmanager
    def restoring_parameters(self) -> Iterator[None]:
        """Restore `parameters` on exit, because a forward pass may modify them."""
        before = self.parameters.clone()
        try:
            yield
        finally:
            self.parameters.copy_(before)

    def edit(self, function: Callable[[FlatModel], None]) -> None:
        """Call `function` with the model at `parameters` and `buffers`, and keep its changes."""
        self._load()
        function(self._model)
        self._store_parameters(self._all)
        self._store_buffers()

    def skip_to(self, batch: int) -> None:
        """Advance a stream, so that the micro-batch with the positive index `batch` is the next."""
        self._read(batch - 1)

    def __call__(self, step: int) -> Tensor:
        """Compute the gradient for `step` into `value`, time the work, and return the loss."""
        with self.stopwatch, self._slowed(step), self._module.freezing():
            return self._gradient(step)

    @contextlib.contextmanager
    def releasing(
        self,
        on_range: Callable[[slice], None],
        waits: Stopwatch | None = None,
        changes_parameters: bool = True,
    ) -> Iterator[None]:
        """Call `on_range` with each of `ranges` once it is final in `value` and in `parameters`.

        That happens during the last backward pass of a call, and `on_range` may modify the range.

        Args:
            on_range: The callback. It may wait for other workers.
            waits: The stopwatch that measures those waits. If it is given, a single-threaded CPU
                worker runs `on_range` in a background thread, so that the pass continues.
            changes_parameters: Whether `on_range` modifies `parameters`, and not only `value`.
        """
        self._changes_parameters = changes_parameters
        self._on_range, self._waits = on_range, waits
        try:
            yield
        finally:
            self._on_range = self._waits = None

    def _gradient(self, step: int) -> Tensor:
        """Store the mean gradient of `step`'s micro-batches in `value`, and return the loss."""
        self.parameters.grad = self.value
        losses = []
        square = 0.0
        self._load()
        self._prepare_gradients()
        self._usage.used.clear()
        self.reduction.unused = None
        self.reduction.clear_loss_parts()
        targets = self.reduction.targets
        if targets is not None:
            targets.zero_()
        for micro in (micros := self.batches.of(step)):
            before = self.value.clone() if self.measures else None
            with torch.enable_grad():
                earlier, used = self._take_gradients(), self._usage.used.copy()
                loss = self._loss(micro)
                # Of the loss's own backward passes, only the gradients that it leaves count.
                self._usage.used &= used
                losses.append(loss.detach())
                if targets is not None:
                    loss = self._weighted(loss, targets, earlier if len(losses) > 1 else ())
                self._add_gradients(earlier)
                loss = loss if self.scaling is None else loss * self.scaling.scale
            if micro == micros[-1] or self.measures:
                self._last_backward(loss)
            else:
                loss.backward()
            if before is not None:
                square += squared_norm(self.value - before)
        self._store_buffers()
        loss = self._mean_loss(losses)
        if self._on_range is not None or self._clips_buckets_together:
            return loss
        self._store_parameters(self._all)
        self._find_unused(self._all)
        if self.scaling is not None:
            self.scaling.unscale_(self.value, self._model.sum_shards)
        if self.measures:
            self.variance = gradient_variance(square, self.value, len(losses))
        self.reduction.finish_(self.value, len(losses))
        return loss

    @property
    def _clips_buckets_together(self) -> bool:
        """Whether the worker's processes sum the norms of each bucket in the backward pass."""
        return False

    def _take_gradients(self) -> list[Tensor | None]:
        """Remove the parameters' gradients, and return them.

        A loss may run backward passes and call `zero_grad`, as adversarial training does. That must
        affect only the gradient of its own micro-batch.
        """
        gradients = [parameter.grad for parameter in self._module.parameters]
        for parameter in self._module.parameters:
            parameter.grad = None
        return gradients

    def _add_gradients(self, earlier: Sequence[Tensor | None]) -> None:
        """Restore the result of `_take_gradients`, and add what the loss has left since."""
        for k, (parameter, gradient) in enumerate(
            zip(self._module.parameters, earlier, strict=True)
        ):
            if (left := parameter.grad) is not None:
                self._usage.used.add(k)
            if gradient is not None and left is not None:
                parameter.grad = left + gradient if gradient.is_sparse else gradient.add_(left)
            elif gradient is not None:
                parameter.grad = gradient

    def _find_unused(self, bucket: slice) -> None:
        """Mark the parameters without a gradient in `reduction`, once `bucket` is in `value`."""
        if len(self._usage.used) == self._all.stop:
            return
        for k in range(bucket.start, bucket.stop):
            if k not in self._usage.used and not self._has_unnoticed_gradient(k):
                if self.reduction.unused is None:
                    self.reduction.unused = np.zeros(self._all.stop, dtype=bool)
                self.reduction.unused[k] = True

    def _has_unnoticed_gradient(self, k: int) -> bool:
        """Return whether parameter `k` has a gradient that `_usage` cannot see, as from a hook."""
        parameter, view = self._module.parameters[k], self._memory.views[k]
        if parameter.grad is None:
            return False
        if parameter.grad is not view and not self._model.has_collective_passes:
            return True  # FSDP, in contrast, gives zeros to an unused parameter
        stalls_backward = self._on_range is not None and not view.is_cpu
        if stalls_backward and k not in self._usage.bypassed:
            return False
        return bool(view.any())

    def _weighted(
        self, counted: Tensor, targets: Tensor, earlier: Sequence[Tensor | None]
    ) -> Tensor:
        """Add a micro-batch to the mean over the worker's targets, and return its weighted loss.

        Args:
            counted: The loss of this process, and its number of targets.
            targets: The worker's number of targets in the earlier micro-batches, which is updated.
            earlier: The gradients of these micro-batches, which are scaled to their new share.
        """
        count, dtype = counted.detach()[1], accumulation_dtype(self.value.dtype)
        before = targets.clone()
        targets += self._model.sum_shards(count.clone())
        share = count * self._processes / nonzero(targets)  # the processes' gradients are averaged
        _scale_(earlier, (before / nonzero(targets)).to(dtype))
        _scale_([parameter.grad for parameter in self._module.parameters], share.to(dtype))
        return counted[0] * share

    def _mean_loss(self, losses: list[Tensor]) -> Tensor:
        """Return this process's loss. The mean over the worker's processes is the worker's loss."""
        if (targets := self.reduction.targets) is None:
            return self.reduction.mean_loss(losses)
        return torch.stack(losses).prod(-1).sum() * self._processes / nonzero(targets)

    def _load(self) -> None:
        """Give the module the values of `parameters` and `buffers`, and clear its gradients."""
        self._weights.load()
        self._module.load(self._views, first=self._all.stop)

    def _prepare_gradients(self) -> None:
        """Let autograd add to a zeroed `value` in place, so that no second gradient exists.

        If a CPU's step has one whole backward pass, each large gradient is instead copied as soon
        as it is final. That saves a pass over memory.
        """
        is_one_pass = self.batches.count == 1 and self._on_range is None and not self.measures
        copies = is_one_pass and self.value.is_cpu
        self._copied = []
        start = 0  # of the range that is not yet zeroed
        for k, view in enumerate(self._memory.views):
            parameter = self._module.parameters[k]
            if type(parameter) is not nn.Parameter or not parameter.is_contiguous():
                continue
            if copies and view.nbytes >= LARGE_BYTES:
                self._copied.append((parameter, view))
                self.value[start : self._starts[k]].zero_()
                start = self._starts[k + 1]
            else:
                parameter.grad = view
        self.value[start:].zero_()

    def _last_backward(self, loss: Tensor) -> None:
        """Run a backward pass, after which `value` has the gradients of all passes so far."""

        def collect(bucket: slice) -> Callable[[], None]:
            copy_gradients(self._module.parameters[bucket], self._memory.views[bucket])
            return lambda: None

        if self._on_range is None:
            with _moving_gradients(self._copied):
                loss.backward()
            collect(self._all)
        else:
            self._backward_in_buckets(loss, collect, overlaps=False)

    def _backward_in_buckets(
        self, loss: Tensor, start: Callable[[slice], Callable[[], None]], overlaps: bool
    ) -> None:
        """Run a backward pass, and collect and release each bucket as soon as it is final.

        Args:
            loss: The loss to differentiate.
            start: Starts copying a bucket's gradients to `value`. It returns a function that waits.
            overlaps: Whether to wait only after the next bucket's backward pass.
        """
        background = contextlib.nullcontext()
        # With more threads, two OpenMP thread pools would compete for the cores by spinning.
        has_one_thread = self.value.is_cpu and torch.get_num_threads() == 1
        # The collectives of two threads could have a different order in each process.
        may_use_thread = has_one_thread and not self._clips_buckets_together
        if self._waits is not None and may_use_thread and self._buckets.releases_early:
            background = self._background.running(self._waits)
        in_flight: deque[Callable[[], None]] = deque()

        @torch.no_grad()
        def release(bucket: slice, wait: Callable[[], None]) -> None:
            wait()
            self._release(bucket)

        def finish(keep: int) -> None:
            # A release may wait for other workers, which must not count as compute time.
            with self.stopwatch.paused() if self._on_range else contextlib.nullcontext():
                while len(in_flight) > keep:
                    in_flight.popleft()()

        def begin(bucket: slice) -> None:
            rest = partial(release, bucket, start(bucket))
            in_flight.append(rest if in_thread is None else in_thread(rest))
            finish(keep=int(overlaps or in_thread is not None))

        was_misplaced = self._weights.separate_misplaced()

        def allows_early(nodes: Collection[Node]) -> bool:
            if was_misplaced:  # the graph still refers to their former memory
                return False
            return not self._changes_parameters or self._weights.allow_early_change(nodes)

        with background as in_thread:
            self._buckets.backward(loss, begin, allows_early)
            finish(keep=0)

    def _release(self, bucket: slice) -> None:
        """Complete the range of a bucket whose gradients are in `value`, if it cannot wait."""
        if self._on_range is None and not self._clips_buckets_together:
            return
        place = self._range_of(bucket)
        self._store_parameters(bucket)
        self._find_unused(bucket)
        self.reduction.finish_range_(self.value[place], self.batches.count, bucket)
        if self._on_range is not None and place.start < place.stop:
            self._on_range(place)

    def _range_of(self, bucket: slice) -> slice:
        """Return the range of the flat tensors that holds the parameters of `bucket`."""
        return slice(self._starts[bucket.start], self._starts[bucket.stop])

    def _store_parameters(self, bucket: slice) -> None:
        """Copy a bucket from the module to `parameters`, because a forward pass may modify it."""
        self._weights.store(bucket)

    def _store_buffers(self) -> None:
        """Copy the module's float buffers to `buffers`."""
        self._module.store(self._views, first=self._all.stop)

    def losses(self, step: int) -> Tensor:
        """Return the mean loss over the micro-batches of `step`, without computing a gradient."""
        with self.stopwatch, self._slowed(step), torch.no_grad(), self._module.freezing():
            self._load()
            self.reduction.clear_loss_parts()
            losses = [self._loss(micro) for micro in self.batches.of(step)]
            self._store_parameters(self._all)
            self._store_buffers()
            if (targets := self.reduction.targets) is not None:
                targets.copy_(self._model.sum_shards(torch.stack(losses)[:, 1].sum()))
            return self._mean_loss(losses)

    @contextlib.contextmanager
    def _slowed(self, step: int) -> Iterator[None]:
        """Sleep after the block, so that it takes `slowdown(step)` times as long."""
        factor = 1.0 if self.slowdown is None else self.slowdown(step)
        began = self._now_s() if factor > 1 else 0.0
        yield
        if factor > 1:
            time.sleep((factor - 1) * (self._now_s() - began))

    def _now_s(self) -> float:
        """Wait for the GPU to finish its work, and return the time in seconds."""
        if self._model.device != "cpu":
            torch.cuda.synchronize()
        return time.perf_counter()

    def _loss(self, micro: int) -> Tensor:
        """Read the micro-batch with index `micro`, and return the model's loss on it."""
        with self.data_stopwatch:
            batch = self._model.cast(self._read(micro))
        loss = self._module.loss([part[0] for part in batch], self.sampler.seed(micro))
        self.reduction.add_loss_parts(self._module.loss_parts, loss)
        return loss


@contextlib.contextmanager
def _moving_gradients(pairs: Sequence[tuple[Tensor, Tensor]]) -> Iterator[None]:
    """Move each parameter's gradient to its view during a backward pass, or else zero the view."""
    with contextlib.ExitStack() as hooks:
        for parameter, view in pairs:
            if parameter.requires_grad:
                move = partial(_move_gradient, view)
                hooks.enter_context(parameter.register_post_accumulate_grad_hook(move))
        yield
    for parameter, view in pairs:
        if parameter.grad is None:
            parameter.grad = view.zero_()


def _move_gradient(view: Tensor, parameter: Tensor) -> None:
    if parameter.grad is not None:  # torch also calls the hook if a backward function returns None
        copy_gradients([parameter], [view])
        parameter.grad = view


@torch.no_grad()
def _scale_(gradients: Sequence[Tensor | None], factor: Tensor) -> None:
    """Multiply the local shards of `gradients` by the scalar `factor`, in place."""
    for (shards,) in by_dtype([local(gradient) for gradient in gradients if gradient is not None]):
        torch._foreach_mul_(shards, factor)
