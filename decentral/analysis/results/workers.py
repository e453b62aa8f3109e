"""Compute statistics over the per-worker metrics of a run."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from decentral.records.directions import Directions, direction_of

QUANTILES = {"p10": 0.1, "median": 0.5, "p90": 0.9}  # the fraction of workers with a lower value


@np.errstate(invalid="ignore", over="ignore")  # the values of a diverged run
def columns(
    rows: Sequence[Mapping[str, Any]], steps: np.ndarray, directions: Directions
) -> dict[str, np.ndarray]:
    """Compute statistics over the workers for each per-worker metric of a run.

    For `eval_accuracy`, the columns are `eval_accuracy_SUFFIX` with the suffixes `workers` (the
    mean), `worst`, `best`, `spread` (the standard deviation), `p10`, `median` and `p90`. A metric
    without a direction has no `worst` and no `best`.

    Args:
        rows: One mapping per evaluation, with its `step` and a list of worker values per metric.
        steps: The step of each record, shape [records].
        directions: The directions of the run's metrics.

    Returns:
        Arrays of shape [records] by column name, with NaN at steps without an evaluation.
    """
    result: dict[str, np.ndarray] = {}
    for row in rows:
        for name, values in per_worker_metrics(row).items():
            statistics = {"workers": values.mean()}
            if (higher := direction_of(name, directions)) is not None:
                ends = [values.min(), values.max()]
                statistics["worst"], statistics["best"] = ends if higher else reversed(ends)
            statistics |= {"spread": values.std()}
            statistics |= {key: np.quantile(values, share) for key, share in QUANTILES.items()}
            for suffix, value in statistics.items():
                column = result.setdefault(f"{name}_{suffix}", np.full(len(steps), np.nan))
                column[steps == row["step"]] = value
    return result


def per_worker_metrics(row: Mapping[str, Any]) -> dict[str, np.ndarray]:
    """Return the per-worker metrics of one evaluation as float64 [workers], with inf for null."""
    return {
        name: np.array([np.inf if value is None else value for value in values], float)
        for name, values in row.items()
        if name not in ("step", "workers") and values
    }
