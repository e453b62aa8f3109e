"""The table of a sweep, with one row per run: `Comparison.table` and table.csv."""

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

import pandas as pd

from decentral.analysis.results.runs import BEST, Run
from decentral.analysis.results.worth import Worth, Worths
from decentral.analysis.sweeps.spec import Point
from decentral.records.run_directory import read_summary
from decentral.utils.quoting import csv_text
from decentral.utils.units import in_words


def table_of(
    points: Sequence[Point],
    keys: Sequence[str],
    directories: Mapping[str, Path],
    runs: Mapping[str, Run],
) -> pd.DataFrame:
    """Build a table with one row per run of a sweep: its settings, status and final metrics.

    A run with a best model also has that model's metrics, such as `best_validation_loss`.

    Args:
        points: The runs of the sweep.
        keys: The config keys whose values get a column.
        directories: The run directories by `Point.identity`.
        runs: The readable runs by `Point.identity`.
    """
    rows = []
    for point in points:
        directory = directories[point.identity]
        summary = read_summary(directory)
        row = {"method": point.method, **{key: in_words(point.values.get(key)) for key in keys}}
        row |= {"seed": point.config.seed, "status": summary.get("status", "missing")}
        row |= summary.get("final") or {}
        run = runs.get(point.identity)
        if run is not None:
            row |= {name: run.final(name) for name in run.columns if name.startswith(BEST)}
        row["diverged"] = run is not None and run.diverged
        rows.append(row | {"error": summary.get("error"), "directory": str(directory)})
    return pd.DataFrame(rows)


def as_csv(table: pd.DataFrame, keys: Iterable[str]) -> str:
    """Format `table` as CSV. Whole numbers of the grid `keys` and periods have no decimal point."""
    # pandas converts a column of integers to floats if some methods lack the key.
    floats = table.reindex(columns=[*dict.fromkeys([*keys, "period"])]).select_dtypes(float)
    whole = [key for key in floats if key in table and all(floats[key].dropna() % 1 == 0)]
    cells = table.astype(dict.fromkeys(whole, "Int64")).astype(object)
    return csv_text([table.columns, *cells.to_numpy(na_value=None)])


def add_worth(table: pd.DataFrame, points: Sequence[Point], worths: Worths) -> None:
    """Add the columns of `compare.one_machine` to `table`, which has a row for each point."""
    found = [worths.by_run.get(Path(directory), Worth()) for directory in table.directory]
    table["length"] = [point.length for point in points]
    table["worth"] = [worth.value for worth in found]
    table["worth_bound"] = pd.Series([worth.bound for worth in found], dtype=object)
    table["worth_by"] = worths.loss.name
