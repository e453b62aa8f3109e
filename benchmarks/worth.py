"""Compare methods fairly: tune each one's learning rate, and express its loss as a worth.

The *worth* of a training is how many times as long one machine must train, with a whole
learning-rate schedule, to reach the same held-out loss.
"""

import itertools
import math
from collections.abc import Callable, Mapping


def best_rate(loss_at: Callable[[float], float], first: float) -> float:
    """Double or halve the learning rate from `first` until both neighbours give a higher loss."""
    losses: dict[float, float] = {}
    best = first
    while missing := [rate for rate in (best, best * 2, best / 2) if rate not in losses]:
        loss = loss_at(missing[0])
        losses[missing[0]] = loss if math.isfinite(loss) else math.inf
        best = min(losses, key=losses.__getitem__)
    return best


def length_for(loss: float, losses: Mapping[float, float]) -> float | None:
    """Return the length of the training that ends at `loss`, given the losses of some lengths.

    This interpolates in the logarithm of the length, and returns None outside the measured range.
    """
    for (short, high), (long, low) in itertools.pairwise(sorted(losses.items())):
        if low <= loss <= high and low < high:
            return short * (long / short) ** ((high - loss) / (high - low))
    return None
