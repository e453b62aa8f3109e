"""Real time, for code that measures durations or has deadlines. Tests pass a manual clock.

For the simulated time of a run, see topology/timing/.
"""

import time


class WallClock:
    """Reads the real time, and sleeps."""

    def now(self) -> float:
        """Return the seconds since an arbitrary fixed moment. The value never decreases."""
        return time.perf_counter()

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)


REAL_TIME = WallClock()
