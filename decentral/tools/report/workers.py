"""What a run says of its workers' own models: columns, and the metrics of each worker."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from decentral.records.run_directory import higher_is_better

QUANTILES = {"p10": 0.1, "median": 0.5, "p90": 0.9}  # of the workers have a lower value


def columns(rows: Sequence[Mapping[str, Any]], steps: np.ndarray) -> dict[str, np.ndarray]:
    """For `eval_accuracy` and the like: `eval_accuracy_workers`, the mean over workers, and others
    that end with `worst`, `best`, `spread` (the standard deviation) and QUANTILES. [records], NaN
    where no models were evaluated.

    rows: what `read_workers` gives. steps: of the records.
    """
    made: dict[str, np.ndarray] = {}
    for row in rows:
        for name, values in of_each(row).items():
            ends = [values.min(), values.max()]
            worst, best = ends if higher_is_better(name) else reversed(ends)
            found = {"workers": values.mean(), "worst": worst, "best": best}
            found |= {"spread": values.std()}
            found |= {key: np.quantile(values, share) for key, share in QUANTILES.items()}
            for end, value in found.items():
                column = made.setdefault(f"{name}_{end}", np.full(len(steps), np.nan))
                column[steps == row["step"]] = value
    return made


def of_each(row: Mapping[str, Any]) -> dict[str, np.ndarray]:
    """The metrics of each worker at an evaluation, float64 [workers]; inf if one is not finite."""
    return {
        name: np.array([np.inf if value is None else value for value in values], float)
        for name, values in row.items()
        if name not in ("step", "workers") and values
    }
