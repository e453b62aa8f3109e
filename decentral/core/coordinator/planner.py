"""Divide a run into segments: ranges of steps that workers run without the coordinator."""

import math
from collections.abc import Collection, Iterable
from dataclasses import asdict, dataclass, replace
from typing import Any

import numpy as np

from decentral.config.schema import DiagnosticsConfig
from decentral.core.coordinator.before_average import BeforeAverage
from decentral.core.method import adapt_to_consensus, next_segment
from decentral.core.segment import Batches, Report, Segment
from decentral.engines.coordinator.progress import RunProgress, next_multiple
from decentral.engines.experiment import Experiment
from decentral.topology import Topology


class Planner:
    """Plans the segments of a run.

    A segment ends at a global average, a record, an evaluation, diagnostics or a checkpoint. It
    also ends at steps where the schedule, the norm test or `before_average` needs a measurement,
    and before workers leave or join.
    """

    pace: tuple[float, ...] | None = None  # per worker; see topology/timing/pace.py

    def __init__(
        self, experiment: Experiment, before_average: BeforeAverage, progress: RunProgress
    ):
        self._progress = progress
        self._config = config = experiment.config
        self._before_average = before_average
        self._algorithm = experiment.algorithm
        self._faults = experiment.faults
        self._schedule = experiment.algorithm.schedule
        self._peak = self._schedule.peak  # of the learning rate, in planned steps
        self._schedule.observe(-1, math.nan, experiment.initial_lr)
        self._loss = MeanLoss()  # since the last global average
        self._drawn = 0  # batches drawn so far by each worker
        self._norm_test: NormTest | None = None
        if (test := config.norm_test) is not None:
            batches = config.gradient.accumulate
            self._norm_test = NormTest(test.tolerance, test.every, test.max_accumulate, batches)
        diagnostics = None if config.diagnostics is None else config.diagnostics.every
        self._records = config.record.every, diagnostics
        self._pauses = [diagnostics]

    def pause_at_records(self) -> None:
        """Make workers pause at each step that records metrics, instead of running ahead."""
        self._pauses.append(self._config.record.every)

    @property
    def period(self) -> int | None:
        """The current number of steps between global averages."""
        return self._schedule.period

    @property
    def batches_per_step(self) -> int:
        """The current number of batches that each worker accumulates per step."""
        if self._norm_test is not None:
            return self._norm_test.batches
        return self._config.gradient.accumulate

    @property
    def next_batch(self) -> int:
        """The index of each worker's next batch."""
        return self._drawn

    def evaluates(self, step: int) -> bool:
        """Return whether the averaged model is evaluated after `step` steps."""
        return self._progress.is_finished(step) or self._progress.has_periodic_evaluation(step)

    def records(self, step: int) -> bool:
        """Return whether a record is due. A failure may have postponed a planned evaluation."""
        return any(every and step % every == 0 for every in self._records) or self.evaluates(step)

    def diagnostics_at(self, step: int) -> DiagnosticsConfig | None:
        """Return the diagnostics that are due after `step` steps, or None."""
        diagnostics = self._config.diagnostics
        return diagnostics if diagnostics and step % diagnostics.every == 0 else None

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
            or self._algorithm.rule.asynchronous
            or self._faults.changes_members
            or len(members) < self._config.workers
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
        config = self._config
        test = self._norm_test
        record = self._next_stop(start, self._records)
        average = self._before_average.step_to_measure(start, record)
        change = self._faults.next_change(start + 1, members)
        measured = None if test is None else test.next_watch(start) + 1
        stops = {record, self._next_pause(start), change, measured, average}
        stops.add(self._next_worker_evaluation(start))
        segment = next_segment(self._algorithm, start, [s for s in stops if s and s > start])
        stop = segment.stop
        diagnostics = self.diagnostics_at(stop)
        return replace(
            segment,
            record=stop == record,
            before_average=stop == average,
            measures_noise=stop == measured,
            measures_drift=diagnostics is not None and diagnostics.drift,
            batches=None if test is None else Batches(self.batches_per_step, start, self._drawn),
            load=self.batches_per_step / config.gradient.accumulate,
            pace=self.pace,
            plan=self._progress.plan,
        )

    def count(self, steps: int, loss: float) -> None:
        """Add `steps` finished steps. `loss` is their summed loss, averaged over workers."""
        self._drawn += steps * self.batches_per_step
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
            adapt_to_consensus(self._algorithm, graph, segment.stop - 1, moved, norm, report.lr)
        # `square` is None after a step without a gradient, as dpa_1g takes them.
        if self._norm_test is not None and report.variance is not None and square is not None:
            self._norm_test.together = workers if self._algorithm.rule.averages_gradients else 1
            self._norm_test.watch(report.variance, square)
        if segment.global_average:
            self._schedule.peak = self._progress.step_at(self._peak)
            self._schedule.observe(segment.stop - 1, self._loss.take(), report.next_lr)

    def state(self) -> dict[str, Any]:
        """Return a JSON-serializable state for `restore`."""
        return {
            "schedule": dict(self._schedule.state),
            "batches": self._norm_test.batches if self._norm_test is not None else None,
            "drawn": self._drawn,
            "averaged": asdict(self._loss),
        }

    def restore(self, state: dict[str, Any]) -> None:
        """Restore the averaging schedule, batch size and counters from the result of `state`."""
        self._schedule.state.update(state["schedule"])
        if self._norm_test is not None:
            self._norm_test.batches = state["batches"]
        self._drawn = state["drawn"]
        self._loss = MeanLoss(**state["averaged"])


@dataclass
class NormTest:
    """Increases the number of batches M per step when the gradient is dominated by noise.

    Every `every` steps, with gbar the mean of the M batch gradients g_m:

        V       = 1/(M-1) sum_m ||g_m - gbar||^2           the variance of one batch's gradient
        M <- ceil(V / (tolerance^2 ||g||^2))   if V / M > tolerance^2 ||g||^2,  at most `largest`

    V and ||gbar||^2 are averaged over the workers. If each worker uses its local gradient, g is
    gbar. If all n workers use the mean of their gradients, its noise is V / (n M), and ||g||^2 =
    ||gbar||^2 - (1 - 1/n) V / M, assuming that the workers have similar data. If this is not
    positive, M becomes `largest`. M never decreases.

    Bollapragada, Byrd and Nocedal 2018 (arXiv 1710.11258). For AdaGrad and similar optimizers, see
    Lau, Liu and Kolar 2024 (arXiv 2402.11215).
    """

    tolerance: float
    every: int
    largest: int
    batches: int  # M; at least 2
    together: int = 1  # n, the number of workers whose gradients are averaged for a step

    def next_watch(self, step: int) -> int:
        """Return the first step >= `step` at which the gradient noise is measured."""
        return step + (-(step + 1)) % self.every

    def watch(self, variance: np.ndarray, square: np.ndarray) -> None:
        """Increase the number of batches per step if noise dominates the gradient.

        Args:
            variance: Each worker's variance of the gradient of one batch, [n].
            square: Each worker's squared norm of its mean gradient over the step's batches, [n].
        """
        batches = self.batches
        n = self.together
        noise = float(np.mean(variance))
        signal = float(np.mean(square)) - (1 - 1 / n) * noise / batches
        bound = self.tolerance**2 * signal
        if noise / (n * batches) > bound:
            wanted = math.ceil(noise / (n * bound)) if bound > 0 else self.largest
            self.batches = max(batches, min(wanted, self.largest))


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
