"""Builds the records of a run from the workers' reports."""

from dataclasses import asdict
from typing import Any

import numpy as np

from decentral.core.coordinator.before_average import BeforeAverage
from decentral.core.coordinator.columns import (
    CONSENSUS,
    LOSS_PART,
    PASSES,
    ROUNDS,
    Record,
    bytes_of_absent,
)
from decentral.core.coordinator.engine import Engine
from decentral.core.coordinator.extensions import Monitor, RunClock
from decentral.core.coordinator.planner import MeanLoss, Planner
from decentral.core.coordinator.training_time import TrainingTime
from decentral.core.measurements import consensus_distance, deviation_of, mean_of_finite
from decentral.core.segment import Report, Segment

UNKNOWN_ROUNDS = -1


class Recorder:
    """Accumulates the loss, traffic and rounds of segments, and turns them into records."""

    def __init__(
        self,
        engine: Engine,
        planner: Planner,
        before_average: BeforeAverage,
        time: TrainingTime,
        clock: RunClock,
        monitor: Monitor,
    ):
        self._engine = engine
        self._planner = planner
        self._before_average = before_average
        self._time = time
        self._clock = clock
        self._monitor = monitor
        self._loss = MeanLoss()  # since the last record
        self._loss_parts: dict[str, list[float]] = {}  # their weighted sums and weights, likewise
        # The number of steps with communication so far, and the last such step. The number is
        # unknown for asynchronous methods, which have no rounds, and for checkpoints of version
        # 0.3.
        self._rounds = 0 if clock.has_rounds else UNKNOWN_ROUNDS
        self._last_exchange = -1
        self._sent = 0  # bytes sent by all workers so far
        self._sent_by_absent = 0  # the part of `_sent` from workers that are absent after a resume

    def observe(self, segment: Segment, report: Report) -> None:
        """Add the steps of `segment`, which the workers have finished with `report`."""
        members = self._engine.members
        self._loss.add(mean_of_finite(report.loss), report.stop - segment.start)
        for name, sums in report.loss_parts.items():
            finite = sums[np.isfinite(sums[:, 0])]
            counted = finite if finite[:, 1].any() else sums  # as in `mean_of_finite`
            self._loss_parts[name] = (counted.sum(axis=0) + self._loss_parts.get(name, 0)).tolist()
        self._sent = self._sent_by_absent + report.bytes_sent
        self._monitor.observe(segment, report, members)
        if self._rounds == UNKNOWN_ROUNDS or len(members) == 1:
            return
        for event in report.events:
            if event.kind != "compute" and event.step > self._last_exchange:
                self._rounds += 1
                self._last_exchange = event.step

    def initial_record(self) -> Record:
        """Return the record of step 0, when all models are identical."""
        record: Record = {
            "step": 0,
            "consensus_distance": 0.0,
            CONSENSUS: 0.0,
            "bytes_sent": 0,
            "time_s": 0.0,
            "sim_time_s": 0.0,
            "workers": len(self._engine.members),
        }
        if self._rounds != UNKNOWN_ROUNDS:
            record[ROUNDS] = 0
        return record

    def record(self, report: Report, passes: float | None) -> Record:
        """Return the record of the step at which `report` ends, and begin a new interval.

        `passes` is the number of passes over the data so far, or None to omit that column.
        """
        deviation = deviation_of(report)
        distance = consensus_distance(deviation)
        distance_before = self._before_average.consensus
        record: Record = {
            "step": report.stop,
            "loss": self._loss.take(),
            "consensus_distance": distance,
            CONSENSUS: distance if distance_before is None else distance_before,
            "period": self._planner.period,
            "lr": report.lr,
            "bytes_sent": self._sent,
            "time_s": self._time.seconds(until=report.ended),
            "sim_time_s": self._clock.time_s,
            # Excludes workers that died before reporting their metrics.
            "workers": min(len(self._engine.members), len(deviation)),
            **self._engine.absent,
        }
        if self._rounds != UNKNOWN_ROUNDS:
            record[ROUNDS] = self._rounds
        if passes is not None:
            record[PASSES] = passes
        record |= self._monitor.columns(report, record)
        for name, (total, weight) in sorted(self._loss_parts.items()):
            if weight:
                record[LOSS_PART + name] = total / weight
        self._loss_parts = {}
        record |= self._clock.columns()
        if report.drift is not None:
            distances = np.sqrt(report.drift)
            record["drift_mean"] = float(distances.mean())
            record["drift_max"] = float(distances.max())
        return record

    def state(self) -> dict[str, Any]:
        """Return a JSON-serializable state for `restore`."""
        return {
            "seconds": self._time.seconds(),
            "recorded": asdict(self._loss),
            "loss_parts": [[name, *sums] for name, sums in self._loss_parts.items()],
            "bytes_sent": self._sent,
            "rounds": [self._rounds, self._last_exchange],
            "monitors": self._monitor.state(),
        }

    def restore(self, state: dict[str, Any]) -> None:
        """Continue from `state`. The workers and the simulated clock must be restored first."""
        self._time.continue_from(state["seconds"])
        self._loss = MeanLoss(**state["recorded"])
        self._loss_parts = {name: sums for name, *sums in state.get("loss_parts", ())}
        self._rounds, self._last_exchange = state["rounds"]
        sent_by_members = self._engine.bytes_sent()
        self._sent_by_absent = bytes_of_absent(state["bytes_sent"], sent_by_members)
        self._sent = self._sent_by_absent + sent_by_members
        now_s = {"time_s": state["seconds"], "sim_time_s": self._clock.time_s}
        self._monitor.restore(state["monitors"], now_s)
