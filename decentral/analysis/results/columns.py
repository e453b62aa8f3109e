"""Titles and properties of the columns of metrics.jsonl.

A report shows every numeric column. A column that is not in TITLES is titled by its name, with the
user's spelling of a metric.
"""

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass

import numpy as np

from decentral.analysis.results.groups import Group, recorded_columns, runs_of
from decentral.analysis.results.runs import BEST
from decentral.core.coordinator.columns import BEFORE_AVERAGE, CONSENSUS, LOSS_PART, ROUNDS
from decentral.errors import UserError
from decentral.records.directions import direction_of
from decentral.records.run_directory import (
    DISTANCE,
    EMA,
    GAP,
    GPU_PEAK,
    GRADIENT_NORM,
    SAMPLES,
    TOKENS,
    TRAIN_LOSS,
)

# These columns describe training. They get charts, but are not compared as results.
MONITORS = {
    GRADIENT_NORM: "gradient norm before clipping",
    SAMPLES: "samples per second",
    f"sim_{SAMPLES}": "samples per simulated second",
    TOKENS: "target tokens per second",
    f"sim_{TOKENS}": "target tokens per simulated second",
    GPU_PEAK: "peak memory of a GPU, GB",
    f"sim_{GPU_PEAK}": "peak memory of the simulator's GPU, GB",
}
TITLES = {
    GAP: "optimality gap",
    DISTANCE: "distance to the optimum",
    "eval_loss": "test loss",
    "eval_accuracy": "test accuracy",
    TRAIN_LOSS: "training loss of the mean model",
    "loss": "workers' loss on their own batches",
    "consensus_distance": "consensus distance",
    "period": "period H",
    "lr": "learning rate",
    "workers": "workers",
    "batch_size": "batch size of a worker",
    **MONITORS,
}


# The titles of a metric on each data set, by the prefix of its column.
SET_TITLES = {"eval": "test {}", "validation": "validation {}", "own": "test {} on own data"}
# Titles for the suffixes of per-worker statistics, such as eval_accuracy_p10.
SUFFIX_TITLES = {
    "workers": "workers' own",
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
    Axis("epoch", "epoch", "epochs", "count"),
    Axis("tokens", "tokens_trained", "tokens", "count"),  # recorded by sites
)
# Settings get a chart only if they change during a run.
SETTINGS = ("period", "lr", "plateaus", "workers", "workers_lost", "workers_waiting", "batch_size")


def is_monitor(column: str) -> bool:
    """Return whether a column is one of MONITORS, or a part of the training loss."""
    return column in MONITORS or column.startswith(LOSS_PART)


def at_record(column: str) -> str:
    """Return the counterpart of a column measured before an average, or else `column` itself.

    The counterpart is measured at the step of the record, wherever that falls in the period.
    """
    return "consensus_distance" if column == CONSENSUS else column.replace(BEFORE_AVERAGE, "")


def title(column: str, groups: Sequence[Group] = ()) -> str:
    """Return the display title of a column of `groups`."""
    if column.startswith(LOSS_PART):
        return f"{column.removeprefix(LOSS_PART)} on the workers' own batches"
    if (counterpart := at_record(column)) != column:
        return f"{title(counterpart, groups)}, before averaging"
    if column in TITLES:
        return TITLES[column]
    if column.startswith((f"{BEST}eval_", f"{BEST}validation_")):
        return f"{title(column.removeprefix(BEST), groups)}, best model"
    if is_ema(column, groups):
        return f"{title(column.removesuffix(EMA), groups)}, EMA"
    data_set, _, name = column.partition("_")
    if data_set not in SET_TITLES or not name:
        return column.replace("_", " ")
    if not is_local_model_metric(column, groups):
        return SET_TITLES[data_set].format(name)
    name, _, suffix = name.rpartition("_")
    metric = SET_TITLES[data_set].format(name)
    is_implied = data_set == "own" and suffix == "workers"
    return metric if is_implied else f"{metric}, {SUFFIX_TITLES[suffix]}"


def is_ema(column: str, groups: Sequence[Group]) -> bool:
    """Return whether a column measures the moving average, and not a user's metric of that name."""
    return any(column in run.ema_columns for run in runs_of(groups))


def without_ema(column: str, groups: Sequence[Group]) -> str:
    """Return the counterpart of a column of the moving average, or else `column` itself."""
    return column.removesuffix(EMA) if is_ema(column, groups) else column


def higher_is_better(column: str, groups: Sequence[Group]) -> bool | None:
    """Return the direction of a column. None if it is unknown, or if the runs disagree on it."""
    if at_record(column) in (GAP, DISTANCE, "consensus_distance", *(axis.column for axis in AXES)):
        return False
    if column.startswith(LOSS_PART):  # as in evaluations, for a part may be an accuracy
        column = f"eval_{column.removeprefix(LOSS_PART)}"
    runs = [run for run in runs_of(groups) if column in run.columns]
    stored = {direction_of(column, run.directions) for run in runs if run.directions} - {None}
    return None if len(stored) > 1 else next(iter(stored), direction_of(column, {}))


