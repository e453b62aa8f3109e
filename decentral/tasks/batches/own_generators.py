"""Finds and seeds the random generators that a data set, a collator or a sampler owns.

Each process has a copy of such a generator, and checkpoints do not store it. So it is seeded from
Python's global generator, which the run seeds for each worker and batch.
"""

import random
from collections.abc import Iterable
from typing import Any

import numpy as np
import torch

from decentral.tasks.snapshot import RANDOM_STATES
from decentral.utils.object_walk import MAX_ITEMS, walk


def parts_of(root: Any) -> list[Any]:
    """Return `root` and the objects that it holds, except the entries of large containers."""
    return [*walk([root], enters=lambda part: not isinstance(part, dict) or len(part) <= MAX_ITEMS)]


def generators_among(parts: Iterable[Any]) -> list[Any]:
    """Return the random generators among `parts`."""
    return [part for part in parts if isinstance(part, RANDOM_STATES)]


def seed_own(generators: Iterable[Any]) -> None:
    """Give each of `generators` its own seed, drawn from Python's global generator."""
    for generator in generators:
        seed = random.getrandbits(32)
        if isinstance(generator, torch.Generator):
            generator.manual_seed(seed)
        elif isinstance(generator, np.random.Generator):
            generator.bit_generator.state = type(generator.bit_generator)(seed).state
        else:
            generator.seed(seed)
