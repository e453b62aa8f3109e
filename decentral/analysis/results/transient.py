"""The transient stage of a method: the steps until it is as close to the optimum as Parallel SGD.

The term is that of Chen et al. 2021 (arXiv 2105.09080). Here, the squared distance of the averaged
model to the optimum is averaged over seeds and over windows of steps. The stage ends with the last
window in which that distance exceeds FACTOR times the distance of Parallel SGD.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from decentral.analysis.results.conditions import Contest
from decentral.analysis.results.curves import Chart, Curve
from decentral.analysis.results.groups import Group, differing
from decentral.analysis.results.ranking import rounding_error
from decentral.analysis.results.runs import ROUNDING, Run
from decentral.analysis.results.statistics import LEVEL
from decentral.records.run_directory import DISTANCE

FACTOR = 1.05
MAX_WINDOWS = 20
MIN_WINDOWS = 4
NAME = "transient_stage"  # in table.csv and figures/
UNRESOLVED = "unresolved"


@dataclass(frozen=True)
class Stage:
    """The length of a transient stage in steps. Infinity means that it outlasts the runs.

    Attributes:
        steps: The estimate.
        low: The lower end of its 95% interval.
        high: The upper end of that interval.
        ends: The last step of each window, [windows].
        ratios: The squared distance divided by that of Parallel SGD, [windows].
        errors: The standard errors of `ratios`, or zeros for a single seed.
        seeds: The number of seeds that both methods have.
    """

    steps: float
    low: float
    high: float
    ends: np.ndarray
    ratios: np.ndarray
    errors: np.ndarray
    seeds: int

    @property
    def is_resolved(self) -> bool:
        """Whether the seeds show that the stage ends within the runs, or that it does not."""
        return math.isinf(self.low) or math.isfinite(self.high)

    def __str__(self) -> str:
        if not self.is_resolved:
            return f"{UNRESOLVED}, ≥ {self.low:.0f}" if self.low else UNRESOLVED
        if math.isinf(self.low):
            return f"> {self.ends[-1]:.0f}"
        return f"{self.steps:.0f} [{self.low:.0f}, {self.high:.0f}]"


def last_step_behind(is_behind: np.ndarray, ends: np.ndarray) -> np.ndarray:
    """Return the end of the last window that `is_behind` [..., windows] marks, as float [...].

    The result is 0 if no window is marked, and infinity if the final one is.
    """
    return np.where(is_behind[..., -1], np.inf, (is_behind * ends).max(axis=-1))


def estimate(
    distances: np.ndarray,
    parallel: np.ndarray,
    ends: np.ndarray,
    is_equal: np.ndarray | bool = False,
) -> Stage:
    """Estimate a transient stage from the squared distances of a method and of Parallel SGD.

    Each window has a paired t-test. The interval begins with the last window that is significantly
    behind, and ends with the last window that may be behind.

    Args:
        distances: The method's squared distances, [seeds, windows].
        parallel: Those of Parallel SGD with the same seeds. They must be positive.
        ends: The last step of each window, [windows].
        is_equal: The windows in which all seeds equal Parallel SGD up to rounding, [windows]. They
            are not behind, however much the seeds differ from each other.
    """
    from scipy import stats  # importing it takes more than a second

    seeds, base = len(distances), parallel.mean(axis=0)
    ratios, excess = distances.mean(axis=0) / base, distances - FACTOR * parallel
    margin, errors = math.inf, np.zeros(len(ends))
    if seeds > 1:
        margin = stats.t.ppf(1 - LEVEL / 2, seeds - 1) * stats.sem(excess)
        errors = stats.sem(distances - ratios * parallel) / base
    steps, low, high = (
        float(last_step_behind((excess.mean(axis=0) > limit) & np.logical_not(is_equal), ends))
        for limit in (0, margin, -margin)
    )
    return Stage(steps, low, high, ends, ratios, errors, seeds)


def stages(groups: Sequence[Group], contests: Sequence[Contest]) -> dict[int, Stage]:
    """Estimate the transient stages, by the index of the group.

    Each group is compared with the most similar group that runs exact Parallel SGD under the same
    conditions. Runs with a budget have no stage, because their schedules differ.
    """

    def problem(group: Group) -> dict[str, object]:
        return {k: v for k, v in group.config.items() if k.partition(".")[0] in ("task", "workers")}

    def is_parallel(group: Group) -> bool:
        algorithm = group.runs[0].config.algorithm
        return algorithm.name == "parallel_sgd" and not any(algorithm.options.values())

    found = {}
    rivals = {row: [groups[other] for other in rows] for _, rows in contests for row in rows}
    for row, group in enumerate(groups):
        references = filter(is_parallel, rivals[row])
        candidates = [other for other in references if problem(other) == problem(group)]
        if candidates and not is_parallel(group) and group.runs[0].budget is None:
            closest = min(
                candidates,
                key=lambda other: (len(differing([group.config, other.config])), other.label),
            )
            if stage := _stage_of(group, closest):
                found[row] = stage
    return found


def _stage_of(group: Group, parallel: Group) -> Stage | None:
    """Estimate the transient stage of `group` from the seeds that it shares with `parallel`.

    Return None if a run has diverged, or if they have too few common evaluations of the distance.
    """
    others = {run.config.seed: run for run in parallel.finished}
    pairs = [(run, others[run.config.seed]) for run in group.finished if run.config.seed in others]
    if any(run.diverged for pair in pairs for run in pair):
        return None
    recorded = [(_distances(run), _distances(other)) for run, other in pairs]
    steps = _shared_steps([own.keys() & base.keys() for own, base in recorded])
    if not steps:
        return None
    usable = [pair for pair in recorded if all(each.keys() >= {*steps} for each in pair)]
    distances = np.array([[[each[step] for step in steps] for each in pair] for pair in usable])
    # With exact gradients, methods converge until only rounding errors differ.
    squared = distances.clip(min=ROUNDING[group.runs[0].config.dtype]) ** 2  # [seeds, 2, steps]
    windows = np.array_split(np.arange(len(steps)), min(len(steps), MAX_WINDOWS))
    means = np.stack([squared[..., window].mean(axis=-1) for window in windows], axis=-1)
    own, base = means[:, 0], means[:, 1]
    errors = [rounding_error(DISTANCE, size, (group, parallel)) for size in np.sqrt(base.max(0))]
    is_equal = np.abs(np.sqrt(own) - np.sqrt(base)).max(axis=0) <= np.array(errors)
    return estimate(own, base, np.array([steps[window[-1]] for window in windows]), is_equal)


def _distances(run: Run) -> dict[float, float]:
    """Return the run's finite distances to the optimum after step 0, by step."""
    records = zip(run.columns["step"], run.columns.get(DISTANCE, ()), strict=False)
    return {step: distance for step, distance in records if step > 0 and math.isfinite(distance)}


