"""Answers which method is best under one condition, and what the seeds show about the others."""

import math
from collections.abc import Sequence
from enum import Enum
from typing import NamedTuple

from decentral.results.conditions import Contest
from decentral.results.groups import Group
from decentral.results.ranking import are_equal, judged, loss_column, rank
from decentral.results.scores import Column, final_column
from decentral.results.statistics import LEVEL, MAX_SEEDS, comparable, comparable_means, compare

MIN_SIGN_SEEDS = 6  # six equal signs have the two-sided probability 2 / 2**6, which is below 0.05


class Verdict(Enum):
    """How a method compares with the best one."""

    BEST = "best"
    EQUAL = "equal"
    BEHIND = "behind"
    UNDECIDED = "undecided"
    AHEAD = "undecided, better test result"  # the test set contradicts the selection
    OUT = "no result"


class Standing(NamedTuple):
    """A method's best group, compared in the main result with the best group of all.

    Attributes:
        row: The index of the group.
        verdict: What the seeds show.
        difference: Its mean minus that of the best group, on the seeds that they share.
        interval: The confidence interval of `difference`, if the seeds allow one.
        needed: If undecided, the seeds that would decide. None if they cannot be estimated.
    """

    row: int
    verdict: Verdict
    difference: float | None = None
    interval: tuple[float, float] | None = None
    needed: int | None = None


class Answer(NamedTuple):
    """The outcome of one contest.

    Attributes:
        conditions: A description of the conditions. Empty if all groups share them.
        ranked: The indices of the groups that may win, the best first.
        standings: One for each method, the best first. A single method has one for each group.
    """

    conditions: str
    ranked: list[int]
    standings: list[Standing]

    def rows_with(self, *verdicts: Verdict) -> list[int]:
        """Return the indices of the groups that have one of these verdicts."""
        return [each.row for each in self.standings if each.verdict in verdicts]


def answer_of(groups: Sequence[Group], contest: Contest, criterion: Column, main: Column) -> Answer:
    """Select each method's best group by `criterion`, and test its difference in `main`.

    The intervals of a contest have a joint level of 95% (Bonferroni). They depend neither on the
    baseline nor on other contests.
    """
    ranked = rank(groups, contest.rows, criterion)
    methods = {groups[row].method for row in contest.rows if not groups[row].runs[0].point.length}
    entrants: dict[str, int] = {}
    for row in *ranked, *sorted(contest.rows, key=lambda row: groups[row].label):
        entrants.setdefault(groups[row].method if len(methods) > 1 else groups[row].label, row)
    # Without a validation set, each setting is another chance of a lucky test result.
    candidates = ranked if criterion is main else {*ranked} & {*entrants.values()}
    level = LEVEL / max(1, len(candidates) - 1)
    standings = []
    for row in entrants.values():
        if row not in ranked:
            standings.append(Standing(row, Verdict.OUT))
        elif row == ranked[0]:
            standings.append(Standing(row, Verdict.BEST))
        else:
            standings.append(_standing(row, groups[row], groups[ranked[0]], main, level))
    return Answer(contest.name, ranked, standings)


def _standing(row: int, group: Group, best: Group, main: Column, level: float) -> Standing:
    """Test `group`, whose index is `row`, against `best` at the two-sided `level`."""
    values = comparable([main.by_seed(group.runs), main.by_seed(best.runs)])
    own_mean, best_mean = comparable_means(values)
    difference = own_mean - best_mean
    if not math.isfinite(difference):
        return Standing(row, Verdict.OUT)
    seeds = min(map(len, values))
    decided = Verdict.AHEAD if (difference > 0) == main.higher else Verdict.BEHIND
    is_equal = are_equal(group, best, main)
    if not is_equal and (test := compare(values[0], values[1], level)) is not None:
        interval = test.low, test.high
        if test.p < level:
            return Standing(row, decided, difference, interval)
        needed = max(seeds + 1, test.needed or MAX_SEEDS)
        return Standing(row, Verdict.UNDECIDED, difference, interval, needed)
    # The difference is the same in each seed. For a count such as an accuracy, that happens by
    # chance, so it takes more seeds or the confirmation of a loss.
    runs = [*group.runs, *best.runs]
    loss = final_column(judged(loss_column(runs), runs), [group, best])
    if is_equal or difference == 0:
        decided, difference = Verdict.EQUAL, 0.0
        is_confirmed = are_equal(group, best, loss)
    else:
        losses = loss.by_seed(group.runs), loss.by_seed(best.runs)
        is_confirmed = seeds > 1 and all(losses) and compare(*losses) is None
    if is_confirmed or seeds >= MIN_SIGN_SEEDS:
        return Standing(row, decided, difference)
    return Standing(row, Verdict.UNDECIDED, difference, None, MIN_SIGN_SEEDS if seeds > 1 else None)
