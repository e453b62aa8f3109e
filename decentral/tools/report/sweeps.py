"""What the directory of a sweep (`decentral compare`) says of its runs."""

import csv
import io
import math
from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path

from decentral.config.reading import read
from decentral.errors import UserError
from decentral.records import run_directory as records
from decentral.tools.report.runs import Run
from decentral.tools.units import written_worth


def names(runs: Sequence[Run]) -> list[str]:
    """The name of each run: that of its method in the sweep, or else `name` of its config."""
    known = cache(_names)
    return [
        run.config.name if sweep is None else known(sweep).get(run.path.name, run.config.name)
        for run, sweep in zip(runs, map(_sweep, runs), strict=True)
    ]


def methods(runs: Sequence[Run]) -> list[str]:
    """The method of each run: its name in the sweep, or else `algorithm.name`."""
    return [
        run.config.algorithm.name if _sweep(run) is None else name
        for run, name in zip(runs, names(runs), strict=True)
    ]


def order(runs: Sequence[Run]) -> list[str]:
    """The methods of the runs' sweeps, in the order in which `compare.methods` has them."""
    found: dict[str, None] = {}
    for sweep in dict.fromkeys(filter(None, map(_sweep, runs))):
        with suppress(UserError, KeyError, TypeError):  # it may have no methods
            found |= dict.fromkeys(read(sweep / "compare.yaml")["compare"]["methods"])
    return list(found)


def baseline(runs: Sequence[Run]) -> str | None:
    """The method that `compare.baseline` names, in the first sweep of these runs that has one."""
    for sweep in dict.fromkeys(filter(None, map(_sweep, runs))):
        with suppress(UserError, KeyError, TypeError):
            return str(read(sweep / "compare.yaml")["compare"]["baseline"])
    return None


def pick_metric(runs: Sequence[Run]) -> str | None:
    """Return `compare.pick.by` of the first sweep of these runs that picks values."""
    for sweep in dict.fromkeys(filter(None, map(_sweep, runs))):
        with suppress(UserError, KeyError, TypeError, AttributeError):
            return str(read(sweep / "compare.yaml")["compare"]["pick"].get("by", "validation_loss"))
    return None


def worths(runs: Sequence[Run]) -> list[str]:
    """Return each run's worth as a text, which is a dash if its sweep has not measured it."""
    rows = [row if row.get("worth_by") else {} for row in _rows_of(runs)]
    return [written_worth(_number(row.get("worth")), row.get("worth_bound")) for row in rows]


def worth_column(runs: Sequence[Run]) -> str | None:
    """Return the column by which a sweep has measured the worth of these runs, if one has."""
    return next((row["worth_by"] for row in _rows_of(runs) if row.get("worth_by")), None)


def lengths(runs: Sequence[Run]) -> list[float]:
    """Return the length of each run of `compare.one_machine`, and NaN for all other runs."""
    return [
        _number(row.get("length")) if row.get("worth_by") else math.nan for row in _rows_of(runs)
    ]


def split_references(runs: Sequence[Run], only: Sequence[str]) -> tuple[list[Run], list[Run]]:
    """Separate the runs of one machine that are shorter or longer than the others.

    Such runs only serve to measure the worth. They are not separated if the user has named runs in
    `only`, or if there are no others.

    Returns:
        The runs to compare, and the separated runs.
    """
    is_apart = [math.isfinite(length) and length != 1 for length in lengths(runs)]
    if all(is_apart) or any(pattern != "*" for pattern in only):
        return list(runs), []
    marked = list(zip(runs, is_apart, strict=True))
    return [run for run, apart in marked if not apart], [run for run, apart in marked if apart]


def warnings(runs: Sequence[Run]) -> list[str]:
    """Return the warnings that the sweeps of these runs have recorded."""
    found = []
    for sweep in dict.fromkeys(filter(None, map(_sweep, runs))):
        with suppress(UserError, KeyError, TypeError):  # it may have none
            found += [str(line) for line in read(sweep / "warnings.yaml")["warnings"]]
    return found


def in_order(runs: Sequence[Run]) -> list[Run]:
    """The runs, with those of a sweep in the order of its table."""
    places = cache(lambda sweep: {name: place for place, name in enumerate(_names(sweep))})
    keys, first = [], {}
    for number, run in enumerate(runs):
        sweep = _sweep(run)
        place = 0 if sweep is None else places(sweep).get(run.path.name, len(runs))
        keys.append((first.setdefault(sweep or run.path, number), place, number))
    return [runs[number] for *_, number in sorted(keys)]


def without_others(runs: Sequence[Run], asked: Collection[str]) -> tuple[list[Run], set[str]]:
    """The runs with the best values of `compare.pick`, and the keys for which it has chosen them.

    Runs stay if their sweep has no such choice. All runs stay if one of the keys is in `asked`: the
    user wants to see its other values too.
    """
    choices = cache(_choices)
    keys, chosen = set(), []
    for run in runs:
        sweep = _sweep(run)
        choice = None if sweep is None else choices(sweep)
        if choice is None or run.path.name in choice[1]:
            chosen.append(run)
        if choice is not None:
            keys |= choice[0]
    return (list(runs), set()) if keys.intersection(asked) else (chosen, keys)


def _sweep(run: Run) -> Path | None:
    """The directory of the sweep that has made a run, if one has."""
    folder = run.path.absolute().parent
    is_sweep = folder.name == "points" and (folder.parent / "compare.yaml").is_file()
    return folder.parent if is_sweep else None


def _names(sweep: Path) -> dict[str, str]:
    """The method of each run directory. Since the run it may have a new name."""
    return {name: row["method"] for name, row in _rows(sweep).items() if "method" in row}


def _rows(sweep: Path) -> dict[str, dict[str, str]]:
    """Read the sweep's table.csv, by the name of each run directory."""
    try:
        with records.open_file(sweep / "table.csv") as file:
            rows = csv.DictReader(io.StringIO(file.read().decode()))
            return {Path(row["directory"]).name: row for row in rows}
    except (OSError, ValueError, KeyError, TypeError, csv.Error):
        return {}  # the sweep has not come to its end, and the runs have the names of its config


def _rows_of(runs: Sequence[Run]) -> list[dict[str, str]]:
    """Return each run's row in the table of its sweep, which is empty if there is none."""
    rows = cache(_rows)
    return [
        {} if sweep is None else rows(sweep).get(run.path.name, {})
        for run, sweep in zip(runs, map(_sweep, runs), strict=True)
    ]


def _number(text: str | None) -> float:
    try:
        return float(text or "nan")
    except ValueError:
        return math.nan


def _choices(sweep: Path) -> tuple[set[str], set[str]] | None:
    """The keys that `compare.pick` chooses, and the names of the chosen run directories."""
    try:
        keys = read(sweep / "compare.yaml")["compare"]["pick"]["keys"]
        rows = read(sweep / "picked.yaml")["picked"]
        return {*keys}, {str(name) for row in rows for name in row["directories"]}
    except (UserError, KeyError, TypeError):
        return None  # there is no choice, or not yet
