"""Real time, for code that measures it or has deadlines. Tests pass a clock that they control.

The simulated time of a run is something else: see clock/.
"""

import time


class WallClock:
    """Tells the time, and waits."""

    def now(self) -> float:
        """Seconds since some fixed moment. They never decrease."""
        return time.perf_counter()

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)


REAL_TIME = WallClock()