def _shared_steps(by_seed: Sequence[set[float]]) -> list[float]:
    """Return at least MIN_WINDOWS steps at which most seeds were evaluated, or [] if none was."""
    usable = [steps for steps in by_seed if len(steps) >= MIN_WINDOWS]
    if not usable:
        return []
    if len(common := set.intersection(*usable)) >= MIN_WINDOWS:
        return sorted(common)
    return sorted(max(usable, key=lambda steps: sum(steps <= other for other in usable)))


def charts(found: Mapping[int, Stage], groups: Sequence[Group]) -> list[Chart]:
    """Return the chart of the ratios from which the stages are read, or [] if there are none."""
    curves = []
    for row, stage in found.items():
        x = {"step": stage.ends}
        if steps_per_epoch := groups[row].runs[0].config.steps_per_epoch:
            x["epoch"] = stage.ends / steps_per_epoch
        band = stage.ratios - stage.errors, stage.ratios + stage.errors
        has_end = stage.is_resolved and 0 < stage.steps < math.inf
        mark = stage.ends.tolist().index(stage.steps) if has_end else None
        curves.append(Curve(row, x, stage.ratios, *band, mark=mark))
    title = "squared distance to the optimum, relative to Parallel SGD"
    moment = "± standard error; a dot marks the end of the transient stage"
    return [Chart(NAME, title, True, False, curves, moment)] if curves else []


def explanation(shown: Sequence[Stage]) -> str:
    """Return the sentences that explain the `shown` stages below a table."""
    text = (
        "Transient stage: the steps until the squared distance to the optimum stays within"
        f" {FACTOR - 1:.0%} of Parallel SGD's, with its 95% interval, at a resolution of"
        f" {max(stage.ends[0] for stage in shown):.0f} steps."
    )
    if not all(stage.is_resolved for stage in shown):
        text += (
            " Unresolved: these seeds cannot show whether the stage has ended; add seeds or"
            " evaluations."
        )
    return text
