"""`Replica`, the interface that step rules are written against (docs/own_method.md).

A replica holds one worker of a cluster, [D], or all workers of the simulator, [n, D]. Its code, and
that of every step rule, works on the last axis, so it is the same in both cases. What engines need
to run and checkpoint a replica is in synchronous.py.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol

import torch
from torch import Tensor

from decentral.core.averaging.buffers import BufferAverages, with_change
from decentral.core.averaging.checksums import make_equal_
from decentral.core.averaging.codec_state import CodecState
from decentral.core.averaging.models import ModelAverage, Models, PendingAverage
from decentral.core.averaging.overlap import Overlap
from decentral.core.comm import Averaging, Comm, Finish, Pending, PendingMean
from decentral.core.keys import Keys
from decentral.core.local_optimizer import LocalOptimizer
from decentral.core.measurements import sketch, squared_distance
from decentral.core.weighting import Weighting, scaled_step
from decentral.errors import UserError
from decentral.utils.counter_random import hash64

REBOUND = (
    "a step rule must change replica.x in place, and this one gives it another tensor; write"
    " replica.x.copy_(new), and clone what you need of the old value before"
)
NOT_PASSED = (
    "a step rule must pass the result of replica.local_step(sends=True) to replica.average, and"
    " this one does not; write replica.average(replica.local_step(sends=True)), or omit sends"
)


class OuterOptimizer(Protocol):
    """Turns a global average into the next model: see `Outer` in training/interfaces.py."""

    def start(self, x: Tensor) -> dict[str, Tensor]: ...

    def apply(
        self, average: Tensor, state: dict[str, Tensor], lr: float, threads: int | None
    ) -> Tensor: ...


class Sender(Protocol):
    """Computes a step's gradient, and starts its average: see training/step_sender.py."""

    sends_models: bool

    def pending_average(self, replica: Replica, encoded: ModelAverage | None) -> PendingAverage: ...

    def step_in_parts(self, replica: Replica, average: PendingAverage) -> None: ...

    def send_gradient(
        self, replica: Replica, average_whole_: Callable[[Tensor], None]
    ) -> Callable[[], object]: ...


@dataclass(frozen=True)
class AveragingOptions:
    """How a replica averages. The defaults give an exact average with equal weights.

    Attributes:
        outer: The outer optimizer, which turns a global average into the next model.
        outer_device: Device of the outer optimizer's state. Defaults to the device of x.
        outer_threads: Number of threads for outer steps. Defaults to torch's current setting.
        wire: Codec for the models that neighbours send each other.
        start_change: Gossips a tensor with such a codec: see `Replica.start_change`.
        averages: The averages of the model that replace the plain ones, by who averages.
        overlap: Whether `averages` travel while the following gradients are computed.
        quantizes: Whether `averages` send differences from the last global average.
        average_buffers: Whether float buffers are averaged like the parameters.
        watches_drift: Whether to measure the drift since the last global average.
        estimates_consensus: Whether records use sketches instead of an extra all-reduce of x.
        clips: The clipping that `Replica.clip_` applies.
        weighting: Weights of the workers in global means. Defaults to equal weights.
        loss_scale: Weight of each worker's loss, [..., 1], for methods whose averages must have
            equal weights. It scales `Replica.gradient` and `Replica.local_step`.
        sender: Starts the average of a step on a cluster, if the rule declares an `early_message`.
    """

    outer: OuterOptimizer | None = None
    outer_device: torch.device | str | None = None
    outer_threads: int | None = None
    wire: Any = None
    start_change: Callable[[Comm, Tensor, int, Any, Tensor], Pending] | None = None
    averages: Mapping[Averaging, ModelAverage] = field(default_factory=dict)
    overlap: bool = False
    quantizes: bool = False
    average_buffers: bool = True
    watches_drift: bool = False
    estimates_consensus: bool = False
    clips: Callable[[Tensor, int, Comm, int], None] | None = None
    weighting: Weighting | None = None
    loss_scale: Tensor | None = None
    sender: Sender | None = None


