"""Names and configs of the one-machine runs from which worth.py computes each method's worth.

These runs have all the data and one worker's batch size. They use the base config and the `grid`,
but not the keys of `methods`.
"""

import math
import re
from collections.abc import Mapping
from typing import Any

from decentral.config.reading import override
from decentral.records.budget import KEPT_NETWORK_KEYS, REMOVED_KEYS

NAME = "One-machine"


def method_name(length: float) -> str:
    """Return the method name of a one-machine reference run, such as `One-machine-x2`.

    `length` is its training length as a multiple of that of the compared runs.
    """
    return NAME if length == 1 else f"{NAME}-x{length:g}"


def length_of(name: str) -> float | None:
    """Return the relative training length in a name such as `One-machine-x2`, or else None."""
    match = re.fullmatch(rf"{NAME}(?:-x(\d+(?:\.\d+)?(?:e[-+]\d+)?))?", name)
    return None if match is None else float(match[1] or 1)


def default_lengths(workers: int) -> list[float]:
    """Return the default relative training lengths of the one-machine reference runs.

    These are 0.25, 0.5, 1, 2, and further powers of two until `workers` is reached or exceeded.
    """
    return [2.0**power for power in range(-2, max(1, math.ceil(math.log2(workers))) + 1)]


def without_other_workers(raw: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a raw config into the config of a single worker that has all the data."""
    network = {key: value for key, value in raw["network"].items() if key in KEPT_NETWORK_KEYS}
    changes = {"workers": 1, "algorithm": {"name": "parallel_sgd"}, "network": network}
    return override(raw, dict.fromkeys(REMOVED_KEYS) | changes)
