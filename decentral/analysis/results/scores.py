"""Reduce each run to a single number: a final metric, or the cost of reaching a target."""

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from decentral.analysis.results import columns as names
from decentral.analysis.results.groups import Group
from decentral.analysis.results.runs import Run


@dataclass(frozen=True)
class Column:
    """A result that can be computed for each run.

    Attributes:
        name: Identifier in options and in the CSV file.
        title: Display title.
        value: Returns the result of a run: NaN if it is missing, inf if it is not finite.
        unit: Kind of unit, such as `number`, `bytes` or `seconds`.
        higher: Whether higher values are better. If None, no value is marked as the best.
        missing: The last words of a cell in which some values are not finite: "1 of 3 finite".
        earliest: Only for the cost of reaching a target, which happens between two evaluations.
            Returns the lower bound of a run's cost, and `value` returns the upper bound.
        remedy: How the user can narrow these bounds.
    """

    name: str
    title: str
    value: Callable[[Run], float]
    unit: str = "number"
    higher: bool | None = False
    missing: str = "finite"
    earliest: Callable[[Run], float] | None = None
    remedy: str = ""

    @property
    def is_target(self) -> bool:
        """Whether the result is the cost of reaching a target."""
        return self.earliest is not None

    def lower_bounds(self, runs: Iterable[Run]) -> dict[int, float]:
        """Return the lower bounds of `by_seed`. An exact result is its own bound."""
        return replace(self, value=self.earliest or self.value).by_seed(runs)

    def by_seed(self, runs: Iterable[Run]) -> dict[int, float]:
        """Return the results of the finished `runs` that have one, by seed."""
        values = {run.config.seed: self.value(run) for run in runs if run.finished}
        return {seed: values[seed] for seed in sorted(values) if not math.isnan(values[seed])}


def final_column(name: str, groups: Sequence[Group]) -> Column:
    """Build the column with the last value of the metric or axis `name`."""
    value = partial(Run.final, column=name)
    for axis in names.AXES:
        if axis.column == name:
            return Column(name, axis.title, value, axis.unit)
    return Column(
        name, names.title(name, groups), value, higher=names.higher_is_better(name, groups)
    )


def cost(
    axis: names.Axis, column: str, target: float, higher: bool, groups: Sequence[Group]
) -> Column:
    """Build a table column for the cost until the metric `column` reaches `target`.

    `axis` selects the kind of cost, such as steps, bytes or time. `higher` says whether the
    metric must rise to the target.
    """
    goal = f"{names.title(column, groups)} {'≥' if higher else '≤'} {target:g}"
    name = f"{axis.column} to {column} {target:g}"
    title = f"{axis.title} to {goal}"
    value = partial(first_at, column=column, target=target, axis=axis.column, higher=higher)
    earliest = partial(value, is_lower_bound=True)
    if any(group.config["engine"] == "launch" for group in groups):
        remedy = f"log {column} more often"
    elif names.at_record(column) in ("loss", "consensus_distance") or names.is_monitor(column):
        remedy = "train with a lower record.every"
    else:
        remedy = "train with a lower record.evaluate_every"
    return Column(
        name, title, value, axis.unit, missing="reach it", earliest=earliest, remedy=remedy
    )


def first_at(
    run: Run,
    column: str,
    target: float,
    axis: str,
    higher: bool = False,
    is_lower_bound: bool = False,
) -> float:
    """Return `axis` at the first record in which `column` has reached `target`, or else inf.

    With `is_lower_bound`, use the evaluation before that record, unless no step lies between them.
    If the run misses the target, that is its last evaluation.
    """
    if column not in run.columns:
        return math.inf
    if axis not in run.columns:
        return math.nan
    values = run.columns[column]
    reached = values >= target if higher else values <= target
    reached &= np.isfinite(values)
    first = np.argmax(reached) if reached.any() else None
    if is_lower_bound:
        steps = run.columns["step"]
        earlier = np.flatnonzero(~np.isnan(values[:first]))
        previous_step = steps[earlier].max(initial=0)
        if first is None or steps[first] - previous_step > 1:
            return float(run.columns[axis][earlier[-1]]) if previous_step else 0.0
    return math.inf if first is None else float(run.columns[axis][first])


def bound_notes(
    columns: Iterable[Column],
    groups: Sequence[Group],
    effect: str = "its cost is a range, and overlapping ranges are not ranked",
) -> list[str]:
    """Explain the `effect` of inexact costs in `columns`, or return [] if all are exact."""
    remedies = {
        column.remedy
        for column in columns
        for group in groups
        for run in group.finished
        if column.earliest and column.earliest(run) < column.value(run) < math.inf
    }
    fact = f"A target is reached between two evaluations, so {effect}."
    return [f"{fact} For more precision, {' and '.join(sorted(remedies))}."] if remedies else []
