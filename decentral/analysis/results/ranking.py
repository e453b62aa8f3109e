"""Decides which group is better: by which metric, on which seeds, and what counts as a tie.

Picked values, finalists, winners, bold cells and the order of rows all come from `rank`.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from itertools import combinations, takewhile

from decentral.analysis.results import columns as names
from decentral.analysis.results import conditions
from decentral.analysis.results.conditions import Contest
from decentral.analysis.results.groups import Group
from decentral.analysis.results.judging import judged, measures_ema
from decentral.analysis.results.runs import ROUNDING, Run, sweeps_of
from decentral.analysis.results.scores import Column, final_column
from decentral.analysis.results.statistics import comparable, comparable_means
from decentral.analysis.results.sweep_config import VALIDATION
from decentral.records.run_directory import DISTANCE, EMA, GAP, OF_TRAINING, TRAIN_LOSS

MAIN = (GAP, "eval_accuracy", "eval_loss", TRAIN_LOSS, "loss")  # see `_main_metric`
MIN_ROUNDING = 1e-7  # relative; accuracies are computed in float32
MIN_GAP = 1e-14  # a gap is the difference of two losses in float64


def main_columns(groups: Sequence[Group]) -> tuple[Column, Column] | None:
    """Return the main result of the runs and the criterion, or None if no result is recorded.

    The criterion selects winners and finalists. It is the validation counterpart of the main result
    if all runs have one, so that the test set takes no part in the selection, or else that result.
    """
    runs = [run for group in groups for run in group.finished]
    if (metric := _main_metric(groups, runs)) is None:
        return None
    main = judged(metric, groups, runs)
    validation = judged(metric.replace("eval_", VALIDATION, 1), groups, runs)
    values = [validation.value(run) for run in runs if not run.diverged]
    return main, validation if values and all(map(math.isfinite, values)) else main


def _main_metric(groups: Sequence[Group], runs: Sequence[Run]) -> str | None:
    """Return the metric of the main result of the finished `runs`, or None if none is recorded.

    This is the metric that the sweep tunes for, or else the first recorded metric in MAIN. A
    validation metric is replaced by its test metric, because tuning biases the validation metric.
    """
    known = {*names.measured(groups)}
    # Runs of earlier releases lack the columns of OF_TRAINING, and some models have no accuracy.
    known -= {name for name in OF_TRAINING if any(name not in run.columns for run in runs)}
    evaluated = [run for run in runs if "eval_loss" in run.columns and not run.diverged]
    if any("eval_accuracy" not in run.columns for run in evaluated):
        known -= {"eval_accuracy", "validation_accuracy"}
    is_race = any(run.budget for run in runs)  # races compare losses
    skips_accuracy = is_race or any(run.has_doubtful_accuracy for run in runs)
    preferred = [name for name in MAIN if not (skips_accuracy and name == "eval_accuracy")]
    if not evaluated:  # without a test set, the task's `evaluate` has the held-out results
        preferred[:0] = [f"eval_{name}" for run in runs[:1] for name in run.directions]
    if any(sweep.compare.one_machine for sweep in sweeps_of(runs)):
        preferred.insert(0, loss_column(runs))
    # The moving average lacks some metrics, such as the optimality gap.
    preferred.sort(key=lambda name: not measures_ema(judged(name, groups, runs), runs))
    if metric := _pick_metric(runs):
        preferred[:0] = metric.replace(VALIDATION, "eval_"), metric
    return next((name for name in preferred if name in known), None)


def loss_column(runs: Sequence[Run]) -> str:
    """Return the name of the loss that compares `runs` where another metric cannot serve."""
    metric = _pick_metric(runs)
    if metric is not None and not metric.startswith(VALIDATION):
        return metric
    losses = ["eval_loss", "validation_loss", GAP, TRAIN_LOSS]
    if any(metric in run.ema_columns for run in runs):  # the sweep tunes the moving average
        losses = [name + EMA for name in losses]
    return next((name for name in losses if any(name in run.columns for run in runs)), "loss")


def _pick_metric(runs: Sequence[Run]) -> str | None:
    return next((sweep.compare.pick.by for sweep in sweeps_of(runs) if sweep.compare.pick), None)


def rank(
    groups: Sequence[Group], rows: Iterable[int], column: Column, tolerated: str | None = None
) -> list[int]:
    """Return those of the competing `rows` of `groups` that may win, the best in `column` first.

    Each two groups are compared by their means on the seeds that they share, and the group with the
    fewest defeats comes first. So a third group with fewer seeds cannot reverse their order.
    Finalists precede the groups that they have eliminated.

    A group may win if its results are finite, and if it has no `flaw` other than the `tolerated`
    one. No group may win if the column has no direction.
    """
    if column.higher is None:
        return []
    sign = -1 if column.higher else 1
    scores = {}
    for row in rows:
        values = column.by_seed(groups[row].runs)
        if values and math.isfinite(sum(values.values())) and groups[row].flaw in (None, tolerated):
            scores[row] = {seed: sign * value for seed, value in values.items()}
    finalists = {row for row in scores if groups[row].is_finalist}
    is_eliminated = {row: len(finalists) > 1 and row not in finalists for row in scores}
    means = dict(zip(scores, comparable_means([*scores.values()]), strict=True))
    defeats = Counter[int]()
    if len({(*values,) for values in scores.values()}) > 1:  # otherwise the means suffice
        for a, b in combinations(scores, 2):
            mean_a, mean_b = comparable_means([scores[a], scores[b]])
            if is_eliminated[a] == is_eliminated[b] and mean_a != mean_b:
                defeats[a if mean_a > mean_b else b] += 1
    return sorted(scores, key=lambda r: (is_eliminated[r], defeats[r], means[r], groups[r].label))


def leaders(groups: Sequence[Group], ranked: Sequence[int], column: Column) -> list[int]:
    """Return the first of the `ranked` rows, and those whose mean equals its own up to rounding."""

    def is_tied(row: int) -> bool:
        pair = groups[ranked[0]], groups[row]
        best, own = comparable_means([column.by_seed(group.runs) for group in pair])
        return abs(best - own) <= rounding_error(column.name, best, pair)

    return [*takewhile(is_tied, ranked)]


def best_of(
    groups: Sequence[Group], contests: Sequence[Contest], shown: Collection[int], column: Column
) -> set[int]:
    """Return the best of the `shown` rows in each contest, unless all tie or it is unresolved."""
    best = set()
    for contest in contests:
        competing = {*contest.rows}.intersection(shown)
        if len(competing) > 1:
            ranked = [row for row in rank(groups, contest.rows, column) if row in shown]
            # A rival that has missed a target at a lower cost might still reach it first.
            others = competing.difference(ranked[:1])
            rivals = [groups[row] for row in others if groups[row].flaw is None]
            if ranked and any(is_unresolved(groups[ranked[0]], each, column) for each in rivals):
                continue
            if (first := leaders(groups, ranked, column)) != ranked:
                best.update(first)
    return best


def is_unresolved(group: Group, other: Group, column: Column) -> bool:
    """Return whether the evaluations cannot order two groups by the cost of a target."""
    if not column.is_target or not column.by_seed(other.runs):
        return False
    highs = comparable_means([column.by_seed(group.runs), column.by_seed(other.runs)])
    lows = comparable_means([column.lower_bounds(group.runs), column.lower_bounds(other.runs)])
    error = MIN_ROUNDING * min(highs)
    (high, _), (later_high, later_low) = sorted(zip(highs, lows, strict=True))
    is_earlier = high <= later_low + error and high < later_high - error
    return lows != highs and not is_earlier


def rounding_error(metric: str, value: float, groups: Iterable[Group]) -> float:
    """Return by how much rounding in the training of `groups` may change a `value` of `metric`."""
    size = abs(value)
    if metric.partition(" ")[0] in (axis.column for axis in names.AXES):  # costs are counted
        return MIN_ROUNDING * size
    error = max(ROUNDING[group.runs[0].config.dtype] for group in groups)
    relative = max(error, MIN_ROUNDING) * size
    # These two metrics approach zero, while the errors of the parameters do not.
    if metric == DISTANCE:
        return relative + error
    if metric == GAP:  # it grows with the square of the distance
        return relative + error * (math.sqrt(size) + error) + MIN_GAP
    return relative


def are_equal(group: Group, other: Group, column: Column) -> bool:
    """Return whether two groups share their seeds, and differ in each only by rounding."""
    own, others = comparable([column.by_seed(group.runs), column.by_seed(other.runs)])
    if not own or own.keys() != others.keys() or not math.isfinite(sum(own.values())):
        return False
    return all(
        abs(value - others[seed]) <= rounding_error(column.name, value, (group, other))
        for seed, value in own.items()
    )


def ordered(groups: Sequence[Group], baseline: Group, picked: Collection[str]) -> list[Group]:
    """Sort groups by their conditions, and then with the baseline first, followed by the best.

    Groups that cannot win come last.
    """
    columns = main_columns(groups)
    column = columns[1] if columns else final_column("loss", groups)
    baselines = conditions.baselines(groups, baseline, picked)
    contests = conditions.contests(groups, picked)
    order = [row for _, rows in contests for row in listed(groups, rows, column, baselines)]
    return [groups[row] for row in dict.fromkeys(order)]


def listed(
    groups: Sequence[Group], rows: Sequence[int], column: Column, baselines: Sequence[int | None]
) -> list[int]:
    """Return all `rows` of one contest in the order of `ordered`."""
    first = [row for row in rows if baselines[row] == row]
    by_label = sorted(rows, key=lambda row: groups[row].label)
    return [*dict.fromkeys([*first, *rank(groups, rows, column), *by_label])]
