"""Searches for the best learning rate."""

from collections.abc import Callable
from functools import cache

MAX_RATES = 8  # in each direction


def best_rate(loss: Callable[[float], float], lr: float, factor: float) -> float:
    """Return a rate, from `lr` in steps of `factor`, that is better than both of its neighbours."""
    loss = cache(loss)
    for step in (factor, 1 / factor):
        for _ in range(MAX_RATES):
            if not loss(lr * step) < loss(lr):
                break
            lr *= step
    return lr
