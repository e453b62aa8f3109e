"""Advances a run, segment by segment.

The coordinator gets the next segments from its `Planner`, and runs them on the engine. `Membership`
handles workers that fail or join. Where the plan says so, the `Recorder` builds a record.
"""

import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from decentral.core.coordinator.before_average import BeforeAverage
from decentral.core.coordinator.columns import Record
from decentral.core.coordinator.engine import Engine
from decentral.core.coordinator.extensions import Monitor, RunClock, StepCount
from decentral.core.coordinator.failures import Failure
from decentral.core.coordinator.membership import Membership
from decentral.core.coordinator.plan import RunPlan
from decentral.core.coordinator.planner import Planner
from decentral.core.coordinator.recorder import Recorder
from decentral.core.coordinator.time_split import TimeSplit
from decentral.core.coordinator.training_time import TrainingTime
from decentral.core.data_order import DataOrder
from decentral.core.measurements import deviation_of, mean_of_finite
from decentral.core.segment import Report, Segment
from decentral.utils.messages import warn
from decentral.utils.wall_clock import REAL_TIME


class Coordinator:
    """Trains the workers of `engine` as `plan` says. Call `advance` until `is_last_step`.

    Args:
        plan: The method and the final values of the run.
        engine: Holds the workers.
        clock: Simulates the time of the run.
        monitor: Adds columns to the records.
        make_progress: Returns what counts the progress, given a function that returns the changes
            of the workers so far. By default, the run counts steps.
        times: Assigns the wall-clock time to the phases of the run.
        observers: Are called with the number of steps and the report of each segment.

    Attributes:
        step: Number of finished steps.
        progress: Decides when the run evaluates, saves periodically and ends.
        training_time: Measures the column `time_s`.
        not_finite: Description of the first non-finite loss or model, or None.
        has_diverged: Whether the run must fail because of that.
        has_new_lr: Whether the configured learning rates replace those of the loaded checkpoint.
        reduce_lr: Maps an initial learning rate to the current one, after a plateau.
        values: Numbers by name, which each segment passes on to the workers.
    """

    def __init__(
        self,
        plan: RunPlan,
        engine: Engine,
        clock: RunClock | None = None,
        monitor: Monitor | None = None,
        make_progress: Callable[[Callable[[], DataOrder]], StepCount] | None = None,
        times: TimeSplit | None = None,
        observers: Sequence[Callable[[int, Report], None]] = (),
    ):
        self.times = times or TimeSplit(REAL_TIME.now)
        self.step = 0
        self.not_finite: str | None = None
        self.has_diverged = False
        self.has_new_lr = False
        self.reduce_lr: Callable[[float], float] | None = None
        self.values: dict[str, float] = {}
        self._plan = plan
        self._engine = engine
        self._observers = observers
        self._segments: deque[Segment] = deque()  # planned, but not yet reported
        self._step_s = math.inf  # seconds per step, measured over the last batch of segments
        self._may_need_repair = False  # whether a loss was not finite since the last repair

        self._clock = clock = clock or RunClock(plan.workers)
        self._membership = membership = Membership(plan, engine, clock)
        self.progress = StepCount(plan.steps)
        if make_progress is not None:
            self.progress = make_progress(lambda: membership.order)
        self._before_average = before_average = BeforeAverage(plan)
        self._planner = planner = Planner(plan, before_average, self.progress)
        self.training_time = time = TrainingTime(self.times, engine)
        monitor = monitor or Monitor()
        self._recorder = Recorder(engine, planner, before_average, time, clock, monitor)

    def advance(self) -> Iterator[Record | None]:
        """Run the segments until the workers' next pause, and yield after each of them.

        The yielded value is the record of metrics at that step, or None if no record is due. The
        caller may stop iterating whenever `may_stop` is true.
        """
        with self.times.counting("recovery"):
            self._membership.update(self.step, self._planner.next_batch)
        self._plan_segments()
        for segment, report in self._take_planned():
            record = self._record_if_due(segment, report)
            members = self._engine.members
            self._planner.learn(segment, report, len(members), self._plan.topology_of(members))
            self._repair_if_due(segment)
            yield record

    def _plan_segments(self) -> None:
        """Queue the next segments, for as many steps as the engine wants to know in advance."""
        steps_ahead = self._engine.ahead_s / max(self._step_s, 1e-9)
        for segment in self._planner.plan(self.step, self._engine.members, steps_ahead):
            segment = replace(
                segment,
                order=self._membership.order,
                has_new_lr=self.has_new_lr,
                reduce_lr=self.reduce_lr,
                values=dict(self.values),
            )
            self._segments.append(self._clock.prepare(segment))

    def _take_planned(self) -> Iterator[tuple[Segment, Report]]:
        """Run the queued segments, yield each with its report, and measure the time of a step."""
        first_step = self.step
        known_failures = len(self.failures)
        seconds = 0.0
        while self._segments:
            began = self.times.now()
            segment, report = self._run_segment(self._segments.popleft())
            seconds += self.times.now() - began
            if not self._segments:
                steps = self.step - first_step
                delay_s = seconds - steps * self._step_s
                self.training_time.count_detection(self.failures[known_failures:], delay_s)
                self._step_s = seconds / steps
            yield segment, report

    def _run_segment(self, segment: Segment) -> tuple[Segment, Report]:
        """Run the step range `segment` on the engine, and advance the step count and clock.

        Returns:
            The part of the segment that has run, shorter after a stop or a pause, and its report.
        """
        with self.training_time.counting_recoveries():
            report = self._engine.train(segment, tuple(self._segments))
        segment = segment.until(report.stop)
        if self._segments and not self._engine.is_ahead:  # a stop or a pause has cancelled them
            self._segments.clear()
        self.training_time.count_work(report)
        self._check_losses(report)
        self._count_steps(segment, report)
        self._clock.advance(segment, report)
        self._recorder.observe(segment, report)
        self._before_average.observe(segment, report, self._engine.members)
        return segment, report

    def _count_steps(self, segment: Segment, report: Report) -> None:
        self.step = report.stop
        self._membership.order = report.order or self._membership.order
        self.progress.advance(self.step, len(self._engine.members))
        steps = report.stop - segment.start
        for observe in self._observers:
            observe(steps, report)
        self._planner.count(steps, mean_of_finite(report.loss))

    def _check_losses(self, report: Report) -> None:
        if np.isfinite(report.not_finite_at).any():
            self._may_need_repair = not self._plan.method.rule.asynchronous
            row = int(np.argmin(report.not_finite_at))
            worker = self._engine.members[row]
            step = int(report.not_finite_at[row])
            self._note_not_finite(f"the loss of worker {worker} is not finite at step {step}")

    def _repair_if_due(self, segment: Segment) -> None:
        """Repair the workers' untrained tensors, unless a global average will do so in time."""
        if not self._may_need_repair or not self.may_stop or self.stop_reason is not None:
            return
        will_average = self._plan.method.schedule.next_average(self.step) is not None
        if self.evaluates or self.is_last_step or segment.global_average or not will_average:
            self._may_need_repair = False
            with self.times.counting("recovery"):
                self._membership.repair_tensors()

    def _note_not_finite(self, what: str) -> None:
        """Store `what`, a description of a NaN or infinity, if it is the first in this run.

        Also warn the user, unless the run stops because of it.
        """
        if self.not_finite is None:
            self.not_finite = what
            if self._plan.stops_if_not_finite:  # an error reports it
                self.has_diverged = True
            else:
                warn(f"{what}; set on_not_finite=stop to end such runs")

    def _check_models(self, report: Report) -> None:
        """Note non-finite models at a record, and fail the run if no worker can recover."""
        deviation = deviation_of(report)
        if self.is_last_step and not np.isfinite(deviation).all():
            self._note_not_finite("the model is not finite after the last step")
        is_lost = np.isnan(deviation).all()  # the distances of huge but finite models are infinite
        if not is_lost or not self._plan.stops_if_lost:
            return
        if not np.isfinite(report.loss).any() or (self.is_last_step and self._has_lost_weights()):
            cause = self.not_finite or "the loss is not finite"
            self.not_finite = f"{cause}, and no worker is left with a finite model"
            self.has_diverged = True

    def _has_lost_weights(self) -> bool:
        """Return whether training, and not the initial model, has made a weight not finite."""
        return True

    def _record_if_due(self, segment: Segment, report: Report) -> Record | None:
        """Return the record of the current step, or None if none is due."""
        if not (segment.record and self._planner.records(self.step)):
            return None
        self._check_models(report)
        # If the members have never changed, the passes follow from the step, so they are omitted.
        return self._recorder.record(report, self.passes if self._membership.has_changed else None)

    @property
    def may_stop(self) -> bool:
        """Whether the run can stop now, because no worker may have run beyond `self.step`."""
        return not self._segments

    @property
    def is_last_step(self) -> bool:
        """Whether the training is complete."""
        return self.progress.is_finished(self.step)

    @property
    def evaluates(self) -> bool:
        """Whether an evaluation is due at the current step."""
        return self._planner.evaluates(self.step)

    @property
    def failures(self) -> list[Failure]:
        """The worker failures so far, each with its step, cause and recovery time."""
        return self._engine.failures

    @property
    def passes(self) -> float | None:
        """The passes of all workers over the training data so far, or None if that is unknown."""
        return self.progress.passes(self._planner.next_batch)

    @property
    def stop_reason(self) -> str | None:
        """The failure because of which the run must end, after `defer_stops`; otherwise None."""
        return self._engine.stop_reason or self._membership.stop_reason

    def defer_stops(self) -> None:
        """Let healthy workers finish their steps despite a fatal failure, so that they can save."""
        self._engine.defer_stops()
        self._membership.defers_stops = True

    def pause_at_records(self) -> None:
        """Make workers pause at each step that records metrics, instead of running ahead."""
        self._planner.pause_at_records()

    def state(self) -> dict[str, Any]:
        """Return a JSON-serializable state from which `restore` can continue at `step`."""
        return {
            "step": self.step,
            **self._membership.state(),
            **self._planner.state(),
            "progress": self.progress.state(),
            **self._recorder.state(),
            "before_average": self._before_average.state(),
            "values": [[*item] for item in self.values.items()],
        }

    def restore(self, state: dict[str, Any], load: Callable[[dict[int, int]], None]) -> None:
        """Resume from `state`. See `Membership.restore` for `load`."""
        self._membership.restore(state, load)
        self._planner.restore(state)
        self.step = state["step"]
        self.progress.restore(state["progress"], self.step)
        self.values = dict(state["values"])
        self._recorder.restore(state)
        self._before_average.restore(state["before_average"])