def is_local_model_metric(column: str, groups: Sequence[Group] = ()) -> bool:
    """Return whether a column measures the workers' local models rather than the mean model.

    A user's metric may end with `_worst` too. The columns of `groups` tell the two apart.
    """
    metric, _, suffix = at_record(column).rpartition("_")
    if suffix not in SUFFIX_TITLES or is_monitor(column):
        return False
    is_built_in = metric in ("eval_loss", "eval_accuracy", "own_loss", "own_accuracy")
    return suffix == "workers" or is_built_in or f"{metric}_workers" in recorded_columns(groups)


def is_worker_metric(column: str, groups: Sequence[Group] = ()) -> bool:
    """Return whether a column is the training loss, consensus distance or a local-model metric."""
    is_of_training = at_record(column) in ("loss", "consensus_distance")
    return is_of_training or is_local_model_metric(column, groups)


def moment(column: str, groups: Sequence[Group] = ()) -> str:
    """Return a caption phrase for how a metric is measured, such as "after the step's average".

    The phrase is empty for metrics that need no explanation.
    """
    if column == "loss" or column.startswith(LOSS_PART) or column.endswith((SAMPLES, TOKENS)):
        return "over the steps since the last record"
    if column == GRADIENT_NORM:
        return "on the mean gradient for parallel_sgd, else on each worker's"
    if column == CONSENSUS:
        return "just before the latest average"
    if at_record(column) != column:
        return "one step before the latest global average"
    if column == "consensus_distance" or column.startswith("drift_"):
        return "before the step's average"
    return "after the step's average" if is_local_model_metric(column, groups) else ""


def measured(groups: Sequence[Group], asked: Collection[str] = ()) -> list[str]:
    """Return the names of the metrics that the runs recorded, in display order.

    Axes (such as `step`) and settings (such as `lr`) are excluded. MONITORS and optional statistics
    over workers, such as `eval_accuracy_worst`, are included only if they are in `asked`.
    """
    runs = runs_of(groups)
    names = {
        name
        for run in runs
        for name, values in run.columns.items()
        if (name in asked or name not in run.asked) and np.isfinite(values).any()
    }
    names -= {*SETTINGS, "rounds_closed", *(axis.column for axis in AXES)}
    names -= {*filter(is_monitor, names)} - {*asked}
    places = {name: place for place, name in enumerate(TITLES)}

    def place(name: str) -> tuple[bool, float, str]:
        plain = at_record(without_ema(name, groups))
        # The user's own metrics and the validation set follow the built-in test metrics.
        is_held_out = plain.startswith(("eval_", "validation_"))
        default = places["eval_accuracy"] + 0.5 if is_held_out else len(places)
        return is_local_model_metric(name, groups), places.get(plain, default), name.casefold()

    return sorted(sorted(names), key=place)


def monitors(groups: Sequence[Group]) -> list[str]:
    """Return the MONITORS and the parts of the training loss that any run has recorded."""
    columns = [item for run in runs_of(groups) for item in run.columns.items()]
    recorded = {name for name, values in columns if is_monitor(name) and np.isfinite(values).any()}
    return [name for name in MONITORS if name in recorded] + sorted(recorded - {*MONITORS})


def changing(groups: Sequence[Group]) -> list[str]:
    """Return the recorded settings, such as `lr` or `period`, that change during any run."""
    columns = [item for run in runs_of(groups) for item in run.columns.items()]
    changing = {name for name, values in columns if len(np.unique(values[np.isfinite(values)])) > 1}
    return [name for name in SETTINGS if name in changing]


def parse_targets(words: Sequence[str], groups: Sequence[Group]) -> list[tuple[str, float, bool]]:
    """Parse targets such as `eval_loss=0.1` or `eval_f1>=0.9` into (column, value, must rise).

    Raises:
        UserError: If a column or its direction is unknown, or a value is not a finite number.
    """
    targets = []
    known = measured(groups, [word.partition("=")[0].rstrip("<>") for word in words])
    for word in words:
        left, _, number = word.partition("=")
        column = left.rstrip("<>")
        try:
            value = float(number)
        except ValueError:
            value = math.nan
        if column not in known or not math.isfinite(value):
            raise UserError(
                f"must be COLUMN=NUMBER, such as {known[0]}=0.9, with one of the columns"
                f" {', '.join(known)}; got {word!r}",
                "--target",
            )
        higher = higher_is_better(column, groups) if left == column else left.endswith(">")
        if higher is None:
            raise UserError(
                f"the runs do not say which direction of {column} is better; write"
                f" '{column}>={number}' or '{column}<={number}'",
                "--target",
            )
        targets.append((column, value, higher))
    return [*dict.fromkeys(targets)]
