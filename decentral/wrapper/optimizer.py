"""The optimizer that `wrap` returns: how it takes steps of the method in the user's loop."""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import count
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from decentral.algorithms import Algorithm
from decentral.algorithms.segments import next_segment, show_distance
from decentral.errors import UserError
from decentral.network.peer import PeerComm
from decentral.topology import Topology
from decentral.training.pace import count_step, trains
from decentral.training.segment import Averaging, Segment
from decentral.training.steps import run_step, start_average_early
from decentral.wrapper.changes import carry_over, make_equal, parts_by_parameter
from decentral.wrapper.checks import (
    check_arguments,
    check_first_step,
    check_no_master_weights,
    check_scale,
    only_creates_state,
    trains_apart,
)
from decentral.wrapper.ddp import DataParallel
from decentral.wrapper.model import UserModel, number_of, trained_parameters
from decentral.wrapper.pace import StepTimer
from decentral.wrapper.replica_groups import ReplicaGroups
from decentral.wrapper.uneven_inputs import JoinStatus, check_join, gather_join_status
from decentral.wrapper.worker_state import WorkerState


class AveragingOptimizer(WorkerState):
    """Runs a step of the method in each `step`, with the user's optimizers for the local part.

    If a GradScaler finds an infinity on one worker, all workers skip the step. To agree on that,
    they all-reduce one number at each step.
    """

    def __init__(
        self,
        optimizers: Sequence[torch.optim.Optimizer],
        model: UserModel,
        algorithm: Algorithm,
        comm: PeerComm,
        topology: Topology | None,
        replica_groups: ReplicaGroups,
        *,
        ddp: DataParallel,
        **options: Any,
    ):
        """options: of `WorkerState`."""
        super().__init__(optimizers, model, algorithm, comm, replica_groups, **options)
        self._topology, self._ddp = topology, ddp
        self._has_stepped = False  # in this process
        self._timer = StepTimer(algorithm.rule.delay)
        self._is_joined = False  # whether workers may run out of batches: see `join`
        self._scales = False  # whether a GradScaler calls `step`
        self._hooks: list[RemovableHandle] = []  # that notice a `backward` after the average

    @property
    def _step_supports_amp_scaling(self) -> bool:
        """True for a GradScaler, so that it calls `step` on every worker, also after an infinity.

        Lightning reads the same attribute to learn whether it must not unscale gradients, and then
        refuses to clip them. `step` takes them scaled or unscaled, so for Lightning it is False.
        """
        package = sys._getframe(1).f_globals.get("__name__", "").partition(".")[0]
        return package not in ("lightning", "lightning_fabric", "pytorch_lightning")

    def confine_ddp(self) -> None:
        """Keep a DDP that has come after `wrap` inside this worker. All must call this."""
        self._ddp = DataParallel(self._model.module, self.replica_groups)
        self._ddp.confine()

    @torch.no_grad()
    def step(  # type: ignore[override]
        self,
        closure: Callable[[], float | Tensor] | None = None,
        *,
        loss: float | Tensor | None = None,
    ) -> float | Tensor | None:
        """Take a step with the gradient that `backward` has left. All workers must call this.

        Some methods average before the local step (gossip_cta). The average for the next step is
        then in flight when this returns. If you change the parameters before that step, other than
        by `load_state_dict`, the change counts as this worker's own part of it.

        loss: of this step's batch; gossip_aga needs it. `closure` computes and returns it.

        Raises PeerError, with the step and the worker that failed, if an exchange fails.
        """
        if self._user_optimizers.accumulates:
            return None
        self._check_connections()
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        if self._is_new and only_creates_state(self._model, self.param_groups):
            self._has_state = True
            self._user_optimizers.run()
            return loss
        self._check_step(loss)
        self._follow_changes()
        self._announce_batch()
        self._model.begin_step()
        while self._hooks:
            self._hooks.pop().remove()
        if self._overflows():
            self._replica.has_mean_gradient = False
            return loss
        if self._is_new:
            if not self._replica.has_mean_gradient:  # or `average_gradients` has checked it
                check_first_step(self._model, self._comm)
            self._is_new, self._has_state = False, True
            self.restart()
        if loss is not None:
            self._position.add_loss(loss)
        if self._has_lost_average:  # it has the buffers from before this step's forward pass
            self._has_lost_average = False
            self._model.gather(buffers=False)
            self._start_next_average()
        segment, self._begun = self._begun or self._next_segment(), None
        if not self._has_stepped and not self._algorithm.rule.one_model:
            self._user_optimizers.after_first_step = check_no_master_weights
        is_apart = not self._has_stepped and trains_apart(self._model, self.replica_groups)
        self._run_step(segment)
        if is_apart and not self._user_optimizers.collectives.has_seen:
            raise UserError(
                f"the ranks {self.replica_groups.own} train one model together, but they have"
                " different gradients; share the model by DistributedDataParallel or fully_shard"
                " before wrap"
            )
        self._has_stepped = True
        self._start_next_average()
        return loss

    def _start_next_average(self) -> None:
        """Start to send the flat copies for the next step, if the method averages before it."""
        # After a global average, the schedule first needs the learning rate of the next step.
        # In `join`, nobody knows yet whether there is a next step.
        overlaps = self._algorithm.rule.overlaps and not self._is_joined
        if overlaps and not self._position.has_news:
            self._begun = self._next_segment()
            start_average_early(self._replica, self._begun)

    @torch.no_grad()
    def average_gradients(self) -> None:
        """Replace each gradient by its mean over all workers, if the method averages gradients.

        All workers must call this before they clip or read the gradients of `parallel_sgd`:

            loss.backward()
            optimizer.average_gradients()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()

        With a GradScaler, call `scaler.unscale_(optimizer)` first. `step` does not average again,
        unless there was another `backward`. With other methods this does nothing.
        """
        if not self._algorithm.rule.averages_gradients or self._user_optimizers.accumulates:
            return
        self._check_connections()
        self._follow_changes()
        if self._replica.has_mean_gradient:
            return
        self._model.begin_step()
        if self._is_new:
            check_first_step(self._model, self._comm)
        with self._comm.doing("gradients"):
            self._replica.clip_(self._model.value)
            self._model.set_gradient(self._comm.mean(self._model.value, self.steps))
        self._replica.has_mean_gradient = True
        for parameter in self._model.named.values():
            hook = parameter.register_post_accumulate_grad_hook(self._notice_backward)
            self._hooks.append(hook)

    def _notice_backward(self, _: Tensor) -> None:
        """The gradient is no longer the mean. The mean of both parts is still right."""
        self._replica.has_mean_gradient = False

    def zero_grad(self, set_to_none: bool = True) -> None:
        if not self._user_optimizers.accumulates:
            super().zero_grad(set_to_none)

    @torch.no_grad()
    def rests(self) -> bool:
        """Whether this worker skips the coming step, because it is slower than the others.

        With `pace="by_speed"`, call it once in each step of your loop:

            for batch in loader:
                if not optimizer.rests():
                    ...  # compute the gradient
                    optimizer.step()
                if optimizer.steps % 1000 == 0:
                    decentral.save(...)

        All workers have the same number of steps, and the slow ones train in fewer of them. So what
        all workers must call, such as `save` or `averaged`, belongs outside of the condition.
        """
        self._check_connections()
        if self._trains_next():
            return False
        if self._user_optimizers.accumulates:
            return True
        self._loaded_weights.check()
        self._follow_changes()
        self._announce_batch()
        self._run_step(self._next_segment(), skips=True)
        return True

    @contextmanager
    def join(self) -> Iterator[None]:
        """Put the loop over the batches inside, if some workers may have more batches than others.

            with optimizer.join():
                for batch in loader:
                    ...
                    optimizer.step()
            with optimizer.averaged():
                evaluate(model)

        A worker that has run out of batches takes part in the averages, with its model as it is,
        until all have run out. Then all have the same number of steps. All workers must enter.

        Raises UserError if the method needs a gradient of each worker in each step.
        """
        check_join(self._algorithm)
        self._agree_on_state()
        self._discard_begun()
        self._is_joined = True
        try:
            yield
            self._take_part()
        finally:
            self._is_joined, self._replica.lr_of_all = False, None

    @torch.no_grad()
    def _take_part(self) -> None:
        """Rest, without a batch, until no worker has one."""
        finished = self.steps
        while True:
            step = next(step for step in count(self.steps) if self._gathers_status_at(step))
            status = gather_join_status(self._comm, step, False, finished, self._replica.lr)
            self._check_first_batch(status)
            while self.steps < (step if status.anyone else status.steps):
                self._run_step(self._next_segment(), skips=True)
            if not status.anyone:
                return
            self._replica.lr_of_all = status.lr
            if not (self._scales and self._any_overflows(False)):
                self._run_step(self._next_segment(), skips=True)

    def _announce_batch(self) -> None:
        """In `join`, tell the others that this worker has a batch, if they exchange in this
        step."""
        if self._is_joined and self._gathers_status_at(self.steps):
            status = gather_join_status(self._comm, self.steps, True, self.steps, self._replica.lr)
            self._check_first_batch(status)
            self._replica.lr_of_all = status.lr

    def _gathers_status_at(self, step: int) -> bool:
        """Whether workers in `join` tell each other before `step` whether they have a batch.

        They do so before an exchange. After a global average they do so because the schedule may
        need the learning rate of all; with a GradScaler, because they agree on each step.
        """
        if self._scales or self._position.has_news:
            return True
        return self._exchanges(next_segment(self._algorithm, step, stops=[step + 1]))

    def _check_first_batch(self, status: JoinStatus) -> None:
        if self._is_new and status.anyone and not status.everyone:
            raise UserError("each worker needs at least one batch before the first step")

    def _check_connections(self) -> None:
        """Raise the PeerError of an exchange that has failed."""
        if self._comm.failure is not None:
            raise self._comm.failure

    def _trains_next(self) -> bool:
        pace = self._pace
        return pace is None or self._is_new or bool(trains((pace.own,), self.steps)[0])

    def _check_step(self, loss: float | Tensor | None) -> None:
        if not self._trains_next():
            raise UserError(
                "this worker is slow and skips this step; put the gradient and optimizer.step()"
                " under `if not optimizer.rests():`",
                "pace",
            )
        self._ddp.check()
        check_arguments(self._algorithm, loss, self.param_groups)
        if self._is_new or not self._replica.state:
            self._loaded_weights.forget()
        self._loaded_weights.check()

    def _follow_changes(self) -> None:
        """If the loop has frozen, unfrozen or added parameters, average those that train now.

        What it has frozen becomes the mean of all workers, and stays so. The other parameters train
        on as before. But if messages may be in flight, because the method has a delay, all workers
        average, and the method starts anew.
        """
        self._agree_on_state()
        model, old = self._model, self._replica
        if not model.has_changed(self.param_groups):
            return
        now = trained_parameters(model.module, self.param_groups)
        self._discard_begun()
        starts_anew = old.rule.delay > 0
        trained = [p for name, p in model.named.items() if starts_anew or name not in now]
        trained += self._user_optimizers.remembered_models(trained)
        new = [p for name, p in now.items() if name not in model.named]
        self._comm.expect_parameters(number_of(now))
        self._together(
            "parameters", lambda: make_equal(trained, new, self._comm, model.leaders, self.steps)
        )
        parts = parts_by_parameter(old, model)
        model.average_only(now)
        self._replica = self._new_replica()
        if not starts_anew:
            carry_over(parts, old, self._replica, model)

    def _overflows(self) -> bool:
        """Whether a GradScaler found an infinity on any worker; unscales the gradient if not."""
        found = getattr(self, "found_inf", None)  # set by GradScaler while it calls `step`
        self._scales = found is not None
        if found is None:
            check_scale(self._model.module)
            return False
        if self._any_overflows(bool(found > 0)):
            return True
        scale = getattr(self, "grad_scale", None)  # None where the gradients are unscaled
        if scale is not None:
            torch._foreach_div_(self._model.gradients(), scale)
        return False

    def _any_overflows(self, own: bool) -> bool:
        return bool(self._mean_of_all(torch.tensor(float(own), device=self._replica.x.device)) > 0)

    def _next_segment(self) -> Segment:
        self._position.tell_schedule(self._replica.common_lr)
        return next_segment(self._algorithm, self.steps, stops=[self.steps + 1])

    def _run_step(self, segment: Segment, skips: bool = False) -> None:
        stopwatch = self._comm.transport.stopwatch
        stopwatch.reset()  # forget waits outside steps
        step, replica, rule = segment.start, self._replica, self._algorithm.rule
        if skips:
            segment = replace(segment, pace=(0.0,))
        if not self._exchanges(segment):  # without a copy of the model
            if skips:
                count_step(self._user_optimizers.state)
            else:
                self._user_optimizers.run()
        else:
            # The local step gathers the parameters itself, but there is none if this worker skips
            # it.
            self._model.gather(parameters=skips or not rule.plain_average)
            if segment.watch:
                report = replica.run(segment)
                if report.moved is not None:
                    self._show_distance(step, report.moved, report.gradient_square)
            else:
                run_step(replica, segment, step)
            self._model.scatter()
            self._user_optimizers.average_remembered(replica.mix_)
        self._comm.take_events()  # only the simulated clock reads them
        if self._pace is not None or rule.delay:  # on a GPU, reading the stopwatch takes a wait
            step_s = self._timer.end_step(stopwatch.take())
            if self._pace is not None:
                if not skips:
                    self._pace.add(step_s)
                if segment.global_average or (rule.period and (step + 1) % rule.period == 0):
                    self._pace.share(step)
        self._position.end_step(not skips, segment.global_average, self._mean_of_all)

    def _exchanges(self, segment: Segment) -> bool:
        """Whether workers send each other something in the one step of `segment`."""
        step, rule = segment.start, self._algorithm.rule
        alone = self._replica.periods.averaging_at(step, segment) is Averaging.NOBODY
        return not (alone and (rule.plain_average or rule.is_local(step)))

    def _show_distance(self, step: int, moved: np.ndarray, square: np.ndarray | None) -> None:
        assert square is not None, "measured with `moved`"
        assert self._topology is not None, "the models moved along its links"
        of_this_process = torch.from_numpy(np.concatenate([moved, square]))
        of_this_worker = self.replica_groups.sum(of_this_process.to(self._replica.x.device))
        means = self.replica_groups.share(self._comm.mean(of_this_worker, step, counted=False))
        moved_mean, square_mean = means.tolist()
        lr = self._replica.common_lr
        show_distance(self._algorithm, self._topology, step, moved_mean, square_mean, lr)
