"""Tabulate the results of a sweep for a terminal or a notebook."""

from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import TYPE_CHECKING, Any

import pandas as pd
from rich import box
from rich.console import Console
from rich.table import Table

from decentral.records.run_directory import GAP, TRAIN_LOSS
from decentral.reports import tables
from decentral.results.columns import title
from decentral.results.groups import short
from decentral.results.runs import BEST
from decentral.units import without_folders, written, written_worth

if TYPE_CHECKING:
    from decentral.sweeps.comparison import Comparison

METRICS = ("eval_loss", "eval_accuracy", GAP)
COSTS = {"bytes_sent": ("sent", "bytes"), "sim_time_s": ("time", "seconds")}  # title and unit
MAX_ROWS = 60

Columns = list[tuple[str, list[str]]]  # the title and the cells of each column


def results_table(comparison: "Comparison", width: int = 200) -> Table:
    """Tabulate the mean and standard deviation over seeds for each method and grid combination.

    If the table would be wider than `width`, the method and the grid values share one column.
    """
    sweep, budget = comparison.sweep, comparison.sweep.compare.budget
    done = comparison.best.loc[comparison.best.status == "done"]
    settings = [sweep.points[row].setting for row in done.index]
    groups = [rows for _, rows in done.groupby(pd.Series(settings, done.index), sort=False)]
    panels = _panels(comparison)
    groups.sort(key=lambda rows: panels[rows.index[0]])
    omitted, groups = len(groups) - MAX_ROWS, groups[:MAX_ROWS]
    keys = _key_columns(comparison, [rows.index[0] for rows in groups])
    counts = [("seeds", [str(len(rows)) for rows in groups])]
    if budget is not None:
        counts.append(("steps", [f"{rows.step.mean():,.0f}" for rows in groups]))
    metrics = [
        (title(name.removeprefix(BEST)), [_spread(rows, name) for rows in groups])
        for name in _metrics(comparison)
    ]
    costs = [
        (name, [written(rows[column].mean(), unit, 3) for rows in groups])
        for column, (name, unit) in COSTS.items()
        if column in done and (budget is None or column != budget.column)
    ]
    if "worth" in done:
        worths = [written_worth(rows.worth.iloc[0], rows.worth_bound.iloc[0]) for rows in groups]
        costs.insert(0, ("worth", worths))
    numbers = [*counts, *metrics, *costs]
    if _width([*keys, *numbers]) > width:
        keys = _merged(keys)
    end = "last step" if budget is None else f"after {written(budget.amount, budget.unit, 3)}"
    end = "best models" if _metrics(comparison)[0].startswith(BEST) else end
    table = Table(
        title=f"{sweep.name}: mean ± standard deviation over seeds, {end}",
        caption=" ".join(_remarks(comparison, omitted)),
        box=box.SIMPLE_HEAD,
        padding=0,
        pad_edge=False,
        caption_justify="left",
    )
    for name, _ in keys:
        table.add_column(name.replace("best ", "best\n"))
    for name, _ in numbers:
        table.add_column(name.replace(" ", "\n", 1), justify="right", no_wrap=True)
    lines = zip(*(cells for _, cells in (*keys, *numbers)), strict=True)
    for _, section in groupby(zip(groups, lines, strict=True), lambda x: panels[x[0].index[0]]):
        for _, line in section:
            table.add_row(*line)
        table.add_section()
    return table


def text_lines(content: tables.Table, width: int) -> list[str]:
    """Render a table of the report as lines of plain text, below its caption."""
    table = Table(box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False, padding=(0, 1, 0, 0))
    for name in content.head:
        table.add_column(name, overflow="fold")
    for row in content.rows:
        table.add_row(*row)
    lines = Console(width=width, markup=False).render_lines(table)
    return [content.caption, *("".join(part.text for part in line).rstrip() for line in lines)]


