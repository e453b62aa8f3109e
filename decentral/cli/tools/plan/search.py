"""Find the candidate that reaches a target first, with short runs in the simulator.

This is successive halving on the simulated clock. An arm is a candidate with a learning rate. All
arms run for the same simulated time, the better half for twice as long, and so on until an arm
reaches the target. The fastest arms are then repeated with more seeds.
"""

import math
import tempfile
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import mean, stdev
from typing import Any, NamedTuple

from decentral.analysis.sweeps.job import Job, run_jobs
from decentral.analysis.sweeps.observer import Observer
from decentral.analysis.sweeps.processes import Processes
from decentral.analysis.sweeps.spec import Point
from decentral.cli.tools.plan.candidates import Candidate
from decentral.cli.tools.plan.estimate import Estimate
from decentral.cli.tools.plan.options import PlanOptions
from decentral.config.reading import load, override
from decentral.config.schema import CheckpointConfig
from decentral.core.coordinator.columns import Record
from decentral.errors import RunError, UserError
from decentral.records.progress import Watcher
from decentral.records.run_directory import read_summary
from decentral.utils.messages import say

FIRST_SHARE = 1 / 16  # the first budget lets the fastest candidate run this share of max_steps
MIN_ARMS = 4  # keep at least this many arms until one reaches the target
MAX_FINALISTS = 4  # arms that are repeated with more seeds
MAX_TIME_RATIO = 1.5  # a finalist needs at most this multiple of the best time


class Target(NamedTuple):
    """A test result that the averaged model must reach."""

    metric: str  # "accuracy" or "loss"
    value: float

    @classmethod
    def parse(cls, text: str) -> Target:
        """Parse `accuracy=0.95` or `loss=0.2`, and raise UserError for anything else."""
        metric, _, number = text.partition("=")
        try:
            value = float(number)
        except ValueError:
            value = math.nan
        if metric not in ("accuracy", "loss") or not math.isfinite(value):
            raise UserError(f"must be like accuracy=0.95 or loss=0.2; got {text!r}", "--target")
        return cls(metric, value)

    def shortfall(self, record: Mapping[str, Any]) -> float:
        """Return how far the test metric in `record` falls short of the target value.

        The result is at most 0 if the target is reached, and infinite if the metric is NaN.
        """
        if f"eval_{self.metric}" not in record:
            raise UserError(
                f"the task has no test {self.metric}; use another metric or another task",
                "--target",
            )
        value = record[f"eval_{self.metric}"]
        if value is None:  # a stored record has null in place of NaN
            return math.inf
        shortfall = self.value - value if self.metric == "accuracy" else value - self.value
        return math.inf if math.isnan(shortfall) else shortfall


class Arm(NamedTuple):
    """One run of the search. `step_s` is the simulated duration of a step."""

    candidate: Candidate
    lr: float
    seed: int
    step_s: float


class ArmProgress(NamedTuple):
    """The progress of an arm.

    Attributes:
        shortfall: The distance to the target; None before the first evaluation.
        reached_s: The simulated time at which the arm reached the target, or None.
        over: Whether the arm has reached the target, has diverged or has no steps left.
        steps: The number of steps so far.
    """

    shortfall: float | None = None
    reached_s: float | None = None
    over: bool = False
    steps: int = 0


class Found(NamedTuple):
    """The result of the search for a candidate, at its best learning rate.

    Attributes:
        times_s: For each seed, the simulated time to the target; None if it was not reached.
        steps: The number of steps of the longest run.
        shortfall: The first seed's final distance to the target.
        dropped: Whether the first seed was eliminated before its last step.
    """

    candidate: Candidate
    lr: float
    times_s: tuple[float | None, ...]
    steps: int
    shortfall: float | None
    dropped: bool

    @property
    def reached_s(self) -> list[float]:
        """The times of the seeds that reached the target."""
        return [time_s for time_s in self.times_s if time_s is not None]

    @property
    def time_s(self) -> float | None:
        """The mean time to the target over the seeds; None if any seed did not reach it."""
        return mean(self.reached_s) if len(self.reached_s) == len(self.times_s) else None

    @property
    def spread_s(self) -> float | None:
        """The standard deviation of the time over the seeds, if there are several."""
        return stdev(self.reached_s) if self.time_s is not None and len(self.times_s) > 1 else None

    @property
    def rank(self) -> tuple[float, ...]:
        """A sort key that puts the best result first.

        Results whose seeds all reached the target lead, ordered by more seeds and then by less
        time. The others follow by their number of successful seeds and their distance to the
        target.
        """
        if self.time_s is not None:
            return 0, -len(self.times_s), self.time_s
        return 1, -len(self.reached_s), math.inf if self.shortfall is None else self.shortfall


