"""Compute curves: the mean and range of a column over the seeds of a group."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

import numpy as np

from decentral.results import columns as names
from decentral.results.groups import Group
from decentral.results.runs import Run

MAX_POINTS = 300  # per curve; a screen cannot show more
LOG_RATIO = 10.0  # a curve whose maximum / minimum exceeds this gets a logarithmic axis
EARLY_SHARE = 0.5  # values in this first fraction of the steps may be outside the y range


@dataclass(frozen=True)
class Curve:
    """The curve of one group. All arrays have shape [points].

    Attributes:
        group: Index of the group.
        x: The x coordinates by axis name, averaged over seeds.
        mean: The mean over seeds, at the steps that all seeds recorded.
        low: Lower edge of the band, by default the minimum over seeds.
        high: Upper edge of the band, by default the maximum over seeds.
        floor: The lowest value that the vertical axis must show. None shows all values.
        ceiling: The highest value that the vertical axis must show. None shows all values.
        mark: The index of a point to mark with a dot.
    """

    group: int
    x: dict[str, np.ndarray]
    mean: np.ndarray
    low: np.ndarray
    high: np.ndarray
    floor: float | None = None
    ceiling: float | None = None
    mark: int | None = None


@dataclass(frozen=True)
class Chart:
    """The curves of all groups for one column.

    If `steps` is true, each value holds until the next record. `moment` and `quantity` come from
    the functions of these names in `columns.py`.
    """

    column: str
    title: str
    log: bool
    steps: bool
    curves: list[Curve]
    moment: str = ""
    quantity: str = ""


def charts(groups: Sequence[Group], main: str = "", asked: Collection[str] = ()) -> list[Chart]:
    """Build a chart for each result column and for each setting that changes during a run.

    The chart of the column `main` comes first. Like a chart of single evaluations, it shares its
    range with no other chart. `asked` names optional columns to include.
    """
    result = []
    settings = names.changing(groups)
    columns = dict.fromkeys([*names.measured(groups, asked), *names.monitors(groups), *settings])
    for column in sorted(columns, key=lambda c: c != main):
        candidates = [curve(number, group, column) for number, group in enumerate(groups)]
        curves = [line for line in candidates if line is not None]
        if curves:
            log = is_log(column, [line.mean for line in curves], groups)
            if column == main and not log:
                curves = [_zoomed(line, names.higher_is_better(column, groups)) for line in curves]
            has_own_range = column == main or all(len(line.mean) == 1 for line in curves)
            quantity = f"only {column}" if has_own_range else names.quantity(column)
            about = names.moment(column), quantity
            result.append(
                Chart(column, names.title(column), log, column in settings, curves, *about)
            )
    logs = {chart.quantity for chart in result if chart.log}
    return [replace(chart, log=chart.quantity in logs) for chart in result]


def is_log(column: str, curves: Sequence[np.ndarray], groups: Sequence[Group]) -> bool:
    """Return whether a column defaults to a logarithmic axis, based on the span of its curves."""
    positive = [values[values > 0] for values in curves]
    spans = any(len(values) and values.max() > LOG_RATIO * values.min() for values in positive)
    return spans and column not in names.SETTINGS and not names.higher_is_better(column, groups)


def curve(number: int, group: Group, column: str) -> Curve | None:
    """Compute the mean and range of the metric `column` over the seeds in `group`.

    `number` is the index of the group in the report. Return None if there is no step at which all
    runs have a finite value.
    """
    others = {axis.name: axis.column for axis in axes([group])}
    stacked = over_seeds(group.shown, [column], list(others.values()))
    if stacked is None:
        return None
    x = {name: stacked[other].mean(axis=0) for name, other in others.items() if other in stacked}
    x = {name: along for name, along in x.items() if np.isfinite(along).all()}
    values = stacked[column]
    line = Curve(number, x, values.mean(axis=0), values.min(axis=0), values.max(axis=0))
    return _zoomed(line, True) if "accuracy" in column else line


def _zoomed(line: Curve, higher_is_better: bool | None) -> Curve:
    """Let the axis omit the poor values of early training, which would flatten the rest."""
    late = line.x["step"] >= EARLY_SHARE * line.x["step"][-1]
    if higher_is_better:
        return replace(line, floor=float(line.low[late].min()))
    return line if higher_is_better is None else replace(line, ceiling=float(line.high[late].max()))


def over_seeds(
    runs: Sequence[Run],
    columns: Sequence[str],
    others: Sequence[str] = (),
    max_points: int | None = MAX_POINTS,
) -> dict[str, np.ndarray] | None:
    """Stack the columns of several runs at the steps where all runs have finite values.

    Runs with a budget may end at different steps. Their last records then form one extra point.

    Args:
        runs: The seeds of one group.
        columns: Columns that must be finite.
        others: Additional columns that need not be finite. They are omitted unless all runs have
            them.
        max_points: The maximum number of evenly spaced steps, or None for all.

    Returns:
        Arrays of shape [runs, points] by column name, or None if there is no common step.
    """
    if any(column not in run.columns for run in runs for column in columns):
        return None
    steps = runs[0].columns["step"]
    for run in runs:
        known = np.all([np.isfinite(run.columns[column]) for column in columns], axis=0)
        steps = np.intersect1d(steps, run.columns["step"][known], assume_unique=True)
    if max_points and len(steps) > max_points:
        steps = steps[np.linspace(0, len(steps) - 1, max_points).round().astype(int)]
    rows = [np.searchsorted(run.columns["step"], steps) for run in runs]
    if len({run.steps for run in runs}) > 1 and all(run.budget and run.finished for run in runs):
        ends = [run.columns[column][-1] for run in runs for column in columns]
        if np.isfinite(ends).all():
            rows = [np.append(indices, -1) for indices in rows]
    if not len(rows[0]):
        return None
    return {
        name: np.array(
            [run.columns[name][indices] for run, indices in zip(runs, rows, strict=True)]
        )
        for name in {*columns, *others}
        if all(name in run.columns for run in runs)
    }


def axes(groups: Sequence[Group]) -> list[names.Axis]:
    """Return the horizontal axes that any run has recorded.

    Wall-clock time is omitted if all runs were simulated.
    """
    recorded = {name for group in groups for run in group.runs for name in run.columns}
    if all(group.config["engine"] == "sim" for group in groups):
        recorded.discard("time_s")
    return [axis for axis in names.AXES if axis.column in recorded]