def _panels(comparison: "Comparison") -> list[int]:
    """Return for each run the position of its conditions in the report."""
    results, points = comparison.results, comparison.sweep.points
    if results is None or len(results.panels) == 1:
        return [0] * len(points)
    places = {
        comparison.point_of(results.groups[row]).setting: place
        for place, (_, rows) in enumerate(results.panels)
        for row in rows
    }
    last = len(results.panels)  # for runs of one machine
    return [last if point.length else places.get(point.setting, last) for point in points]


def _key_columns(comparison: "Comparison", rows: Sequence[int]) -> Columns:
    """Return the method and the grid values of the runs in `rows`."""
    compare = comparison.sweep.compare
    points = [comparison.sweep.points[row] for row in rows]
    columns = [("method", [point.method for point in points])]
    for key in compare.grid:
        cells = without_folders([_text(point.values, key) for point in points])
        best = "best " if compare.pick is not None and key in compare.pick.keys else ""
        if cells != columns[0][1]:  # without `compare.methods`, the algorithm names the method
            columns.append((best + key.removesuffix(".name").rpartition(".")[2], cells))
    return columns


def _text(values: Mapping[str, Any], key: str) -> str:
    """Format the value of a grid key, or return an empty string if the method lacks the key."""
    value = values.get(key, "")
    return value if isinstance(value, str) else short(value)


def _merged(keys: Columns) -> Columns:
    """Merge the keys into one column, whose cells can wrap. Picked values keep their columns."""
    picked = [column for column in keys if column[0].startswith("best ")]
    names, cells = zip(*(column for column in keys if column not in picked), strict=True)
    merged = [", ".join(filter(None, row)) for row in zip(*cells, strict=True)]
    return [(", ".join(names), merged), *picked]


def _width(columns: Columns) -> int:
    """Return the width of a table whose titles have two lines, and whose cells have one."""
    return 1 + sum(1 + max(map(len, [*name.split(" ", 1), *cells])) for name, cells in columns)


def _metrics(comparison: "Comparison") -> list[str]:
    """Return the columns of the metrics to show. The one that ranks the rows comes first."""
    table, results = comparison.table, comparison.results
    main = [results.main.name] if results is not None and results.main.name in table else []
    prefix = BEST if main and main[0].startswith(BEST) else ""
    others = [prefix + name for name in METRICS if prefix + name in table]
    return [*dict.fromkeys([*main, *others])] or [TRAIN_LOSS if TRAIN_LOSS in table else "loss"]


def _spread(rows: pd.DataFrame, column: str) -> str:
    """Format the mean of a column over the seeds in `rows`, with the standard deviation."""
    if rows.diverged.any():
        return "diverged"
    values = rows[column].astype(float)
    mean, deviation = values.mean(skipna=False), values.std()
    has_deviation = len(values) > 1 and not pd.isna(mean)
    if column == GAP:
        return f"{mean:.1e} ±{deviation:.0e}" if has_deviation else f"{mean:.1e}"
    return f"{mean:.3f} ±{deviation:.3f}" if has_deviation else f"{mean:.4f}"


def _remarks(comparison: "Comparison", omitted: int) -> list[str]:
    """Return the sentences below the table. `omitted` rows have not fitted into it."""
    compare, picked = comparison.sweep.compare, comparison.picked
    remarks = [f"table.csv has {omitted} more rows."] if omitted > 0 else []
    if compare.pick is not None:
        remarks.append(f"The best values were picked by {compare.pick.by}.")
    if edge := sum(bool(choice.at_edge) for choice in picked):
        remarks.append(
            f"In {edge} of {len(picked)} rows the best value is the lowest or highest that was"
            " tried: try more values."
        )
    if compare.finalists is not None and compare.finalists.best is not None:
        remarks.append("Compare only rows with the same seeds; the report has all differences.")
    if compare.one_machine:
        remarks.append("Worth: the speed-up over one machine, in time to reach the same loss.")
    return remarks


def failures_table(comparison: "Comparison") -> Table:
    """Tabulate the failed runs with their errors."""
    failed = comparison.failed
    heading = f"{len(failed)} runs failed; the same command runs them again"
    table = Table("run", "error", title=heading)
    for place, error in failed.error.items():  # the table has a row for each point
        table.add_row(comparison.sweep.points[place].label, str(error))
    return table
