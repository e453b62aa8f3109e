"""Prefer measurements that do not depend on where a record falls in the period.

Between two global averages, the workers drift apart. Their consensus distance and their own
accuracy at the step of a record therefore say more about that step than about the method. Runs also
measure both at a fixed phase, before the latest average, and reports show those columns by default.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace

import numpy as np

from decentral.analysis.results.columns import at_record, is_worker_metric
from decentral.analysis.results.groups import Group, recorded_columns, runs_of
from decentral.analysis.results.runs import Run


def aligned(runs: Sequence[Run]) -> list[Run]:
    """Return copies of `runs` that show columns at a fixed phase, if all runs can provide them.

    A run without a period has the same value at every phase, so it gets copies of its ordinary
    columns. A run that an earlier release began lacks the fixed phase until it was resumed. Of each
    pair of columns, the one that is not shown becomes optional.
    """
    fixed = {name for run in runs for name in run.columns if at_record(name) != name}
    periodic = [run for run in runs if _has_period(run)]
    lacking = {
        name
        for name in fixed
        if any(_first_step(run, name) > _first_step(run, at_record(name)) for run in periodic)
    }
    shown = fixed - lacking
    optional = lacking | {*map(at_record, shown)}
    per_worker = {name for run in runs for name in run.workers}

    def align(run: Run) -> Run:
        asked = run.asked | (optional & run.columns.keys())
        if _has_period(run):
            return replace(run, asked=asked)
        columns, workers = (
            {name: known[at_record(name)] for name in names if at_record(name) in known} | {**known}
            for known, names in ((run.columns, fixed), (run.workers, per_worker))
        )
        for name in fixed & run.columns.keys():
            ordinary = run.columns.get(at_record(name), np.nan)
            columns[name] = np.where(np.isnan(columns[name]), ordinary, columns[name])
        asked |= {name for name in fixed if at_record(name) in run.asked or name in lacking}
        return replace(run, columns=columns, workers=workers, asked=asked)

    return [*map(align, runs)]


def superseded(groups: Sequence[Group], shown: Collection[str]) -> list[str]:
    """Return the recorded columns whose counterparts at the other phase are `shown` instead."""
    recorded = recorded_columns(groups)
    quantities = {*map(at_record, shown)}
    return sorted(name for name in recorded - {*shown} if at_record(name) in quantities)


def warnings(groups: Sequence[Group], shown: Collection[str]) -> Iterator[str]:
    """Yield a warning if any `shown` column depends on where a record falls in the period."""
    # In a launched run, the user's loop decides when to measure.
    periodic = [
        group
        for group in groups
        if group.config["engine"] != "launch" and any(map(_has_period, group.runs))
    ]
    runs = runs_of(periodic)
    columns = [name for name in shown if _depends_on_phase(name, periodic)]
    if not columns:
        return
    recorded = set.intersection(*({*run.columns} for run in runs))
    others = sorted(name for name in recorded if at_record(name) in {*columns} - {name})
    remedy = "new runs with record.evaluations also measure before the average"
    remedy = f"use {', '.join(others)}" if others else remedy
    methods = ", ".join(dict.fromkeys(group.method for group in periodic))
    yield (
        f"for {methods}, the value of {', '.join(columns)} depends on where a record falls in the"
        f" period, which can mislead a comparison; {remedy}"
    )


def _depends_on_phase(column: str, groups: Sequence[Group]) -> bool:
    """Return whether `groups` have measured how workers differ at the steps of the records."""
    if column == "loss" or at_record(column) != column or not is_worker_metric(column, groups):
        return False
    return column in recorded_columns(groups)


def _first_step(run: Run, column: str) -> float:
    steps = run.columns["step"]
    return steps.min(initial=np.inf, where=~np.isnan(run.columns.get(column, np.nan)))


def _has_period(run: Run) -> bool:
    """Return whether the workers of `run` take several steps between two averages."""
    periods = run.columns.get("period", np.empty(0))
    gossip_period = run.config.algorithm.options.get("gossip_period", 1)
    return bool((np.isfinite(periods) & (periods > 1)).any()) or gossip_period != 1
