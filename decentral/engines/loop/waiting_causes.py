"""Finds out why workers wait: for the network, for a slow worker, or for steps that vary.

The measured duration of each step is replayed on a clock whose network takes no time. The waiting
that remains there is due to unequal computing times. waiting_advice.py turns this into advice.
"""

import math
from collections.abc import Sequence
from enum import Enum, auto

import numpy as np

from decentral.core.events import Event, consecutive_groups
from decentral.core.segment import Report
from decentral.engines.experiment import Experiment
from decentral.topology.timing.clock import Clock

MAX_WAITING_SHARE = 0.2
# A worker counts as slow if its mean step time exceeds that of all workers by this many standard
# errors. The threshold is high because the test picks the slowest worker, and runs at each report.
MIN_STANDARD_ERRORS = 5.0


class Cause(Enum):
    """What workers mostly wait for."""

    NETWORK = auto()
    SLOW_WORKER = auto()
    VARYING_STEPS = auto()


class Waits:
    """Accumulates the times of the workers `members`. Durations are means over these workers.

    Attributes:
        steps: The number of steps counted.
        total_s: Their duration.
        waiting_s: The part of `total_s` that was spent in exchanges.
    """

    def __init__(self, experiment: Experiment, members: Sequence[int]):
        self.members = tuple(members)
        self.steps = 0
        self.total_s = 0.0
        self.waiting_s = 0.0
        self._clock = _InstantNetworkClock(experiment, members)
        self._unequal_s = 0.0  # the waiting time on that clock
        self._wait_of_busiest_s = 0.0
        # For each worker, the sums of d and d^2, where d is its step time minus the workers' mean.
        self._excess_s = np.zeros(len(members))
        self._excess_square = np.zeros(len(members))

    def add(self, steps: int, report: Report, is_warm_up: bool) -> None:
        """Add a `report` that covers `steps` steps. A warm-up only advances the clock."""
        assert report.wait_s is not None
        assert report.busy_s is not None
        step_s = _busy_s_by_step(report.busy_s, report.step_compute_s, steps)
        unequal_s = self._clock.replay(report, step_s)
        if is_warm_up:
            return
        self.steps += steps
        self.total_s += (report.wait_s + report.busy_s).mean()
        self.waiting_s += report.wait_s.mean()
        self._unequal_s += unequal_s
        self._wait_of_busiest_s += report.wait_s[report.busy_s.argmax()]
        excess_s = step_s - step_s.mean(axis=0)
        self._excess_s += excess_s.sum(axis=1)
        self._excess_square += np.square(excess_s).sum(axis=1)

    @property
    def network_s(self) -> float:
        """The waiting time due to the network. It is at most that of the busiest worker."""
        return min(self.waiting_s - self._unequal_s, self._wait_of_busiest_s)

    @property
    def slowest(self) -> int:
        """The id of the worker that has computed for the longest time."""
        return self.members[self._excess_s.argmax()]

    @property
    def slowdown(self) -> float:
        """The computing time of the slowest worker, divided by the mean of the other workers."""
        busy_s = self.total_s - self.waiting_s
        excess_s = self._excess_s.max()
        return (busy_s + excess_s) / (busy_s - excess_s / (len(self.members) - 1))

    def has_slow_worker(self) -> bool:
        """Return whether the slowest worker is slower than chance can explain."""
        mean_s = self._excess_s / self.steps
        variance = np.maximum(self._excess_square / self.steps - mean_s**2, 0.0)
        row = mean_s.argmax()
        # A worker's own variance covers a few very long steps, but may be too small by chance.
        standard_error_s = math.sqrt(max(variance[row], variance.mean()) / self.steps)
        return bool(mean_s[row] > MIN_STANDARD_ERRORS * standard_error_s)

    def main_cause(self) -> Cause | None:
        """Return what explains most of the waiting, or None if more steps are needed to tell."""
        # Even without any variation, workers would wait for the slowest worker's excess time.
        slow_s = self._excess_s.max()
        varying_s = self._unequal_s - slow_s
        if not self.has_slow_worker():
            if self.network_s >= self._unequal_s:
                return Cause.NETWORK
            return Cause.VARYING_STEPS if varying_s > slow_s else None
        if varying_s > slow_s:
            return Cause.NETWORK if self.network_s >= varying_s else Cause.VARYING_STEPS
        if self.network_s < min(self.waiting_s / 2, MAX_WAITING_SHARE * self.total_s):
            return Cause.SLOW_WORKER
        return Cause.NETWORK


class _InstantNetworkClock(Clock):
    """The run's clock with measured computing times, and with messages that take no time."""

    def __init__(self, experiment: Experiment, members: Sequence[int]):
        self._step_s = np.zeros(len(members))
        options = experiment.clock
        super().__init__(
            self._step_s,
            latency_s=0.0,
            bandwidth=math.inf,
            overlap=float(experiment.algorithm.rule.overlaps and not experiment.algorithm.overlap),
            delay=options["delay"],
            starts_late=options["starts_late"],
            groups=consecutive_groups(len(members), experiment.algorithm.schedule.groups),
            turn_steps=options["turn_steps"],
        )
        # The constructor would take the latencies and bandwidths of a topology's edges.
        self.regroup(range(len(members)), experiment.topology_of(members))

    def compute_s_at(self, step: int) -> np.ndarray:
        """Return the measured seconds of the step that is being replayed, [n]."""
        return self._step_s

    def replay(self, report: Report, step_s: np.ndarray) -> float:
        """Replay `report` with the durations `step_s`, [n, steps]. Return the mean waiting time."""
        remaining = dict(enumerate(step_s.T, start=report.stop - step_s.shape[1]))
        waiting_s = 0.0
        for event in report.events:
            if event.kind != "compute":
                before_s = self.now.mean()
                self.advance(event)
                waiting_s += self.now.mean() - before_s
            elif event.step in remaining:  # a step's duration includes all of its passes
                self._step_s = remaining.pop(event.step)
                self.advance(Event("compute", event.step, 0))
        return waiting_s


def _busy_s_by_step(busy_s: np.ndarray, compute_s: np.ndarray | None, steps: int) -> np.ndarray:
    """Return the duration of each step, [n, steps], from each worker's total `busy_s`, [n].

    A step gets its measured `compute_s`, and an equal share of the remaining time.
    """
    if compute_s is None or compute_s.shape[1] != steps:
        compute_s = np.zeros((len(busy_s), steps))
    other_s = (busy_s - compute_s.sum(axis=1)) / max(steps, 1)
    return compute_s + other_s[:, None]
