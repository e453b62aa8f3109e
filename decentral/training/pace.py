"""Workers of unequal speed: slow ones take fewer steps between two exchanges, so nobody waits.

The steps of a run are common to all workers. A worker with pace 0.5 trains in every second of them,
and skips the others: its model stays as it is.

Dynamic local updates: Liu et al. 2024, arXiv 2401.09135.
"""

from collections.abc import Sequence

import numpy as np

MIN_PACE = 0.01  # of a worker that has batches
ROUNDING = 1e-6  # 100 steps with pace 0.29 are 29, and not 29 and a bit


def pace_of(step_s: np.ndarray) -> tuple[float, ...]:
    """The share of steps in which each worker trains, from the seconds that it needs for one."""
    fastest = float(min(step_s))
    shares = (fastest / float(seconds) if seconds > 0 else 1.0 for seconds in step_s)
    return tuple(max(MIN_PACE, round(share, 2)) for share in shares)


def trains(pace: Sequence[float], step: int) -> np.ndarray:
    """Which workers train in `step`, bool [n]. All do in the first, except those with pace 0."""
    share = np.array(pace)
    return np.ceil((step + 1) * share - ROUNDING) > np.ceil(step * share - ROUNDING)
