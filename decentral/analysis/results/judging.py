"""Decides by which model a run is judged, and which column measures that model.

A run is judged by the model that it would hand to the user: its best model if it keeps one, or else
its last model. The moving average replaces the last model if the runs differ in `ema`. Picks,
verdicts, ties, finalists and worth all get their columns from `judged`.
"""

from collections.abc import Sequence

from decentral.analysis.results.groups import Group
from decentral.analysis.results.runs import BEST, Run, sweeps_of
from decentral.analysis.results.scores import Column, final_column
from decentral.records.run_directory import EMA

JUDGED = "judged_"  # the prefix of a column that measures different kinds of model


def judged(metric: str, groups: Sequence[Group], runs: Sequence[Run]) -> Column:
    """Build the column with `metric`, such as `eval_loss`, of the model that each run is judged by.

    Args:
        metric: The name of the column for the last model.
        groups: The groups whose records give the title and the direction.
        runs: All runs that are compared.
    """
    compares_ema = _compares_ema(runs)
    all_have_ema = all(run.config.ema is not None for run in runs)

    def name_for(run: Run) -> str:
        best_ema = BEST + metric + EMA
        if best_ema in run.ema_columns:
            return best_ema
        has_best_ema = any(name.startswith(BEST) for name in run.ema_columns)
        uses_ema = (compares_ema or has_best_ema) and metric + EMA in run.ema_columns
        # A best model that is not the moving average is the same for every decay.
        if BEST + metric in run.columns and not (uses_ema and all_have_ema):
            return BEST + metric
        return metric + EMA if uses_ema else metric

    names = {name_for(run) for run in runs if run.finished and not run.diverged}
    if len(names) <= 1:
        return final_column(next(iter(names), metric), groups)
    plain = final_column(metric, groups)
    return Column(
        JUDGED + metric,
        f"{plain.title} of the judged model",
        lambda run: run.final(name_for(run)),
        higher=plain.higher,
    )


def measures_ema(column: Column, runs: Sequence[Run]) -> bool:
    """Return whether a `judged` column measures the moving average in any of the `runs`."""
    if column.name.startswith(JUDGED):
        return any(run.ema_columns for run in runs)
    return any(column.name in run.ema_columns for run in runs)


def recorded_name(column: Column) -> str:
    """Return the name of the recorded curve that belongs to a `judged` column."""
    return column.name.removeprefix(JUDGED).removeprefix(BEST)


def _compares_ema(runs: Sequence[Run]) -> bool:
    """Return whether `runs` differ in `ema`, or did so before their sweep picked its value."""
    if len({str(run.config.ema) for run in runs}) > 1:
        return True
    return any(
        key.partition(".")[0] == "ema" and len(values) > 1
        for sweep in sweeps_of(runs)
        for key, values in sweep.compare.grid.items()
    )
