"""Answers which method is best under one condition, and what the seeds show about the others."""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from enum import Enum
from statistics import fmean
from typing import NamedTuple

from decentral.analysis.results import alike
from decentral.analysis.results.conditions import Contest
from decentral.analysis.results.groups import Group, runs_of
from decentral.analysis.results.judging import judged
from decentral.analysis.results.ranking import are_equal, loss_column, rank
from decentral.analysis.results.scores import Column, final_column
from decentral.analysis.results.statistics import (
    Comparison,
    comparable,
    comparable_means,
    compare,
    corrected,
)

MIN_SIGN_SEEDS = 6  # six equal signs have the two-sided probability 2 / 2**6, which is below 0.05
MAX_TIME_RATIO = 1.5  # if the best takes this much longer than a rival, only a race can decide


class Verdict(Enum):
    """How a method compares with the best one."""

    BEST = "best"
    EQUAL = "equal"
    BEHIND = "behind"
    UNDECIDED = "undecided"
    AHEAD = "undecided, better test result"  # the test set contradicts the selection
    OUT = "no result"


OPEN = (Verdict.UNDECIDED, Verdict.AHEAD)


class Standing(NamedTuple):
    """A method's best group, compared in the main result with the best group of all.

    Attributes:
        row: The index of the group.
        verdict: What the seeds show.
        difference: Its mean minus that of the best group, on the seeds that they share.
        test: The corrected test of `difference`, if the seeds allow one.
    """

    row: int
    verdict: Verdict
    difference: float | None = None
    test: Comparison | None = None


class Answer(NamedTuple):
    """The outcome of one contest.

    Attributes:
        conditions: A description of the conditions. Empty if all groups share them.
        ranked: The indices of the groups that may win, the best first.
        standings: One for each method, the best first. A single method has one for each group.
        tests: The corrected test of each rival against the best group, by the rival's index.
        held_equal: What the groups have in common: a unit (`steps`, `epochs`, `seconds` or `bytes`)
            and its amount. None if their lengths differ in each of these.
        times: The mean simulated seconds of the `ranked` groups, except for one-machine runs.
        unlike: How the `ranked` groups differ in their data, code or evaluation batches.
    """

    conditions: str
    ranked: list[int]
    standings: list[Standing]
    tests: Mapping[int, Comparison]
    held_equal: tuple[str, float] | None
    times: Mapping[int, float]
    unlike: Sequence[str] = ()

    def rows_with(self, *verdicts: Verdict) -> list[int]:
        """Return the indices of the groups that have one of these verdicts."""
        return [each.row for each in self.standings if each.verdict in verdicts]

    @property
    def open_rows(self) -> list[int]:
        """The best group and its undecided rivals, which need more seeds. Empty if all is clear."""
        undecided = self.rows_with(*OPEN)
        return [self.ranked[0], *undecided] if undecided else []

    @property
    def best_and_fastest(self) -> tuple[int, int]:
        """The best of the groups with `times`, and the fastest."""
        return next(iter(self.times)), min(self.times, key=self.times.__getitem__)

    @property
    def time_ratio(self) -> float:
        """The time of the best group, divided by that of the fastest."""
        best, fastest = self.best_and_fastest
        return self.times[best] / self.times[fastest]

    @property
    def needs_race(self) -> bool:
        """Whether the groups had no budget, and a rival is so much faster that it might win."""
        if not self.times or (self.held_equal and self.held_equal[0] in ("seconds", "bytes")):
            return False
        return self.time_ratio > MAX_TIME_RATIO

    def test_of(self, row: int, other: int) -> Comparison | None:
        """Return the test of the group `row` against `other`, if this answer has made it."""
        if row in self.tests and other == self.ranked[0]:
            return self.tests[row]
        if other in self.tests and row == self.ranked[0]:
            return self.tests[other].reversed()
        return None


