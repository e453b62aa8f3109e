"""`Results`: the final results of all groups, and their tests against the baseline."""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from decentral.results import columns as names
from decentral.results import conditions, phases, ranking, transient
from decentral.results.groups import Group
from decentral.results.runs import BEST, Run
from decentral.results.scores import Column, cost
from decentral.results.statistics import Comparison, comparable_means, compare, holm

TIE = 1e-7  # relative; accuracies are computed in float32
MAIN_WEIGHT = 0.8  # the main column's weight in the Holm correction; the others share the rest


@dataclass(frozen=True)
class Cell:
    """One result of one group, compared with the baseline.

    Attributes:
        values: The values of the finished runs, by seed.
        comparison: The t-test against the baseline, if one is possible.
        holm: The p-value, corrected for all comparisons in the report.
        difference: The difference of the means on the shared seeds, even without a test. None if it
            is not finite.
    """

    values: dict[int, float]
    comparison: Comparison | None = None
    holm: float | None = None
    difference: float | None = None

    @property
    def mean(self) -> float:
        """The mean over seeds: NaN without values, inf if any value is not finite."""
        return float(np.mean(list(self.values.values()))) if self.values else math.nan


@dataclass(frozen=True)
class Results:
    """The final results of all groups.

    Attributes:
        groups: The groups, one per table row.
        baseline: The group that the others are compared with.
        columns: The results.
        cells: The values, indexed as [column][group].
        main: The main result.
        criterion: The column that selects the winner: `main`, or its validation counterpart.
        baselines: For each group, the index of the baseline under the same conditions, or None.
        contests: The groups that compete with each other.
        panels: The groups that are shown together, including those that are not finalists.
        variants: Each group's label without the conditions of its panel.
        stages: The transient stages, by the index of the group.
        picked: The keys for which a sweep has picked the best value.
        all_methods: The methods of all runs that were read, including those that are left out.
        csv_only: Further columns with their cells: the other phase of a quantity that the report
            shows, and the monitors, whose names a user's own results may have.
    """

    groups: Sequence[Group]
    baseline: Group
    columns: list[Column]
    cells: list[list[Cell]]
    main: Column
    criterion: Column
    baselines: Sequence[int | None]
    contests: Sequence[conditions.Contest]
    panels: Sequence[conditions.Contest]
    variants: Sequence[str]
    stages: Mapping[int, transient.Stage]
    picked: Collection[str]
    all_methods: Collection[str] = ()
    csv_only: Sequence[tuple[Column, list[Cell]]] = ()

    def cells_of(self, name: str) -> list[Cell]:
        """Return each group's cell in the column called `name`."""
        return self.cells[[column.name for column in self.columns].index(name)]

    def baseline_label(self, row: int) -> str:
        """Return the label of the group that the group in `row` is compared with, or a dash."""
        other = self.baselines[row]
        return "–" if other is None else self.groups[other].label

    @property
    def baseline_name(self) -> str:
        """The baseline's label, or its method if there is a baseline for each set of conditions."""
        if len({*self.baselines}) == 1:
            return self.baseline.label
        return f"{self.baseline.method} under the same conditions"


def best_first(
    results: Results, column: Column, rows: Sequence[int]
) -> tuple[list[int], list[int]]:
    """Rank the groups in `rows` that may win by `column`, on the seeds that they share.

    Returns:
        These rows with the best first, and those that equal the best up to rounding. Both are
        empty if the column has no direction.
    """
    cells = results.cells_of(column.name)
    rows = [r for r in rows if math.isfinite(cells[r].mean) and results.groups[r].may_win]
    if column.higher is None:
        return [], []
    means = dict(zip(rows, comparable_means([cells[row].values for row in rows]), strict=True))
    rows.sort(key=lambda row: means[row], reverse=column.higher)
    return rows, [row for row in rows if math.isclose(means[row], means[rows[0]], rel_tol=TIE)]


