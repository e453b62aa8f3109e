"""Reads the sweeps of earlier releases."""

import csv
import io
import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from decentral.utils.quoting import CSV_TEXT_MARK


def has_earlier_defaults(release: tuple[int, int] | None) -> bool:
    """Return whether the runs of a `release` have the defaults of 0.14, without storing them."""
    return release is None or release < (0, 15)


def add_earlier_links(
    configs: Sequence[dict[str, Any]], releases: Sequence[tuple[int, int] | None]
) -> None:
    """Give `topology.both_ways` to the flat `configs` of 0.14, if others set it for their file.

    That release read all link tables in this way. `releases` has the release of each config.
    """
    files = {config["topology.file"] for config in configs if config.get("topology.both_ways")}
    for config, release in zip(configs, releases, strict=True):
        if config.get("topology.file") in files and has_earlier_defaults(release):
            config["topology.both_ways"] = True


def drop_earlier_codec_time(
    configs: Sequence[dict[str, Any]], releases: Sequence[tuple[int, int] | None]
) -> None:
    """Give today's `network.codec_ms` to the flat `configs` up to 0.16, if it makes no difference.

    Their runs then compare with later ones. `releases` has the release of each config.
    """
    key, codecs = "network.codec_ms", ("algorithm.bits", "algorithm.wire", "algorithm.compression")
    earlier = [c for c, r in zip(configs, releases, strict=True) if (r or ()) < (0, 17)]
    has_codec = any(name.startswith(codecs) for config in earlier for name in config)
    if not has_codec and any(config.get(key) == "auto" for config in configs):
        for config in earlier:
            config[key] = config.get(key) or "auto"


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