# Runs arms up to a simulated time.
type Advance[A] = Callable[[Sequence[A], float], list[ArmProgress]]


def race[A: Hashable](
    arms: Sequence[A], advance: Advance[A], budget_s: float
) -> dict[A, ArmProgress]:
    """Run successive halving over `arms` until one reaches the target or all have ended.

    After each round, the better half of the arms, but at least MIN_ARMS, continue with twice the
    time. Arms that have no evaluation yet, because their steps are long, also continue. If all
    continuing arms end without reaching the target, the eliminated arms resume.

    Args:
        arms: The competing training runs, such as a method with a learning rate.
        advance: `advance(arms, budget_s)` trains arms up to a simulated time, and returns their
            progress.
        budget_s: The simulated time of the first round.

    Returns:
        The last progress of each arm.
    """
    latest: dict[A, ArmProgress] = {}
    alive, dropped = list(arms), list[A]()
    while alive:
        latest.update(zip(alive, advance(alive, budget_s), strict=True))
        arrived = sum(latest[arm].reached_s is not None for arm in alive)
        say(f"up to {budget_s:.3g} s simulated: {len(alive)} runs, {arrived} reached the target")
        if arrived:
            break
        running = [arm for arm in alive if not latest[arm].over]
        unevaluated = [arm for arm in running if latest[arm].shortfall is None]
        evaluated = [arm for arm in running if latest[arm].shortfall is not None]
        evaluated.sort(key=lambda arm: latest[arm].shortfall or 0.0)
        keep = max(MIN_ARMS - len(unevaluated), math.ceil(len(evaluated) / 2))
        dropped += evaluated[keep:]
        alive = evaluated[:keep] + unevaluated
        if not alive:
            alive, dropped = dropped, []
        budget_s *= 2
    return latest


@dataclass(frozen=True)
class Search:
    """Trains with candidates until they reach a target.

    Attributes:
        base: The user's config, without algorithm and topology. Runs keep its length, on which a
            learning-rate schedule may depend, and are stopped at `max_steps`.
        target: The test result to reach.
        options: Provides the settings of the search, such as `lr` and `max_steps`.
    """

    base: Mapping[str, Any]
    target: Target
    options: PlanOptions

    @property
    def max_steps(self) -> int:
        """The last step of a run: the end of the training, or an evaluation near --max-steps."""
        limit, every = self.options.max_steps, self.options.every
        steps = self.options.steps or limit
        return steps if steps <= limit else min(steps, max(every, limit - limit % every))

    def fastest(self, estimates: Sequence[Estimate]) -> tuple[list[Found], int]:
        """Train the candidates in the simulator to find which reaches the target first.

        Returns:
            Each trained candidate's result at its best learning rate, the best first, and the total
            number of steps of all runs.
        """
        lrs, seeds, every = self.options.lr, self.options.seeds, self.options.every
        kept = undominated(estimates)
        say(f"{len(kept)} of {len(estimates)} candidates, {len(lrs)} learning rates each")
        arms = [Arm(e.candidate, lr, 0, e.step_s) for e in kept for lr in lrs]
        first_steps = max(FIRST_SHARE * self.max_steps, every)
        first_s = first_steps * min(arm.step_s for arm in arms)
        with self.runs() as advance:
            latest = race(arms, advance, first_s)
            reached = {a: t for a in arms if (t := latest[a].reached_s) is not None}
            if reached:
                best = min(reached.values())
                order = sorted(reached, key=lambda arm: reached[arm])[:MAX_FINALISTS]
                close = [arm for arm in order if reached[arm] <= MAX_TIME_RATIO * best]
                more = [arm._replace(seed=seed) for arm in close for seed in range(1, seeds)]
                say(f"trying the best {len(close)} with {seeds - 1} more seeds")
                latest |= zip(more, advance(more, 2 * MAX_TIME_RATIO * best), strict=True)
        return results(latest)

    @contextmanager
    def runs(self) -> Iterator[Advance[Arm]]:
        """Start a process pool for training runs, and yield a function `advance(arms, budget_s)`.

        The function trains each arm (a candidate, learning rate and seed) up to `budget_s`
        simulated seconds, resuming from the arm's checkpoint. It returns the progress of each arm.
        """
        max_steps, every = self.max_steps, self.options.every
        directories: dict[Arm, Path] = {}
        runner = Processes(self.options.jobs, threads=1)
        with tempfile.TemporaryDirectory() as folder, closing(runner):

            def advance(arms: Sequence[Arm], budget_s: float) -> list[ArmProgress]:
                jobs = []
                for arm in arms:
                    directory = directories.setdefault(arm, Path(folder, str(len(directories))))
                    before = self._progress(directory)
                    until = max_steps
                    affordable = budget_s / arm.step_s + 1e-9
                    if affordable < until:  # stop at an evaluation
                        until = math.floor(affordable / every) * every
                    if not before.over and until > before.steps:
                        stop = StopAtTarget(self.target, until)
                        jobs.append(
                            Job(self._point(arm), directory, stop, resumes=before.steps > 0)
                        )
                run_jobs(runner, jobs, 0, AbortOnFailure())
                return [self._progress(directories[arm]) for arm in arms]

            yield advance

    def _point(self, arm: Arm) -> Point:
        trial = {
            "optimizer.lr": arm.lr,
            "seed": (self.base.get("seed") or 0) + arm.seed,
            "record.every": self.options.every,
            "record.evaluate_every": self.options.every,
            "record.early_stopping_patience": None,
        }
        config = load(config_of(self.base, arm.candidate), trial)
        # The user's values for these keys apply only to the config that the plan writes.
        overrides = {"engine": "sim", "on_not_finite": "continue", "loggers": []}
        config = config.model_copy(update={**overrides, "checkpoint": CheckpointConfig()})
        return Point(config, str(arm.candidate), {"lr": arm.lr}, "")

    def _progress(self, directory: Path) -> ArmProgress:
        """Read the progress of the run in `directory`. Raise RunError if it cannot resume."""
        summary = read_summary(directory)
        if not summary:
            return ArmProgress()
        checkpoint_error = summary.get("checkpoint_error", "")
        has_diverged = checkpoint_error.endswith("not finite")
        if checkpoint_error and not has_diverged:
            raise RunError(f"the search cannot continue: {checkpoint_error}")
        last = summary["final"]
        shortfall = self.target.shortfall(last)
        if shortfall <= 0:
            return ArmProgress(shortfall, last["sim_time_s"], True, last["step"])
        is_over = has_diverged or summary["status"] == "done" or last["step"] >= self.max_steps
        return ArmProgress(shortfall, None, is_over, last["step"])


