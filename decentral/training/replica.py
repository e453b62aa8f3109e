"""A replica: the model that a worker trains, and everything that changes it.

A `Replica` holds one worker of a cluster, [D], or all workers of the simulator, [n, D]. Its code,
and that of every step rule, works on the last axis, so it is the same for both.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor

from decentral.counter_random import hash64
from decentral.errors import UserError
from decentral.network.comm import Comm, Finish, Pending, PendingMean
from decentral.released import data
from decentral.training import own_steps
from decentral.training.buffer_averages import BufferAverages, with_change
from decentral.training.clipping import Clipping
from decentral.training.interfaces import Compressor, Gradient, Outer
from decentral.training.measurements import squared_distance
from decentral.training.pace import count_step, undoing
from decentral.training.passes import Passes
from decentral.training.recovery import Repair
from decentral.training.rule import StepRule
from decentral.training.segment import Averaging, Report, Segment
from decentral.training.steps import REBOUND, Periods, run_segment
from decentral.training.weighting import Weighting, scaled_step


class Replica:
    """The parameters x, with the local optimizer, the step rule, and a `Comm` to other workers.

    The first half is for step rules (docs/own_method.md), the second half for the loop over steps
    (steps.py) and for engines.

    Args:
        key: random bits of each worker, int64 [...].
        shared_key: random bits that all workers have in common, int64.
        outer: what turns a global average into the next model.
        outer_device: where the outer optimizer keeps its state; None: where x is.
        outer_threads: how many threads it uses there; None: as many as all else.
        wire: a codec for the models that neighbours send each other.
        gossip_period, group_period: see `Periods`.
        average_buffers: whether float buffers are averaged like the parameters.
        counted: see `Passes`.
        watches_drift: whether to keep `anchor`, the model from which drift is measured: the one
            after the last global average, or the initial one.
        clips: for `clip_`. It needs `anchor` too.
        repair: lets workers whose model is not finite train on.
        weighting: of the workers in means of all; None for equal weights.
        loss_scale: the weight of each worker's loss, [..., 1], for methods whose averages have
            equal weights. It scales `gradient` and `local_step`.
    """

    def __init__(
        self,
        gradient: Gradient,
        rule: StepRule,
        comm: Comm,
        make_optimizer: Callable[[list[Tensor]], torch.optim.Optimizer],
        make_scheduler: Callable[[torch.optim.Optimizer], Any] | None,
        key: Tensor,
        shared_key: Tensor,
        *,
        outer: Outer | None = None,
        outer_device: torch.device | str | None = None,
        wire: Compressor | None = None,
        gossip_period: int = 1,
        group_period: int | None = None,
        average_buffers: bool = True,
        counted: slice = slice(None),
        watches_drift: bool = False,
        clips: Clipping | None = None,
        repair: Repair | None = None,
        outer_threads: int | None = None,
        weighting: Weighting | None = None,
        loss_scale: Tensor | None = None,
    ):
        self._x = gradient.parameters
        self.buffers = gradient.buffers
        self.buffer_averages = BufferAverages(self.buffers)
        self.counters = gradient.counters
        self.anchor = self.x.clone() if watches_drift or clips is not None else None
        self.state: dict[str, Tensor] = {}  # of the step rule and the outer optimizer, [..., *]
        self.in_flight: dict[int, Pending] = {}  # exchanges of the step rule, by its own numbers
        self.rule = rule
        self.comm = comm
        self.step = 0
        self.averaging = Averaging.NOBODY  # with whom to average in this step
        self.lr_of_all: float | None = None  # for `common_lr`, where workers may have others
        self.has_mean_gradient = False  # whether the user's loop has averaged the gradient already
        self.optimizer, self._make_optimizer = make_optimizer([self.x]), make_optimizer
        self._steps_taken: Tensor | None = None  # by each worker, int64 [...], if some skip steps
        self.scheduler = make_scheduler(self.optimizer) if make_scheduler else None
        self.passes = Passes(gradient, counted)
        self.periods = Periods(gossip_period, group_period)
        self.repair = repair or Repair()
        self.weighting, self.loss_scale = weighting, loss_scale
        self._key, self._shared_key = key, shared_key
        self._outer, self._wire = outer, wire
        self.outer_device = outer_device or self.x.device
        self.outer_threads = outer_threads
        self.remember_start()
        self._average_buffers, self._clips = average_buffers, clips
        self._pending_average: Callable[[], None] | None = None
        self._sent: Tensor | None = None  # memory for the models of a pending average

    # For step rules.

    @property
    def x(self) -> Tensor:
        """The parameters, [..., D]. The gradient and the optimizer have this same tensor."""
        return self._x

    @x.setter
    def x(self, tensor: Tensor) -> None:
        if tensor is not self._x:  # `replica.x -= v` assigns the same one
            raise UserError(REBOUND, "algorithm")

    def gradient(self) -> Tensor:
        """The gradient at x on this step's batch, [..., D]. The next call overwrites it."""
        gradient = self._unscaled_gradient()
        return gradient if self.loss_scale is None else gradient.mul_(self.loss_scale)

    def mean_gradient(self) -> Tensor:
        """(1/n) sum_j g_j(x_j), [..., D]. The next call overwrites it."""
        gradient = self.gradient()
        if not self.has_mean_gradient:
            self.clip_(gradient)
            self.rule.average_gradient_(self, gradient)
        self.has_mean_gradient = False
        return gradient

    def descend(self, direction: Tensor) -> None:
        """Take a step of the local optimizer on x, with `direction` as the gradient."""
        self.x.grad = direction.contiguous()
        self.optimizer.step()

    def local_step(self, correction: Tensor | None = None) -> None:
        """x <- x - gamma (g(x) + correction), by the local optimizer."""
        self.start_local_step(correction)()

    def start_local_step(self, correction: Tensor | None = None) -> Callable[[], None]:
        """Compute the gradient at x now, and return a function that takes the step later."""
        scale = self.loss_scale
        if scale is None:
            return self._start_unscaled_step(correction)
        if correction is not None:  # the scale applies to the gradient only
            correction = (correction / scale).to(correction.dtype)
        return partial(scaled_step, self.x, self._start_unscaled_step(correction), scale)

    def average(self) -> None:
        """x_i <- sum_j W(k)_ij x_j, and the same for buffers.

        Records the consensus distance before. The outer optimizer follows a global average.
        """
        self._start_average(self.x)()

    def start_average(self) -> Callable[[], None]:
        """Start to send x, and return a function that finishes `average`.

        x must not change in between. Buffers may: b_i <- sum_j W(k)_ij b_j + (change of b_i).
        """
        pending, self._pending_average = self._pending_average, None
        return pending or self._start_average(self.x)

    def mix_(self, v: Tensor) -> None:
        """v_i <- sum_j W(k)_ij v_j, where the schedule sets W(k).

        With a wire format, Q_j is what remains of v_j after rounding, and
        v_i <- v_i + sum_j W_ij (Q_j - Q_i), which keeps the mean exactly.
        """
        self._start_mix(v)(v)

    def mean_(self, v: Tensor, include_idle: bool = False) -> None:
        """v_i <- (1/n) sum_j v_j, whatever the schedule says.

        With `participation` it is the mean of the drawn workers, unless `include_idle` is set.
        """
        if v.numel():
            self._start_mean(v, include_idle=include_idle)(v)

    def weigh_(self, v: Tensor) -> None:
        """Multiply v, [..., M], by each worker's weight in global means. The weights' mean is 1."""
        if self.weighting is not None:
            v *= self.weighting.weights(self.step).to(v).unsqueeze(-1)

    def average_buffers(self, average_: Callable[[Tensor], object] | None = None) -> None:
        """Average the float buffers alone: as `mix_` does, or by a function such as `mean_`.

        No wire format rounds them: it would change constants, and can make a variance negative.
        """
        with self.buffer_message() as message:
            if average_ is None:
                self._start_mix(message, exact=True)(message)
            elif message.numel():
                average_(message)

    @contextmanager
    def buffer_message(self) -> Iterator[Tensor]:
        """The buffers to send, [..., B] or [..., 0]. Replace them by their average, inside."""
        own = self.shared_buffers
        message = self.buffer_averages.message(own) if own.numel() else own
        yield message
        if own.numel():
            own.copy_(self.buffer_averages.result(own, message, self.comm.n))

    def start_change(self, v: Tensor, step: int, wire: Compressor) -> Pending:
        """Start to send v, rounded by `wire`. The result is sum_j W(step)_ij (Q_j - Q_i)."""
        message = wire.encode(v, self.key())
        mixed = self.comm.start_mix(message, step, lambda m: wire.decode(m, v))
        return lambda: mixed() - wire.decode(message, v)

    def clip_(self, change: Tensor, start: int = 0) -> bool:
        """Scale down what is far larger in `change`, [..., M], than on other workers.

        It is of x from place `start` on. Returns whether the user has set `clip_changes`; otherwise
        this does nothing.
        """
        if self._clips is not None:
            self._clips(change, start, self.comm, self.step)
        return self._clips is not None

    def losses(self) -> Tensor:
        """The losses at x on this step's batch, [...], for a rule that needs no gradient.

        Such a rule calls `count` once in each step.
        """
        return self.passes.gradient.losses(self.step)

    def count(self, losses: Tensor) -> None:
        """Count a pass, whose `losses`, [...], are the training loss if it is the step's first."""
        self.passes.count(losses, self.step, self.comm)

    def record(self, x: Tensor, mean: Tensor | None = None) -> None:
        """Record the consensus distance and the drift of x, if this step is recorded.

        A rule that does not call `average` calls this after its local step, before it averages.
        `mean`: the mean over all workers, if it is known already.
        """
        if self.passes.measured.wants_distances:
            if mean is None:
                mean = self._mean_for_records(x)
            self.passes.measured.add_distances(x, mean, self.anchor, self.activity())

    @property
    def shapes(self) -> tuple[torch.Size, ...]:
        """The shapes of the model's tensors, in their order in x."""
        return tuple(self.passes.gradient.layout.shapes.values())

    @property
    def shared_buffers(self) -> Tensor:
        """The float buffers that are averaged like the parameters: all, or none, [..., 0]."""
        return self.buffers if self._average_buffers else self.buffers[..., :0]

    @property
    def lr(self) -> float:
        """The learning rate of this step, gamma."""
        return float(self.optimizer.param_groups[0]["lr"])

    @property
    def common_lr(self) -> float:
        """The learning rate for what all workers do together, such as an outer step."""
        return self.lr if self.lr_of_all is None else self.lr_of_all

    def key(self) -> Tensor:
        """64 random bits for each worker in this step, int64 [...]."""
        return hash64(self._key, self.step)

    def shared_key(self) -> Tensor:
        """64 random bits for this step, the same on all workers, int64."""
        return hash64(self._shared_key, self.step)

    # For the loop over steps, and for engines.

    def run(self, segment: Segment) -> Report:
        """Run the steps of `segment`, as an asynchronous replica does."""
        return run_segment(self, segment)

    def activity(self) -> Tensor | None:
        """Which workers train in the present step, if not all do: see `Weighting.activity`."""
        return None if self.weighting is None else self.weighting.activity(self.step)

    def remember_start(self) -> None:
        """Take the present x as the model that all workers start from."""
        self.state.clear()
        self.in_flight.clear()
        self.set_anchor()
        self.rule.start(self)
        if self._outer is not None:
            self.state |= self._outer.start(self.x.to(self.outer_device))

    def set_anchor(self) -> None:
        """Measure drift and clip changes from the present x on."""
        if self.anchor is not None:
            self.anchor.copy_(self.x)

    def send_copy(self) -> None:
        """Start to average a copy of x. The rule gets this average from `start_average`."""
        self._sent = self.x.clone() if self._sent is None else self._sent.copy_(self.x)
        self._pending_average = self._start_average(self._sent)

    def discard_pending_average(self) -> None:
        """Finish what `send_copy` started, and keep the model as it was."""
        if self._pending_average is not None:
            x, buffers = self.x.clone(), self.buffers.clone()
            self._pending_average()
            self._pending_average = None
            self.x.copy_(x)
            self.buffers.copy_(buffers)

    def state_dict(self) -> dict[str, Any]:
        """All that `load_state_dict` needs: tensors and plain numbers."""
        state = {
            "x": self.x,
            "buffers": self.buffers,
            "anchor": self.anchor,
            "counters": self.counters,
            "state": self.state,
            "optimizer": self.optimizer.state_dict(),
            "scheduler": self.scheduler.state_dict() if self.scheduler else None,
            "bytes_sent": self.comm.bytes_sent,
            "history": self.comm.history,
        }
        if self.weighting is not None:
            state["step"] = self.step  # it says who is drawn
        if self._steps_taken is not None:
            state["steps_taken"] = self._steps_taken
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from a state. Parameters, buffers and counters change in place."""
        self.x.copy_(state["x"])
        self.buffers.copy_(state["buffers"])
        if self.anchor is not None:
            self.anchor.copy_(state["anchor"])
        for name, counter in self.counters.items():
            counter.copy_(state["counters"][name])
        self.in_flight.clear()
        self.step = state.get("step", self.step)
        device = self.x.device
        remembered = data.method_state(state["state"], state["x"], self)
        self.state = {name: t.to(device, copy=True) for name, t in remembered.items()}
        self.optimizer.load_state_dict(state["optimizer"])
        taken = state.get("steps_taken")
        self._steps_taken = None if taken is None else taken.to(device, copy=True)
        if self.scheduler is not None:
            self.scheduler.load_state_dict(state["scheduler"])
        history = {
            number: [(step, x.to(device, copy=True)) for step, x in past]
            for number, past in state["history"].items()
        }
        self.comm.continue_from(state["bytes_sent"], history)

    # Private.

    def _unscaled_gradient(self) -> Tensor:
        self.passes.compute_gradient(self.step, self.comm)
        return self.passes.gradient.value

    def _start_unscaled_step(self, correction: Tensor | None) -> Callable[[], None]:
        weights = self.passes.weights
        if weights is None:
            return self._start_step(correction)
        if self.x.dim() > 1:
            return self._start_stacked_step(weights == 0, correction)
        return self._start_own_step(weights == 0, correction)

    def _start_step(self, correction: Tensor | None) -> Callable[[], None]:
        self.passes.compute_gradient(self.step, self.comm)
        if correction is None:
            return self.optimizer.step
        return partial(self.descend, self.passes.gradient.value + correction)

    def _start_stacked_step(self, skips: Tensor, correction: Tensor | None) -> Callable[[], None]:
        """Start the local step of stacked workers, of which `skips`, bool [n], do not train."""
        taken, trains, optimizer = self._own_steps(), ~skips, self.optimizer
        undone = [self.buffers, *self.counters.values()]
        if own_steps.can_step_together(optimizer, taken, trains):
            undo = undoing(skips, [self.x, *undone], optimizer.state)
            step = self._start_step(correction)
        else:
            undo, gradient = undoing(skips, undone, {}), self._unscaled_gradient()
            direction = gradient if correction is None else gradient + correction
            parts = optimizer, self._make_optimizer, self.x, direction, taken, trains
            step = partial(own_steps.step_each, *parts)

        def finish() -> None:
            step()
            undo()
            taken.add_(trains)

        return finish

    def _start_own_step(self, skips: Tensor, correction: Tensor | None) -> Callable[[], None]:
        """Start the local step of a single worker, unless it `skips` this one, bool []."""
        taken = None if self.weighting is None else self._own_steps()
        if not skips:
            if taken is not None:
                if not taken:
                    own_steps.forget_blank_state(self.optimizer)
                taken.add_(1)
            return self._start_step(correction)
        self.count(torch.zeros_like(skips, dtype=self.x.dtype))
        if self.step > 0:
            return lambda: None
        undo = undoing(skips, [self.x, self.buffers, *self.counters.values()], self.optimizer.state)

        def make_state() -> None:
            """Let the optimizer create its state, which all workers need after the first step."""
            self.descend(torch.zeros_like(self.x))
            undo()
            count_step(self.optimizer.state, -1)

        return make_state

    def _own_steps(self) -> Tensor:
        """Return the number of steps that each worker has taken, int64 [...]."""
        if self._steps_taken is None:
            taken = own_steps.steps_taken(self.optimizer)
            self._steps_taken = torch.full(self.x.shape[:-1], taken, device=self.x.device)
        return self._steps_taken

    def _start_mean(
        self, v: Tensor, of_group: bool = False, include_idle: bool = False
    ) -> PendingMean:
        if self.weighting is None:
            return self.comm.start_mean(v, self.step, of_group=of_group)
        return self.weighting.start_mean(
            self.comm, v, self.step, of_group=of_group, include_idle=include_idle
        )

    def _mean_for_records(self, v: Tensor) -> Tensor:
        if self.weighting is None:
            return self.comm.mean(v, self.step, counted=False)
        return self.weighting.start_mean(self.comm, v, self.step, counted=False)()

    def _start_average(self, x: Tensor) -> Callable[[], None]:
        """Start to average the buffers and `x`, which is the replica's own or a copy of it."""
        everyone = self.averaging is Averaging.EVERYONE
        if self._clips is not None and self.rule.plain_average:
            assert self.anchor is not None, "kept for this"
            self.clip_(change := x - self.anchor)
            torch.add(self.anchor, change, out=x)
        if not everyone:  # a global average records the distance itself, without a message
            self.record(x)
        finish_x, finish_buffers = self._start_mix(x), self._start_buffers()

        def finish() -> None:
            measured = self.passes.measured
            before = self.x.clone() if measured.wants_movement else None
            finish_x(self.x)
            finish_buffers()
            if before is not None:
                counted = ..., self.passes.counted
                measured.moved = squared_distance(self.x[counted], before[counted])
            if everyone and self._outer is not None:
                new = self._outer.apply(self.x, self.state, self.common_lr, self.outer_threads)
                if new is not self.x:
                    self.x.copy_(new)

        return finish

    def _start_buffers(self) -> Callable[[], None]:
        """Start to average the buffers. The result finishes it, and keeps their change since."""
        own, averages = self.shared_buffers, self.buffer_averages
        if self.averaging is Averaging.NOBODY or not own.numel():
            return lambda: None
        sent, message = own.clone(), averages.message(own)
        mix = self._start_mix(message, exact=True)

        def finish() -> None:
            mix(message)
            own.copy_(with_change(averages.result(sent, message, self.comm.n), sent, own))

        return finish

    def _start_mix(self, v: Tensor, exact: bool = False) -> Finish:
        """Start `mix_`. The result adds the change of v to its argument, which may be v itself.

        exact: without the wire format.
        """
        if self.averaging is Averaging.NOBODY or not v.numel():
            return lambda own: None
        if self.averaging is Averaging.NEIGHBOURS:
            wire = None if exact else self._wire
            return self.comm.start_mix_(v, self.step) if wire is None else self._rounded(v, wire)
        everyone = self.averaging is Averaging.EVERYONE
        averaged = self._start_mean(v, of_group=not everyone)

        def finish(own: Tensor) -> None:
            records = everyone and own is self.x and self.passes.measured.wants_distances
            if own is v and not records:
                averaged(own)
                return
            mean = averaged()
            if records:
                self.record(own, mean)
            if own is v:
                own.copy_(mean)
            else:
                own.sub_(v).add_(mean)

        return finish

    def _rounded(self, v: Tensor, wire: Compressor) -> Finish:
        change = self.start_change(v, self.step, wire)

        def finish(own: Tensor) -> None:
            own += change()

        return finish
