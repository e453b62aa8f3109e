"""Timeouts of exchanges: how long a worker waits for its peers before the exchange fails."""

from concurrent.futures import Future
from datetime import timedelta
from typing import Any

from decentral.utils.wall_clock import REAL_TIME, WallClock


class AdaptiveTimeout:
    """A timeout of `min_s` seconds, which grows after a long local phase.

    Use it as a context manager around each call that may block on a peer. All other time counts as
    computing.

    Args:
        factor: The timeout is at least this multiple of the time that the worker has computed
            since its last exchange.
        min_s: The minimum timeout.
        clock: The source of time.
    """

    def __init__(self, factor: float, min_s: float, clock: WallClock = REAL_TIME):
        self._factor = factor
        self._min_s = min_s
        self._clock = clock
        self._is_blocked = False
        self._since = clock.now()  # the start of the current phase: computing, or waiting
        self._computed_s = 0.0  # in earlier phases since the last exchange
        self._open: tuple[Future[Any], float] | None = None  # see `watch`

    def __enter__(self) -> None:
        now = self._clock.now()
        self._computed_s += now - self._since
        self._since = now
        self._is_blocked = True

    def __exit__(self, *error: object) -> None:
        self._is_blocked = False
        self._since = self._clock.now()

    def reset(self) -> None:
        """Forget the time spent computing, after an exchange or a pause in training."""
        self._since = self._clock.now()
        self._computed_s = 0.0
        self._open = None

    def watch(self, exchange: Future[Any]) -> None:
        """Note that the GPU's stream waits for `exchange`, which ends after all earlier ones."""
        self._open = exchange, self._clock.now()

    @property
    def may_be_waiting(self) -> bool:
        """Whether the worker waits for its peers, or its GPU does.

        If the GPU's queue of launches is full, the latter blocks the host in any call.
        """
        if self.remaining_s > 0:
            return True
        if (watched := self._open) is None:
            return False
        exchange, since = watched
        return not exchange.done() and self._clock.now() - since < self.seconds

    @property
    def seconds(self) -> float:
        """The timeout of the current or the last wait."""
        return max(self._min_s, self._factor * self._computed_s)

    @property
    def duration(self) -> timedelta:
        """The same timeout, in the form that torch requires."""
        return timedelta(seconds=self.seconds)

    @property
    def remaining_s(self) -> float:
        """How much longer the worker would wait for its peers; 0 if it is not waiting."""
        if not self._is_blocked:
            return 0.0
        return max(0.0, self.seconds - (self._clock.now() - self._since))


class FixedTimeout(AdaptiveTimeout):
    """A constant timeout, for user-written loops, which may take any time between two steps."""

    def __init__(self, seconds: float, clock: WallClock = REAL_TIME):
        super().__init__(0.0, seconds, clock)
