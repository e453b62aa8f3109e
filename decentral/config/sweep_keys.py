"""Applies overrides to the config of a sweep, and checks the number of its runs.

This needs no slow imports, so `decentral compare` refuses an oversized sweep at once.
"""

import math
import re
from collections.abc import Mapping
from typing import Any

from decentral.config.limits import check_points
from decentral.config.reading import override

DOTTED = re.compile(r"(compare\.grid|compare\.methods\.[^.]+)\.(.+)")


def override_sweep(raw: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of the sweep config `raw` with dotted `overrides` applied.

    Keys within the grid or a method are not nested further: `compare.grid.optimizer.lr` sets the
    grid's key `"optimizer.lr"`. A value of None removes a grid key or a method.

    Raises:
        UserError: If the sweep has too many runs.
    """
    dotted = {key: match for key in overrides if (match := DOTTED.fullmatch(key))}
    plain = {key: value for key, value in overrides.items() if key not in dotted}
    changed = override(raw, plain)
    for key, match in dotted.items():
        place, name = match.groups()
        changed = override(changed, {f"{place}.KEY": overrides[key]})
        section = lookup(changed, place)
        section[name] = section.pop("KEY")
    for place in ("compare.grid", "compare.methods"):
        section = lookup(changed, place)
        for name in [name for name in section or () if section[name] is None]:
            del section[name]
    _check_count(changed)
    return changed


def _check_count(raw: Mapping[str, Any]) -> None:
    """Raise UserError if the sweep `raw` has too many runs. Invalid values are reported later."""

    def length(value: Any) -> int:
        return len(value) if isinstance(value, list | tuple | range | Mapping) else 0

    def count_seeds(key: str) -> int:
        seeds = lookup(raw, key)
        return seeds if isinstance(seeds, int) else length(seeds)

    grid = lookup(raw, "compare.grid")
    cells = math.prod(map(length, grid.values())) if isinstance(grid, Mapping) else 1
    methods = length(lookup(raw, "compare.methods")) or 1
    references = length(lookup(raw, "compare.one_machine"))  # the cells may share them
    seeds = max(1, count_seeds("compare.seeds"), count_seeds("compare.finalists.seeds"))
    check_points((cells * methods + references) * seeds)


def lookup(raw: Mapping[str, Any], key: str) -> Any:
    """Return the value of the dotted `key` in the config `raw`, or None if it is missing."""
    value: Any = raw
    for part in key.split("."):
        value = value.get(part) if isinstance(value, Mapping) else None
    return value
