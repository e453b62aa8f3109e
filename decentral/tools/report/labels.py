"""Which keys the label of a group shows: only those that tell it from other groups."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

MAX_KEYS = 4  # that all labels show, if no more differ
FIRST = ("algorithm", "topology", "task", "optimizer", "workers", "lr_schedule", "gradient")
LAST = ("steps", "engine", "network", "on_worker_failure", "record", "ray", "sim")


def shortened(configs: Sequence[Mapping[str, Any]], keys: Sequence[str]) -> list[dict[str, Any]]:
    """Each config with the keys that its label needs. `keys` differ between the configs.

    The most important key divides the configs, then another key divides each part, and so on. A
    label needs the keys that have divided its parts.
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
    return [{key: value for key, value in own.items() if value not in (None, [])} for own in needed]


def _importance(key: str) -> tuple[int, bool]:
    """Smaller for keys that say more about a run."""
    section, _, rest = key.partition(".")
    if section in FIRST:
        return FIRST.index(section), rest != "name"
    return len(FIRST) + (1 + LAST.index(section) if section in LAST else 0), rest != "name"
