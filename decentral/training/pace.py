"""Workers of unequal speed: slow ones take fewer steps between two exchanges, so nobody waits.

The steps of a run are common to all workers. A worker with pace 0.5 trains in every second of them,
and skips the others: its model stays as it is.

Dynamic local updates: Liu et al. 2024, arXiv 2401.09135.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
from torch import Tensor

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


def count_step(state: Mapping[Any, Mapping[str, Any]], steps: int = 1) -> None:
    """Add `steps` to the step counters in the `state` of an optimizer."""
    for held in state.values():
        if isinstance(count := held.get("step"), Tensor):
            count += steps


def undoing(
    skips: Tensor, tensors: Sequence[Tensor], state: Mapping[Any, Mapping[str, Any]]
) -> Callable[[], None]:
    """A function that undoes a step for the stacked workers that skip it, bool [n].

    It restores their rows of `tensors`, and of the `state` of their optimizer. Their rows of a
    state that the step has made become 0.
    """

    def of_workers() -> dict[Any, Tensor]:
        every = {(id(p), name): value for p, held in state.items() for name, value in held.items()}
        named = [*enumerate(tensors), *every.items()]
        return {key: value for key, value in named if isinstance(value, Tensor) and value.dim()}

    before = {key: tensor[skips] for key, tensor in of_workers().items()}

    def undo() -> None:
        for key, tensor in of_workers().items():
            tensor[skips] = before.get(key, 0)

    return undo
