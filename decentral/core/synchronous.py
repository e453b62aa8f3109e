"""The replica of a synchronous method as engines see it: it runs steps, and saves its state.

Engines run whole segments. A user's training loop runs one step at a time.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor

from decentral.core.averaging.models import PendingAverage
from decentral.core.comm import Averaging, Comm, accumulation_dtype, is_finite
from decentral.core.extensions import Extension, Recipe
from decentral.core.keys import Keys
from decentral.core.local_optimizer import LocalOptimizer
from decentral.core.measurements import CHECK_EVERY, per_worker
from decentral.core.method import Method
from decentral.core.replica import NOT_PASSED, REBOUND, AveragingOptions, Replica
from decentral.core.rule import StepRule
from decentral.core.segment import Report, Segment
from decentral.errors import UserError


class SynchronousReplica(Replica):
    """A `Replica` together with its step rule and the loop over steps.

    Args:
        method: The method, whose rule must be synchronous.
        optimizer: The parameters, their gradient and the local optimizer.
        comm: The connection to the other workers.
        keys: The source of the rule's random bits.
        options: How to average.
        repair: Called after each step to restore workers whose model is not finite.
        recipe: Replaces the rule during a warm-up.
        extensions: What else takes part in each step, in this order.

    Attributes:
        has_mean_gradient: Whether the user's loop has already averaged this step's gradient.
    """

    def __init__(
        self,
        method: Method,
        optimizer: LocalOptimizer,
        comm: Comm,
        keys: Keys,
        options: AveragingOptions = AveragingOptions(),  # noqa: B008 it is frozen
        repair: Callable[[SynchronousReplica], None] = lambda replica: None,
        recipe: Recipe | None = None,
        extensions: Sequence[Extension] = (),
    ):
        super().__init__(optimizer, comm, keys, options)
        self.method = method
        self.recipe = recipe
        self.optimizer = optimizer.optimizer
        self.counters = self.passes.gradient.counters
        self.has_mean_gradient = False
        self._rule = cast(StepRule, method.rule)
        self._repair = repair
        self._extensions = extensions
        self._pending_average: Callable[[], None] | None = None
        self._sent: Tensor | None = None  # reused for the copy of x in a pending average
        self.reset_state()

    def extension[T](self, kind: type[T]) -> T | None:
        """Return the extension of this `kind`, or None."""
        return next((each for each in self._extensions if isinstance(each, kind)), None)

    @property
    def rule(self) -> StepRule:
        """The step rule of the current step."""
        return self.rule_at(self.step)

    def rule_at(self, step: int) -> StepRule:
        """Return the step rule of the current or a later `step`."""
        if self.recipe is not None and self.recipe.is_warmup(step):
            return self.recipe.warmup_rule
        return self._rule

    def is_warmup(self, step: int) -> bool:
        """Return whether the current or a later `step` belongs to the warm-up of `recipe`."""
        return self.recipe is not None and self.recipe.is_warmup(step)

    def ends_warmup(self, step: int) -> bool:
        """Return whether `step` is the last of the warm-up."""
        return self.is_warmup(step) and not self.is_warmup(step + 1)

    def reset_state(self) -> None:
        """Reset the method's state, taking the current x as the initial model of all workers."""
        self.state.clear()
        self.is_replaced.zero_()
        self.forget_exchanges()
        self._set_anchor()
        self._rule.start(self)
        if self.recipe is not None:
            self.recipe.start(self)
        if self._options.outer is not None:
            self.state |= self._options.outer.start(self.x.to(self.outer_device))

    def forget_exchanges(self) -> None:
        """Drop the exchanges in flight, because the state or the workers have been replaced."""
        self.in_flight.clear()
        self._started = None
        self.anchors_may_differ = True
        self.errors.clear()
        if self.overlap is not None:
            self.overlap.clear()

    def run_steps(
        self, segment: Segment, stops_before: Callable[[int], bool] = lambda step: False
    ) -> Report:
        """Run the steps of `segment`, and return their report.

        This ends early after a step in which an exchange failed, or if `stops_before` returns True
        for the next step. The first step always runs.
        """
        passes = self.passes
        passes.measured.reset()
        passes.load = segment.load
        if segment.batches is not None:
            passes.gradient.batches = segment.batches
        lr = self.lr
        stop = segment.start
        failed_before = self.comm.failure is not None
        with torch.no_grad(), self.local_optimizer.following(segment):
            for step in range(segment.start, segment.stop):
                lr = self.lr
                stop = step + 1
                self.run_step(segment, step)
                if (stop - segment.start) % CHECK_EVERY == 0:
                    passes.measured.check_losses()
                if not failed_before and self.comm.has_failed(step):
                    break
                if stop < segment.stop and stops_before(stop):
                    break
            if segment.start == segment.stop:
                self._complete_step(segment)
        return passes.measured.report(
            stop=stop,
            variance=per_worker(passes.gradient.variance if segment.measures_noise else None),
            bytes_sent=self.comm.bytes_sent,
            events=self.comm.take_events(),
            lr=lr,
            next_lr=self.lr,
        )

    def exchanges(self, segment: Segment) -> bool:
        """Return whether workers communicate in the one step that `segment` describes."""
        if self.is_warmup(segment.start) or (self.overlap is not None and self.overlap.is_busy):
            return True
        alone = self.method.averaging_at(segment.start, segment) is Averaging.NOBODY
        return not (alone and (self._rule.plain_average or self._rule.is_local(segment.start)))

    def run_step(self, segment: Segment, step: int) -> None:
        """Run training step `step`, with the averaging and measurements that `segment` requests."""
        self.prepare_step(segment, step)
        passes = self.passes
        is_last = step == segment.stop - 1
        if segment.measures_noise:
            passes.gradient.measures = is_last
        passes.has_loss = False
        for extension in self._extensions:
            extension.before_step(segment, step)
        address = self.x.data_ptr()
        if self.overlap is not None:
            self.overlap.send(self.models(), step)
        with self.following_recipe(step):
            self.rule.step(self)
        if self.x.data_ptr() != address:
            raise UserError(REBOUND, "algorithm")
        if self._started is not None:  # its messages would overwrite the next gradient
            raise UserError(NOT_PASSED, "algorithm")
        passes.finish_step(self.local_optimizer.overflowed)
        self._record_once()
        self.repair_and_anchor(step, is_last and segment.global_average and self.overlap is None)
        for extension in self._extensions:  # after the anchor is set, which all workers must share
            extension.after_step(self, segment, step)
        self.local_optimizer.step_schedule(segment, step)

    def repair_and_anchor(self, step: int, has_averaged: bool) -> None:
        """End `step`: restore workers that are not finite, and keep a model that all now share."""
        self._repair(self)
        if has_averaged or self.ends_warmup(step):
            self._set_anchor()
        if self.ends_warmup(step):  # these errors are gradients, and later ones are not
            self.errors.clear()

    def following_recipe(self, step: int) -> AbstractContextManager[None]:
        """Return the context in which workers clip and step as `recipe` prescribes for `step`."""
        return nullcontext() if self.recipe is None else self.recipe.following(self, step)

    def mix_(self, v: Tensor) -> None:
        """Average v in place. If v is the model, also measure it and average its buffers."""
        if v is not self.x:
            super().mix_(v)
            return
        with self._averaging_model(self.averaging):
            super().mix_(v)

    @contextmanager
    def mixing(self, v: Tensor) -> Iterator[None]:
        """Do `mix_(v)` during the exchanges of the context."""
        model = self._averaging_model(self.averaging) if v is self.x else nullcontext()
        with model, super().mixing(v):
            yield

    def mean_(self, v: Tensor, include_idle: bool = False) -> None:
        """Replace v by its mean. If v is the model, also measure it and average its buffers."""
        if v is not self.x:
            super().mean_(v, include_idle)
            return
        with self._averaging_model(Averaging.EVERYONE):
            super().mean_(v, include_idle)

    def _averaging_model(self, averaging: Averaging) -> AbstractContextManager[None]:
        """Record the consensus distance, and return a context that averages the buffers."""
        self._record_once()
        if self.rule.requires == "column-stochastic" and averaging is Averaging.NEIGHBOURS:
            return nullcontext()  # such weights would rescale the buffers
        return self.averaging_buffers(averaging)

    def _record_once(self) -> None:
        """Record the consensus distance, unless the rule has done so in this step."""
        if self.passes.measured.deviation is None and self.passes.measured.sketch is None:
            self.record(self.x)

    def mean_gradient(self, with_buffers: bool = False) -> Tensor:
        """Compute the mean gradient, and clip it if the rule averages gradients in every step."""
        if not self.rule.averages_gradients:
            return super().mean_gradient(with_buffers)
        reduction = self.passes.gradient.reduction
        sender = self._options.sender
        with reduction.awaiting_mean():
            if sender is None:
                finish_mean = partial(self._average_gradient_, self.gradient())
            else:
                finish_mean = sender.send_gradient(self, self._average_gradient_)
        gradient = self.passes.gradient.value
        wait_for_targets = self._start_mean_of_targets(gradient)
        with self.averaging_buffers(Averaging.EVERYONE if with_buffers else Averaging.NOBODY):
            finish_mean()
        targets = wait_for_targets()
        if self.rule.one_model:
            self.local_optimizer.prepare_common_step(gradient, self.comm, self.step)
        reduction.finish_mean_(gradient, targets)
        return gradient

    def _start_mean_of_targets(self, gradient: Tensor) -> Callable[[], Tensor | None]:
        """Start averaging the workers' numbers of targets, if `gradient` is weighted by them.

        Returns:
            A function that waits for the mean, [..., 1], or returns None. It follows the average of
            `gradient`, and sets that to 0 if a failure may have interrupted only one of the two.
        """
        targets, comm = self.passes.gradient.reduction.targets, self.comm
        if targets is None:
            return lambda: None
        had_failed = comm.failure is not None
        # A worker whose gradient is left out of the mean must not count in the divisor.
        message = torch.where(is_finite(gradient), targets, torch.nan).unsqueeze(-1)
        wait = self._start_mean(message.to(accumulation_dtype(gradient.dtype)))

        def finish() -> Tensor:
            with comm.beside():
                mean = wait()
            if comm.failure is not None and not had_failed:
                gradient.zero_()
            return mean

        return finish

    def start_average_early(self, segment: Segment) -> None:
        """Start averaging a copy of the parameters, before the step's gradient is computed.

        `segment` must consist of that single step. The step rule later picks up the pending average
        through `start_average`. The parameters may change in between.
        """
        self.prepare_step(segment, segment.start)
        self._sent = self.x.clone() if self._sent is None else self._sent.copy_(self.x)
        self._pending_average = self._start_average(self._sent)

    def start_average(self) -> Callable[[], None]:
        """Start averaging the models, and return a function that applies the result.

        If `start_average_early` has already started the exchange, that exchange is reused.
        """
        pending, self._pending_average = self._pending_average, None
        return pending or super().start_average()

    def discard_pending_average(self) -> None:
        """Wait for an average that was started early, if there is one, and discard its result."""
        if self.overlap is not None:
            self.overlap.discard()
        if self._pending_average is not None:
            x, buffers = self.x.clone(), self.buffers.clone()
            self._pending_average()
            self._pending_average = None
            self.x.copy_(x)
            self.buffers.copy_(buffers)

    def state_dict(self) -> dict[str, Any]:
        """Return the replica's state as tensors and plain numbers. Tensors are not copied."""
        state = {
            "x": self.x,
            "buffers": self.buffers,
            "anchor": self.anchor,
            "counters": self.counters,
            "state": self.state,
            **self.local_optimizer.state_dict(),
            "bytes_sent": self.comm.bytes_sent,
            "history": self.comm.history,
        }
        if self.overlap is not None:
            state["overlap"] = self.overlap.state_dict(self.x)
        if errors := self.errors.state_dict():
            state["errors"] = errors
        if self.weighting is not None:
            state["step"] = self.step  # determines which workers are drawn
        for extension in self._extensions:
            state |= extension.state_dict()
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a `state_dict`. Parameters, buffers and counters are overwritten in place."""
        self.x.copy_(state["x"])
        self.buffers.copy_(state["buffers"])
        if self.anchor is not None:
            self.anchor.copy_(state["anchor"])
        for name, counter in self.counters.items():
            counter.copy_(state["counters"][name])
        self.forget_exchanges()
        if self.overlap is not None:
            self.overlap.load_state_dict(state["overlap"], self.x)
        self.step = state.get("step", self.step)
        device = self.x.device
        self.errors.load_state_dict(state.get("errors", {}), device)
        self.state = {name: t.to(device, copy=True) for name, t in state["state"].items()}
        for part in self.local_optimizer, *self._extensions:
            part.load_state_dict(state)
        history = {
            number: [(step, x.to(device, copy=True)) for step, x in past]
            for number, past in state["history"].items()
        }
        self.comm.continue_from(state["bytes_sent"], history)

    def _average_gradient_(self, gradient: Tensor) -> None:
        """Clip and average `gradient` in place, unless the user's loop has already done so."""
        if not self.has_mean_gradient:
            self.clip_(gradient)
            self.rule.average_gradient_(self, gradient)
        if (overflowed := self.local_optimizer.overflowed) is not None:
            # As in DDP, all skip the update if one worker has overflowed.
            self.mean_(share := overflowed.unsqueeze(-1).float())
            overflowed.copy_(share.squeeze(-1) > 0)
            self.errors.clear_if(overflowed.any())
        self.has_mean_gradient = False

    def _start_average(
        self, x: Tensor, started: PendingAverage | None = None
    ) -> Callable[[], None]:
        """Start averaging `x`, and return a function that applies the result to the model.

        If clipping is enabled and the rule does not clip by itself, the change of `x` since the
        last global average is clipped first.
        """
        # Other rules call `clip_` themselves, on the changes that they send.
        if self._options.clips is not None and self.rule.plain_average:
            assert self.anchor is not None, "clipping keeps an anchor"
            self.clip_(change := x - self.anchor)
            torch.add(self.anchor, change, out=x)
        return super()._start_average(x, started)

    def _set_anchor(self) -> None:
        """Save the current parameters as the point from which drift and updates are measured."""
        if self.anchor is not None:
            self.anchor.copy_(self.x)

    def prepare_step(self, segment: Segment, step: int) -> None:
        """Set the step number, and select who averages, who trains and what is measured in it."""
        self.step = step
        self.averaging = self.method.averaging_at(step, segment)
        if self.is_warmup(step):  # the models are equal already
            self.averaging = Averaging.NOBODY
        self.passes.prepare(segment, step, self.weighting and self.weighting.loss_weights(step))

    def _complete_step(self, segment: Segment) -> None:
        """Finish a step that a worker failure interrupted: take its measurements and its average.

        Only a global average is repeated. It includes the step rule's state, which may differ
        because some workers finished the original average and others did not.
        """
        self.step = segment.stop - 1  # workers may have been interrupted at different steps
        self.passes.measured.choose(segment, last=True)
        self.record(self.x)
        if segment.global_average:
            if self.x.numel():  # `mean_` would keep a buffer like x for the next call
                self.x.copy_(self._start_mean(self.x)())
            self.average_buffers(self.mean_)
            for tensor in self.state.values():
                self.mean_(tensor)
            self._set_anchor()
