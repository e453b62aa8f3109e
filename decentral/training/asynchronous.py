"""Asynchronous methods: workers compute continuously, and average with neighbours meanwhile.

This is the asynchronous counterpart of replica.py. A rule is written for the model of one worker,
and both engines run it: `StackedReplicas` in the simulator, and `PeerReplica`
(cluster/asynchronous_peer.py) on a worker of a cluster.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentral.core.averaging.buffers import BufferAverages, with_change
from decentral.core.comm import Comm
from decentral.core.gradient import Gradient, GradientOfSome
from decentral.core.layout import Layout
from decentral.core.measurements import Measurements, sketch
from decentral.core.rule import Rule
from decentral.core.segment import AsyncEvent, Report, Segment
from decentral.core.stacked import StackedComm
from decentral.core.weighting import scaled_step
from decentral.network.matchings import Matchings
from decentral.training.group_options import options_of, set_options
from decentral.training.parameter_steps import ParameterSteps, nonzero_parameters
from decentral.training.worker_optimizer import load_optimizer
from decentral.utils.counter_random import hash64


class AsynchronousRule(Rule):
    """The rule of an asynchronous method: how a worker applies a gradient and how it averages."""

    asynchronous = True
    sends_models = False
    survives = frozenset()
    exchanges = 1.0
    """Rounds of exchanges per step. In each round, a worker meets one random neighbour that is not
    busy, if there is one."""

    def prepared(self, matchings: Matchings) -> AsynchronousRule:
        """Return the rule with defaults that depend on how workers pair up. By default, `self`."""
        return self

    def state(self, x: Tensor) -> dict[str, Tensor]:
        """Return the rule's initial state, tensors [..., *], for the models `x`, [..., D]."""
        return {}

    def adapt(self, own: OwnModel, gradient: Tensor, time: float) -> None:
        """Apply a gradient. The model may have changed since the gradient was computed.

        Args:
            own: The worker's model. Step with `own.descend`, which applies the worker's weight.
            gradient: The gradient, [D].
            time: The number of gradients started so far, per worker.
        """
        raise NotImplementedError

    def meet(self, own: OwnModel, difference: Tensor, time: float) -> None:
        """Average with a neighbour.

        Args:
            own: The worker's model.
            difference: The neighbour's x minus this worker's x at the start of the exchange, [D].
            time: The number of gradients started so far, per worker.
        """
        raise NotImplementedError


@dataclass
class OwnModel:
    """One worker's model: parameters x [D], the rule's state, and the local optimizer of x."""

    x: Tensor
    buffers: Tensor
    state: dict[str, Tensor]
    optimizer: torch.optim.Optimizer
    layout: Layout
    loss_scale: Tensor | None = None  # [1], as in Replica

    def __post_init__(self) -> None:
        self.steps = ParameterSteps(self.optimizer, self.x, self.layout)
        self.unused = np.zeros(len(self.layout.shapes), dtype=bool)  # by the gradient being applied

    def descend(self, direction: Tensor) -> None:
        """Take a step of the local optimizer on x, with `direction` as the gradient.

        A parameter that has got no gradient is skipped, unless `direction` is nonzero for it.
        """
        self.x.grad = direction.contiguous()
        step = self.optimizer.step
        if self.steps.is_separate or np.count_nonzero(self.unused):
            self.steps.separate()
            moved = nonzero_parameters(direction, self.layout, self.unused)
            step = partial(self.steps.step, self.unused & ~moved)
        if self.loss_scale is None:
            step()
        else:
            scaled_step(self.x, step, self.loss_scale)


