"""Reads the sweeps of earlier releases."""

import csv
import io
import json
import math
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from decentral.utils.quoting import CSV_TEXT_MARK


class DiscardedResult:
    """A placeholder for `Answer` and `Standing` in a `Comparison` that version 0.10 has pickled.

    Their fields have changed. `Comparison.__setstate__` discards them and recomputes the results.
    """

    def __new__(cls, *fields: Any) -> "DiscardedResult":
        return super().__new__(cls)


def began_with_0_12(directory: Path) -> bool:
    """Return whether the oldest run of the sweep in `directory` is one of release 0.12."""
    versions = []
    for path in filter(Path.is_file, directory.glob("points/*/format.json")):
        with suppress(OSError, ValueError, RecursionError, KeyError, TypeError):
            major, minor, *_ = str(json.loads(path.read_bytes())["version"]).split(".")
            versions.append((int(major), int(minor)))
    return min(versions, default=None) == (0, 12)


def points_in_table(text: str, keys: Sequence[str]) -> dict[str, dict[str, Any]]:
    """Convert the `text` of a sweep's table.csv to the content of its points.json.

    Releases up to 0.9 listed their runs only there. `keys` are the keys of the grid that are not
    picked. A run is compared with the one-machine runs that share most of its values of these keys,
    and with none if that is ambiguous.
    """
    rows = [*csv.DictReader(io.StringIO(text))]
    references = {
        frozenset((key, row[key]) for key in keys if row.get(key))
        for row in rows
        if row.get("worth_by") and row["length"]
    }
    points = {}
    for row in rows:
        point: dict[str, Any] = {"method": row["method"].removeprefix(CSV_TEXT_MARK)}
        if references:
            values = {(key, row.get(key)) for key in keys}
            fits = {each: (len(each & values), -len(each)) for each in references}
            closest = [each for each in references if fits[each] == max(fits.values())]
            point["reference"] = repr(sorted(closest[0])) if len(closest) == 1 else ""
            point["length"] = row["length"] or None
            if row["length"] and not row["worth"]:  # it has not improved on the untrained model
                point["initial_loss"] = -math.inf
        points[Path(row["directory"]).name] = point
    return points
