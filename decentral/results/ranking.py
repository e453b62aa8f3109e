"""Chooses the metric that ranks the groups of a report, and puts the groups in order."""

import math
from collections.abc import Collection, Sequence

from decentral.records.run_directory import GAP, OF_TRAINING, TRAIN_LOSS
from decentral.results import columns as names
from decentral.results import conditions
from decentral.results.groups import Group
from decentral.results.runs import BEST, sweeps_of
from decentral.results.statistics import comparable_means

MAIN = (GAP, "eval_accuracy", "eval_loss", TRAIN_LOSS, "loss")  # see `main_column`


def main_column(groups: Sequence[Group]) -> str | None:
    """Return the name of the main result of the runs, or None if none is recorded.

    This is the metric that the sweep tunes for, or else the first recorded metric in MAIN. A
    validation metric is replaced by its test metric, because tuning biases the validation metric.
    If all runs keep a best model, that model is judged instead of the last one.
    """
    known = names.measured(groups)
    runs = [run for group in groups for run in group.finished]
    # Runs of earlier releases lack the columns of OF_TRAINING. Use these only if all runs have
    # them.
    in_all_runs = {name for name in OF_TRAINING if all(name in run.columns for run in runs)}
    is_race = any(run.budget for run in runs)  # races compare losses
    preferred = tuple(name for name in MAIN if not (is_race and name == "eval_accuracy"))
    if worth_column := next(filter(None, (run.point.worth_by for run in runs)), None):
        preferred = (worth_column, *preferred)
    if metric := next((s.compare.pick.by for s in sweeps_of(runs) if s.compare.pick), None):
        preferred = (metric.replace("validation_", "eval_"), metric, *preferred)
    main = next(
        (n for n in preferred if n in known and (n in in_all_runs or n not in OF_TRAINING)), None
    )
    have_best = [f"{BEST}{main}" in run.columns for run in runs if not run.diverged]
    return f"{BEST}{main}" if have_best and all(have_best) else main


def criterion(groups: Sequence[Group], main: str) -> str:
    """Return the metric that selects winners and finalists.

    This is the validation counterpart of `main` if all runs have one, so that the test set takes no
    part in the selection. Otherwise it is `main`.
    """
    name = main.replace("eval_", "validation_", 1)
    runs = [run for group in groups for run in group.finished if not run.diverged]
    return name if runs and all(math.isfinite(run.final(name)) for run in runs) else main


def ordered(groups: Sequence[Group], baseline: Group, picked: Collection[str]) -> list[Group]:
    """Sort groups by their conditions, and then with the baseline first, followed by the best.

    Finalists precede the other groups. Groups that have diverged or have no result come last.
    """
    metric = criterion(groups, main_column(groups) or "loss")
    sign = -1 if names.higher_is_better(metric, groups) else 1
    baselines = {*conditions.baselines(groups, baseline, picked)}

    def best_first(rows: Sequence[int]) -> list[int]:
        values = [{r.config.seed: r.final(metric) for r in groups[row].finished} for row in rows]
        keys = {}
        for row, mean in zip(rows, comparable_means(values), strict=True):
            is_valid = math.isfinite(mean) and not any(run.diverged for run in groups[row].runs)
            keys[row] = sign * mean if is_valid else math.inf, groups[row].label
        return sorted(rows, key=lambda row: keys[row])

    order: list[int] = []
    contests = conditions.contests(groups, picked)
    for contest, final in zip(contests, conditions.among_finalists(contests, groups), strict=True):
        order += [row for row in contest.rows if row in baselines]
        order += [*best_first(final.rows), *best_first(contest.rows)]
    return [groups[row] for row in dict.fromkeys([*order, *range(len(groups))])]
