"""The loop of a run.

The coordinator asks its `Planner` for the next segment, lets the engine run it, moves the simulated
clock and makes the record. `Membership` handles workers that fail or join.
"""

import logging
import math
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, replace
from typing import Any, TypeVar

import numpy as np
import torch
from torch import nn

from decentral.clock.clock import Clock
from decentral.clock.event_heap import EventHeap
from decentral.clock.event_queue import EventQueue
from decentral.clock.site_queue import SiteQueue
from decentral.clock.site_queue_1 import SiteQueue1
from decentral.clock.timeline import Timeline
from decentral.config.schema import Config, DiagnosticsConfig
from decentral.evaluation import own_models
from decentral.evaluation.optimality import optimality_of
from decentral.experiment import Experiment
from decentral.network.wall_clock import REAL_TIME, WallClock
from decentral.records.run_directory import OF_TRAINING, ROUNDS, TRAIN_LOSS, Record
from decentral.records.writer import bytes_of_absent
from decentral.runs.engine import Engine
from decentral.runs.membership import Membership
from decentral.runs.planner import MeanLoss, Planner
from decentral.training.asynchronous import AsynchronousRule
from decentral.training.measurements import consensus_distance, mean_of_finite
from decentral.training.module_copies import cast_module, copy_module
from decentral.training.pace import pace_of
from decentral.training.segment import Report, Segment

log = logging.getLogger(__name__)
T = TypeVar("T")

UNKNOWN_ROUNDS = -1


