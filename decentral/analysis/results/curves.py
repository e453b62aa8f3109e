"""Compute curves: the mean and range of a column over the seeds of a group."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

import numpy as np

from decentral.analysis.results import columns as names
from decentral.analysis.results.groups import Group, recorded_columns
from decentral.analysis.results.runs import MAX_MAGNITUDE, Run
from decentral.records.run_directory import DISTANCE, GAP

MAX_POINTS = 300  # per curve; a screen cannot show more
LOG_RATIO = 10.0  # a curve whose maximum / minimum exceeds this gets a logarithmic axis
MIN_DENSITY = 0.5  # a seed with fewer records per step, relative to another, is not interpolated


@dataclass(frozen=True)
class Curve:
    """The curve of one group. All arrays have shape [points].

    Attributes:
        group: Index of the group.
        x: The x coordinates by axis name, averaged over seeds.
        mean: The mean over seeds. See `over_seeds`.
        low: Lower edge of the band, by default the minimum over seeds.
        high: Upper edge of the band, by default the maximum over seeds.
        mark: The index of a point to mark with a dot.
    """

    group: int
    x: dict[str, np.ndarray]
    mean: np.ndarray
    low: np.ndarray
    high: np.ndarray
    mark: int | None = None


@dataclass(frozen=True)
class Chart:
    """The curves of all groups for one column.

    If `steps` is true, each value holds until the next record. `moment` comes from the function of
    that name in `columns.py`. The page hides a chart that `is_folded` at first.
    """

    column: str
    title: str
    log: bool
    steps: bool
    curves: list[Curve]
    moment: str = ""
    is_folded: bool = False


def charts(groups: Sequence[Group], main: str = "", asked: Collection[str] = ()) -> list[Chart]:
    """Build a chart for each result column and for each setting that changes during a run.

    The chart of the column `main` comes first, followed by that of its moving average.
    `asked` names optional columns to include.
    """
    result = []
    settings = names.changing(groups)
    columns = dict.fromkeys([*names.measured(groups, asked), *names.monitors(groups), *settings])
    metrics = {column: names.without_ema(column, groups) for column in (*columns, main)}
    for column in sorted(columns, key=lambda c: (c != main, metrics[c] != metrics[main])):
        candidates = [curve(number, group, column) for number, group in enumerate(groups)]
        curves = [line for line in candidates if line is not None]
        if curves:
            log = is_log(column, [line.mean for line in curves], groups)
            is_folded = names.is_local_model_metric(column, groups) and column != main
            moment = names.moment(column, groups)
            title = names.title(column, groups)
            is_staircase = column in settings and not _is_smooth_schedule(column, curves)
            result.append(Chart(column, title, log, is_staircase, curves, moment, is_folded))
    return result


def _is_smooth_schedule(column: str, curves: Sequence[Curve]) -> bool:
    """Return whether `column` is a learning rate that changes between most records of a curve."""
    changes = [np.diff(line.mean) != 0 for line in curves]
    return column == "lr" and any(2 * changed.sum() > len(changed) for changed in changes)


def is_log(column: str, curves: Sequence[np.ndarray], groups: Sequence[Group]) -> bool:
    """Return whether a column defaults to a logarithmic axis, based on the span of its curves."""
    positive = [values[values > 0] for values in curves]
    spans = any(len(values) and values.max() > LOG_RATIO * values.min() for values in positive)
    return spans and column not in names.SETTINGS and not names.higher_is_better(column, groups)


def curve(number: int, group: Group, column: str) -> Curve | None:
    """Compute the mean and range of the metric `column` over the seeds in `group`.

    `number` is the index of the group in the report. Return None if the curve has no point.
    """
    others = {axis.name: axis.column for axis in axes([group])}
    stacked = over_seeds(group.shown, [column], list(others.values()))
    if stacked is None:
        return None
    x = {
        name: np.nanmean(stacked[other], axis=0)
        for name, other in others.items()
        if np.isfinite(stacked[other]).any(axis=0).all() and not np.isinf(stacked[other]).any()
    }
    values = stacked[column]
    return Curve(number, x, np.nanmean(values, 0), np.nanmin(values, 0), np.nanmax(values, 0))


def over_seeds(
    runs: Sequence[Run], columns: Sequence[str], others: Sequence[str] = ()
) -> dict[str, np.ndarray] | None:
    """Stack the columns of several runs at each step where any of them has recorded `columns`.

    The seeds of a race differ in their steps, so they are aligned by the fraction of these. A seed
    is interpolated between its records, unless it has far fewer than another seed. If it has
    finished earlier than the others, it keeps its last metrics. A point is omitted only if a seed
    has diverged there, or if there are more than MAX_POINTS.

    Args:
        runs: The seeds of one group.
        columns: Columns that must be finite.
        others: Additional columns that need not be finite.

    Returns:
        Arrays of shape [runs, points] by column name, with NaN where a run has no value. Runs that
        lack `columns` are omitted. None if there is no point.
    """
    runs = [run for run in runs if _is_recorded(run, columns).any()]
    if not runs:
        return None
    recorded = [_positions(run)[_is_recorded(run, columns)] for run in runs]
    positions = np.unique(np.concatenate(recorded))
    densities = [np.count_nonzero(own) / (own[-1] or 1) for own in recorded]
    stacked = {
        name: np.array([_values_at(run, name, positions) for run in runs])
        for name in {*columns, *others}
    }
    for row, own in enumerate(recorded):
        if densities[row] < MIN_DENSITY * max(densities):
            for values in stacked.values():
                values[row, ~np.isin(positions, own) & (positions < own[-1])] = np.nan
    values = np.array([stacked[name] for name in columns])
    kept = np.flatnonzero(~np.isinf(values).any(axis=(0, 1)))
    if len(kept) > MAX_POINTS:
        kept = kept[np.linspace(0, len(kept) - 1, MAX_POINTS).round().astype(int)]
    return {name: values[:, kept] for name, values in stacked.items()} if len(kept) else None


def _is_recorded(run: Run, columns: Sequence[str]) -> np.ndarray:
    """Return which records of `run` have all `columns`, as bool [records]."""
    missing = np.full(len(run.columns["step"]), np.nan)
    values = np.array([run.columns.get(name, missing) for name in columns])
    return np.logical_and.reduce(~np.isnan(values))


def _positions(run: Run) -> np.ndarray:
    """Return the step of each record, in a race as a fraction of the steps that fit."""
    return run.columns["step"] / (min(run.config.steps, MAX_MAGNITUDE) if run.budget else 1)


def _values_at(run: Run, column: str, positions: np.ndarray) -> np.ndarray:
    """Interpolate a column. The result is NaN outside its records, and inf beside a divergence."""
    is_known = _is_recorded(run, [column])
    if not is_known.any():
        return np.full(len(positions), np.nan)
    own = _positions(run)[is_known]
    has_diverged = np.isinf(run.columns[column][is_known])
    values = np.where(has_diverged, 1.0, run.columns[column][is_known])
    if column in (GAP, DISTANCE) and (values > 0).all():  # they may fall by decades between records
        result = np.exp(np.interp(positions, own, np.log(values)))
        result[np.isin(positions, own)] = values[np.isin(own, positions)]
    else:
        result = np.interp(positions, own, values)
    result[np.interp(positions, own, has_diverged) > 0] = np.inf
    result[positions < own[0]] = np.nan
    is_axis = any(column == axis.column for axis in names.AXES)
    if is_axis or not (run.finished and is_known[-1]):
        result[positions > own[-1]] = np.nan
    return result


def axes(groups: Sequence[Group]) -> list[names.Axis]:
    """Return the horizontal axes that any run has recorded.

    Wall-clock time is omitted if all runs were simulated.
    """
    recorded = recorded_columns(groups)
    if all(group.config["engine"] == "sim" for group in groups):
        recorded.discard("time_s")
    return [axis for axis in names.AXES if axis.column in recorded]
