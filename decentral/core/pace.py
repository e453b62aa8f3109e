"""Lets slow workers take fewer steps between two exchanges, so that no worker has to wait.

All workers share the step count of the run. A worker with pace 0.5 trains in every second step, and
leaves its model unchanged in the other steps.

Dynamic local updates: Liu et al. 2024, arXiv 2401.09135.
"""

from collections.abc import Sequence

import numpy as np

MIN_PACE = 0.01  # for a worker that has batches
ROUNDING = 1e-6  # tolerance, so that 100 steps at pace 0.29 count as exactly 29


def pace_of(step_s: np.ndarray) -> tuple[float, ...]:
    """Return the fraction of steps in which each worker trains, given its seconds per step."""
    fastest = float(min(step_s))
    shares = (fastest / float(seconds) if seconds > 0 else 1.0 for seconds in step_s)
    return tuple(max(MIN_PACE, round(share, 2)) for share in shares)


def trains(pace: Sequence[float], step: int) -> np.ndarray:
    """Return which workers train in `step`, bool [n].

    `pace` is the fraction of steps in which each worker trains. Step 0 skips only a pace of 0.
    """
    return steps_taken(pace, step + 1) > steps_taken(pace, step)


def steps_taken(pace: Sequence[float] | float, step: int) -> np.ndarray:
    """Return how many of the first `step` steps each worker takes at its `pace`."""
    return np.ceil(step * np.array(pace) - ROUNDING)
