"""Shorten the label of a group to the keys that distinguish it from other groups."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

MAX_KEYS = 4  # if at most this many keys differ, every label shows all of them
FIRST = ("algorithm", "topology", "task", "optimizer", "workers", "lr_schedule", "gradient")
LAST = ("steps", "engine", "network", "on_worker_failure", "record", "ray", "sim")


def shortened(configs: Sequence[Mapping[str, Any]], keys: Sequence[str]) -> list[dict[str, Any]]:
    """Reduce each config to the keys that distinguish it from the others, for a short label.

    `keys` are the keys whose values differ. They are visited in order of importance, and a config
    keeps a key only if it separates configs that the earlier keys did not. With at most MAX_KEYS
    keys, nothing is removed.
    """
    if len(keys) <= MAX_KEYS:
        return [dict(config) for config in configs]
    keys = sorted(keys, key=_importance)
    needed: list[dict[str, Any]] = [{} for _ in configs]
    parts = [list(range(len(configs)))]
    for key in keys:
        divided = []
        for part in parts:
            by_value = defaultdict(list)
            for number in part:
                by_value[repr(configs[number].get(key))].append(number)
            divided += by_value.values()
            if len(by_value) > 1:
                for number in part:
                    needed[number][key] = configs[number].get(key)
        parts = divided
    return [
        {key: value for key, value in kept.items() if value not in (None, [])} for kept in needed
    ]


def _importance(key: str) -> tuple[int, bool]:
    """Return a sort key that puts the most informative config keys first."""
    section, _, rest = key.partition(".")
    if section in FIRST:
        return FIRST.index(section), rest != "name"
    return len(FIRST) + (1 + LAST.index(section) if section in LAST else 0), rest != "name"