class AbortOnFailure(Observer):
    """Ends a search when one of its runs fails."""

    def failure(self, point: Point, error: str) -> None:
        raise RunError(f"the run {point.label} has failed: {error}")


class StopAtTarget(Watcher):
    """Stops a run when it reaches `step` or the `target` accuracy or loss."""

    def __init__(self, target: Target, step: int):
        self._target, self._step, self._stops = target, step, False

    def advance(self, step: int, record: Record | None) -> None:
        self._stops = step >= self._step
        if record is not None and f"eval_{self._target.metric}" in record:
            self._stops |= self._target.shortfall(record) <= 0

    def wants_stop(self) -> bool:
        return self._stops


def undominated(estimates: Sequence[Estimate]) -> list[Estimate]:
    """Keep only the Pareto-optimal estimates.

    The criteria are the step time, and the steps before linear speed-up for iid and for non-iid
    data. Estimates for which these steps are unknown are kept.
    """
    costs = {
        i: (e.discounted_step_s, *e.transient_steps)
        for i, e in enumerate(estimates)
        if e.transient_steps is not None
    }

    def beats(one: tuple[float, ...], other: tuple[float, ...]) -> bool:
        return one != other and all(a <= b for a, b in zip(one, other, strict=True))

    beaten = {i for i, cost in costs.items() if any(beats(other, cost) for other in costs.values())}
    return [estimate for i, estimate in enumerate(estimates) if i not in beaten]


def results(latest: Mapping[Arm, ArmProgress]) -> tuple[list[Found], int]:
    """Summarize a search, given the latest progress of each of its training runs.

    The runs of a candidate and learning rate must be in the order of their seeds.

    Returns:
        Each candidate's result at its best learning rate, the best first, and the total number of
        steps of all runs.
    """
    runs: dict[tuple[Candidate, float], list[ArmProgress]] = {}
    for arm, progress in latest.items():
        runs.setdefault((arm.candidate, arm.lr), []).append(progress)
    best: dict[Candidate, Found] = {}
    for (candidate, lr), seeds in runs.items():
        times = tuple(progress.reached_s for progress in seeds)
        steps = max(progress.steps for progress in seeds)
        found = Found(candidate, lr, times, steps, seeds[0].shortfall, dropped=not seeds[0].over)
        best[candidate] = min(best.get(candidate, found), found, key=lambda one: one.rank)
    steps = sum(progress.steps for progress in latest.values())
    return sorted(best.values(), key=lambda one: one.rank), steps


def config_of(base: Mapping[str, Any], candidate: Candidate) -> dict[str, Any]:
    """Return the user's config `base` with the keys that a candidate chooses."""
    return override(base, candidate.config | candidate.network)
