"""Finds and seeds the random generators that a data set, a collator or a sampler uses.

Each process has a copy of such a generator, and checkpoints do not store it. So it is seeded from
Python's global generator, which the run seeds for each worker and batch.
"""

import random
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from types import FunctionType, ModuleType
from typing import Any

import numpy as np
import torch

from decentral.inspection.object_walk import (
    MAX_ITEMS,
    PLAIN,
    global_names,
    is_users,
    names_in,
    walk,
)
from decentral.inspection.snapshot import RANDOM_STATES, is_library_class, restoring

MIN_TABLE_ROWS = 32
_DATA = (*PLAIN, dict, list, tuple)
# The run seeds these global generators itself.
_DRAWS: Any = random.random, np.random.rand
_GLOBAL = *(draw.__self__ for draw in _DRAWS), torch.default_generator


def generators_of(root: Any) -> list[Any]:
    """Return the generators in the attributes, closures and global variables that `root` uses."""

    return generators_among(walk([root], {*map(id, _GLOBAL)}, _may_hold_generators, _used_by))


def _may_hold_generators(part: Any) -> bool:
    """Return False for a table of data, which would take long to search."""
    if not isinstance(part, dict | list | tuple) or len(part) <= MIN_TABLE_ROWS:
        return True
    items = part.values() if isinstance(part, dict) else part
    return len(part) <= MAX_ITEMS and not all(type(item) in _DATA for item in items)


def _used_by(part: Any) -> list[Any]:
    """Return the global variables of a function, the members of a class, or an object's class.

    The order is the same in all processes.
    """
    if isinstance(part, FunctionType) and is_users(part):
        read = global_names(part.__code__)[0]
        values = [part.__globals__.get(name) for name in sorted(read)]
        modules = [value for value in values if isinstance(value, ModuleType)]
        names = sorted(names_in(part.__code__))
        return values + [vars(module).get(name) for module in modules for name in names]
    if not isinstance(part, type):
        return [type(part)]
    if is_library_class(part) and part.__module__ != "__main__":
        return []
    members = [vars(part)[name] for name in sorted(vars(part)) if name != "__init__"]
    return [*members, *part.__bases__]


def generators_among(parts: Iterable[Any]) -> list[Any]:
    """Return the random generators among `parts`."""
    return [part for part in parts if isinstance(part, RANDOM_STATES)]


@contextmanager
def seeding(generators: list[Any]) -> Iterator[None]:
    """Seed `generators`, and restore them on exit, because other code may draw from them too."""
    with restoring(generators=generators):
        seed_own(generators)
        yield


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
