"""`Results`: the final results of all groups, and their tests against the baseline."""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from decentral.analysis.results import columns as names
from decentral.analysis.results import conditions, phases, ranking, transient
from decentral.analysis.results.groups import Group, runs_of
from decentral.analysis.results.runs import BEST, Run
from decentral.analysis.results.scores import Column, cost, final_column
from decentral.analysis.results.statistics import Comparison, comparable_means, corrected
from decentral.analysis.results.verdicts import Answer, answer_of, t_test
from decentral.analysis.results.worth import Worths, worths_of

MAIN_WEIGHT = 0.8  # the main column's weight in the Holm correction; the others share the rest


@dataclass(frozen=True)
class Cell:
    """One result of one group, compared with the baseline.

    Attributes:
        values: The values of the finished runs, by seed.
        comparison: The t-test against the baseline, if one is possible.
        difference: The difference of the means on the shared seeds, even without a test. None if it
            is not finite.
        is_equal: Whether the group equals the baseline in each seed, up to rounding.
        is_unresolved: Whether the evaluations are too rare to compare the costs of a target.
    """

    values: dict[int, float]
    comparison: Comparison | None = None
    difference: float | None = None
    is_equal: bool = False
    is_unresolved: bool = False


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
        panels: The groups that are shown together, in the order of their rows.
        variants: Each group's label without the conditions of its panel.
        stages: The transient stages, by the index of the group.
        answers: The outcome of each contest.
        worths: The speed-ups over one machine.
        references: The one-machine runs that are shorter or longer than those of `groups`.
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
    answers: Sequence[Answer]
    worths: Worths
    references: Sequence[Group]
    picked: Collection[str]
    all_methods: Collection[str]
    csv_only: Sequence[tuple[Column, list[Cell]]]

    def cells_of(self, name: str) -> list[Cell]:
        """Return each group's cell in the column called `name`."""
        return self.cells[[column.name for column in self.columns].index(name)]

    def baseline_label(self, row: int) -> str:
        """Return the label of the group that the group in `row` is compared with, or a dash."""
        other = self.baselines[row]
        return "–" if other is None else self.groups[other].label

    def legend(self, row: int) -> str:
        """Return the method and the settings of a group, without the conditions of its panel."""
        return ", ".join([self.variants[row], *self.groups[row].picked])

    def best(self, rows: Collection[int], column: Column) -> set[int]:
        """Return those of `rows` that are the best in `column` under their conditions."""
        return ranking.best_of(self.groups, self.contests, rows, column)

    @property
    def has_rivals(self) -> bool:
        """Whether any group with a result competes with another group."""
        return any(answer.ranked and len(answer.standings) > 1 for answer in self.answers)

    @property
    def baseline_name(self) -> str:
        """The baseline's method and settings."""
        rows = {row for row in self.baselines if row is not None}
        if len(rows) == 1:
            return self.baseline.legend
        variants = {self.variants[row] for row in rows}
        name = variants.pop() if len(variants) == 1 else self.baseline.method
        return f"{name} under the same conditions"


