"""Compare the methods of a sweep with training on one machine.

The *worth* of a run is the factor by which one machine must train longer, with a complete
learning-rate schedule, to reach the same final loss. It is interpolated between one-machine runs of
several lengths, and never extrapolated.
"""

import itertools
import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from decentral.analysis.results.groups import Group, runs_of
from decentral.analysis.results.judging import judged
from decentral.analysis.results.ranking import loss_column, rank
from decentral.analysis.results.runs import Run
from decentral.analysis.results.scores import Column
from decentral.analysis.results.statistics import comparable_means
from decentral.records.run_directory import GAP


class Worth(NamedTuple):
    """A speed-up over one machine. Outside the measured range, there is a `bound` such as `> 8`."""

    value: float = math.nan
    bound: str | None = None

    def __str__(self) -> str:
        return f"{self.value:.2f}" if math.isfinite(self.value) else self.bound or "–"


class Worths(NamedTuple):
    """The worths of a report's runs.

    Attributes:
        loss: The loss by which the runs are compared with one machine.
        by_run: The worth of each run's group, by run directory.
        warnings: The reasons why some worths are missing.
    """

    loss: Column
    by_run: dict[Path, Worth]
    warnings: list[str]

    def of(self, group: Group) -> Worth:
        """Return the worth of `group`, which is empty if it has none."""
        return self.by_run.get(group.runs[0].path, Worth())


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


def worths_of(groups: Sequence[Group], all_runs: Sequence[Run]) -> Worths:
    """Compare `groups` with the one-machine runs among `all_runs`, on the seeds that they share."""
    runs = runs_of(groups)
    references = [run for run in all_runs if run.point.length and run.is_picked]
    loss = judged(loss_column(runs), groups, [*runs, *references])
    by_length: dict[tuple[object, float], list[Run]] = defaultdict(list)
    for run in references:
        by_length[(run.sweep, run.point.reference), run.point.length or 0].append(run)
    by_run: dict[Path, Worth] = {}
    warnings = []
    curves: dict[object, dict[float, dict[int, float]]] = defaultdict(dict)
    for (reference, length), seeds in by_length.items():
        if all(_has_learned(run, loss) for run in seeds if run.status in ("done", "failed")):
            if values := _interpolated(loss, seeds):
                curves[reference][length] = values
                by_run |= {run.path: Worth(length) for run in seeds}
        else:
            warnings.append(
                f"{seeds[0].method} has diverged or failed, so no speed-up is based on it"
            )
    for group in groups:
        first = group.runs[0]
        curve = curves[first.sweep, first.point.reference]
        if first.point.length or not curve or not rank([group], [0], loss):
            continue
        own, *means = comparable_means([_interpolated(loss, group.runs), *curve.values()])
        falling: dict[float, float] = {}
        for length, mean in sorted(zip(curve, means, strict=True)):
            if mean < min(falling.values(), default=math.inf):
                falling[length] = mean
        if (value := length_for(own, falling)) is not None:
            worth = Worth(value)
        elif own > min(means):
            worth = Worth(bound=f"< {min(falling):g}")
        elif max(falling) == max(curve):
            worth = Worth(bound=f"> {max(falling):g}")
        else:
            worth = Worth()
            warnings.append(
                f"{group.method} has no speed-up, because one machine stops improving after"
                f" {max(falling):g} times the length, as in overfitting; use a smaller budget or"
                " more data"
            )
        by_run |= {run.path: worth for run in group.runs}
    return Worths(loss, by_run, [*dict.fromkeys(warnings)])


def _has_learned(run: Run, loss: Column) -> bool:
    """Return whether a one-machine run has finished with a lower loss than the untrained model."""
    initial = run.point.initial_loss
    limit = math.inf if initial is None else initial
    return run.finished and not run.diverged and loss.value(run) < limit


def _interpolated(loss: Column, runs: Sequence[Run]) -> dict[int, float]:
    """Return the values to interpolate, by seed. A gap spans decades, so take its logarithm."""
    values = loss.by_seed(runs)
    if loss.name == GAP:
        return {seed: math.log(max(value, 1e-300)) for seed, value in values.items()}
    return values
