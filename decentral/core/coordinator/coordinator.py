"""Advances a run, segment by segment.

The coordinator gets the next segments from its `Planner`, runs them on the engine, and advances the
simulated clock. `Membership` handles workers that fail or join. Where the plan says so, the
`Recorder` builds a record, and the `Evaluator` adds an evaluation to it.
"""

import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np
from torch import nn

from decentral.config.schema import Config
from decentral.config.storing import option_forms
from decentral.core.coordinator.before_average import BeforeAverage
from decentral.core.coordinator.columns import Record
from decentral.core.coordinator.failures import Failure
from decentral.core.coordinator.membership import Membership
from decentral.core.coordinator.planner import Planner
from decentral.core.coordinator.recorder import Recorder
from decentral.core.coordinator.time_split import TimeSplit
from decentral.core.coordinator.training_time import TrainingTime
from decentral.core.measurements import deviation_of, mean_of_finite
from decentral.core.pace import pace_of
from decentral.core.segment import Report, Segment
from decentral.engines.clock.event_heap import EventHeap
from decentral.engines.coordinator.evaluator import Evaluator
from decentral.engines.coordinator.progress import RunProgress, in_batches_of
from decentral.engines.coordinator.simulated_time import clock_of, queue_of, step_seconds
from decentral.engines.engine import Engine
from decentral.engines.experiment import Experiment
from decentral.errors import EvaluationInterrupted
from decentral.records.run_directory import TRAIN_LOSS
from decentral.topology.timing.timeline import Timeline
from decentral.training.model.flat_model import load_unsaved_buffers
from decentral.utils.messages import say, warn
from decentral.utils.wall_clock import REAL_TIME