def final_results(
    groups: Sequence[Group],
    baseline: Group,
    targets: Sequence[tuple[str, float, bool]],
    asked: Collection[str] = (),
    picked: Collection[str] = (),
    *,
    references: Sequence[Group] = (),
    all_runs: Sequence[Run] = (),
    is_baseline_named: bool = False,
) -> Results:
    """Compute each group's final results and compare them with the baseline.

    Args:
        groups: The groups to compare.
        baseline: One of `groups`.
        targets: The result of `parse_targets`. Each adds the steps, bytes and time to reach it.
        asked: Optional columns that the user requested.
        picked: The keys for which a sweep has picked the best value.
        references: See `Results`.
        all_runs: All runs that were read, before any filter.
        is_baseline_named: Whether the user has chosen `baseline`.
    """

    optional = (name for run in runs_of(groups) for name in run.asked)
    asked = {*asked, *(name for name in optional if name.startswith(BEST))}
    measured = names.measured(groups, asked)
    columns = [final_column(column, groups) for column in measured]
    deciding = ranking.main_columns(groups) or ()
    # Runs that are judged by different kinds of model have no recorded column in common.
    columns[:0] = {each.name: each for each in deciding if each.name not in measured}.values()
    columns += [final_column(axis.column, groups) for axis in names.AXES[1:3]]
    for goal in targets:
        columns += [cost(axis, *goal, groups) for axis in names.AXES[:3]]
    by_name = {column.name: column for column in columns}
    main, criterion = [by_name[each.name] for each in deciding] or [columns[0], columns[0]]
    baselines = conditions.baselines(groups, baseline, picked, is_baseline_named)
    cells = _corrected([_compared(column, groups, baselines) for column in columns], columns, main)
    contests = conditions.contests(groups, picked)
    hidden = *phases.superseded(groups, measured), *names.monitors(groups)
    others = [final_column(column, groups) for column in hidden if column not in measured]
    answers = [answer_of(groups, contest, criterion, main) for contest in contests]
    place = columns.index(main)
    cells[place] = _with_tests_of(answers, cells[place], baselines)
    panels = conditions.panels(groups, picked)
    if len(panels) > 1:  # one machine may have another place under each condition
        panels = [
            panel._replace(rows=ranking.listed(groups, panel.rows, criterion, baselines))
            for panel in panels
        ]
    return Results(
        groups,
        baseline,
        columns,
        cells,
        main=main,
        criterion=criterion,
        baselines=baselines,
        contests=contests,
        panels=panels,
        variants=conditions.variants(groups, picked),
        stages=transient.stages(groups, contests),
        answers=answers,
        worths=worths_of(groups, all_runs),
        references=references,
        all_methods={run.method for run in all_runs},
        picked=picked,
        csv_only=[(column, _compared(column, groups, baselines)) for column in others],
    )


def _compared(
    column: Column, groups: Sequence[Group], baselines: Sequence[int | None]
) -> list[Cell]:
    """Compute the result `column` for each group of runs, with a t-test against its baseline."""
    values = [column.by_seed(group.runs) for group in groups]
    cells = []
    for group, own, row in zip(groups, values, baselines, strict=True):
        other = {} if row is None else values[row]
        is_finite = own and other and math.isfinite(sum([*own.values(), *other.values()]))
        if row is None or own is other or not is_finite:
            cells.append(Cell(own))
            continue
        if ranking.is_unresolved(group, groups[row], column):
            cells.append(Cell(own, is_unresolved=True))
            continue
        is_equal = ranking.are_equal(group, groups[row], column)
        test = t_test(group, groups[row], column)
        own_mean, other_mean = comparable_means([own, other])
        cells.append(Cell(own, test, difference=own_mean - other_mean, is_equal=is_equal))
    return cells


def _corrected(
    cells: list[list[Cell]], columns: Sequence[Column], main: Column
) -> list[list[Cell]]:
    """Return `cells`, indexed [column][group], with corrected tests.

    All p-values are corrected together, and the `main` column gets 80% of the weight. If the groups
    are truly equal, 95% of reports then show no corrected p-value below 0.05.
    """
    counts = [sum(cell.comparison is not None for cell in row) for row in cells]
    others = sum(counts) - counts[columns.index(main)]
    tests, weights = [], []
    for column, count, row in zip(columns, counts, cells, strict=True):
        tests += [cell.comparison for cell in row if cell.comparison is not None]
        share, number = (MAIN_WEIGHT, count) if column is main else (1 - MAIN_WEIGHT, others)
        weights += [share / number for _ in range(count)]
    family = iter(corrected(tests, weights))
    return [
        [replace(cell, comparison=next(family)) if cell.comparison else cell for cell in row]
        for row in cells
    ]


def _with_tests_of(
    answers: Sequence[Answer], cells: Sequence[Cell], baselines: Sequence[int | None]
) -> list[Cell]:
    """Return the `cells` of the main result, with the verdict's test for each pair that has one.

    A second test with another correction could contradict the verdict.
    """
    cells = [*cells]
    for answer in answers:
        for row in answer.ranked:
            baseline = baselines[row]
            if baseline is not None and (test := answer.test_of(row, baseline)) is not None:
                cells[row] = replace(cells[row], comparison=test)
    return cells
