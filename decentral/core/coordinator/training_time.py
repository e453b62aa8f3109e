"""Measures the column `time_s`, and assigns the wall-clock time of a run to its phases."""

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from decentral.core.coordinator.engine import Engine
from decentral.core.coordinator.failures import Failure
from decentral.core.coordinator.time_split import Phase, TimeSplit
from decentral.core.segment import Report


class TrainingTime:
    """The seconds that a run has trained, without evaluations and across resumes."""

    def __init__(self, times: TimeSplit, engine: Engine):
        self._times = times
        self._engine = engine
        self._started = times.now()  # shifted by each evaluation, to exclude it
        self._seconds_before = 0.0  # before the run was resumed

    def seconds(self, until: float | None = None) -> float:
        """Return the training time until the moment `until`, which defaults to now."""
        return self._seconds_before + (until or self._times.now()) - self._started

    def continue_from(self, seconds: float) -> None:
        """Add the `seconds` that the run had trained when it saved its checkpoint."""
        self._seconds_before = seconds

    @contextmanager
    def excluding(self, phase: Phase) -> Iterator[None]:
        """Count the time within the context as `phase`, and leave it out of the training time."""
        began = self._times.now()
        try:
            with self._times.counting(phase), self.counting_recoveries():
                yield
        finally:
            self._started += self._times.now() - began

    @contextmanager
    def counting_recoveries(self) -> Iterator[None]:
        """Assign the duration of each recovery within the context to the phase "recovery"."""
        known = len(self._engine.failures)
        yield
        for failure in self._engine.failures[known:]:
            self._times.reassign(failure.recovery_s, "recovery")

    def count_detection(self, failures: Sequence[Failure], delay_s: float) -> None:
        """Count the time until `failures` were noticed as recovery.

        `delay_s` is how much longer than usual the steps with these failures have taken.
        """
        if failures:
            recovery_s = sum(failure.recovery_s for failure in failures)
            self._times.reassign(max(0.0, delay_s - recovery_s), "recovery")

    def count_work(self, report: Report) -> None:
        """Assign the workers' busy time in `report` to the phases "computing" and "data"."""
        busy_s = math.inf if report.busy_s is None else float(report.busy_s.mean())
        data_s = 0.0 if report.data_s is None else min(float(report.data_s.mean()), busy_s)
        self._times.reassign(data_s, "data")
        self._times.reassign(busy_s - data_s, "computing")