def answer_of(groups: Sequence[Group], contest: Contest, criterion: Column, main: Column) -> Answer:
    """Select each method's best group by `criterion`, and test its difference in `main`.

    The tests of a contest are corrected together. They depend neither on the baseline nor on other
    contests.
    """
    ranked = rank(groups, contest.rows, criterion)
    compared = [row for row in contest.rows if not groups[row].runs[0].point.length]
    methods = {groups[row].method for row in compared}
    entrants: dict[str, int] = {}
    for row in *ranked, *sorted(contest.rows, key=lambda row: groups[row].label):
        entrants.setdefault(groups[row].method if len(methods) > 1 else groups[row].label, row)
    # Without a validation set, each setting is another chance of a lucky test result.
    rivals = [row for row in ranked[1:] if criterion is main or row in entrants.values()]
    family = corrected([t_test(groups[row], groups[ranked[0]], main) for row in rivals])
    tests = {row: test for row, test in zip(rivals, family, strict=True) if test is not None}
    runs = runs_of(groups)
    loss = judged(loss_column(runs), groups, runs)
    standings = []
    for row in entrants.values():
        if row not in ranked:
            standings.append(Standing(row, Verdict.OUT))
        elif row == ranked[0]:
            standings.append(Standing(row, Verdict.BEST))
        else:
            best = groups[ranked[0]]
            standings.append(_standing(row, groups[row], best, main, loss, tests.get(row)))
    held_equal = _held_equal([groups[row] for row in compared or contest.rows])
    times = _mean_times(groups, [row for row in ranked if row in compared])
    unlike = alike.differences([run for row in ranked for run in groups[row].runs])
    return Answer(contest.name, ranked, standings, tests, held_equal, times, unlike)


def t_test(group: Group, other: Group, column: Column) -> Comparison | None:
    """Test `group` against `other`. Return None if they are equal, or the seeds allow no test."""
    if are_equal(group, other, column):
        return None
    return compare(column.by_seed(group.runs), column.by_seed(other.runs))


def _held_equal(groups: Sequence[Group]) -> tuple[str, float] | None:
    """Return the unit and the amount of training that all `groups` were given, if there is one."""
    shared = Counter[tuple[str, float]]()
    for group in groups:
        run = group.runs[0]
        if run.budget is not None:
            shared[run.budget.unit, run.budget.amount] += 1
            continue
        if run.config.epochs:
            shared["epochs", run.config.epochs] += 1
        shared["steps", run.config.steps] += 1
    return next((length for length, count in shared.items() if count == len(groups)), None)


def _mean_times(groups: Sequence[Group], rows: Sequence[int]) -> dict[int, float]:
    column = final_column("sim_time_s", groups)
    times = {row: [*column.by_seed(groups[row].runs).values()] for row in rows}
    return {row: fmean(values) for row, values in times.items() if 0 < sum(values) < math.inf}


def _standing(
    row: int, group: Group, best: Group, main: Column, loss: Column, test: Comparison | None
) -> Standing:
    values = comparable([main.by_seed(group.runs), main.by_seed(best.runs)])
    own_mean, best_mean = comparable_means(values)
    difference = own_mean - best_mean
    if not math.isfinite(difference):
        return Standing(row, Verdict.OUT)
    seeds = min(map(len, values))
    decided = Verdict.AHEAD if (difference > 0) == main.higher else Verdict.BEHIND
    if test is not None:
        return Standing(
            row, decided if test.is_significant else Verdict.UNDECIDED, difference, test
        )
    # The difference is the same in each seed. For a count such as an accuracy, that happens by
    # chance, so it takes more seeds or the confirmation of a loss.
    if are_equal(group, best, main) or difference == 0:
        decided, difference = Verdict.EQUAL, 0.0
        is_confirmed = are_equal(group, best, loss)
    else:
        losses = loss.by_seed(group.runs), loss.by_seed(best.runs)
        is_confirmed = seeds > 1 and all(losses) and compare(*losses) is None
    if is_confirmed or seeds >= MIN_SIGN_SEEDS:
        return Standing(row, decided, difference)
    return Standing(row, Verdict.UNDECIDED, difference)
