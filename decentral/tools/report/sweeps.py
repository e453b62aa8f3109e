"""Read what the directory of a sweep (`decentral compare`) records about its runs."""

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
    """Return each run's method name in its sweep, or `config.name` outside a sweep."""
    known = cache(_names)
    return [
        run.config.name if sweep is None else known(sweep).get(run.path.name, run.config.name)
        for run, sweep in zip(runs, map(sweep_of, runs), strict=True)
    ]


def methods(runs: Sequence[Run]) -> list[str]:
    """Return each run's method name in its sweep, or `algorithm.name` outside a sweep."""
    return [
        run.config.algorithm.name if sweep_of(run) is None else name
        for run, name in zip(runs, names(runs), strict=True)
    ]


def order(runs: Sequence[Run]) -> list[str]:
    """Return the method names of the runs' sweeps, in the order of `compare.methods`."""
    method_names: dict[str, None] = {}
    for sweep in dict.fromkeys(filter(None, map(sweep_of, runs))):
        with suppress(UserError, KeyError, TypeError):  # it may have no methods
            method_names |= dict.fromkeys(read(sweep / "compare.yaml")["compare"]["methods"])
    return list(method_names)


def baseline(runs: Sequence[Run]) -> str | None:
    """Return `compare.baseline` from the first sweep of these runs that sets it."""
    for sweep in dict.fromkeys(filter(None, map(sweep_of, runs))):
        with suppress(UserError, KeyError, TypeError):
            return str(read(sweep / "compare.yaml")["compare"]["baseline"])
    return None


def pick_metric(runs: Sequence[Run]) -> str | None:
    """Return the metric by which the runs' sweep tunes values (`compare.pick.by`), or None.

    If several sweeps tune values, the first is used.
    """
    for sweep in dict.fromkeys(filter(None, map(sweep_of, runs))):
        with suppress(UserError, KeyError, TypeError, AttributeError):
            return str(read(sweep / "compare.yaml")["compare"]["pick"].get("by", "validation_loss"))
    return None


def are_additional(runs: Sequence[Run]) -> list[bool]:
    """Return whether each run has a seed that its sweep gives only to finalists."""

    @cache
    def common_seeds(sweep: Path | None) -> Collection[int] | None:
        with suppress(UserError, KeyError, TypeError, AttributeError):
            section = read(sweep / "compare.yaml")["compare"] if sweep else {}
            return {*section.get("seeds", [0])} if "finalists" in section else None
        return None

    seeds = [common_seeds(sweep_of(run)) for run in runs]
    return [s is not None and run.config.seed not in s for run, s in zip(runs, seeds, strict=True)]


def worths(runs: Sequence[Run]) -> list[str]:
    """Format each run's speed-up over one machine, or a dash if its sweep did not measure it."""
    rows = [row if row.get("worth_by") else {} for row in _rows_of(runs)]
    return [written_worth(_number(row.get("worth")), row.get("worth_bound")) for row in rows]


def worth_column(runs: Sequence[Run]) -> str | None:
    """Return the name of the loss by which a sweep compared the runs with one machine, or None."""
    return next((row["worth_by"] for row in _rows_of(runs) if row.get("worth_by")), None)


def lengths(runs: Sequence[Run]) -> list[float]:
    """Return each run's relative training length if it is a one-machine reference, else NaN.

    A length of 2 means that it trained twice as long as the runs that it is compared with.
    """
    return [
        _number(row.get("length")) if row.get("worth_by") else math.nan for row in _rows_of(runs)
    ]


def split_references(runs: Sequence[Run], only: Sequence[str]) -> tuple[list[Run], list[Run]]:
    """Split off the one-machine runs that train shorter or longer than the compared runs.

    These reference runs only serve to measure the speed-up over one machine. Nothing is split off
    if the user has selected runs with the name patterns `only`, or if there are no other runs.

    Returns:
        The runs to compare, and the reference runs.
    """
    is_apart = [math.isfinite(length) and length != 1 for length in lengths(runs)]
    if all(is_apart) or any(pattern != "*" for pattern in only):
        return list(runs), []
    marked = list(zip(runs, is_apart, strict=True))
    return [run for run, apart in marked if not apart], [run for run, apart in marked if apart]


