"""`Comparison`, the result of a sweep, and the tables that show it."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pandas as pd
from rich import box
from rich.markup import escape
from rich.table import Table

from decentral.records.directions import direction_of
from decentral.records.run_directory import GAP, TRAIN_LOSS
from decentral.tools.compare.pick import Picked, never_averaged
from decentral.tools.compare.spec import Sweep
from decentral.tools.compare.worth import loss_column
from decentral.tools.units import without_folders, written, written_worth

COLUMNS = {"eval_loss": "test\nloss", "eval_accuracy": "test\naccuracy", GAP: "optimality\ngap"}
MAX_ROWS = 60
# Rows that differ in any other section, such as the network or the task, do not compete.
METHOD_SECTIONS = ("algorithm", "topology", "optimizer", "lr_schedule")


@dataclass(frozen=True, repr=False)
class Comparison:
    """The result of a sweep. In a notebook, it displays the table that `decentral compare` prints.

    Attributes:
        sweep: The sweep that was run.
        directory: The directory of the sweep.
        table: One row per point with the method, the grid values, the seed, the status (`done` or
            `failed`), the last record, the error and the run directory. With `compare.one_machine`,
            it also has the worth.
        picked: The best values of the keys in `compare.pick`.
    """

    sweep: Sweep
    directory: Path
    table: pd.DataFrame
    picked: list[Picked]

    def __repr__(self) -> str:
        return f"{len(self.table)} runs in {self.directory}, of which {len(self.failed)} failed"

    def _repr_html_(self) -> str:
        return results_table(self)._repr_mimebundle_(["text/html"], [])["text/html"]

    @property
    def failed(self) -> pd.DataFrame:
        """The rows of `table` whose runs have failed."""
        return self.table.loc[self.table.status != "done"]

    @property
    def best(self) -> pd.DataFrame:
        """The rows of `table` with the best values of the keys that `compare.pick` tunes.

        These are all rows if the sweep has no `compare.pick`.
        """
        if self.sweep.compare.pick is None:
            return self.table
        chosen = {point.identity for picked in self.picked for point in picked.points}
        return self.table.loc[[point.identity in chosen for point in self.sweep.points]]

    def report(self, *, figures: bool = True, say: Callable[[str], None] = print) -> Path:
        """Write a report on the `best` runs to `directory / "report"`, like `decentral report`.

        Args:
            figures: Whether to also write PNG and SVG files.
            say: Called with each warning, and with a message for everything that is left out.

        Returns:
            The path of `report.html`.
        """
        from decentral.tools.report import write  # slow to import

        done = self.best[self.best.status == "done"]
        out = self.directory / "report"
        budget = self.sweep.compare.budget
        x = "step" if budget is None else "bytes" if budget.seconds is None else "time"
        if all(point.config.epochs for point in self.sweep.points):
            x = "epoch"
        return write(list(done.directory), out, x=x, figures=figures, say=say, runs_code=True)


def results_table(comparison: Comparison) -> Table:
    """Tabulate the mean and standard deviation over seeds for each method and grid combination."""
    sweep = comparison.sweep
    pick = sweep.compare.pick
    caption = f"all runs: {comparison.directory}/table.csv"
    if pick is not None:
        caption = f"the best values by {pick.by}; {caption}"
        if edge := sum(bool(choice.at_edge) for choice in comparison.picked):
            caption += (
                f"\nIn {edge} of {len(comparison.picked)} rows the best value is the lowest or"
                " highest that was tried: try more values."
            )
    budget = sweep.compare.budget
    end = "last step" if budget is None else f"after {written(budget.amount, budget.unit, 3)}"
    title = f"{sweep.name}: mean ± standard deviation over seeds, {end}"
    if sweep.compare.one_machine:
        caption += "\nWorth: the speed-up over one machine, in time to reach the same loss."
    if (winner := _describe_winner(comparison)) is not None:
        caption += f"\n{winner}"
    table = Table(title=title, caption=escape(caption), box=box.SIMPLE_HEAD, pad_edge=False)
    table.padding = 0
    keys = ["method", *sweep.compare.grid]
    for key in keys:
        best = "best\n" if pick is not None and key in pick.keys else ""
        table.add_column(best + key.removesuffix(".name").rpartition(".")[2])
    table.add_column("seeds", justify="right")
    done = comparison.best.loc[comparison.best.status == "done"]
    training = TRAIN_LOSS if TRAIN_LOSS in done else "loss"
    columns = [column for column in COLUMNS if column in done] or [training]
    if pick is not None and pick.by in done and not pick.by.startswith("validation"):
        columns = [*dict.fromkeys([pick.by, *columns])]
    if budget is not None or sweep.compare.one_machine:
        columns = [*dict.fromkeys([_deciding_column(comparison), *columns])]
    titles = [COLUMNS.get(column, column) for column in columns]
    titles = ["steps"] * (budget is not None) + titles + ["worth"] * ("worth" in done)
    for name in titles:
        table.add_column(name, justify="right", no_wrap=True)
    cells = done.loc[:, keys].astype(object).map(_text)
    for key in keys:
        cells[key] = without_folders(cells[key])
    for names, rows in list(done.groupby([cells[key] for key in keys], sort=False))[:MAX_ROWS]:
        results = [_spread(rows[column].astype(float)) for column in columns]
        if budget is not None:
            results.insert(0, f"{rows.step.mean():,.0f}")
        if "worth" in done:
            results.append(written_worth(rows.worth.iloc[0], rows.worth_bound.iloc[0]))
        table.add_row(*names, str(len(rows)), *results)
    return table


def _deciding_column(comparison: Comparison) -> str:
    """Return the column that ranks methods: accuracy if the sweep tunes for it, else a loss."""
    compare = comparison.sweep.compare
    table = comparison.table
    if compare.pick is not None and compare.pick.by == "validation_accuracy":
        return "eval_accuracy" if "eval_accuracy" in table else compare.pick.by
    return loss_column(compare, table)


def _describe_winner(comparison: Comparison) -> str | None:
    """Return a line that names the best method of a sweep with a time or byte budget.

    Return None if the sweep has no budget, has fewer than two results, or varies the conditions
    (such as the task or the network) rather than only the method.
    """
    compare = comparison.sweep.compare
    picked = compare.pick.keys if compare.pick is not None else []
    varied = [key for key, values in compare.grid.items() if len(values) > 1]
    is_single = all(key in picked or key.split(".")[0] in METHOD_SECTIONS for key in varied)
    rows = comparison.best
    column = _deciding_column(comparison)
    if compare.budget is None or not is_single or column not in rows:
        return None
    if "length" in rows:
        rows = rows.loc[rows.length.isna() | (rows.length == 1)]
    labels = [
        ", ".join([row.method, *(f"{key} {_text(row[key])}" for key in varied if _text(row[key]))])
        for _, row in rows.iterrows()
    ]
    scores = rows[column].astype(float).where(rows.status == "done")
    scores = scores.mask(never_averaged(rows, compare))
    means = scores.groupby(labels).agg(lambda seeds: seeds.mean(skipna=False)).dropna()
    if len(means) < 2:
        return None
    best = means.idxmax() if direction_of(column, {}) else means.idxmin()
    row = rows.iloc[labels.index(best)]
    worth = f"; worth {written_worth(row.worth, row.worth_bound)}" if "worth" in rows else ""
    return f"Best by {column}: {best}{worth}"


def failures_table(comparison: Comparison) -> Table:
    """Tabulate the failed runs with their errors."""
    failed = comparison.failed
    title = f"{len(failed)} runs failed; the same command runs them again"
    table = Table("run", "error", title=title)
    for place, error in failed.error.items():  # the table has a row for each point
        table.add_row(comparison.sweep.points[place].label, str(error))
    return table


def _text(value: Any) -> str:
    """Convert a table value to a string. None and NaN become the empty string."""
    if isinstance(value, float) and not value.is_integer():
        value = float(f"{value:g}")  # a scaled learning rate has 17 digits
    return "" if value is None or value != value else str(value)  # NaN: the method has no such key


def _spread(values: pd.Series) -> str:
    """Format the mean of `values`, with the standard deviation if there are several."""
    mean, deviation = values.mean(skipna=False), values.std()
    if values.name == GAP:
        return (
            f"{mean:.1e}" if pd.isna(mean) or len(values) == 1 else f"{mean:.1e} ±{deviation:.0e}"
        )
    return f"{mean:.4f}" if pd.isna(mean) or len(values) == 1 else f"{mean:.3f} ±{deviation:.3f}"
