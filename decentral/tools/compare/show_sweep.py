"""Display the progress and the results of a sweep for `decentral compare`."""

from typing import TYPE_CHECKING, Any

import pandas as pd
from rich import box
from rich.console import Console
from rich.markup import escape
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn
from rich.table import Table

from decentral.records.notebook import Picture, bar_of
from decentral.records.progress import PLAIN_LINES, print_line
from decentral.records.run_directory import GAP, TRAIN_LOSS, higher_is_better
from decentral.tools.compare.observer import Observer
from decentral.tools.compare.one_machine import loss_column
from decentral.tools.compare.spec import Point
from decentral.tools.units import without_folders, written, written_worth

if TYPE_CHECKING:
    from decentral.tools.compare.driver import Comparison

COLUMNS = {"eval_loss": "test\nloss", "eval_accuracy": "test\naccuracy", GAP: "optimality\ngap"}
MAX_ROWS = 60
# Rows that differ in any other section, such as the network or the task, do not compete.
METHOD_SECTIONS = ("algorithm", "topology", "optimizer", "lr_schedule")


class Terminal(Observer):
    """Shows a progress bar on a terminal, and lines of text elsewhere."""

    def __init__(self, console: Console):
        self._console = console
        self._bars = Progress(
            TextColumn("runs"),
            MofNCompleteColumn(),
            BarColumn(bar_width=None),
            TextColumn("{task.description}"),
            console=console,
            disable=not console.is_terminal,
        )

    def begin(self, points: int, done: int) -> None:
        self._points = points
        self._next_line = done + 1
        print_line(self._console, f"{points} runs, {done} finished before")
        self._bar = self._bars.add_task("", total=points, completed=done)
        self._bars.start()

    def advance(self, done: int, running: int, failed: int, left_s: float | None) -> None:
        line = _status_line(running, failed, left_s)
        self._bars.update(self._bar, completed=done + failed, description=line)
        if self._bars.disable and done + failed >= self._next_line:
            print_line(self._console, f"{done}/{self._points} runs done  {line}")
            self._next_line = done + failed + max(1, self._points // PLAIN_LINES)

    def failure(self, point: Point, error: str) -> None:
        print_line(self._console, f"failed: {point.label}: {error}")

    def end(self) -> None:
        if not self._bars.disable:
            self._bars.stop()


class Notebook(Observer):
    """Shows a progress bar in a notebook."""

    def begin(self, points: int, done: int) -> None:
        self._points = points
        self._picture = Picture()

    def advance(self, done: int, running: int, failed: int, left_s: float | None) -> None:
        line = f"{done + failed}/{self._points} runs done  {_status_line(running, failed, left_s)}"
        self._picture.show(bar_of(done + failed, self._points, line), line)

    def failure(self, point: Point, error: str) -> None:
        print(f"failed: {point.label}: {error}")


def _status_line(running: int, failed: int, left_s: float | None) -> str:
    """Format the numbers of running and failed runs, and the remaining time."""
    line = f"{running} running"
    if failed:
        line += f"  {failed} failed"
    if left_s:
        line += f"  about {written(left_s, 'seconds', 2)} left"
    return line


def results_table(comparison: "Comparison") -> Table:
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
        caption += "\nWorth: how many times as long one machine needs for the same loss."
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


def _deciding_column(comparison: "Comparison") -> str:
    """Return the column that ranks methods: the accuracy if the sweep picks by it, else a loss."""
    compare = comparison.sweep.compare
    table = comparison.table
    if compare.pick is not None and compare.pick.by == "validation_accuracy":
        return "eval_accuracy" if "eval_accuracy" in table else compare.pick.by
    return loss_column(compare, table)


def _describe_winner(comparison: "Comparison") -> str | None:
    """Return a line that names the best method, if all runs share one budget and one setting."""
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
        ", ".join([row.method, *(f"{key} {row[key]}" for key in varied if _text(row[key]))])
        for _, row in rows.iterrows()
    ]
    scores = rows[column].astype(float).where(rows.status == "done")
    means = scores.groupby(labels).agg(lambda seeds: seeds.mean(skipna=False)).dropna()
    if len(means) < 2:
        return None
    best = means.idxmax() if higher_is_better(column) else means.idxmin()
    row = rows.iloc[labels.index(best)]
    worth = f"; worth {written_worth(row.worth, row.worth_bound)}" if "worth" in rows else ""
    return f"Best by {column}: {best}{worth}"


def failures_table(comparison: "Comparison") -> Table:
    """Tabulate the failed runs with their errors."""
    failed = comparison.failed
    title = f"{len(failed)} runs failed; the same command runs them again"
    table = Table("run", "error", title=title)
    for place, error in failed.error.items():  # the table has a row for each point
        table.add_row(comparison.sweep.points[place].label, str(error))
    return table


def _text(value: Any) -> str:
    return "" if value is None or value != value else str(value)  # NaN: the method has no such key


def _spread(values: pd.Series) -> str:
    """Format the mean of `values`, with the standard deviation if there are several."""
    mean, deviation = values.mean(skipna=False), values.std()
    if values.name == GAP:
        return (
            f"{mean:.1e}" if pd.isna(mean) or len(values) == 1 else f"{mean:.1e} ±{deviation:.0e}"
        )
    return f"{mean:.4f}" if pd.isna(mean) or len(values) == 1 else f"{mean:.3f} ±{deviation:.3f}"