def final_results(
    groups: Sequence[Group],
    baseline: Group,
    targets: Sequence[tuple[str, float]],
    asked: Collection[str] = (),
    picked: Collection[str] = (),
) -> Results:
    """Compute each group's final results and compare them with the baseline.

    Args:
        groups: The groups to compare.
        baseline: One of `groups`.
        targets: (column, value) pairs. Each adds the steps, bytes and simulated time to reach it.
        asked: Optional columns that the user requested.
        picked: The keys for which a sweep has picked the best value.
    """

    def final(column: str, title: str, unit: str = "number") -> Column:
        higher = names.higher_is_better(column, groups)
        return Column(column, title, partial(Run.final, column=column), unit, higher)

    optional = (name for group in groups for run in group.runs for name in run.asked)
    asked = {*asked, *(name for name in optional if name.startswith(BEST))}
    measured = names.measured(groups, asked)
    columns = [final(column, names.title(column)) for column in measured]
    main_name = ranking.main_column(groups)
    main = next((column for column in columns if column.name == main_name), None)
    columns += [final(axis.column, axis.title, axis.unit) for axis in names.AXES[1:3]]
    for goal in targets:
        columns += [cost(axis, *goal, groups) for axis in names.AXES[:3]]
    main = main or columns[0]
    baselines = conditions.baselines(groups, baseline, picked)
    cells = _corrected([_compared(column, groups, baselines) for column in columns], columns, main)
    contests = conditions.among_finalists(conditions.contests(groups, picked), groups)
    hidden = *phases.superseded(groups, measured), *names.monitors(groups)
    others = [final(column, names.title(column)) for column in hidden if column not in measured]
    criterion = ranking.criterion(groups, main.name)
    panels = conditions.panels(groups, picked)
    return Results(
        groups,
        baseline,
        columns,
        cells,
        main=main,
        criterion=next(column for column in columns if column.name == criterion),
        baselines=baselines,
        contests=contests,
        panels=panels,
        variants=conditions.variants(groups, picked),
        stages=transient.stages(groups),
        picked=picked,
        csv_only=[(column, _compared(column, groups, baselines)) for column in others],
    )


def _compared(
    column: Column, groups: Sequence[Group], baselines: Sequence[int | None]
) -> list[Cell]:
    """Compute the result `column` for each group of runs, with a t-test against its baseline."""
    values = [{run.config.seed: column.value(run) for run in group.finished} for group in groups]
    values = [
        {s: value for s, value in by_seed.items() if not math.isnan(value)} for by_seed in values
    ]
    cells = []
    for by_seed, row in zip(values, baselines, strict=True):
        baseline_values = {} if row is None else values[row]
        is_finite = math.isfinite(Cell(by_seed).mean - Cell(baseline_values).mean)
        if by_seed is baseline_values or not is_finite:
            cells.append(Cell(by_seed))
        else:
            own, other = comparable_means([by_seed, baseline_values])
            cells.append(Cell(by_seed, compare(by_seed, baseline_values), difference=own - other))
    return cells


def _corrected(
    cells: list[list[Cell]], columns: Sequence[Column], main: Column
) -> list[list[Cell]]:
    """Return `cells`, indexed [column][group], with Holm-corrected p-values added.

    All p-values are corrected together, and the `main` column gets 80% of the weight. If the groups
    are truly equal, 95% of reports then show no corrected p-value below 0.05.
    """
    counts = [sum(cell.comparison is not None for cell in row) for row in cells]
    others = sum(counts) - counts[columns.index(main)]
    p, weights = [], []
    for column, count, row in zip(columns, counts, cells, strict=True):
        p += [cell.comparison.p for cell in row if cell.comparison is not None]
        share, number = (MAIN_WEIGHT, count) if column is main else (1 - MAIN_WEIGHT, others)
        weights += [share / number for _ in range(count)]
    corrected = iter(holm(p, weights))
    return [
        [cell if cell.comparison is None else replace(cell, holm=next(corrected)) for cell in row]
        for row in cells
    ]
