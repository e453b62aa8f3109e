"""Curves: the mean of a column over the seeds of a group, and its range."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np

from decentral.records.run_directory import higher_is_better
from decentral.tools.report import columns as names
from decentral.tools.report.groups import Group
from decentral.tools.report.runs import Run

MAX_POINTS = 300  # of a curve; a screen cannot show more
LOG_RATIO = 10.0  # a curve that spans more than this gets a logarithmic axis
EARLY_SHARE = 0.5  # of a curve's steps; their accuracies may be below the axis


@dataclass(frozen=True)
class Curve:
    """The curve of group number `group`; arrays [points].

    x          by the name of the axis, the mean over seeds
    mean       over seeds, at the steps that all of them recorded
    low, high  the range of the seeds
    floor      the lowest value that the vertical axis must show; None for all values
    """

    group: int
    x: dict[str, np.ndarray]
    mean: np.ndarray
    low: np.ndarray
    high: np.ndarray
    floor: float | None = None


@dataclass(frozen=True)
class Chart:
    """A figure with the curves of one column. `steps`: the value holds until the next record.

    moment, quantity: see columns.py.
    """

    column: str
    title: str
    log: bool
    steps: bool
    curves: list[Curve]
    moment: str = ""
    quantity: str = ""


def charts(groups: Sequence[Group]) -> list[Chart]:
    """A chart for each column that is a result, and for each setting that changes."""
    made, settings = [], names.changing(groups)
    for column in (*names.measured(groups), *settings):
        found = [curve(number, group, column) for number, group in enumerate(groups)]
        curves = [one for one in found if one is not None]
        if curves:
            log = is_log(column, [one.mean for one in curves])
            about = names.moment(column), names.quantity(column)
            made.append(Chart(column, names.title(column), log, column in settings, curves, *about))
    logs = {chart.quantity for chart in made if chart.log}
    return [replace(chart, log=chart.quantity in logs) for chart in made]


def is_log(column: str, curves: Sequence[np.ndarray]) -> bool:
    """Whether a column's axis is logarithmic, unless the user chooses: if a curve spans much."""
    positive = [own[own > 0] for own in curves]
    spans = any(len(own) and own.max() > LOG_RATIO * own.min() for own in positive)
    return spans and column not in names.SETTINGS and not higher_is_better(column)


def curve(number: int, group: Group, column: str) -> Curve | None:
    """The curve of a group; None if its runs have no finite value at a common step."""
    others = {axis.name: axis.column for axis in axes([group])}
    found = over_seeds(group.shown, [column], list(others.values()))
    if found is None:
        return None
    x = {name: found[other].mean(axis=0) for name, other in others.items() if other in found}
    x = {name: along for name, along in x.items() if np.isfinite(along).all()}
    values = found[column]
    floor = None
    if "accuracy" in column:  # the rise from chance would squeeze the results into a line
        floor = float(values[:, x["step"] >= EARLY_SHARE * x["step"][-1]].min())
    return Curve(number, x, values.mean(axis=0), values.min(axis=0), values.max(axis=0), floor)


def over_seeds(
    runs: Sequence[Run], columns: Sequence[str], others: Sequence[str] = ()
) -> dict[str, np.ndarray] | None:
    """Columns, [runs, points], at the steps at which all runs have finite values of them.

    others  columns that need not be finite; one that not all runs have is left out

    Seeds with a budget may end at different steps. Their last records are then one more point.

    Returns None if there is no such step.
    """
    if any(column not in run.columns for run in runs for column in columns):
        return None
    steps = runs[0].columns["step"]
    for run in runs:
        known = np.all([np.isfinite(run.columns[column]) for column in columns], axis=0)
        steps = np.intersect1d(steps, run.columns["step"][known], assume_unique=True)
    if len(steps) > MAX_POINTS:
        steps = steps[np.linspace(0, len(steps) - 1, MAX_POINTS).round().astype(int)]
    rows = [np.searchsorted(run.columns["step"], steps) for run in runs]
    if len({run.steps for run in runs}) > 1 and all(run.budget and run.finished for run in runs):
        ends = [run.columns[column][-1] for run in runs for column in columns]
        if np.isfinite(ends).all():
            rows = [np.append(at, -1) for at in rows]
    if not len(rows[0]):
        return None
    return {
        name: np.array([run.columns[name][at] for run, at in zip(runs, rows, strict=True)])
        for name in {*columns, *others}
        if all(name in run.columns for run in runs)
    }


def axes(groups: Sequence[Group]) -> list[names.Axis]:
    """The horizontal axes that some run has; wall-clock time only if some were not simulated."""
    recorded = {name for group in groups for run in group.runs for name in run.columns}
    if all(group.config["engine"] == "sim" for group in groups):
        recorded.discard("time_s")
    return [axis for axis in names.AXES if axis.column in recorded]