class Coordinator:
    """Runs an experiment on an engine. `step` counts the finished steps. `own` has the metrics of
    each worker at the last evaluation.

    `notify` is told what happens to workers, and `on_evaluation` is called before each evaluation.
    `not_finite` names the first loss or model that is not finite. `evaluation_s` counts the seconds
    of evaluations.
    """

    def __init__(
        self,
        experiment: Experiment,
        engine: Engine,
        notify: Callable[[str], None] = log.info,
        on_evaluation: Callable[[], None] = lambda: None,
        wall_clock: WallClock = REAL_TIME,
    ):
        self.config: Config = experiment.config
        self._now = wall_clock.now
        self.step = 0
        self.evaluation_s = 0.0
        self.own: dict[str, Any] | None = None
        self._on_evaluation = on_evaluation
        self.not_finite: str | None = None
        self._experiment, self._engine, self._notify = experiment, engine, notify
        self._clock = clock_of(experiment, _compute_s(experiment, engine))
        self._optimality = optimality_of(experiment, notify)
        self._queue = _queue(experiment, self._clock, engine)
        self._planner = Planner(
            experiment.config, experiment.algorithm, experiment.faults, experiment.initial_lr
        )
        if experiment.config.pace == "by_speed":
            self._set_pace(pace_of(self._clock.usual_s))
        self._membership = Membership(experiment, engine, self._clock, notify)
        self._segments: deque[Segment] = deque()  # planned, and not yet reported
        self._step_s = math.inf  # seconds of a step, measured whenever a plan is finished
        self._loss = MeanLoss()  # since the last record
        self._started = self._now()  # each evaluation moves it by its own duration
        self._seconds_before = 0.0  # of the run before it was resumed
        # The number of steps with an exchange so far, and the last of them. Asynchronous methods
        # have no rounds, and checkpoints of version 0.3 have not counted them.
        self._rounds = 0 if self._queue is None else UNKNOWN_ROUNDS
        self._last_exchange = -1
        self._sent = 0  # bytes, by all workers so far
        self._sent_by_gone = 0  # of these, by workers that a resumed run does not have

    def run(self) -> Iterator[Record | None]:
        """Run to the end, yielding after each segment: its record, or None if it has none. The
        caller may stop between two segments if `may_stop`."""
        while self.step < self.config.steps:
            self._membership.update(self.step)
            ahead = self._engine.ahead_s / max(self._step_s, 1e-9)
            self._segments.extend(self._planner.plan(self.step, self._engine.members, ahead))
            steps, seconds = self._segments[-1].stop - self.step, 0.0
            while self._segments:
                began = self._now()
                segment, report = self._run_segment(self._segments.popleft())
                seconds += self._now() - began
                if not self._segments:
                    self._step_s = seconds / steps
                record = self._record(report) if segment.record else None
                members = self._engine.members
                topology = self._experiment.topology_of(members)
                self._planner.learn(segment, report, len(members), topology)
                yield record

    def _set_pace(self, pace: tuple[float, ...]) -> None:
        self._planner.pace = self._clock.pace = pace
        if min(pace) < 1:
            slow = ", ".join(f"{i}: {share:.0%}" for i, share in enumerate(pace) if share < 1)
            self._notify(f"slow workers and the share of steps in which they train: {slow}")

    @property
    def may_stop(self) -> bool:
        """Whether all workers are at `step`. If not, some are ahead of their reports."""
        return not self._segments

    @property
    def failures(self) -> list[dict[str, Any]]:
        return self._engine.failures

    @property
    def timeline(self) -> Timeline | None:
        return self._clock.timeline

    def average_model(self) -> nn.Module:
        """The mean of the workers' models."""
        state = self._engine.average_model()
        model = cast_module(copy_module(self._experiment.task.model), self._experiment.dtype)
        model.load_state_dict(state)
        return model

    def _run_segment(self, segment: Segment) -> tuple[Segment, Report]:
        """Run a segment: with its events, if the method is asynchronous, and its report."""
        if self._queue is not None:
            async_events = self._queue.run(segment.stop, together=segment.global_average)
            segment = replace(segment, async_events=async_events)
        report = self._engine.run(segment, tuple(self._segments))
        self._count(segment.start, report)
        return segment, report

    def _count(self, start: int, report: Report) -> None:
        """Count the steps from `start` on as finished."""
        if np.isfinite(report.not_finite_at).any():
            row = int(np.argmin(report.not_finite_at))
            worker, step = self._engine.members[row], int(report.not_finite_at[row])
            self._note_not_finite(f"the loss of worker {worker} is not finite at step {step}")
        self.step, self._sent = report.stop, self._sent_by_gone + report.bytes_sent
        steps, loss = report.stop - start, mean_of_finite(report.loss)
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
        if self.not_finite is None:
            self.not_finite = what
            if self.config.on_not_finite == "warn":  # otherwise an error says it
                self._notify(f"warning: {what}; set on_not_finite=stop to end such runs")

    def _record(self, report: Report) -> Record:
        assert report.deviation is not None, "a segment that records measures the deviation"
        if self.step == self.config.steps and not np.isfinite(report.deviation).all():
            self._note_not_finite("the model is not finite after the last step")
        record: Record = {
            "step": self.step,
            "loss": self._loss.take(),
            "consensus_distance": consensus_distance(report.deviation),
            "period": self._planner.period,
            "lr": report.lr,
            "bytes_sent": self._sent,
            "time_s": self._seconds_before + (report.ended or self._now()) - self._started,
            "sim_time_s": self._clock.time_s,
            # Without workers that died before they had reported their metrics.
            "workers": min(len(self._engine.members), len(report.deviation)),
            **self._engine.absent,
        }
        if self._rounds != UNKNOWN_ROUNDS:
            record[ROUNDS] = self._rounds
        if isinstance(self._queue, SiteQueue | SiteQueue1):
            record |= {
                "rounds_closed": self._queue.rounds,
                "workers_per_round": self._queue.workers_per_round,
            }
        if self.config.norm_test is not None:
            record["batch_size"] = self._planner.batches_per_step * self.config.task.batch_size
        if self._planner.evaluates(self.step):
            self.evaluate(record)
        diagnostics = self.config.diagnostics
        if diagnostics is not None and self.step % diagnostics.every == 0:
            with self.evaluation():
                record.update(self._diagnose(diagnostics, report))
        return record

    def initial_record(self) -> tuple[Record, dict[str, Any] | None]:
        """The record of step 0, when all workers have the same model, and the metrics of each. It
        has an evaluation if the run has some before its end."""
        record: Record = {"step": 0, "consensus_distance": 0.0, "bytes_sent": 0}
        record |= {"time_s": 0.0, "sim_time_s": 0.0, "workers": len(self._engine.members)}
        if self._rounds != UNKNOWN_ROUNDS:
            record[ROUNDS] = 0
        if self.config.record.evaluate_every is not None:
            self.evaluate(record)
            record |= {"loss": record[TRAIN_LOSS]} if TRAIN_LOSS in record else {}
        own, self.own = self.own, None
        return record, own

    def evaluate(self, record: Record) -> None:
        """Evaluate the workers' models, and add the results to the record of this step."""
        with self.evaluation():
            columns, own = self._engine.evaluate()
            if self._optimality is not None:
                columns |= self._optimality.columns(self._engine.average_model(), columns)
        last = {name: columns.pop(name) for name in OF_TRAINING if name in columns}
        record.update(columns | own_models.columns(own) | columns)  # a metric of the user's wins
        record.update({name: value for name, value in last.items() if name not in record})
        self.own = {"step": self.step, **own} if own else None

    @contextmanager
    def evaluation(self) -> Iterator[None]:
        """The time inside counts as evaluation, not as training."""
        began = self._now()
        self._on_evaluation()
        yield
        seconds = self._now() - began
        self.evaluation_s += seconds
        self._started += seconds

    @property
    def queue(self) -> EventHeap | None:
        """What orders the events of workers that have no common steps."""
        return self._queue

    def pause_at_records(self) -> None:
        """From now on, all workers are at the step of a record when `run` yields it."""
        self._planner.pause_at_records()

    def _diagnose(self, diagnostics: DiagnosticsConfig, report: Report) -> Record:
        record: Record = {}
        if diagnostics.of_the_model:
            record.update(self._engine.diagnose(self.step))
        if diagnostics.curvature:
            record["two_over_lr"] = 2 / report.lr if report.lr else math.inf
        if report.drift is not None:
            distances = np.sqrt(report.drift)
            record["drift_mean"] = float(distances.mean())
            record["drift_max"] = float(distances.max())
        return record

    def state(self) -> dict[str, Any]:
        """What `restore` needs to go on from `step`, as plain numbers and lists."""
        return {
            "step": self.step,
            **self._membership.state(),
            **self._planner.state(),
            "queue": self._queue.state() if self._queue is not None else None,
            "pace": None if self._planner.pace is None else [*self._planner.pace],
            "seconds": self._seconds_before + self._now() - self._started,
            "recorded": asdict(self._loss),
            "bytes_sent": self._sent,
            "rounds": [self._rounds, self._last_exchange],
        }

    def restore(self, state: dict[str, Any], load: Callable[[], None]) -> None:
        """Go on from a `state`; `load` gives the engine's workers their own state."""
        self._membership.restore(state, load)
        self._planner.restore(state)
        if self._queue is not None:
            self._queue.restore(state["queue"])
        # With another number of workers, the pace that the clock has given them stays.
        if state["pace"] is not None and len(state["pace"]) == self.config.workers:
            self._set_pace(tuple(state["pace"]))
        self.step, self._seconds_before = state["step"], state["seconds"]
        self._loss = MeanLoss(**state["recorded"])
        self._rounds, self._last_exchange = state["rounds"]
        known = self._engine.bytes_sent()
        self._sent_by_gone = bytes_of_absent(state["bytes_sent"], known)
        self._sent = self._sent_by_gone + known


