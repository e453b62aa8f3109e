"""The columns of metrics.jsonl: their titles, and whether higher is better.

A report shows every numeric column. Those in TITLES have a better title than their name.
"""

import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

import numpy as np

from decentral.errors import UserError
from decentral.records.run_directory import DISTANCE, GAP, ROUNDS, TRAIN_LOSS
from decentral.tools.report.groups import Group
from decentral.tools.report.runs import Run

TITLES = {
    GAP: "optimality gap",
    DISTANCE: "distance to the optimum",
    TRAIN_LOSS: "training loss of the mean model",
    "loss": "workers' loss on their own batches",
    "eval_loss": "test loss",
    "eval_accuracy": "test accuracy",
    "eval_accuracy_workers": "test accuracy, workers' own",
    "own_accuracy": "test accuracy on own data",
    "own_accuracy_workers": "test accuracy on own data",
    "eval_loss_workers": "test loss, workers' own",
    "own_loss": "test loss on own data",
    "own_loss_workers": "test loss on own data",
    "consensus_distance": "consensus distance",
    "period": "period H",
    "lr": "learning rate",
    "workers": "workers",
    "batch_size": "batch size of a worker",
}


# Of columns such as eval_accuracy_p10.
ENDS = {
    "worst": "worst worker",
    "best": "best worker",
    "spread": "spread over workers",
    "p10": "10% of the workers have less",
    "median": "median worker",
    "p90": "10% of the workers have more",
}


@dataclass(frozen=True)
class Axis:
    """A horizontal axis of the figures."""

    name: str
    column: str
    title: str
    unit: str


AXES = (
    Axis("step", "step", "steps", "count"),
    Axis("bytes", "bytes_sent", "bytes sent", "bytes"),
    Axis("time", "sim_time_s", "simulated time", "seconds"),
    Axis("wall", "time_s", "wall-clock time", "seconds"),
    Axis("rounds", ROUNDS, "rounds", "count"),
    Axis("tokens", "tokens_trained", "tokens", "count"),  # of sites
)
# These have a figure if they change during a run.
SETTINGS = ("period", "lr", "workers", "workers_lost", "workers_waiting", "batch_size")


def title(column: str) -> str:
    if column in TITLES:
        return TITLES[column]
    of, _, end = column.rpartition("_")
    if end in ENDS and f"{of}_workers" in TITLES:
        return f"{TITLES.get(of, TITLES[f'{of}_workers'])}, {ENDS[end]}"
    return column.replace("_", " ")


def is_of_own_models(column: str) -> bool:
    """Whether a column is about the workers' own models, and not about their mean."""
    of, _, end = column.rpartition("_")
    return end == "workers" or (end in ENDS and f"{of}_workers" in TITLES)


def is_of_workers(column: str) -> bool:
    """Whether a column is about the workers, and neither about the mean model nor about costs."""
    return column in ("loss", "consensus_distance") or is_of_own_models(column)


def moment(column: str) -> str:
    """When a column of a run is measured, relative to the averaging of its step; or nothing."""
    if column == "loss":
        return "over the steps since the last record"
    if column == "consensus_distance" or column.startswith("drift_"):
        return "before the step's average"
    return "after the step's average" if is_of_own_models(column) else ""


def quantity(column: str) -> str:
    """What a column measures. Charts of the same quantity have the same range."""
    if "accuracy" in column:  # the worst worker would squeeze the mean model's curves into a line
        return column
    if "loss" in column and (column in TITLES or is_of_own_models(column)):
        return "loss"
    return column


def warn_of_own_models(
    groups: Sequence[Group], shown: Collection[str], notify: Callable[[str], None]
) -> None:
    """Say if workers' own models are evaluated just after an average of all workers, when they are
    the same. shown: the columns that the user has asked for."""
    if not any(map(is_of_own_models, shown)):
        return
    always, sometimes = [], []
    for group in groups:
        evaluations = [found for run in group.runs for found in _just_averaged(run)]
        if any(evaluations):
            (always if all(evaluations) else sometimes).append(group.label)
    if always:
        notify(
            f"{', '.join(always)}: each evaluation comes just after an average of all workers, so"
            " the worst worker is as good as the mean model. To see the workers before this"
            " average, end the run one step earlier"
        )
    if sometimes:
        notify(
            f"{', '.join(sometimes)}: some evaluations come just after an average of all workers,"
            " when all have the same model, and some do not. So their curves jump"
        )


def _just_averaged(run: Run) -> list[bool]:
    """For each evaluation, whether it follows a global average. Empty unless the run has one period
    of several steps."""
    periods = {*run.columns.get("period", run.columns["step"] * math.nan)[run.columns["step"] > 0]}
    period = periods.pop() if len(periods) == 1 else math.nan
    own = [values for name, values in run.columns.items() if is_of_own_models(name)]
    if not (own and 1 < period < math.inf):
        return []
    steps = run.columns["step"][~np.isnan(own[0])]
    return (steps[steps > 0] % period == 0).tolist()


def measured(groups: Sequence[Group], asked: Collection[str] = ()) -> list[str]:
    """The columns that are results, those in TITLES first, then the others by name.

    asked: by the user, who can also see the columns in `Run.asked`.
    """
    runs = [run for group in groups for run in group.runs]
    columns = [item for run in runs for item in run.columns.items()]
    names = {name for name, values in columns if np.isfinite(values).any()}
    names -= {*SETTINGS, "rounds_closed", *(axis.column for axis in AXES)}
    names -= {name for run in runs for name in run.asked} - {*asked}
    return [name for name in TITLES if name in names] + sorted(names - TITLES.keys())


def changing(groups: Sequence[Group]) -> list[str]:
    """The SETTINGS that change during some run."""
    columns = [item for group in groups for run in group.runs for item in run.columns.items()]
    changing = {name for name, values in columns if len(np.unique(values[np.isfinite(values)])) > 1}
    return [name for name in SETTINGS if name in changing]


def parse_targets(words: Sequence[str], groups: Sequence[Group]) -> list[tuple[str, float]]:
    """`["eval_loss=0.1"]` to `[("eval_loss", 0.1)]`. Raises UserError for other columns."""
    targets, known = [], measured(groups, [word.partition("=")[0] for word in words])
    for word in words:
        column, _, number = word.partition("=")
        try:
            value = float(number)
        except ValueError:
            value = math.nan
        targets.append((column, value))
        if column not in known or not math.isfinite(value):
            raise UserError(
                f"must be COLUMN=NUMBER, such as {known[0]}=0.9, with one of the columns"
                f" {', '.join(known)}; got {word!r}",
                "--target",
            )
    return [*dict.fromkeys(targets)]
