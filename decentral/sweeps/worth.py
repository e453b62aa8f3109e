"""Compare the methods of a sweep with training on one machine.

The *worth* of a run is the factor by which one machine must train longer, with a complete
learning-rate schedule, to reach the same final loss. It is interpolated between one-machine runs of
several lengths, and never extrapolated.
"""

import itertools
import math
from collections.abc import Callable, Mapping, Sequence

import numpy as np
import pandas as pd

from decentral.records.run_directory import GAP, TRAIN_LOSS
from decentral.results.sweep_config import VALIDATION, CompareConfig
from decentral.sweeps.spec import Point


def length_for(loss: float, losses: Mapping[float, float]) -> float | None:
    """Interpolate the training length at which the final loss equals `loss`.

    `losses` maps training lengths to final losses. The interpolation is linear in log(length),
    between the first length that reaches `loss` and the length before it.

    Returns:
        The length, or None if no length reaches `loss` or the shortest already has a lower loss.
    """
    points = sorted(losses.items())
    if points and points[0][1] <= loss:
        return points[0][0] if points[0][1] == loss else None
    for (short, high), (long, low) in itertools.pairwise(points):
        if low <= loss:
            return short * (long / short) ** ((high - loss) / (high - low))
    return None


def loss_column(compare: CompareConfig, table: pd.DataFrame) -> str:
    """Return the name of the loss column in `table` for comparing runs with one machine."""
    if compare.pick is not None and not compare.pick.by.startswith(VALIDATION):
        return compare.pick.by
    held_out = ("eval_loss", "validation_loss")
    return next((name for name in (*held_out, GAP, TRAIN_LOSS) if name in table), "loss")


def add_worth(
    table: pd.DataFrame,
    points: Sequence[Point],
    is_best: Sequence[bool],
    column: str,
    initial_loss: Callable[[Point], float] = lambda point: math.inf,
) -> list[str]:
    """Add each run's speed-up over one machine (its "worth") to the sweep's table, in place.

    The worth is how many times as long one machine must train to reach the run's loss, averaged
    over seeds. If that loss is outside the range of the one-machine losses, the column `worth` is
    empty and `worth_bound` is a text such as `> 8`. The column `length` holds the relative training
    length of the one-machine runs.

    Args:
        table: A row for each run.
        points: The runs of the sweep.
        is_best: For each run, whether it has the best tuned values. Other runs get no worth.
        column: The column with the final loss. The new column `worth_by` records its name.
        initial_loss: Returns a run's loss before training. A run that ends above it has diverged.

    Returns:
        Warnings about one-machine runs that cannot serve as a reference.
    """
    losses = np.array(table.reindex(columns=[column])[column].where(table.status == "done"), float)
    if column == GAP:  # the gap falls by orders of magnitude, so interpolate its logarithm
        losses = np.log(losses.clip(min=1e-300))
    rows_of: dict[str, list[int]] = {}
    for row, point in enumerate(points):
        if is_best[row]:
            rows_of.setdefault(point.setting, []).append(row)
    groups = [(points[rows[0]], rows, float(losses[rows].mean())) for rows in rows_of.values()]
    warnings: dict[str, None] = {}
    table["length"] = [point.length for point in points]
    table["worth"] = math.nan
    table["worth_bound"] = None
    table["worth_by"] = column
    curves: dict[str, dict[float, float]] = {point.reference: {} for point in points}
    references = [group for group in groups if group[0].length is not None]
    worse = set()  # the references whose longest run is not their best
    for point, rows, loss in sorted(references, key=lambda group: group[0].length or 0):
        curve = curves[point.reference]
        if not (math.isfinite(loss) and table[column].iloc[rows].max() < initial_loss(point)):
            warnings[f"{point.method} has diverged or failed, so no worth is based on it"] = None
            continue
        table.loc[rows, "worth"] = point.length
        if loss < min(curve.values(), default=math.inf):
            curve[point.length or 0] = loss
            worse.discard(point.reference)
        else:
            worse.add(point.reference)
    for point, rows, loss in groups:
        curve = curves[point.reference]
        if point.length is not None or not curve or not math.isfinite(loss):
            continue
        if (worth := length_for(loss, curve)) is not None:
            table.loc[rows, "worth"] = worth
        elif loss > min(curve.values()):
            table.loc[rows, "worth_bound"] = f"< {min(curve):g}"
        elif point.reference not in worse:
            table.loc[rows, "worth_bound"] = f"> {max(curve):g}"
        else:
            warnings[
                f"{point.method} has no worth, because one machine gets worse after {max(curve):g}"
                " times the length, as in overfitting; use a smaller budget or more data"
            ] = None
    return [*warnings]
