"""Decides when a timed checkpoint is due. `run` and `launch` both use it."""

import math
from collections.abc import Iterator
from contextlib import contextmanager

from decentral.config.schema import CheckpointConfig
from decentral.utils.wall_clock import REAL_TIME, WallClock

AUTOMATIC_INTERVAL_S = 600.0
MAX_PAUSE_SHARE = 0.02  # of the run's time, for automatic checkpoints
# A checkpoint waits for this share of its interval for a step at which workers pause anyway.
MAX_DELAY_SHARE = 0.05


class CheckpointTimer:
    """Measures the training time since the last checkpoint began, or since the timer was created.

    Pauses for checkpoints do not count. Otherwise, the wait for a slow upload would use up the next
    interval, and the run would hardly train.

    The timer is never due if `checkpoint.every` is a number of steps or `never`.
    """

    def __init__(self, config: CheckpointConfig, clock: WallClock = REAL_TIME):
        self._config = config
        self._clock = clock
        self._began = clock.now()
        self._pause_s = 0.0

    @property
    def interval_s(self) -> float:
        """The training time from the last checkpoint to the next."""
        if self._config.every is None:
            return max(AUTOMATIC_INTERVAL_S, self._pause_s / MAX_PAUSE_SHARE)
        return self._config.every_s or math.inf

    @property
    def is_due(self) -> bool:
        """Whether the run should save when its workers pause next."""
        return self._training_s >= self.interval_s

    @property
    def is_overdue(self) -> bool:
        """Whether the workers should pause after their current step, so that the run can save."""
        return self._training_s >= (1 + MAX_DELAY_SHARE) * self.interval_s

    @property
    def _training_s(self) -> float:
        return self._clock.now() - self._began - self._pause_s

    def restart(self) -> None:
        """Note that a checkpoint begins now."""
        self._began = self._clock.now()
        self._pause_s = 0.0

    def add_pause(self, seconds: float) -> None:
        """Note that the last checkpoint has paused the training for further `seconds`."""
        self._pause_s += seconds

    @contextmanager
    def pausing(self) -> Iterator[None]:
        """Count the time within the context as a pause for the last checkpoint."""
        began = self._clock.now()
        yield
        self.add_pause(self._clock.now() - began)
