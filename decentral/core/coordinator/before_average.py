"""Measurements that do not depend on where a record falls between two averages.

Workers drift apart and come together in each period, so a record shows mostly its own position in
the period. A record therefore also has the consensus distance just before the most recent average,
and an evaluation has the metrics of the workers' own models one step before that average.
"""

from collections.abc import Mapping
from typing import Any

from decentral.core.coordinator.columns import BEFORE_AVERAGE
from decentral.core.coordinator.plan import RunPlan
from decentral.core.measurements import consensus_distance, deviation_of
from decentral.core.segment import Report, Segment

PerWorker = Mapping[str, list[Any]]  # `workers`, and the values of each metric in the same order

MAX_GROWTH = 2  # the assumed maximum ratio of an adaptive period to the previous one


class BeforeAverage:
    """Selects the averages that records will show, and keeps their measurements until then.

    These are the global averages or, for a method without any, the exchanges that end a period.
    An average is identified by the number of steps that are finished after it.

    Attributes:
        consensus: The consensus distance before the last measured average, or None.
    """

    def __init__(self, plan: RunPlan):
        method = plan.method
        rule, schedule = method.rule, method.schedule
        self.consensus: float | None = None
        self._weighting_of = plan.weighting_of
        self._schedule = schedule
        # Without global averages, a period ends `_delay` steps after each multiple of `_period`.
        self._period, self._delay = schedule.group_period or method.gossip_period, 0
        if rule.asynchronous:
            self._period = 1
        elif rule.period:
            self._period, self._delay = rule.period, rule.delay
        if schedule.averages:
            is_periodic = schedule.period is not None if schedule.state else schedule.period != 1
        else:
            is_periodic = self._period > 1 and not method.needs_topology
        self._evaluates = is_periodic and plan.evaluates_workers
        # By metric and worker. Empty before the first average, None if the last was not measured.
        self._metrics: dict[tuple[str, int], float] | None = {}
        self._evaluated_at: int | None = None

    def step_to_measure(self, start: int, record: int) -> int | None:
        """Return the average at which a segment from `start` measures the consensus distance.

        `record` is the step of the next record. Only the last average until then is measured. An
        adaptive schedule does not know which that is, so all its averages are measured.
        """
        if not self._schedule.state:
            return self._last_average(start, record)
        return None if self._schedule.period == 1 else self._next_average(start)

    def step_to_evaluate(self, start: int, evaluation: int) -> int | None:
        """Return the step from `start` on at which to evaluate the workers' own models, or None.

        `evaluation` is the step of the next evaluation. The result is None as long as a global
        average that is not the last one comes first.
        """
        if not self._evaluates or self._schedule.period == 1:
            return None
        average = self._last_average(start, evaluation)
        return None if average is None else average - 1

    def _next_average(self, start: int) -> int | None:
        """Return the first global average after `start` steps, or None."""
        step = self._schedule.next_average(start)
        return None if step is None else step + 1

    def _last_average(self, start: int, stop: int) -> int | None:
        """Return the last average in the steps from `start` to `stop`, or None.

        Of the global averages, only the next one is considered, because it ends a segment.
        """
        if not self._schedule.averages:
            last = stop - (stop - self._delay) % self._period
            return last if last > max(start, self._delay) else None
        if (average := self._next_average(start)) is None or average > stop:
            return None
        if self._schedule.state:
            following = average + MAX_GROWTH * (self._schedule.period or 1)
        else:
            following = self._next_average(average)
        return average if following is None or following > stop else None

    def add_metrics(self, step: int, metrics: PerWorker) -> None:
        """Keep the `metrics` of the workers' own models at a step from `step_to_evaluate`."""
        self._evaluated_at = step
        self._metrics = {
            (name, worker): value
            for name in metrics
            if name != "workers"
            for worker, value in zip(metrics["workers"], metrics[name], strict=True)
        }

    def observe(self, segment: Segment, report: Report, members: tuple[int, ...]) -> None:
        """Keep the consensus distance in the `report` of `members`, and drop outdated metrics."""
        if self._schedule.averages:
            has_averaged = segment.global_average
        else:
            has_averaged = self._last_average(segment.start, segment.stop) is not None
        if has_averaged and self._evaluated_at != segment.stop - 1:
            self._metrics = {} if self._schedule.period == 1 else None
        if not (segment.before_average or (segment.record and segment.global_average)):
            return
        if report.deviation is not None:
            self.consensus = consensus_distance(report.deviation)
        elif report.sketch is not None:  # a worker failure may leave neither
            self.consensus = self._estimate(report, members)

    def _estimate(self, report: Report, members: tuple[int, ...]) -> float:
        """Return the consensus distance from sketches, with the workers' weights in the average."""
        weighting = self._weighting_of(members)
        if weighting is None or len(members) != len(report.loss):
            return consensus_distance(deviation_of(report))
        deviation = deviation_of(report, weighting.weights(report.stop - 1))
        activity = weighting.activity(report.stop - 1)
        return consensus_distance(deviation if activity is None else deviation * activity.numpy())

    def metrics_for(self, current: PerWorker) -> dict[str, list[Any]]:
        """Return the values before the last average for each metric of the `current` evaluation.

        A worker that has not taken part in an average yet keeps its current value. The result is
        empty if the workers were not evaluated before the last average.
        """
        if not self._evaluates or self._metrics is None:
            return {}
        return {
            name + BEFORE_AVERAGE: [
                self._metrics.get((name, worker), value)
                for worker, value in zip(current["workers"], current[name], strict=True)
            ]
            for name in current
            if name != "workers"
        }

    def state(self) -> dict[str, Any]:
        """Return a JSON-serializable state for `restore`."""
        return {
            "consensus": [] if self.consensus is None else [self.consensus],
            "metrics": [[*key, value] for key, value in (self._metrics or {}).items()],
            "has_metrics": self._metrics is not None,
        }

    def restore(self, state: dict[str, Any]) -> None:
        """Restore the measurements from the result of `state`."""
        self.consensus = next(iter(state["consensus"]), None)
        metrics = {(name, worker): value for name, worker, value in state["metrics"]}
        self._metrics = metrics if state["has_metrics"] else None