class Settings:
    """The optimizer's hyperparameters, such as its learning rate, at any step of the run.

    torch's schedulers only advance one step at a time, but asynchronous workers are at different
    steps, so the values of all steps are cached.
    """

    def __init__(
        self,
        make_optimizer: Callable[[list[Tensor]], torch.optim.Optimizer],
        make_scheduler: Callable[[torch.optim.Optimizer], Any] | None,
    ):
        self._optimizer = make_optimizer([torch.zeros(1)])
        self._scheduler = make_scheduler(self._optimizer) if make_scheduler else None
        self._steps = [options_of(self._optimizer)]

    def at(self, step: int) -> list[dict[str, Any]]:
        """Return the hyperparameters of each parameter group at `step`."""
        if self._scheduler is None:
            return self._steps[0]
        while len(self._steps) <= step:
            self._optimizer.step()
            self._scheduler.step()
            self._steps.append(options_of(self._optimizer))
        return self._steps[step]

    def lr(self, step: int) -> float:
        """Return the learning rate at `step`."""
        return float(self.at(step)[0]["lr"])


class AsynchronousReplica:
    """The base class for the workers of an asynchronous method.

    It holds all workers of the simulator, [n, D], or one worker of a cluster, [D]. `x` and
    `buffers` are the models. The `gradient` object has a separate copy of them, because a model may
    change while its gradient is computed. `watches_drift` measures the distance from the last
    global average. `loss_scale` is a weight per worker that scales its optimizer steps.
    With `estimates_consensus`, records use sketches instead of an extra all-reduce of x.
    """

    def __init__(
        self,
        gradient: Gradient,
        rule: AsynchronousRule,
        comm: Comm,
        make_optimizer: Callable[[list[Tensor]], torch.optim.Optimizer],
        make_scheduler: Callable[[torch.optim.Optimizer], Any] | None,
        *,
        average_buffers: bool = True,
        watches_drift: bool = False,
        estimates_consensus: bool = False,
        loss_scale: Tensor | None = None,
    ):
        self.x = gradient.parameters.clone()
        self.buffers = gradient.buffers.clone()
        self.buffer_averages = BufferAverages(self.buffers)
        self.anchor = self.x.clone() if watches_drift else None  # as in Replica
        self.counters = gradient.counters
        self.state = rule.state(self.x)
        self.comm = comm
        self.step = 0
        self._gradient = gradient
        self._rule = rule
        self._estimates_consensus = estimates_consensus
        self._shared = self.buffers.shape[-1] if average_buffers else 0  # averaged buffer elements
        self._settings = Settings(make_optimizer, make_scheduler)
        self._finished = torch.zeros(self.x.shape[:-1], dtype=torch.int64)  # gradients, per worker
        self._measured = Measurements(self.x, gradient.reduction.targets)
        if self.x.dim() == 1:
            rows = [(self.x, self.buffers, self.state)]
        else:
            rows = [
                (x, buffers, {name: value[i] for name, value in self.state.items()})
                for i, (x, buffers) in enumerate(zip(self.x, self.buffers, strict=True))
            ]
        self._local_models = [
            OwnModel(*row, make_optimizer([row[0]]), gradient.layout) for row in rows
        ]
        if loss_scale is not None:
            for own, scale in zip(self._local_models, loss_scale.reshape(-1, 1), strict=True):
                own.loss_scale = scale

    def finish(
        self,
        worker: int,
        loss: Tensor,
        gradient: Tensor,
        buffers: tuple[Tensor, Tensor],
        number: int,
        time: float,
    ) -> None:
        """Apply a worker's finished gradient through the rule.

        Args:
            worker: The row of the worker.
            loss: The loss of the batch.
            gradient: The gradient, [D].
            buffers: The float buffers before and after the gradient's forward pass.
            number: The index of this gradient among the gradients of all workers.
            time: The number of gradients started so far, per worker.
        """
        own = self._local_models[worker]
        finished = self._finished.view(-1)
        self._measured.add_loss_of(worker, int(finished[worker]), loss)
        if parts := self._gradient.reduction.loss_parts:
            is_worker = torch.arange(len(finished), device=self.x.device) == worker
            self._measured.add_loss_parts(parts, is_worker)
        set_options(own.optimizer, self._settings.at(number // self.comm.n))
        unused = self._gradient.reduction.unused
        own.unused.fill(False)
        if unused is not None:
            own.unused |= np.atleast_2d(unused)[worker]
        self._rule.adapt(own, gradient, time)
        if own.buffers.numel():
            own.buffers.copy_(with_change(own.buffers, *buffers))
        finished[worker] += 1

    def meet(self, own: OwnModel, difference: Tensor, time: float) -> None:
        """Average the model `own` with a neighbour's, at the logical `time`.

        `difference` is the neighbour's parameters and averaged buffers minus this worker's. Its
        non-finite elements count as 0.
        """
        difference = difference.nan_to_num(0.0, 0.0, 0.0)
        x, buffers = difference.split([len(own.x), self._shared])
        self._rule.meet(own, x, time)
        own.buffers[: self._shared].add_(buffers, alpha=0.5)

    def message(self, own: OwnModel) -> Tensor:
        """Return the message for a neighbour: the parameters and the buffers that are averaged."""
        return torch.cat([own.x, own.buffers[: self._shared]])

    def report(self, segment: Segment) -> Report:
        """Finish a range of steps: take its global average, if any, and return its measurements."""
        self.step = segment.stop
        self._measured.choose(segment, last=True)
        if segment.record and self._estimates_consensus and not segment.global_average:
            self._measured.sketch = sketch(self.x, hash64(self.step).to(self.x.device))
            self._measured.add_drift(self.x, self.anchor)
        elif segment.record or segment.global_average:
            shared = self.buffers[..., : self._shared]
            wait_for_buffers = None
            if segment.global_average and shared.numel():
                message = self.buffer_averages.message(shared)
                wait_for_buffers = self.comm.start_mean(message, segment.stop - 1)
            mean = self.comm.mean(self.x, segment.stop - 1, counted=segment.global_average)
            if wait_for_buffers is not None:
                with self.comm.beside():
                    averaged = wait_for_buffers()
                shared.copy_(self.buffer_averages.result(shared, averaged, self.comm.n))
            if segment.record or segment.before_average:
                self._measured.add_deviation(self.x, mean)
                self._measured.add_drift(self.x, self.anchor)
            if segment.global_average:
                self.x.copy_(mean)
                if self.anchor is not None:
                    self.anchor.copy_(mean)
                for value in self.state.values():
                    if value.numel():
                        value.copy_(self.comm.mean(value, segment.stop - 1))
        report = self._measured.report(
            stop=segment.stop,
            bytes_sent=self.comm.bytes_sent,
            events=self.comm.take_events(),
            lr=self._settings.lr(segment.stop - 1),
            next_lr=self._settings.lr(segment.stop),
        )
        self._measured.reset()
        return report

    def state_dict(self) -> dict[str, Any]:
        """Return the state for `load_state_dict`, as tensors and plain numbers."""
        return {
            "x": self.x,
            "buffers": self.buffers,
            "anchor": self.anchor,
            "counters": self.counters,
            "state": self.state,
            "finished": self._finished,
            "optimizers": [own.optimizer.state_dict() for own in self._local_models],
            "parameter_steps": [own.steps.state_dict() for own in self._local_models],
            "bytes_sent": self.comm.bytes_sent,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state, modifying all tensors in place."""
        for tensor, saved in (
            (self.x, state["x"]),
            (self.buffers, state["buffers"]),
            *([] if self.anchor is None else [(self.anchor, state["anchor"])]),
            (self._finished, state["finished"]),
            *((value, state["counters"][name]) for name, value in self.counters.items()),
            *((value, state["state"][name]) for name, value in self.state.items()),
        ):
            tensor.copy_(saved)
        for own, saved in zip(self._local_models, state["optimizers"], strict=True):
            load_optimizer(own.optimizer, saved)
        for own, saved in zip(self._local_models, state.get("parameter_steps", ()), strict=False):
            own.steps.load_state_dict(saved)
        self.comm.continue_from(state["bytes_sent"])


class StackedReplicas(AsynchronousReplica):
    """All asynchronous workers of the simulator. Executes the events of a segment in order.

    A gradient is evaluated at the model of its start event, and applied at its finish event. All
    gradients in progress can therefore be computed together when the first of them finishes.
    Gradients and exchanges that are unfinished at the end of a segment continue in the next one.
    """

    comm: StackedComm
    _gradient: GradientOfSome

    def __init__(self, *args: Any, **options: Any):
        super().__init__(*args, **options)
        self._waiting: list[int] = []  # workers whose gradient is still to be computed
        self._differences: dict[int, Tensor] = {}  # of exchanges in progress, by first worker
        self._losses = torch.zeros(len(self.x), dtype=torch.float64)  # of the gradients in progress
        self._before = self.buffers.clone()  # the buffers at the start of these gradients

    @property
    def common(self) -> Tensor | None:
        """The outer model that workers share through a bucket, [D], or None without a bucket."""
        return None

    def run_steps(self, segment: Segment) -> Report:
        """Simulate the gradient and exchange events of `segment`, and return the measurements."""
        with torch.no_grad():
            for event in segment.async_events:
                if event.kind == "start":
                    self._begin(event.worker)
                elif event.kind == "finish":
                    self._finish(event)
                else:
                    self.exchange(event)
        return self.report(segment)

    def exchange(self, event: AsyncEvent) -> None:
        """Simulate the start or the end of an exchange between two workers.

        A "meet" event stores the difference of their models. A "part" event averages with it.
        """
        _, worker, other, time = event
        own = self._local_models[worker]
        if event.kind == "meet":
            pair = self.message(own), self.message(self._local_models[other])
            self._differences[worker] = self.comm.difference(*pair)
            return
        difference = self._differences.pop(worker)
        self.meet(own, difference, time)
        self.meet(self._local_models[other], -difference, time)

    def _begin(self, worker: int) -> None:
        """Start a gradient of `worker`: copy its current model, and queue the computation."""
        own, gradient = self._local_models[worker], self._gradient
        gradient.parameters[worker] = own.x
        gradient.buffers[worker] = self._before[worker] = own.buffers
        self._waiting.append(worker)

    def _finish(self, event: AsyncEvent) -> None:
        """Apply the gradient of `event.worker`. If it is still queued, compute the queue first."""
        gradient, worker = self._gradient, event.worker
        if worker in self._waiting:
            losses = gradient.for_workers(self._waiting, self._finished[self._waiting].tolist())
            self._losses[self._waiting] = losses.to(self._losses)
            self._waiting.clear()
        buffers = self._before[worker], gradient.buffers[worker]
        value, loss = gradient.value[worker], self._losses[worker]
        self.finish(worker, loss, value, buffers, event.other, event.time)

    def state_dict(self) -> dict[str, Any]:
        gradient = self._gradient
        waiting = torch.zeros(len(self.x), 1, dtype=torch.bool, device=self.x.device)
        waiting[self._waiting] = True
        under_way = {
            "waiting": list(self._waiting),
            "differences": dict(self._differences),
            "losses": self._losses,
            "before": self._before,
            "buffers": gradient.buffers,
            # For each worker its gradient, or the parameters at which it is still to be computed.
            "gradient": torch.where(waiting, gradient.parameters, gradient.value),
        }
        if gradient.reduction.loss_parts:
            under_way["loss_parts"] = gradient.reduction.loss_parts
        if gradient.reduction.unused is not None:
            under_way["unused"] = torch.tensor(gradient.reduction.unused)
        return super().state_dict() | {"under_way": under_way}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        under_way = state["under_way"]
        self._waiting = list(under_way["waiting"])
        unused = under_way.get("unused")
        self._gradient.reduction.unused = None if unused is None else unused.numpy().copy()
        self._gradient.reduction.loss_parts = {
            name: sums.to(self.x.device, copy=True)
            for name, sums in under_way.get("loss_parts", {}).items()
        }
        self._differences = {i: t.to(self.x.device) for i, t in under_way["differences"].items()}
        for tensor, saved in (
            (self._losses, under_way["losses"]),
            (self._before, under_way["before"]),
            (self._gradient.buffers, under_way["buffers"]),
            (self._gradient.parameters, under_way["gradient"]),
            (self._gradient.value, under_way["gradient"]),
        ):
            tensor.copy_(saved)
