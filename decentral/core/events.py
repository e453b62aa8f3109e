"""The events that `Comm` records and the simulated clock replays, and their groups and bytes.

This module does not import torch, so that `decentral topology` can run the clock without it.
"""

from typing import Literal, NamedTuple

import numpy as np

Kind = Literal["compute", "neighbours", "group", "everyone", "direct"]


class Event(NamedTuple):
    """A computation or exchange of all workers, which the simulated clock replays.

    Attributes:
        kind: "compute", or who exchanges. "direct" is a message from each worker to every other.
        step: The step at which it happened.
        size: Bytes per message.
        load: The amount of computation, relative to a step with the configured batch size.
        beside: Whether the exchange was in flight together with the earlier exchanges of its step.
    """

    kind: Kind
    step: int
    size: int
    load: float = 1.0
    beside: bool = False


def consecutive_groups(n: int, groups: int | None) -> list[np.ndarray]:
    """Split workers 0 .. n-1 into `groups` blocks of consecutive ids and nearly equal size.

    With fewer workers than groups, each worker is a block. With `groups=None` there are no blocks.
    """
    return np.array_split(np.arange(n), min(groups, n)) if groups else []


def all_reduce_bytes(size: int, n: int) -> int:
    """Return the total bytes that `n` workers send in a ring all-reduce of `size` bytes."""
    return 2 * (n - 1) * size