class Coordinator:
    """Runs an experiment on an engine.

    `on_evaluation` is called before each evaluation. `observers` are called with the number of
    steps and the report of each segment.

    Attributes:
        step: Number of finished steps.
        progress: Decides when the run evaluates, saves periodically and ends.
        evaluator: Evaluates the models, and has the result of the last evaluation.
        training_time: Measures the column `time_s`.
        not_finite: Description of the first non-finite loss or model, or None.
        has_diverged: Whether the run must fail because of that, according to `on_not_finite`.
        evaluation_grace_s: The duration after which a stop interrupts an evaluation of `run`,
            which then raises EvaluationInterrupted.
        unwritten: The record of this step without its evaluation, until `mark_written` is
            called. A checkpoint stores it, and a resumed run completes it.
        has_new_lr: Whether the config's learning rates replace those of the loaded checkpoint.
        reduce_lr: Maps an initial learning rate to the current one, after a plateau.
        values: The latest value of each number that callbacks have returned, for a task's hooks.
    """

    def __init__(
        self,
        experiment: Experiment,
        engine: Engine,
        on_evaluation: Callable[[], None] = lambda: None,
        times: TimeSplit | None = None,
        observers: Sequence[Callable[[int, Report], None]] = (),
    ):
        self.config: Config = experiment.config
        self.times = times or TimeSplit(REAL_TIME.now)
        self.step = 0
        self.not_finite: str | None = None
        self.has_diverged = False
        self.evaluation_grace_s = math.inf
        self.unwritten: Record | None = None
        self.has_new_lr = False
        self.reduce_lr: Callable[[float], float] | None = None
        self.values: dict[str, float] = {}
        self._experiment = experiment
        self._engine = engine
        self._observers = observers
        self._segments: deque[Segment] = deque()  # planned, but not yet reported
        self._step_s = math.inf  # seconds per step, measured over the last batch of segments
        self._may_need_repair = False  # whether a loss was not finite since the last repair

        self._clock = clock = clock_of(experiment, step_seconds(experiment, engine))
        self._queue = queue_of(experiment, clock, engine)
        self._membership = membership = Membership(experiment, engine, clock)
        self.progress = RunProgress(self.config, experiment.split.samples, lambda: membership.order)
        self._before_average = before_average = BeforeAverage(experiment)
        self._planner = Planner(experiment, before_average, self.progress)
        if self.config.pace == "by_speed":
            self._set_pace(pace_of(clock.usual_s))

        self.training_time = time = TrainingTime(self.times, engine)
        self.evaluator = Evaluator(
            experiment, engine, self.progress, before_average, time, on_evaluation
        )
        self._recorder = Recorder(
            experiment, engine, self._planner, before_average, time, clock, self._queue
        )
        time.start()

    def run(self, before_evaluation: Callable[[], None] = lambda: None) -> Iterator[Record | None]:
        """Run the remaining steps, and yield after each segment (a planned range of steps).

        The yielded value is the record of metrics at that step, or None if no record is due. The
        caller may stop iterating whenever `may_stop` is true. `before_evaluation` is called before
        each evaluation or diagnostics, when `state` is already that of the finished step.
        """
        if self.unwritten is not None:
            yield self._with_evaluation(self.unwritten, before_evaluation)
        while not self.is_last_step:
            if self._planner.evaluates_workers(self.step):
                self.evaluator.evaluate_workers(self.step, self.evaluation_grace_s)
            with self.times.counting("recovery"):
                self._membership.update(self.step, self._planner.next_batch)
            self._plan_segments()
            for segment, report in self._run_planned_segments():
                record = self.unwritten = self._record_if_due(segment, report)
                members = self._engine.members
                self._planner.learn(
                    segment, report, len(members), self._experiment.topology_of(members)
                )
                self._repair_if_due(segment)
                yield None if record is None else self._with_evaluation(record, before_evaluation)

    def _plan_segments(self) -> None:
        """Queue the next segments, for as many steps as the engine wants to know in advance."""
        steps_ahead = self._engine.ahead_s / max(self._step_s, 1e-9)
        for segment in self._planner.plan(self.step, self._engine.members, steps_ahead):
            segment = replace(segment, order=self._membership.order, has_new_lr=self.has_new_lr)
            self._segments.append(
                replace(segment, values=dict(self.values), reduce_lr=self.reduce_lr)
            )

    def _run_planned_segments(self) -> Iterator[tuple[Segment, Report]]:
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
        is_simulated = self.config.engine == "sim"
        if self._queue is not None and is_simulated:
            async_events = self._queue.run(segment.stop, together=segment.global_average)
            segment = replace(segment, async_events=async_events)
        with self.training_time.counting_recoveries():
            report = self._engine.run(segment, tuple(self._segments))
        segment = segment.until(report.stop)
        if self._segments and not self._engine.is_ahead:  # a stop or a pause has cancelled them
            self._segments.clear()
        if self._queue is not None and not is_simulated:  # real workers need it only for the clock
            self._queue.run(segment.stop, together=segment.global_average)
        self.training_time.count_work(report)
        self._check_losses(report)
        self._count_steps(segment, report)
        self._advance_clock(report)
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

    def _advance_clock(self, report: Report) -> None:
        if self._queue is not None:
            self._clock.now = np.full_like(self._clock.now, self._queue.time_s)
        for event in report.events:
            self._clock.advance(event)
        if self._queue is not None:
            self._queue.time_s = self._clock.time_s

    def _check_losses(self, report: Report) -> None:
        if np.isfinite(report.not_finite_at).any():
            self._may_need_repair = not self._experiment.algorithm.rule.asynchronous
            row = int(np.argmin(report.not_finite_at))
            worker = self._engine.members[row]
            step = int(report.not_finite_at[row])
            self._note_not_finite(f"the loss of worker {worker} is not finite at step {step}")

    def _repair_if_due(self, segment: Segment) -> None:
        """Repair the workers' untrained tensors, unless a global average will do so in time."""
        if not self._may_need_repair or not self.may_stop or self.stop_reason is not None:
            return
        will_average = self._experiment.algorithm.schedule.next_average(self.step) is not None
        if self.evaluates or self.is_last_step or segment.global_average or not will_average:
            self._may_need_repair = False
            with self.times.counting("recovery"):
                self._membership.repair_tensors()

    def _note_not_finite(self, what: str) -> None:
        """Store `what`, a description of a NaN or infinity, if it is the first in this run.

        Also warn the user, unless `on_not_finite` is "stop".
        """
        if self.not_finite is None:
            self.not_finite = what
            if self.config.on_not_finite == "stop":  # an error reports it
                self.has_diverged = True
            else:
                warn(f"{what}; set on_not_finite=stop to end such runs")

    def _check_models(self, report: Report) -> None:
        """Note non-finite models at a record, and fail the run if no worker can recover."""
        deviation = deviation_of(report)
        if self.is_last_step and not np.isfinite(deviation).all():
            self._note_not_finite("the model is not finite after the last step")
        # A run with early stopping ends by itself, and has a best model to return.
        stops_early = self.config.record.early_stopping_patience is not None
        is_lost = np.isnan(deviation).all()  # the distances of huge but finite models are infinite
        if not is_lost or stops_early or self.config.on_not_finite != "warn":
            return
        if not np.isfinite(report.loss).any() or (self.is_last_step and self._has_lost_weights()):
            cause = self.not_finite or "the loss is not finite"
            self.not_finite = f"{cause}, and no worker is left with a finite model"
            self.has_diverged = True

    def _has_lost_weights(self) -> bool:
        """Return whether a weight is no longer finite. A mask may be -inf from the start."""
        initial = dict(self._experiment.task.model.named_parameters())
        return any(
            (initial[name].isfinite().cpu() & ~weight.isfinite()).any()
            for name, weight in self.average_model().named_parameters()
        )

    def _record_if_due(self, segment: Segment, report: Report) -> Record | None:
        """Return the record of the current step without its evaluation, or None if none is due."""
        if not (segment.record and self._planner.records(self.step)):
            return None
        self._check_models(report)
        # If the members have never changed, the passes follow from the step, so they are omitted.
        return self._recorder.record(report, self.passes if self._membership.has_changed else None)

    def _with_evaluation(self, record: Record, before_evaluation: Callable[[], None]) -> Record:
        """Return a copy of `record` with the evaluation and the diagnostics that are due."""
        record = dict(record)
        diagnostics = self._planner.diagnostics_at(self.step)
        diagnoses = diagnostics is not None and diagnostics.of_the_model
        if self.evaluates or diagnoses:
            before_evaluation()
        if self.evaluates:
            self.evaluator.evaluate(self.step, record, self.evaluation_grace_s)
        if diagnoses:
            self.evaluator.diagnose(self.step, record)
        return record

    def initial_record(self) -> tuple[Record, dict[str, Any] | None]:
        """Return the record and the per-worker metrics of step 0.

        The record includes an evaluation only if the run evaluates at regular intervals.
        """
        record = self._recorder.initial_record()
        if self.config.evaluation_interval is not None:
            with suppress(EvaluationInterrupted):  # the run stops after its first segment
                self.evaluator.evaluate(0, record)
            if TRAIN_LOSS in record:
                record["loss"] = record[TRAIN_LOSS]
        per_worker = self.evaluator.worker_metrics
        self.evaluator.worker_metrics = None
        return record, per_worker

    def mark_written(self) -> None:
        """Note that the record of this step is written, so that a resume does not repeat it."""
        self.unwritten = None
        self.evaluator.worker_metrics = None

    def _set_pace(self, pace: tuple[float, ...]) -> None:
        """Set the fraction of steps in which each worker trains, and report slow workers."""
        self._planner.pace = self._clock.pace = pace
        if min(pace) < 1:
            slow = ", ".join(f"{i}: {share:.0%}" for i, share in enumerate(pace) if share < 1)
            say(f"slow workers and the share of steps in which they train: {slow}")

    @property
    def may_stop(self) -> bool:
        """Whether the run can stop now, because no worker may have run beyond `self.step`."""
        return not self._segments

    @property
    def is_last_step(self) -> bool:
        """Whether the training is complete."""
        return self.progress.is_finished(self.step)

    @property
    def is_checkpoint_due(self) -> bool:
        """Whether `checkpoint.every` asks for a checkpoint at the current step."""
        return self.progress.has_periodic_checkpoint(self.step)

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

    @property
    def timeline(self) -> Timeline | None:
        """The simulated clock's trace of the workers' activity, or None if it is disabled."""
        return self._clock.timeline

    @property
    def queue(self) -> EventHeap | None:
        """The queue that orders asynchronous events, or None for a synchronous run."""
        return self._queue

    def defer_stops(self) -> None:
        """Let healthy workers finish their steps despite a fatal failure, so that they can save."""
        self._engine.defer_stops()
        self._membership.defers_stops = True

    def pause_at_records(self) -> None:
        """Make workers pause at each step that records metrics, instead of running ahead."""
        self._planner.pause_at_records()

    def average_model(self, ema: bool = False) -> nn.Module:
        """Return a new module that holds the mean of the workers' models, or of their `ema`."""
        module = self._experiment.module_for_user(self._engine.changed_attributes())
        state = self._engine.average_model(module, ema)
        module.load_state_dict(load_unsaved_buffers(module, state))
        return module

    def state(self) -> dict[str, Any]:
        """Return a JSON-serializable state from which `restore` can continue at `step`."""
        return {
            "step": self.step,
            **self._membership.state(),
            **self._planner.state(),
            "progress": self.progress.state(),
            "queue": self._queue.state() if self._queue is not None else None,
            "pace": None if self._planner.pace is None else [*self._planner.pace],
            **self._recorder.state(),
            "before_average": self._before_average.state(),
            "unwritten": [[*item] for item in (self.unwritten or {}).items()],
            "values": [[*item] for item in self.values.items()],
            "option_forms": [[*item] for item in option_forms(self.config).items()],
        }

    def restore(self, state: dict[str, Any], load: Callable[[dict[int, int]], None]) -> None:
        """Resume from `state`. See `Membership.restore` for `load`."""
        state = in_batches_of(self.config, state)
        self._membership.restore(state, load)
        self._planner.restore(state)
        if self._queue is not None:
            self._queue.restore(state["queue"])
        # If the number of workers has changed, keep the pace computed from the clock.
        if state["pace"] is not None and len(state["pace"]) == self.config.workers:
            self._set_pace(tuple(state["pace"]))
        self.step = state["step"]
        self.progress.restore(state["progress"], self.step)
        if state["unwritten"]:
            self.unwritten = dict(state["unwritten"]) | self._engine.absent
        self.values = dict(state["values"])
        self._recorder.restore(state)
        self._before_average.restore(state["before_average"])
