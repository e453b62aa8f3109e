"""Measures how long a worker computes gradients, and how long it waits for data or exchanges."""

from collections.abc import Iterator
from contextlib import contextmanager

import torch

from decentral.utils.wall_clock import REAL_TIME, WallClock


class Stopwatch:
    """Accumulates the seconds spent inside `with stopwatch:`.

    On a GPU it measures the time between two CUDA events, including idle time. So measuring does
    not block the host.
    """

    def __init__(self, device: str = "cpu", clock: WallClock = REAL_TIME):
        self._clock = clock
        self._cuda = torch.device(device).type == "cuda"
        self._seconds = self._started = 0.0
        self._marks: list[torch.cuda.Event] = []  # start, stop, start, stop, ...

    def __enter__(self) -> None:
        if self._cuda:
            self._mark()
        else:
            self._started = self._clock.now()

    def __exit__(self, *_: object) -> None:
        if self._cuda:
            self._mark()
        else:
            self._seconds += self._clock.now() - self._started

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Exclude the context from the measurement that is running."""
        self.__exit__()
        try:
            yield
        finally:
            self.__enter__()

    def take(self) -> float:
        """Return the seconds measured since the last call, after waiting for the GPU if needed."""
        if self._marks:
            self._marks[-1].synchronize()
            pairs = zip(self._marks[::2], self._marks[1::2], strict=True)
            self._seconds += sum(start.elapsed_time(stop) for start, stop in pairs) * 1e-3
            self._marks = []
        seconds, self._seconds = self._seconds, 0.0
        return seconds

    def reset(self, seconds: float = 0.0) -> None:
        """Replace the measurements by `seconds`, without waiting for the GPU."""
        self._marks, self._seconds = [], seconds

    def _mark(self) -> None:
        """Record a CUDA event at the start or the end of a measurement."""
        mark = torch.cuda.Event(enable_timing=True)
        mark.record()
        self._marks.append(mark)
