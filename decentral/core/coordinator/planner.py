"""Divide a run into segments: ranges of steps that workers run without the coordinator."""

import copy
import math
from collections.abc import Collection, Iterable
from dataclasses import asdict, dataclass, replace
from typing import Any

import numpy as np

from decentral.core.coordinator.before_average import BeforeAverage
from decentral.core.coordinator.extensions import StepCount
from decentral.core.coordinator.plan import RunPlan
from decentral.core.method import adapt_to_consensus, next_segment
from decentral.core.segment import Batches, Report, Segment
from decentral.core.topology import Topology


class Planner:
    """Plans the segments of a run.

    A segment ends at a global average, a record, an evaluation, diagnostics or a checkpoint. It
    also ends at steps where the schedule, the norm test or `before_average` needs a measurement,
    and before workers leave or join.

    Attributes:
        next_batch: The index of each worker's next batch.
    """

    def __init__(self, plan: RunPlan, before_average: BeforeAverage, progress: StepCount):
        self._plan = plan
        self._progress = progress
        self._before_average = before_average
        self._schedule = plan.method.schedule
        self._peak = self._schedule.peak  # of the learning rate, in planned steps
        self._schedule.observe(-1, math.nan, plan.initial_lr)
        self._loss = MeanLoss()  # since the last global average
        self.next_batch = 0
        self._norm_test = copy.copy(plan.norm_test)
        self._records = plan.record_every, plan.pause_every
        self._pauses = [plan.pause_every]

    def pause_at_records(self) -> None:
        """Make workers pause at each step that records metrics, instead of running ahead."""
        self._pauses.append(self._plan.record_every)

    @property
    def period(self) -> int | None:
        """The current number of steps between global averages."""
        return self._schedule.period

    @property
    def batches_per_step(self) -> int:
        """The current number of batches that each worker accumulates per step."""
        if self._norm_test is not None:
            return self._norm_test.batches
        return self._plan.accumulate

    def evaluates(self, step: int) -> bool:
        """Return whether the averaged model is evaluated after `step` steps."""
        return self._progress.is_finished(step) or self._progress.has_periodic_evaluation(step)

    def records(self, step: int) -> bool:
        """Return whether a record is due. A failure may have postponed a planned evaluation."""
        return any(every and step % every == 0 for every in self._records) or self.evaluates(step)

    def diagnoses(self, step: int) -> bool:
        """Return whether the workers pause for diagnostics after `step` steps."""
        return self._plan.pause_every is not None and step % self._plan.pause_every == 0

    def evaluates_workers(self, step: int) -> bool:
        """Return whether the workers' own models are evaluated after `step`, before an average."""
        return self._next_worker_evaluation(step) == step

    def _next_worker_evaluation(self, start: int) -> int | None:
        evaluation = self._progress.next_evaluation(start)
        return self._before_average.step_to_evaluate(start, evaluation)

    def _next_stop(self, start: int, periods: Iterable[int | None]) -> int:
        """Return the first evaluation, or multiple of any of `periods`, after `start`."""
        multiples = [next_multiple(start, every) for every in periods if every is not None]
        return min([self._progress.next_evaluation(start), *multiples])

    def _next_pause(self, start: int) -> int:
        """Return the first step after `start` beyond which workers must not run ahead."""
        return min(self._next_stop(start, self._pauses), self._progress.next_checkpoint(start))

    def plan(self, start: int, members: Collection[int], ahead: float) -> list[Segment]:
        """Return the next segments (ranges of steps) that the workers can run without pausing.

        They begin at step `start` and cover about `ahead` steps, but end at the next evaluation,
        diagnostics or checkpoint. A single segment is returned if later steps depend on its
        results, as with an adaptive schedule. `members` are the current workers.
        """
        segments = [self._segment(start, members)]
        is_certain = not (
            self._schedule.state
            or self._norm_test is not None
            or self._plan.method.rule.asynchronous
            or self._plan.scripted is not None
            or len(members) < self._plan.workers
        )
        while is_certain and (stop := segments[-1].stop) < start + ahead:
            if stop == self._next_pause(stop - 1) or self.evaluates_workers(stop):
                break
            segments.append(self._segment(stop, members))
        return segments

    def _segment(self, start: int, members: Collection[int]) -> Segment:
        """Return the segment (range of steps) from `start` to the next step that needs action.

        Actions include a global average, a record of metrics, a checkpoint, and a scripted change
        of the current workers, `members`.
        """
        plan = self._plan
        test = self._norm_test
        record = self._next_stop(start, self._records)
        average = self._before_average.step_to_measure(start, record)
        change = None if plan.scripted is None else plan.scripted.next_change(start + 1, members)
        measured = None if test is None else test.next_watch(start) + 1
        stops = {record, self._next_pause(start), change, measured, average}
        stops.add(self._next_worker_evaluation(start))
        segment = next_segment(plan.method, start, [s for s in stops if s and s > start])
        stop = segment.stop
        return replace(
            segment,
            record=stop == record,
            before_average=stop == average,
            measures_noise=stop == measured,
            measures_drift=plan.measures_drift and self.diagnoses(stop),
            batches=None if test is None else Batches(test.batches, start, self.next_batch),
            load=self.batches_per_step / plan.accumulate,
            plan=self._progress.plan,
        )

    def count(self, steps: int, loss: float) -> None:
        """Add `steps` finished steps. `loss` is their summed loss, averaged over workers."""
        self.next_batch += steps * self.batches_per_step
        self._loss.add(loss, steps)

    def learn(self, segment: Segment, report: Report, workers: int, graph: Topology | None) -> None:
        """Update the adaptive averaging schedule and batch size from the latest measurements.

        `workers` and `graph` are the number and the topology of the workers that ran `segment`.
        """
        square = report.gradient_square
        if segment.informs_schedule and report.moved is not None:
            assert square is not None, "watched steps have it"
            assert graph is not None, "the models moved along its links"
            moved = float(np.mean(report.moved))
            norm = float(np.mean(square))
            adapt_to_consensus(self._plan.method, graph, segment.stop - 1, moved, norm, report.lr)
        # `square` is None after a step without a gradient, as dpa_1g takes them.
        if self._norm_test is not None and report.variance is not None and square is not None:
            self._norm_test.together = workers if self._plan.method.rule.averages_gradients else 1
            self._norm_test.watch(report.variance, square)
        if segment.global_average:
            self._schedule.peak = self._progress.step_at(self._peak)
            self._schedule.observe(segment.stop - 1, self._loss.take(), report.next_lr)

    def state(self) -> dict[str, Any]:
        """Return a JSON-serializable state for `restore`."""
        return {
            "schedule": dict(self._schedule.state),
            "batches": self._norm_test.batches if self._norm_test is not None else None,
            "drawn": self.next_batch,
            "averaged": asdict(self._loss),
        }

    def restore(self, state: dict[str, Any]) -> None:
        """Restore the averaging schedule, batch size and counters from the result of `state`."""
        self._schedule.state.update(state["schedule"])
        if self._norm_test is not None:
            self._norm_test.batches = state["batches"]
        self.next_batch = state["drawn"]
        self._loss = MeanLoss(**state["averaged"])


@dataclass
class MeanLoss:
    """Accumulates the mean training loss over workers and steps since the last `take`."""

    total: float = 0.0
    steps: int = 0

    def add(self, loss: float, steps: int) -> None:
        """Add `steps` steps. `loss` is their summed loss, averaged over workers."""
        self.total += loss
        self.steps += steps

    def take(self) -> float:
        """Return the mean loss, or NaN if no steps were added, and reset the accumulator."""
        mean = self.total / self.steps if self.steps else math.nan
        self.total, self.steps = 0.0, 0
        return mean


def next_multiple(step: int, every: int) -> int:
    """Return the first multiple of `every` after `step`."""
    return step - step % every + every
