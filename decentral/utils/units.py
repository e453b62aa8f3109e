"""Formats numbers with suitable units, and config sections as short texts."""

import math
import os
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

SCALES = {
    "bytes": [(1e12, "TB"), (1e9, "GB"), (1e6, "MB"), (1e3, "kB"), (1.0, "B")],
    "seconds": [(3600.0, "h"), (60.0, "min"), (1.0, "s"), (1e-3, "ms")],
}


def scale(size: float, unit: str) -> tuple[float, str]:
    """Return the divisor and the unit's symbol for values of about `size`, such as (1e6, "MB")."""
    scales = SCALES.get(unit, [(1.0, "")])
    return next((scale for scale in scales if abs(size) >= scale[0]), scales[-1])


def written(value: float, unit: str = "number", digits: int = 4) -> str:
    """Format `value` with `digits` significant digits.

    If `unit` is `bytes` or `seconds`, the value is scaled to a suitable unit, as in `1.5 MB`.
    """
    factor, name = scale(value, unit)
    value /= factor
    text = f"{value:.{digits}g}"
    if abs(value) < 1e6:  # without an exponent
        if value == round(value):
            text = f"{value:.0f}"
        elif "e+" in text:
            text = f"{float(text):.0f}"
    return f"{text} {name}".strip()


class Precision(NamedTuple):
    """The largest mean and the median standard deviation of a table's cells, or 0 if unknown."""

    size: float = 0.0
    spread: float = 0.0

    @classmethod
    def of(cls, cells: Iterable[Sequence[float]]) -> Precision:
        """Compute the precision from the samples of each cell."""
        finite = [values for values in cells if len(values) and np.isfinite(values).all()]
        spreads = [spread for spread in map(deviation, finite) if spread > 0]
        size = max((abs(float(np.mean(values))) for values in finite), default=0.0)
        return cls(size, float(np.median(spreads)) if spreads else 0.0)


def written_with_spread(
    values: Sequence[float], unit: str = "number", like: Precision | None = None
) -> str:
    """Format the mean and standard deviation of `values`, such as `0.944 ± 0.012`.

    Args:
        values: The samples.
        unit: `bytes` and `seconds` are scaled to a suitable unit, such as MB.
        like: Sets the unit and the decimal places, so that the cells of a table match. Values of
            another order of magnitude keep their own.
    """
    mean, spread = float(np.mean(values)), deviation(values)
    size, typical = like or Precision()
    factor, name = scale(size if 100 * abs(mean) >= size > 0 else mean, unit)
    shares_places = unit == "number" and len(values) > 1 and abs(mean) >= max(1e-3, typical)
    typical = typical if shares_places and spread < 20 * typical else 0.0
    if not (spread > 1e-12 * abs(mean) or typical):
        return f"{written(mean / factor)} {name}".strip()
    mean, spread = mean / factor, spread / factor
    if abs(mean) < 1e-3 or max(abs(mean), spread) >= 1e6:
        return f"{mean:.3e} ± {spread:.1e} {name}".strip()
    places = max(0, 1 - math.floor(math.log10(typical or spread)))
    return f"{mean:.{places}f} ± {spread:.{places}f} {name}".strip()


def deviation(values: Sequence[float]) -> float:
    """Return the sample standard deviation, or 0 for a single value."""
    return float(np.std(values, ddof=1)) if len(values) > 1 else 0.0


def first_few(items: Sequence[object], limit: int, separator: str = ", ") -> str:
    """Join at most `limit` items and count the others, as in `a, b and 3 more`."""
    text = separator.join(map(str, items[:limit]))
    return f"{text} and {len(items) - limit} more" if len(items) > limit else text


def in_words(value: Any) -> Any:
    """Format a config section as text, such as `dirichlet alpha 0.1`; keep other values as is."""
    if isinstance(value, list) and all(isinstance(item, Mapping) for item in value):
        return "; ".join(str(in_words(item)) for item in value) or "none"
    if not isinstance(value, Mapping):
        return value
    words = []
    for key, item in value.items():
        if key in ("name", "kind"):
            words.append(item)
        elif item is not None:
            words.append(Path(item).name if key == "file" else f"{key} {in_words(item)}")
    return " ".join(map(str, filter(None, words)))


def without_folders(texts: Sequence[str]) -> list[str]:
    """Shorten absolute paths in `texts` to file names, unless that makes different texts equal."""
    names = [Path(text).name if os.path.isabs(text) else text for text in texts]
    return names if len(set(names)) == len(set(texts)) else list(texts)
