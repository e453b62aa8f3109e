"""Says whether higher or lower values of a column are better, for runs and for reports.

A run decides the direction of each of its metrics once, and stores it in format.json.
"""

import re
from collections.abc import Mapping

type Directions = Mapping[str, bool]
"""Whether higher values are better, by the name of the metric."""

BUILT_IN: Directions = {
    "loss": False,
    "accuracy": True,
    "train_loss_of_mean": False,
    "train_loss_of_mean_ema": False,
}
PREFIX = re.compile(r"^(best_)?(eval|validation|own)_")
STATISTIC = re.compile(r"(_before_average)?(_(workers|worst|best|p10|median|p90))?$")


def metric_of(column: str) -> str:
    """Return the name of a column without its data set: `eval_f1` becomes `f1`."""
    return PREFIX.sub("", column)


def direction_of(column: str, directions: Directions) -> bool | None:
    """Return whether higher values of `column` are better, or None if that is unknown."""
    known = {**BUILT_IN, **directions}
    for name in column, metric_of(column), STATISTIC.sub("", metric_of(column)):
        if name in known:
            return known[name]
    return None
