"""Says whether higher or lower values of a column are better, for runs and for reports.

A run decides the direction of each of its metrics once, and stores it in format.json.
"""

import re
from collections.abc import Mapping
from typing import TypeAlias

Directions: TypeAlias = Mapping[str, bool]
"""Whether higher values are better, by the name of the metric."""

SCORES = re.compile(r"accuracy|score|(^|_)(f1|auc|auroc|precision|recall)($|_(?!loss|error))")
ERRORS = re.compile(r"(^|_)(loss|error|r?mse|mae|perplexity|[wc]er)($|_)")
ABBREVIATED = re.compile(r"(^|_)(acc\d*|top_?(\d+|k))($|_)")  # accuracies, such as top5
PREFIX = re.compile(r"^(best_)?(eval|validation|own)_")
STATISTIC = re.compile(r"(_before_average)?(_(workers|worst|best|p10|median|p90))?$")


def metric_of(column: str) -> str:
    """Return the name of a column without its data set: `eval_f1` becomes `f1`."""
    return PREFIX.sub("", column)


def direction_of(column: str, directions: Directions) -> bool | None:
    """Return whether higher values of `column` are better, or None if that is unknown.

    The column's name decides only if its metric is not in `directions`.
    """
    for name in column, metric_of(column), STATISTIC.sub("", metric_of(column)):
        if name in directions:
            return directions[name]
    # Names such as `F1 (macro)` are judged only if the plain name says nothing.
    words = re.sub(r"\W+", "_", column.lower())
    for name in column, words:
        if (is_score := SCORES.search(name) is not None) != bool(ERRORS.search(name)):
            return is_score
    return True if ABBREVIATED.search(words) and not re.search("err|loss", words) else None


def is_well_known(name: str) -> bool:
    """Return whether a metric's `name` shows its direction. A "score" may be Brier's, an error."""
    return direction_of(name.lower().replace("score", ""), {}) is not None
