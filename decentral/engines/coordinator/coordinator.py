"""The main loop of a run.

The coordinator gets the next segment from its `Planner`, runs it on the engine, advances the
simulated clock, and builds the record. `Membership` handles workers that fail or join.
"""

import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, replace
from typing import Any

import numpy as np
from torch import nn

from decentral.config.schema import Config, DiagnosticsConfig
from decentral.config.user_code import user_traceback
from decentral.engines.clock.event_heap import EventHeap
from decentral.engines.clock.timeline import Timeline
from decentral.engines.coordinator.before_average import BeforeAverage
from decentral.engines.coordinator.membership import Membership
from decentral.engines.coordinator.monitors import Monitors
from decentral.engines.coordinator.planner import MeanLoss, Planner
from decentral.engines.coordinator.progress import RunProgress
from decentral.engines.coordinator.simulated_time import clock_of, queue_of, step_seconds
from decentral.engines.engine import Engine
from decentral.engines.evaluation import own_models
from decentral.engines.evaluation.directions import directions_of
from decentral.engines.evaluation.optimality import optimality_of
from decentral.engines.evaluation.scoring import FailedValue
from decentral.engines.experiment import Experiment
from decentral.errors import EvaluationInterrupted, RunError, WorkerError
from decentral.records.failures import Failure
from decentral.records.run_directory import (
    CONSENSUS,
    OF_TRAINING,
    PASSES,
    ROUNDS,
    TRAIN_LOSS,
    Record,
)
from decentral.records.summary import has_diverged
from decentral.records.time_split import Phase, TimeSplit
from decentral.records.writer import bytes_of_absent
from decentral.training.measurements import consensus_distance, deviation_of, mean_of_finite
from decentral.training.pace import pace_of
from decentral.training.segment import Report, Segment
from decentral.utils.messages import say, warn
from decentral.utils.wall_clock import REAL_TIME

UNKNOWN_ROUNDS = -1


