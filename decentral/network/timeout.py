"""Timeouts of exchanges: how long a worker waits before it considers a peer failed."""

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta

from decentral.network.wall_clock import REAL_TIME, WallClock


class AdaptiveTimeout:
    """A timeout for exchanges that adapts to the duration of this worker's steps and waits.

    The timeout is `factor` times the longer of two durations: the time that this worker has
    computed since the last exchange started, and its longest wait for an exchange so far. So a long
    local phase does not look like a failure. The timeout is at least FLOOR_S.

    Earlier waits say nothing about a much larger message, such as the whole model in an evaluation
    after quantized exchanges. Such a message gets at least the timeout of the first exchange.

    Args:
        factor: The multiple of the longer duration.
        first_s: The timeout of the first exchange, when other workers may still be loading.
        clock: The source of time.
        idles: Whether the worker is idle in some rounds. Its compute time then says nothing about
            the other workers', so the timeout is at least `first_s`.
    """

    FLOOR_S = 10.0
    SMALL_BYTES = 2**17  # any usable link carries twice this size within FLOOR_S

    def __init__(
        self, factor: float, first_s: float, clock: WallClock = REAL_TIME, idles: bool = False
    ):
        self._factor = factor
        self._first_s = first_s
        self._clock = clock
        self._idles = idles
        self._longest_wait_s: float | None = None
        self._since = clock.now()  # start of the current phase: computing, or waiting
        self._computed_s = 0.0  # in earlier phases, since the last exchange started
        self._largest = self.SMALL_BYTES  # of all messages so far
        self._in_flight = 0  # exchanges
        self._timeout = timedelta(seconds=first_s)

    def start_segment(self) -> None:
        """Reset the measured compute time, so that a pause in training does not count in it."""
        self._since = self._clock.now()
        self._computed_s = 0.0

    def start_exchange(self, size: int = 0) -> timedelta:
        """Record the start of an exchange of `size` bytes, and return its timeout.

        Exchanges that are in flight together share one timeout, which can only grow.
        """
        self.start_waiting()
        if not self._in_flight:
            self._timeout = timedelta(seconds=self._next_s(self._computed_s))
            self._computed_s = 0.0
        else:  # the worker may have computed since the others started
            self._timeout = self.longest()
        if size > 2 * self._largest:
            self._largest = size
            self._timeout = max(self._timeout, timedelta(seconds=self._first_s))
        self._in_flight += 1
        return self._timeout

    @contextmanager
    def one_transfer(self, size: int) -> Iterator[None]:
        """Give all exchanges of the context the timeout of a single message of `size` bytes."""
        largest, in_flight = self._largest, self._in_flight
        self.start_exchange(size)
        try:
            yield
        finally:
            self._largest, self._in_flight = largest, in_flight

    def next(self) -> timedelta:
        """Return the timeout that an exchange would get if it started now."""
        computed_s = self._computed_s + self._clock.now() - self._since
        return timedelta(seconds=self._next_s(computed_s))

    def longest(self) -> timedelta:
        """Return the longer of the timeouts of the last exchange and of the next one."""
        return max(self._timeout, self.next())

    def start_waiting(self) -> None:
        """Record that the worker stops computing and waits for an exchange."""
        now = self._clock.now()
        self._computed_s += now - self._since
        self._since = now

    def end_exchange(self) -> None:
        """Record that the awaited exchange has succeeded."""
        now = self._clock.now()
        self._longest_wait_s = max(self._longest_wait_s or 0.0, now - self._since)
        self._since = now
        self._in_flight -= 1

    @property
    def remaining_s(self) -> float:
        """How much longer the worker would wait for the current exchange."""
        waited_s = self._clock.now() - self._since
        return max(0.0, self._timeout.total_seconds() - waited_s)

    def for_new_group(self) -> "AdaptiveTimeout":
        """Return a new timeout for another process group, which keeps the longest wait so far."""
        other = AdaptiveTimeout(self._factor, self._first_s, self._clock, self._idles)
        other._longest_wait_s = self._longest_wait_s
        return other

    def _next_s(self, computed_s: float) -> float:
        """Return the timeout in seconds of an exchange that follows `computed_s` of computing."""
        if self._longest_wait_s is None:
            return self._first_s
        floor_s = self._first_s if self._idles else self.FLOOR_S
        return max(floor_s, self._factor * max(computed_s, self._longest_wait_s))


class FixedTimeout(AdaptiveTimeout):
    """A constant timeout, for user-written loops, which may take any time between two steps."""

    def __init__(self, seconds: float, clock: WallClock = REAL_TIME):
        super().__init__(1.0, seconds, clock)
        self._timeout = timedelta(seconds=seconds)

    def start_exchange(self, size: int = 0) -> timedelta:
        """Return the constant timeout, without recording anything."""
        return self._timeout

    def next(self) -> timedelta:
        """Return the constant timeout."""
        return self._timeout
