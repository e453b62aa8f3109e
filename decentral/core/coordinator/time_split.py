"""Divides the wall-clock time of a run into parts that add up to the whole."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Literal, get_args

Phase = Literal[
    "start", "computing", "data", "waiting", "evaluation", "checkpoints", "recovery", "end"
]


class TimeSplit:
    """A stopwatch that always runs for exactly one part, beginning with "start".

    Args:
        now: Returns the time in seconds.
    """

    def __init__(self, now: Callable[[], float]):
        self.now = now
        self._seconds: dict[str, float] = dict.fromkeys(get_args(Phase), 0.0)
        self._part: Phase = "start"
        self._since = now()

    def switch(self, part: Phase) -> None:
        """Count the time from now on for `part`."""
        now = self.now()
        self._seconds[self._part] += now - self._since
        self._part, self._since = part, now

    @contextmanager
    def counting(self, part: Phase) -> Iterator[None]:
        """Count the time within the context for `part`."""
        before = self._part
        self.switch(part)
        try:
            yield
        finally:
            self.switch(before)

    def reassign(self, seconds: float, part: Phase) -> None:
        """Move up to `seconds` from the current part to `part`."""
        seconds = min(seconds, self.seconds()[self._part])
        self._seconds[self._part] -= seconds
        self._seconds[part] += seconds

    def seconds(self) -> dict[str, float]:
        """Return the seconds of each part so far."""
        self.switch(self._part)
        return dict(self._seconds)


class UploadDelay:
    """Estimates how much longer workers have waited because uploads shared their links."""

    def __init__(self, times: TimeSplit, step: int):
        self._times = times
        self._last = step, 0.0, False
        self._steps, self._waiting_s = [0, 0], [0.0, 0.0]  # without and with an upload

    def observe(self, step: int, is_uploading: bool) -> None:
        """Count the steps up to `step`, and note whether an upload runs beside the next ones."""
        last_step, last_s, was_uploading = self._last
        waiting_s = self._times.seconds()["waiting"]
        self._steps[was_uploading] += step - last_step
        self._waiting_s[was_uploading] += waiting_s - last_s
        self._last = step, waiting_s, is_uploading

    def seconds(self) -> float:
        """Return the waiting time beside uploads, minus that of as many other steps."""
        usual_s = self._waiting_s[False] / max(1, self._steps[False])
        return max(0.0, self._waiting_s[True] - usual_s * self._steps[True])