def warnings(runs: Sequence[Run]) -> list[str]:
    """Return the warnings that the sweeps of these runs have recorded."""
    lines = []
    for sweep in dict.fromkeys(filter(None, map(sweep_of, runs))):
        with suppress(UserError, KeyError, TypeError):  # it may have none
            lines += [str(line) for line in read(sweep / "warnings.yaml")["warnings"]]
    return lines


def in_order(runs: Sequence[Run]) -> list[Run]:
    """Sort the runs of each sweep into the order of the sweep's table."""
    places = cache(lambda sweep: {name: place for place, name in enumerate(_names(sweep))})
    keys = []
    first = {}
    for number, run in enumerate(runs):
        sweep = sweep_of(run)
        place = 0 if sweep is None else places(sweep).get(run.path.name, len(runs))
        keys.append((first.setdefault(sweep or run.path, number), place, number))
    return [runs[number] for *_, number in sorted(keys)]


def keep_picked(runs: Sequence[Run], asked: Collection[str]) -> tuple[list[Run], set[str]]:
    """Keep only the runs with the best values of the keys that their sweep has tuned.

    Runs of sweeps without tuning (`compare.pick`) are kept.

    Args:
        runs: The runs to filter.
        asked: The config keys that the user wants to see. If a tuned key is among them, all runs
            are kept and the returned set is empty.

    Returns:
        The remaining runs, and the tuned config keys.
    """
    choices = cache(_choices)
    keys = set()
    chosen = []
    for run in runs:
        sweep = sweep_of(run)
        choice = None if sweep is None else choices(sweep)
        if choice is None or run.path.name in choice[1]:
            chosen.append(run)
        if choice is not None:
            keys |= choice[0]
    return (list(runs), set()) if keys.intersection(asked) else (chosen, keys)


def sweep_of(run: Run) -> Path | None:
    """Return the directory of the sweep that a run belongs to, or None."""
    folder = run.path.absolute().parent
    is_sweep = folder.name == "points" and (folder.parent / "compare.yaml").is_file()
    return folder.parent if is_sweep else None


def _names(sweep: Path) -> dict[str, str]:
    """Map the name of each run directory in a sweep to the method name in its table.csv."""
    return {name: row["method"] for name, row in _rows(sweep).items() if "method" in row}


def _rows(sweep: Path) -> dict[str, dict[str, str]]:
    """Read the rows of the sweep's table.csv, keyed by the name of the run directory."""
    try:
        with records.open_file(sweep / "table.csv") as file:
            rows = csv.DictReader(io.StringIO(file.read().decode()))
            return {Path(row["directory"]).name: row for row in rows}
    except (OSError, ValueError, KeyError, TypeError, csv.Error):
        return {}  # the sweep has not finished; the runs keep the names in their configs


def _rows_of(runs: Sequence[Run]) -> list[dict[str, str]]:
    """Return each run's row in the table of its sweep, or an empty dict if it has no row."""
    rows = cache(_rows)
    return [
        {} if sweep is None else rows(sweep).get(run.path.name, {})
        for run, sweep in zip(runs, map(sweep_of, runs), strict=True)
    ]


def _number(text: str | None) -> float:
    """Parse a CSV cell as a float, and return NaN if it is empty or invalid."""
    try:
        return float(text or "nan")
    except ValueError:
        return math.nan


def _choices(sweep: Path) -> tuple[set[str], set[str]] | None:
    """Read the result of hyperparameter tuning from the directory of a sweep.

    Returns:
        The tuned config keys and the directory names of the best runs, or None if the sweep has no
        such result.
    """
    try:
        keys = read(sweep / "compare.yaml")["compare"]["pick"]["keys"]
        rows = read(sweep / "picked.yaml")["picked"]
        return {*keys}, {str(name) for row in rows for name in row["directories"]}
    except (UserError, KeyError, TypeError):
        return None  # the sweep has no pick, or has not made it yet
