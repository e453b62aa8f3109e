"""Reduce each run to a single number: a final metric, or the cost of reaching a target."""

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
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
        is_target: Whether the result is the cost of reaching a target.
    """

    name: str
    title: str
    value: Callable[[Run], float]
    unit: str = "number"
    higher: bool | None = False
    missing: str = "finite"
    is_target: bool = False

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
    return Column(name, names.title(name), value, higher=names.higher_is_better(name, groups))


def cost(axis: names.Axis, column: str, target: float, groups: Sequence[Group]) -> Column:
    """Build a table column for the cost until the metric `column` reaches `target`.

    `axis` selects the kind of cost, such as steps, bytes or time.
    """
    higher = bool(names.higher_is_better(column, groups))
    goal = f"{names.title(column)} {'≥' if higher else '≤'} {target:g}"
    name = f"{axis.column} to {column} {target:g}"
    title = f"{axis.title} to {goal}"
    value = partial(first_at, column=column, target=target, axis=axis.column, higher=higher)
    return Column(name, title, value, axis.unit, missing="reach it", is_target=True)


def first_at(run: Run, column: str, target: float, axis: str, higher: bool = False) -> float:
    """Return the value of `axis` when `column` first reaches `target`, or inf if it never does."""
    values = run.columns.get(column, np.empty(0))
    reached = values >= target if higher else values <= target
    reached &= np.isfinite(values)
    return float(run.columns[axis][np.argmax(reached)]) if reached.any() else math.inf