def _compute_s(experiment: Experiment, engine: Engine) -> np.ndarray:
    config = experiment.config
    if config.network.compute_ms is None:
        return engine.step_seconds()
    return np.full(config.workers, config.network.compute_ms * 1e-3)


def clock_of(experiment: Experiment, compute_s: np.ndarray) -> Clock:
    """The clock of a run. compute_s: seconds of a step on workers of usual speed, [n]."""
    steps = experiment.config.record.timeline
    timeline = Timeline(steps) if steps else None
    return Clock(compute_s, topology=experiment.topology, timeline=timeline, **experiment.clock)


def _queue(experiment: Experiment, clock: Clock, engine: Engine) -> EventHeap | None:
    rule, config = experiment.algorithm.rule, experiment.config
    seconds = clock.compute_s_of, clock.bucket_s
    if (replicas := engine.sites) is not None:
        sites = replicas.sites, replicas.stores
        return SiteQueue(*sites, config.steps, *seconds, replicas.lr_at, clock.timeline)
    if config.over is not None:
        plan, x = experiment.plan, torch.zeros(1, dtype=experiment.dtype)
        sizes = [plan.message_size(x.repeat(place.stop - place.start)) for place in plan.places]
        rounds = plan.turns(), plan.period, experiment.bucket
        return SiteQueue1(config.workers, *rounds, *seconds, sizes, clock.timeline)
    if experiment.matchings is None:
        return None
    assert isinstance(rule, AsynchronousRule)
    size = experiment.message_size

    def link_s(i: int, j: int) -> float:
        return max(clock.link_s(i, j, size), clock.link_s(j, i, size))

    return EventQueue(
        experiment.matchings, rule.exchanges, clock.compute_s_of, link_s, clock.timeline
    )
