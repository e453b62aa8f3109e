"""Advances a new worker's stream to the run's position, while the other workers train."""

from collections.abc import Callable

from decentral.utils.messages import warn
from decentral.utils.wall_clock import REAL_TIME, WallClock

NEXT_BATCH = "next batch"  # the driver's note: the first batch after the steps that are running
MAX_PAUSE_S = 60.0  # how long peers may have to wait for a worker that cannot catch up


def catch_up(
    worker: int,
    skip_to: Callable[[int], None],
    next_batch: Callable[[], int],
    clock: WallClock = REAL_TIME,
) -> None:
    """Skip batches until the stream has reached the run, which advances meanwhile.

    If reading limits the speed of the run, the distance never shrinks. This then returns only if
    the rest takes at most MAX_PAUSE_S.

    `skip_to` advances the stream to a batch. `next_batch` returns the first batch at which the
    worker could join.
    """
    position = 0
    target = next_batch()
    has_warned = False
    while position < target:
        began = clock.now()
        skip_to(target)
        skipped = target - position
        position = target
        target = next_batch()
        remaining = target - position
        if remaining < skipped:
            continue
        if (clock.now() - began) * remaining / skipped <= MAX_PAUSE_S:
            return
        if not has_warned:
            has_warned = True
            warn(
                f"worker {worker} cannot join, because it replays its stream no faster than the"
                " others train. Move costly preprocessing to the task's collate function, or stop"
                " and resume the run"
            )