class Coordinator:
    """Runs an experiment on an engine.

    Args:
        experiment: The experiment to run.
        engine: The engine that holds the workers.
        on_evaluation: Called before each evaluation.
        times: The run's wall-clock time, by part.
        observers: Called with the number of steps and the report of each segment.

    Attributes:
        step: Number of finished steps.
        progress: Decides when the run evaluates, saves periodically and ends.
        worker_metrics: The per-worker metrics of the last evaluation, or None.
        not_finite: Description of the first non-finite loss or model, or None.
        evaluation_error: Why the last evaluation has failed, or None.
        evaluation_grace_s: The duration after which a stop interrupts an evaluation of `run`,
            which then raises EvaluationInterrupted.
        unwritten: The record of this step without its evaluation, until `mark_written` is
            called. A checkpoint stores it, and a resumed run completes it.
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
        self._now = self.times.now
        self.step = 0
        self.evaluation_error: str | None = None
        self.evaluation_grace_s = math.inf
        self.unwritten: Record | None = None
        self.worker_metrics: dict[str, Any] | None = None
        self._on_evaluation = on_evaluation
        self.not_finite: str | None = None
        self._experiment = experiment
        self._engine = engine
        self._clock = clock_of(experiment, step_seconds(experiment, engine))
        self._optimality = optimality_of(experiment)
        self._queue = queue_of(experiment, self._clock, engine)
        self._before_average = BeforeAverage(experiment)
        self._membership = membership = Membership(experiment, engine, self._clock)
        data_size = sum(map(len, experiment.shards))
        self.progress = RunProgress(self.config, data_size, lambda: membership.order)
        self._planner = Planner(experiment, self._before_average, self.progress)
        if experiment.config.pace == "by_speed":
            self._set_pace(pace_of(self._clock.usual_s))
        self._observers = observers
        self._segments: deque[Segment] = deque()  # planned, but not yet reported
        self._step_s = math.inf  # seconds per step, measured over the last batch of segments
        self._loss = MeanLoss()  # since the last record
        self._monitors = Monitors(experiment)
        self._started = self._now()  # shifted by each evaluation, to exclude it from `time_s`
        self._seconds_before = 0.0  # training time before the run was resumed
        # The number of steps with communication so far, and the last such step. The number is
        # unknown for asynchronous methods, which have no rounds, and for checkpoints of version
        # 0.3.
        self._rounds = 0 if self._queue is None else UNKNOWN_ROUNDS
        self._last_exchange = -1
        self._sent = 0  # bytes sent by all workers so far
        self._sent_by_absent = 0  # the part of `_sent` from workers that are absent after a resume

    def run(self, before_evaluation: Callable[[], None] = lambda: None) -> Iterator[Record | None]:
        """Run the remaining steps, and yield after each segment (a planned range of steps).

        The yielded value is the record of metrics at that step, or None if no record is due. The
        caller may stop iterating whenever `may_stop` is true. `before_evaluation` is called before
        each evaluation or diagnostics, when `state` is already that of the finished step.
        """
        if self.unwritten is not None:
            yield self._completed(self.unwritten, before_evaluation)
        while not self.is_last_step:
            if self._planner.evaluates_workers(self.step):
                self._evaluate_workers()
            with self.times.counting("recovery"):
                self._membership.update(self.step, self._planner.next_batch)
            ahead = self._engine.ahead_s / max(self._step_s, 1e-9)
            planned = self._planner.plan(self.step, self._engine.members, ahead)
            self._segments.extend(replace(each, order=self._membership.order) for each in planned)
            first, seconds, known = self.step, 0.0, len(self.failures)
            while self._segments:
                began = self._now()
                segment, report = self._run_segment(self._segments.popleft())
                seconds += self._now() - began
                if not self._segments:
                    steps = self.step - first
                    self._count_detection(self.failures[known:], seconds - steps * self._step_s)
                    self._step_s = seconds / steps
                records = segment.record and self._planner.records(self.step)
                record = self.unwritten = self._record(report) if records else None
                members = self._engine.members
                topology = self._experiment.topology_of(members)
                self._planner.learn(segment, report, len(members), topology)
                yield record and self._completed(record, before_evaluation)

    def mark_written(self) -> None:
        """Note that the record of this step is written, so that a resume does not repeat it."""
        self.unwritten = self.worker_metrics = None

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

    def defer_stops(self) -> None:
        """Let healthy workers finish their steps despite a fatal failure, so that they can save."""
        self._engine.defer_stops()
        self._membership.defers_stops = True

    @property
    def timeline(self) -> Timeline | None:
        """The simulated clock's trace of the workers' activity, or None if it is disabled."""
        return self._clock.timeline

    def average_model(self) -> nn.Module:
        """Return a new module that holds the mean of the workers' models."""
        module = self._experiment.module_for_user()
        module.load_state_dict(self._engine.average_model(module))
        return module

    def _run_segment(self, segment: Segment) -> tuple[Segment, Report]:
        """Run the step range `segment` on the engine, and advance the step count and clock.

        Returns:
            The part of the segment that has run, shorter after a stop or a pause, and its report.
        """
        is_simulated = self.config.engine == "sim"
        if self._queue is not None and is_simulated:
            async_events = self._queue.run(segment.stop, together=segment.global_average)
            segment = replace(segment, async_events=async_events)
        with self._counting_recoveries():
            report = self._engine.run(segment, tuple(self._segments))
        segment = segment.until(report.stop)
        if self._segments and not self._engine.is_ahead:  # a stop or a pause has cancelled them
            self._segments.clear()
        if self._queue is not None and not is_simulated:  # real workers need it only for the clock
            self._queue.run(segment.stop, together=segment.global_average)
        busy_s = math.inf if report.busy_s is None else float(report.busy_s.mean())
        data_s = 0.0 if report.data_s is None else min(float(report.data_s.mean()), busy_s)
        self.times.reassign(data_s, "data")
        self.times.reassign(busy_s - data_s, "computing")
        self._apply_report(segment.start, report)
        self._monitors.observe(segment, report, self._engine.members)
        self._before_average.observe(segment, report, self._engine.members)
        return segment, report

    @contextmanager
    def _counting_recoveries(self) -> Iterator[None]:
        """Count the time of the recoveries within the context as such."""
        known = len(self.failures)
        yield
        for failure in self.failures[known:]:
            self.times.reassign(failure.recovery_s, "recovery")

    def _count_detection(self, failures: list[Failure], delay_s: float) -> None:
        """Count the time until `failures` were noticed as recovery.

        `delay_s` is how much longer than usual the steps with these failures have taken.
        """
        if failures:
            recovery_s = sum(failure.recovery_s for failure in failures)
            self.times.reassign(max(0.0, delay_s - recovery_s), "recovery")

    def _apply_report(self, start: int, report: Report) -> None:
        """Update the step, loss, traffic and clock from a report on the steps since `start`."""
        if np.isfinite(report.not_finite_at).any():
            row = int(np.argmin(report.not_finite_at))
            worker, step = self._engine.members[row], int(report.not_finite_at[row])
            self._note_not_finite(f"the loss of worker {worker} is not finite at step {step}")
        self.step = report.stop
        self._membership.order = report.order or self._membership.order
        self.progress.advance(self.step, len(self._engine.members))
        self._sent = self._sent_by_absent + report.bytes_sent
        steps = report.stop - start
        for observe in self._observers:
            observe(steps, report)
        loss = mean_of_finite(report.loss)
        self._loss.add(loss, steps)
        self._planner.count(steps, loss)
        if self._queue is not None:
            self._clock.now = np.full_like(self._clock.now, self._queue.time_s)
        for event in report.events:
            self._clock.advance(event)
            is_new_round = event.kind != "compute" and event.step > self._last_exchange
            if is_new_round and self._rounds != UNKNOWN_ROUNDS and len(self._engine.members) > 1:
                self._rounds += 1
                self._last_exchange = event.step
        if self._queue is not None:
            self._queue.time_s = self._clock.time_s

    def _note_not_finite(self, what: str) -> None:
        """Store `what`, a description of a NaN or infinity, if it is the first in this run.

        Also warn the user if `on_not_finite` is "warn".
        """
        if self.not_finite is None:
            self.not_finite = what
            if self.config.on_not_finite == "warn":  # otherwise an error reports it
                warn(f"{what}; set on_not_finite=stop to end such runs")

    def _record(self, report: Report) -> Record:
        """Build the record of the current step, with all columns that `report` provides."""
        deviation = deviation_of(report)
        if self.is_last_step and not np.isfinite(deviation).all():
            self._note_not_finite("the model is not finite after the last step")
        distance, before = consensus_distance(deviation), self._before_average.consensus
        record: Record = {
            "step": self.step,
            "loss": self._loss.take(),
            "consensus_distance": distance,
            CONSENSUS: distance if before is None else before,
            "period": self._planner.period,
            "lr": report.lr,
            "bytes_sent": self._sent,
            "time_s": self._seconds_before + (report.ended or self._now()) - self._started,
            "sim_time_s": self._clock.time_s,
            # Excludes workers that died before reporting their metrics.
            "workers": min(len(self._engine.members), len(deviation)),
            **self._engine.absent,
        }
        if self._rounds != UNKNOWN_ROUNDS:
            record[ROUNDS] = self._rounds
        order = self._membership.order
        has_all_workers = len(self._engine.members) == self.config.workers
        is_fixed = order is None or (has_all_workers and not order.has_changed)
        if not is_fixed and (passes := self.passes) is not None:
            record[PASSES] = passes
        record |= self._monitors.columns(report, record)
        if self._queue is not None:
            record |= self._queue.metrics()
        if self.config.norm_test is not None:
            record["batch_size"] = self._planner.batches_per_step * self.config.task.batch_size
        if (diagnostics := self._due_diagnostics()) is not None and diagnostics.curvature:
            record["two_over_lr"] = 2 / report.lr if report.lr else math.inf
        if report.drift is not None:
            distances = np.sqrt(report.drift)
            record["drift_mean"] = float(distances.mean())
            record["drift_max"] = float(distances.max())
        return record

    def _completed(self, record: Record, before_evaluation: Callable[[], None]) -> Record:
        """Return a copy of `record` with the evaluation and the diagnostics that are due."""
        record, diagnostics = dict(record), self._due_diagnostics()
        diagnoses = diagnostics is not None and diagnostics.of_the_model
        if self.evaluates or diagnoses:
            before_evaluation()
        if self.evaluates:
            self.evaluate(record, self.evaluation_grace_s)
        if diagnoses:
            with self.evaluation():
                record.update(self._engine.diagnose(self.step))
        return record

    def _due_diagnostics(self) -> DiagnosticsConfig | None:
        diagnostics = self.config.diagnostics
        return diagnostics if diagnostics and self.step % diagnostics.every == 0 else None

    def initial_record(self) -> tuple[Record, dict[str, Any] | None]:
        """Return the record and the per-worker metrics of step 0, when all models are identical.

        The record includes an evaluation only if the run evaluates at regular intervals.
        """
        record: Record = {"step": 0, "consensus_distance": 0.0, CONSENSUS: 0.0, "bytes_sent": 0}
        record |= {"time_s": 0.0, "sim_time_s": 0.0, "workers": len(self._engine.members)}
        if self._rounds != UNKNOWN_ROUNDS:
            record[ROUNDS] = 0
        if self.config.evaluation_interval is not None:
            self.evaluate(record)
            record |= {"loss": record[TRAIN_LOSS]} if TRAIN_LOSS in record else {}
        per_worker, self.worker_metrics = self.worker_metrics, None
        return record, per_worker

    def evaluate(self, record: Record, grace_s: float = math.inf) -> None:
        """Evaluate the workers' models, and add the results to the record of this step.

        If that fails while there is a trained model to keep, warn and set `evaluation_error`.
        A metric that fails is NaN. It sets `evaluation_error` only for the final averaged model.
        """
        try:
            with self.evaluation():
                columns, per_worker = self._engine.evaluate(grace_s)
                if self._optimality is not None:
                    columns |= self._optimality.columns(self._engine.average_model(), columns)
        except EvaluationInterrupted:
            raise
        except Exception as error:
            if self.step == 0 or (isinstance(error, WorkerError) and not self.is_last_step):
                raise
            reason = self.evaluation_error = _reason_of(error)
            warn(f"the evaluation at step {self.step} has failed: {reason}")
            return
        self.evaluation_error = None
        failed = {name: each for name, each in columns.items() if isinstance(each, FailedValue)}
        columns |= dict.fromkeys(failed, math.nan)
        # Many metrics reject the outputs of a diverged model, and would do so in a resume too.
        if failed and self.is_last_step and not has_diverged(columns):
            self.evaluation_error = next(iter(failed.values())).reason
        last = {name: columns.pop(name) for name in OF_TRAINING if name in columns}
        per_worker |= self._before_average.metrics_for(per_worker) | per_worker
        with_losses = self._experiment.evaluation.scores_positions
        of_workers = own_models.columns(per_worker, directions_of(self._experiment), with_losses)
        # `columns` comes last too, so that a user-defined metric wins if names collide.
        record.update(columns | of_workers | columns)
        record.update({name: value for name, value in last.items() if name not in record})
        self.worker_metrics = {"step": self.step, **per_worker} if per_worker else None

    def _evaluate_workers(self) -> None:
        """Evaluate the workers' own models before an average. If the task fails, only warn."""
        try:
            with self.outside_training("evaluation"):
                metrics = self._engine.evaluate_workers(self.evaluation_grace_s)
                self._before_average.add_metrics(self.step, metrics)
        except (WorkerError, EvaluationInterrupted):
            raise
        except Exception as error:
            warn(
                f"the evaluation of the workers' own models at step {self.step} has"
                f" failed: {_reason_of(error)}"
            )

    @contextmanager
    def evaluation(self) -> Iterator[None]:
        """Count the time within the context as evaluation time rather than training time."""
        with self.outside_training("evaluation"):
            self._on_evaluation()
            yield

    @contextmanager
    def outside_training(self, part: Phase) -> Iterator[None]:
        """Count the time within the context as `part`, and leave it out of `time_s`."""
        began = self._now()
        try:
            with self.times.counting(part), self._counting_recoveries():
                yield
        finally:
            self._started += self._now() - began

    @property
    def queue(self) -> EventHeap | None:
        """The queue that orders asynchronous events, or None for a synchronous run."""
        return self._queue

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
            "queue": self._queue.state() if self._queue is not None else None,
            "pace": None if self._planner.pace is None else [*self._planner.pace],
            "seconds": self._seconds_before + self._now() - self._started,
            "recorded": asdict(self._loss),
            "bytes_sent": self._sent,
            "rounds": [self._rounds, self._last_exchange],
            "before_average": self._before_average.state(),
            "monitors": self._monitors.state(),
            "unwritten": [[*item] for item in (self.unwritten or {}).items()],
        }

    def restore(self, state: dict[str, Any], load: Callable[[dict[int, int]], None]) -> None:
        """Resume from `state`. See `Membership.restore` for `load`."""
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
        self._seconds_before = state["seconds"]
        self._loss = MeanLoss(**state["recorded"])
        self._rounds, self._last_exchange = state["rounds"]
        known = self._engine.bytes_sent()
        self._sent_by_absent = bytes_of_absent(state["bytes_sent"], known)
        self._sent = self._sent_by_absent + known
        self._before_average.restore(state["before_average"])
        now_s = {"time_s": self._seconds_before, "sim_time_s": self._clock.time_s}
        self._monitors.restore(state["monitors"], now_s)


def _reason_of(error: Exception) -> str:
    """Describe why an evaluation has failed, with a traceback if the cause is the user's code."""
    return str(error) if isinstance(error, RunError) else user_traceback(error)