class Replica:
    """The parameters x, with the operations from which a step rule builds a training step.

    Engines create replicas; a step rule receives one as the argument of its `step` method.

    Attributes:
        state: Tensors of the step rule and the outer optimizer, [..., *]. Checkpoints include them.
        in_flight: Exchanges that end in a later step, under keys that the rule chooses.
            Checkpoints do not include them.
        buffers: The model's float buffers, [..., B].
        passes: The forward and backward passes. Their `weights` are 0 for workers that rest.
        comm: The exchanges themselves, such as `mix`, `minimum` and `swap`, and the number of
            workers `n`: see core/comm.py. They do not weight workers by their samples.
        step: Number of the current step, starting at 0.
        averaging: With whom the schedule averages in the current step: `Averaging.NOBODY`,
            `NEIGHBOURS`, `GROUP` or `EVERYONE`.
        errors: What the codec of global means carries from one mean to the next.
        outer_device: Device on which an outer model belongs.
        outer_threads: Number of threads for outer steps, or None for torch's current setting.
    """

    def __init__(
        self, optimizer: LocalOptimizer, comm: Comm, keys: Keys, options: AveragingOptions
    ):
        self.passes = optimizer.passes
        self._x = self.passes.gradient.parameters
        self.buffers = self.passes.gradient.buffers
        self.state: dict[str, Tensor] = {}
        self.in_flight: dict[int, Pending] = {}
        self.comm = comm
        self.step = 0
        self.averaging = Averaging.NOBODY
        self.outer_device = options.outer_device or self.x.device
        self.outer_threads = options.outer_threads

        self.buffer_averages = BufferAverages(self.buffers)
        self.weighting = options.weighting
        self.loss_scale = options.loss_scale
        # The model after the last global average, for drift, clipping and quantized differences.
        needs_anchor = options.watches_drift or options.clips is not None or options.quantizes
        self.anchor = self.x.clone() if needs_anchor else None
        self.anchors_may_differ = True
        self.is_replaced = self.x.new_zeros(self.x.shape[:-1], dtype=torch.bool)  # see `Models`
        self.quantizes = options.quantizes
        self.errors = CodecState()
        self.lr_of_all: float | None = None  # set while workers may have different rates
        self.local_optimizer = optimizer
        self._started: PendingAverage | None = None  # from `local_step` until `average`
        self._keys = keys
        self._options = options
        self._averages = options.averages
        self.overlap = None
        if options.overlap:
            self.overlap = Overlap(self._averages, self.shared_buffers, self.buffer_averages)

    @property
    def x(self) -> Tensor:
        """The parameters, [..., D]. Modify them in place: the optimizer holds the same tensor."""
        return self._x

    @x.setter
    def x(self, tensor: Tensor) -> None:
        """Raise UserError unless `tensor` is the current x, which may only be modified in place."""
        if tensor is not self._x:  # `replica.x -= v` assigns the same tensor
            raise UserError(REBOUND, "algorithm")

    @property
    def shapes(self) -> tuple[torch.Size, ...]:
        """The shapes of the model's tensors, in their order in x."""
        return tuple(self.passes.gradient.layout.shapes.values())

    @property
    def shared_buffers(self) -> Tensor:
        """The float buffers to average, [..., B]. Empty, [..., 0], if buffers stay local."""
        return self.buffers if self._options.average_buffers else self.buffers[..., :0]

    @property
    def averages_elementwise(self) -> bool:
        """Whether `average` does nothing but `mix_` on x and on the buffers."""
        options = self._options
        return self.anchor is None and not (options.outer or options.wire or options.averages)

    @property
    def lr(self) -> float:
        """The learning rate of this step, gamma."""
        return float(self.local_optimizer.optimizer.param_groups[0]["lr"])

    @property
    def common_lr(self) -> float:
        """The learning rate for operations that all workers share, such as an outer step."""
        return self.lr if self.lr_of_all is None else self.lr_of_all

    def remembered(self, name: str) -> Tensor:
        """Return the tensor `state[name]`, which has the shape of x and starts as zeros."""
        if name not in self.state:
            self.state[name] = torch.zeros_like(self.x)
        return self.state[name]

    def key(self) -> Tensor:
        """Return 64 random bits for each worker in this step, int64 [...]."""
        return hash64(self._keys.worker, self.step)

    def shared_key(self) -> Tensor:
        """Return 64 random bits for this step that are the same on all workers, int64."""
        return hash64(self._keys.shared, self.step)

    def activity(self) -> Tensor | None:
        """Return a weight per worker, [...], that is 0 if the worker is idle in this step.

        Returns None without `participation`.
        """
        return None if self.weighting is None else self.weighting.activity(self.step)

    # Gradients and local steps.

    def gradient(self) -> Tensor:
        """Compute the gradient at x on this step's batch, [..., D]. The next call overwrites it."""
        self.passes.compute_gradient(self.step, self.comm)
        gradient = self.passes.gradient.value
        return gradient if self.loss_scale is None else gradient.mul_(self.loss_scale)

    def mean_gradient(self, with_buffers: bool = False) -> Tensor:
        """Compute the mean gradient (1/n) sum_j g_j(x_j), [..., D]. The next call overwrites it.

        `with_buffers` averages the float buffers at the same time. If the rule declares
        `averages_gradients`, `gradient.clip_norm` applies to the mean, as under DDP.
        """
        gradient = self.gradient()
        with self.averaging_buffers(Averaging.EVERYONE if with_buffers else Averaging.NOBODY):
            self._average_gradient_(gradient)
        return gradient

    def descend(self, direction: Tensor) -> None:
        """Take a step of the local optimizer on x, with `direction`, [..., D], as the gradient.

        A parameter that has got no gradient is skipped, unless `direction` is nonzero for it.
        """
        self.local_optimizer.descend(direction)

    def local_step(
        self, correction: Tensor | None = None, sends: bool = False
    ) -> PendingAverage | None:
        """Take a step of the local optimizer: x <- x - gamma (g(x) + correction).

        Args:
            correction: A term to add to the gradient, [..., D].
            sends: Whether the step's average may start now: see `Rule.early_message`.

        Returns:
            The average that has started, or None. Pass it to `average` before x changes again.
        """
        sender = self._options.sender
        averages = self.averaging is not Averaging.NOBODY and self.comm.n > 1 and self.x.numel() > 0
        if not (sends and averages and correction is None and sender and sender.sends_models):
            self.start_local_step(correction)()
            return None
        average = sender.pending_average(self, self._averages.get(self.averaging))
        if len(average.parts) > 1:
            sender.step_in_parts(self, average)
        else:
            self.start_local_step()()
            average.send(average.parts[0])
        self._started = average
        return average

    def start_local_step(self, correction: Tensor | None = None) -> Callable[[], None]:
        """Compute the gradient now, and return a function that takes the optimizer step later.

        `correction`, if given, is added to the gradient.
        """
        scale = self.loss_scale
        if scale is not None and correction is not None:  # the scale applies to the gradient only
            correction = (correction / scale).to(correction.dtype)
        step = self.local_optimizer.start_step(self.step, self.comm, correction)
        return step if scale is None else partial(scaled_step, self.x, step, scale)

    def losses(self) -> Tensor:
        """Compute the losses at x on this step's batch, [...], without a gradient.

        The losses are not recorded. A gradient-free rule passes them to `count` once per step.
        """
        return self.passes.gradient.losses(self.step)

    def count(self, losses: Tensor) -> None:
        """Charge a forward pass to the simulated clock, and record `losses`, [...].

        Only the first losses of each step are recorded as its training loss.
        """
        self.passes.count(losses, self.step, self.comm)

    # Averages.

    def average(self, started: PendingAverage | None = None) -> None:
        """Average the models and their buffers: x_i <- sum_j W(k)_ij x_j.

        The consensus distance is recorded first. The outer optimizer steps after a global average.
        `started` is the pending average that `local_step(sends=True)` has returned.
        """
        if started is not self._started:
            raise UserError(NOT_PASSED, "algorithm")
        self._started = None
        if self.overlap is None:
            self._start_average(self.x, started)()
            return
        self.overlap.advance(self.models(), self.averaging)
        self.record(self.x)
        if not self.overlap.is_busy and self.averaging is not Averaging.NOBODY:
            self.overlap.begin(self.models(self.averaging is not Averaging.GROUP), self.averaging)

    def models(self, encodes: bool = False) -> Models:
        """Return the parameters, with the anchor and the other state that an average needs.

        Set `encodes` if the average quantizes differences from the anchor. The workers' anchors are
        then made equal first.
        """
        x, weights = self.x, None
        if encodes and self.quantizes and self.comm.n > 1 and x.numel():
            self.common_anchor()
        if self.quantizes and self.weighting is not None:
            weights = torch.tensor(self.weighting.member_weights, dtype=torch.float32)
            weights = weights.to(x.device, non_blocking=True).unsqueeze(-1)
        tensors = x, x[..., :0] if self.anchor is None else self.anchor, self.state
        return Models(
            *tensors,
            self.is_replaced,
            self.shapes,
            weights,
            self.comm,
            self.step,
            self.key,
            self.start_exact,
            self.errors,
        )

    def start_average(self) -> Callable[[], None]:
        """Start averaging the models, and return a function that applies the result.

        x must not change between the two calls. Changes to the buffers in between are added to the
        buffers' average.
        """
        return self._start_average(self.x) if self.overlap is None else self.average

    def mix_(self, v: Tensor) -> None:
        """Average v in place with this step's mixing matrix: v_i <- sum_j W(k)_ij v_j.

        If neighbours use a codec, the update is v_i <- v_i + sum_j W_ij (Q_j - Q_i), where Q_j is
        v_j after encoding and decoding. This form preserves the mean exactly.
        """
        if v is self.x and (self.quantizes or self.overlap is not None):
            raise UserError("bits and overlap need replica.average() for the model", "algorithm")
        self._start_mix(v)(v)

    @contextmanager
    def mixing(self, v: Tensor) -> Iterator[None]:
        """Do `mix_(v)` during the exchanges of the context, so that all wait for one latency."""
        finish = self._start_mix(v)
        yield
        with self.comm.beside():
            finish(v)

    @contextmanager
    def averaging_buffers(self, averaging: Averaging | None = None) -> Iterator[None]:
        """Average the float buffers during the exchanges of the context.

        `averaging` says who averages. The default is this step's mixing matrix.
        """
        finish = self._start_buffers(averaging or self.averaging)
        yield
        finish()

    def mean_(self, v: Tensor, include_idle: bool = False) -> None:
        """Replace v by its mean over all workers, regardless of the schedule.

        With partial participation, idle workers are left out unless `include_idle` is set.
        """
        if v.numel():
            self._start_mean(v, include_idle=include_idle)(v)

    def weigh_(self, v: Tensor) -> None:
        """Multiply v, [..., M], by each worker's weight in global means. The weights' mean is 1."""
        if self.weighting is not None:
            v *= self.weighting.weights(self.step).to(v).unsqueeze(-1)

    def average_buffers(self, average_: Callable[[Tensor], object] | None = None) -> None:
        """Average the model's float buffers, but not its parameters.

        `average_` is a function that averages a tensor in place, such as `mean_`. The default is
        this step's mixing matrix. No codec is applied, because rounding would change constants and
        can make a variance negative.
        """
        with self.buffer_message() as message:
            if average_ is None:
                self._start_mix(message, exact=True)(message)
            elif message.numel():
                average_(message)

    @contextmanager
    def buffer_message(self) -> Iterator[Tensor]:
        """Yield a copy of the float buffers to average in place, and write it back on exit.

        The copy is [..., B], or [..., 0] if buffers are not averaged.
        """
        buffers = self.shared_buffers
        message = self.buffer_averages.message(buffers) if buffers.numel() else buffers
        yield message
        if buffers.numel():
            buffers.copy_(self.buffer_averages.result(buffers, message, self.comm.n))

    def start_change(self, v: Tensor, step: int, wire: Any) -> Pending:
        """Start gossiping v, encoded by the codec `wire`, and return a function that waits.

        That function returns the change to add to v: sum_j W(step)_ij (Q_j - Q_i), where Q_j is
        worker j's v after encoding and decoding.
        """
        assert self._options.start_change is not None, "the core has no codecs of its own"
        return self._options.start_change(self.comm, v, step, wire, self.key())

    def start_exact(self, v: Tensor, averaging: Averaging, step: int) -> Pending:
        """Start averaging v without a codec, and return a function that waits for the average."""
        if averaging is Averaging.NEIGHBOURS:
            return self.comm.start_mix(v, step)
        return self._start_mean(v, of_group=averaging is Averaging.GROUP, step=step)

    def common_anchor(self, step: int | None = None) -> Tensor:
        """Return the model of the last global average, which is then equal on all workers.

        After a start, a resume or a failure, all workers must call this, to compare their copies.
        `step` labels that exchange, and defaults to the current step.
        """
        assert self.anchor is not None, "quantized averages keep an anchor"
        if self.anchors_may_differ:
            self.anchors_may_differ = False
            make_equal_(self.anchor, self.comm, self.step if step is None else step)
        return self.anchor

    def clip_(self, change: Tensor, start: int = 0) -> bool:
        """Scale down the parts of `change` that are far larger than on the other workers.

        Args:
            change: A change of the parameters, [..., M].
            start: The index in x at which `change` begins.

        Returns:
            Whether the user has set `clip_changes`. If not, `change` stays as it is.
        """
        clips = self._options.clips
        if clips is not None:
            clips(change, start, self.comm, self.step)
        return clips is not None

    def record(self, x: Tensor, mean: Tensor | None = None) -> None:
        """Record the consensus distance of x and its distance from the last global average.

        Does nothing unless this step is measured. A step rule that does not use `average` must call
        this between its local step and its own averaging. Without `mean`, the consensus distance
        needs an all-reduce of x, or is estimated from sketches: see `record.exact_consensus`.

        Args:
            x: The workers' models, [..., D].
            mean: The mean of x over all workers, if it is already known.
        """
        measured, estimates = self.passes.measured, self._options.estimates_consensus
        if not measured.wants_distances:
            return
        measured.add_drift(x, self.anchor)
        if not measured.is_record:  # only a record may cause traffic
            if mean is None:
                measured.sketch, measured.deviation = sketch(x, self.shared_key()), None
                return
        elif estimates and self.weighting is None:
            # A real worker always reports a sketch: after a failure, its peers may lack the mean.
            if mean is None or x.dim() == 1:
                measured.sketch, measured.deviation = sketch(x, self.shared_key()), None
            if mean is None:  # the coordinator averages the sketches, so no worker waits
                return
        elif mean is None and self.weighting is None:
            mean = self.comm.mean(x, self.step, counted=False)
        elif mean is None:
            x = sketch(x, self.shared_key()) if estimates else x
            mean = self._start_mean(x, counted=False)()
        measured.add_deviation(x, mean, self.activity())

    def _average_gradient_(self, gradient: Tensor) -> None:
        """Replace `gradient` by its mean over all workers, in place."""
        self.mean_(gradient)

    def _start_mean(
        self,
        v: Tensor,
        counted: bool = True,
        of_group: bool = False,
        include_idle: bool = False,
        step: int | None = None,
    ) -> PendingMean:
        """Start averaging `v` over the workers, and return a function that waits for the mean.

        Args:
            v: The values to average.
            counted: Whether the exchange counts in the traffic statistics.
            of_group: Whether to average only within each group of workers.
            include_idle: Whether to include workers that do not participate in this round.
            step: The step to which the exchange belongs. Defaults to the current step.
        """
        step = self.step if step is None else step
        if self.weighting is None:
            return self.comm.start_mean(v, step, counted, of_group)
        return self.weighting.start_mean(self.comm, v, step, counted, of_group, include_idle)

    def _start_average(
        self, x: Tensor, started: PendingAverage | None = None
    ) -> Callable[[], None]:
        """Start averaging `x` and the buffers, and return a function that updates the model.

        `x` is `self.x` or a copy. After a global average, the function also runs the outer step.
        If `started` is given, x is already being averaged, and only the buffers are sent here.
        """
        everyone = self.averaging is Averaging.EVERYONE
        encoded = self._averages.get(self.averaging)
        if encoded is not None or not everyone:  # an exact mean gives the distance for free
            self.record(x)
        elif not x.numel():  # an empty shard must report the same measurements as the other shards
            self.record(x, x)
        finish_buffers = self._start_buffers(self.averaging)
        if started is not None:
            finish_x = started.finish
        elif encoded is None:
            finish_x = partial(self._start_mix(x), self.x)
        else:
            encoded.run(self.models(encodes=True))
            finish_x = None

        def finish() -> None:
            measured = self.passes.measured
            before = self.x.clone() if measured.wants_movement else None
            if finish_x is not None:
                finish_x()
            finish_buffers()
            if before is not None:
                counted = ..., self.passes.counted
                measured.moved = squared_distance(self.x[counted], before[counted])
            if everyone and (outer := self._options.outer) is not None:
                new = outer.apply(self.x, self.state, self.common_lr, self.outer_threads)
                if self.quantizes and new.dim() > 1:
                    # Rounding can depend on the position in a stack, but anchors must be equal.
                    new = new[:1].clone()
                if new is not self.x:
                    self.x.copy_(new)

        return finish

    def _start_buffers(self, averaging: Averaging) -> Callable[[], None]:
        """Start averaging the float buffers, and return a function that applies the result.

        Changes made to the buffers in the meantime are added to the average.
        """
        buffers = self.shared_buffers
        if averaging is Averaging.NOBODY or not buffers.numel():
            return lambda: None
        sent = buffers.clone()
        message = self.buffer_averages.message(buffers)
        if averaging is Averaging.NEIGHBOURS:
            mix = self.comm.start_mix_(message, self.step)
        else:
            mix = self._start_mean(message, of_group=averaging is Averaging.GROUP)

        def finish() -> None:
            with self.comm.beside():
                mix(message)
            average = self.buffer_averages.result(sent, message, self.comm.n)
            buffers.copy_(with_change(average, sent, buffers))

        return finish

    def _start_mix(self, v: Tensor, exact: bool = False) -> Finish:
        """Start averaging `v` with this step's mixing matrix. `exact` bypasses the codec.

        Returns:
            A function that waits, and adds (average - v) to its argument, which may be v itself.
        """
        if self.averaging is Averaging.NOBODY or not v.numel():
            return lambda target: None
        if self.averaging is Averaging.NEIGHBOURS:
            if exact or self._options.wire is None:
                return self.comm.start_mix_(v, self.step)
            change = self.start_change(v, self.step, self._options.wire)

            def add_change(target: Tensor) -> None:
                target += change()

            return add_change
        everyone = self.averaging is Averaging.EVERYONE
        averaged = self._start_mean(v, of_group=not everyone)

        def finish(target: Tensor) -> None:
            records = everyone and target is self.x and self.passes.measured.wants_distances
            if target is v and not records:
                averaged(target)
                return
            mean = averaged()
            if records:
                self.record(target, mean)
            if target is v:
                target.copy_(mean)
            else:
                target.sub_(v).add_(mean)

        return finish
