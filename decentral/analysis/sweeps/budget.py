"""Fit a run into a budget of simulated seconds or bytes.

A short probe measures what each step costs. For most methods these costs repeat, so the probe gives
the exact number of steps that fit. Otherwise it gives a first estimate, and the whole run is
repeated with a corrected number of steps until it ends within 2% of the budget.

length.py stretches the schedules to these steps. Other step counts, such as `period` and those of
`faults`, stay as they are. The budget excludes the final average of the models.
"""

from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import numpy as np

from decentral.algorithms.selection import choose_algorithm
from decentral.analysis.sweeps.length import length_keys, with_steps
from decentral.config.reading import load
from decentral.config.schema import Config
from decentral.engines.checkpoints.checkpoints import DEFAULT_FOLDER
from decentral.engines.coordinator.run_coordinator import RunCoordinator
from decentral.engines.coordinator.simulated_time import clock_of
from decentral.engines.experiment import Experiment
from decentral.engines.loop.callbacks import Progress
from decentral.engines.preflight import prepare
from decentral.engines.runner import execute, simulator_of
from decentral.errors import RunError, UserError
from decentral.records.budget import Budget, BudgetRecord, write_budget
from decentral.records.progress import Watcher
from decentral.records.run_directory import is_run, read_config, remove
from decentral.utils.generators import forked_generators
from decentral.utils.messages import muted

TOLERANCE = 0.02  # as a fraction of the budget, for runs whose cost is not known in advance
MAX_ATTEMPTS = 6
MIN_PROBE_STEPS = 64
MAX_PROBE_STEPS = 20_000
MIN_PROBE_EXCHANGES = 4
MAX_STEPS = 10**9
ROUNDING = 1e-9  # relative error of a sum of simulated times


class Estimate(NamedTuple):
    """The number of steps that fit into a budget, their exact cost if known, and a step's."""

    steps: int
    cost: float | None
    max_step_cost: float = 0.0


class _OffBudgetError(Exception):
    """Aborts an attempt before its summary is written, so that it never counts as finished."""


def run_within(
    config: Config, budget: Budget, directory: Path, watcher: Watcher, warnings: Sequence[str] = ()
) -> None:
    """Run `config` for as many steps as fit into a `budget` of simulated seconds or bytes.

    The learning-rate schedule is stretched to that number of steps. If the cost of the steps cannot
    be predicted, the run is repeated with a corrected number. Its summary lists `warnings`.
    The first attempt continues from a checkpoint in `directory`.

    Raises:
        UserError: If not even one step fits, or if the steps cost nothing.
        RunError: If no attempt ends within 2% of the budget.
    """
    probe, estimate = probe_steps(config, budget)
    steps = estimate.steps
    costs: dict[int, float] = {}

    def check(progress: Progress) -> None:
        if progress.step == steps or progress.step <= config.record.every:
            record = BudgetRecord(
                budget=budget,
                planned=length_keys(config, config.steps),
                closing_share=_closing_cost(probe, steps, budget) / budget.amount,
            )
            write_budget(directory, record)
        if progress.step == steps:
            cost = costs[steps] = float(progress.metrics[budget.column])
            predicted = estimate.cost if steps == estimate.steps else None
            is_exact = predicted is not None and abs(cost - predicted) <= ROUNDING * cost
            # The rest of the budget may be too small for the next exchange.
            is_full = len(costs) > 1 and 0 <= budget.amount - cost < estimate.max_step_cost
            if not (is_exact or is_full) and abs(cost / budget.amount - 1) > TOLERANCE:
                raise _OffBudgetError(f"{steps} steps cost {cost:.4g} {budget.unit}")

    while steps not in costs and len(costs) < MAX_ATTEMPTS:
        resumes = is_run(directory) and read_config(directory).steps == steps
        if not resumes:
            remove(directory)
        try:
            execute(with_steps(config, steps), directory, watcher, [check], resumes, warnings)
            return
        except _OffBudgetError:
            remove(directory / DEFAULT_FOLDER)  # a resume would accept this attempt
            steps = _next_steps(costs, budget.amount)
    tried = ", ".join(f"{cost:.4g} for {steps} steps" for steps, cost in sorted(costs.items()))
    raise RunError(
        f"the cost of {config.algorithm.name} is not known in advance, and no run ended within"
        f" {TOLERANCE:.0%} of {budget.amount:g} {budget.unit}: {tried}. Use a larger budget, in"
        " which a single exchange or delay matters less"
    )


def probe_steps(config: Config, budget: Budget) -> tuple[Experiment, Estimate]:
    """Simulate a short trial of `config`. Return its experiment, and the steps that fit."""
    probe = prepare(_probe_config(config, ddp_warmup=0))
    costs = _probe_costs(probe, budget)
    largest = float(np.diff(costs, prepend=0.0).max())
    estimate = estimate_steps(costs, budget)._replace(max_step_cost=largest)
    if warmup := choose_algorithm(config).ddp_warmup:
        estimate = _with_warmup(estimate, warmup, config, budget)
    return probe, estimate


def _with_warmup(estimate: Estimate, warmup: float, config: Config, budget: Budget) -> Estimate:
    """Correct the `estimate` of a run without a warm-up for the `warmup` of `ddp_recipe`."""
    costs = _probe_costs(prepare(_probe_config(config, MAX_PROBE_STEPS)), budget)
    warmup_cost = costs[-1] / len(costs)
    later_cost = budget.amount / estimate.steps
    if warmup < 1:
        steps = budget.amount / (warmup * warmup_cost + (1 - warmup) * later_cost)
    elif warmup * warmup_cost < budget.amount:
        steps = warmup + (budget.amount - warmup * warmup_cost) / later_cost
    else:
        steps = budget.amount / warmup_cost
    return Estimate(max(1, int(steps)), None, max(estimate.max_step_cost, warmup_cost))


def estimate_steps(costs: np.ndarray, budget: Budget) -> Estimate:
    """Estimate how many steps fit into `budget`, by extrapolating a short trial run.

    `costs` holds the trial run's cumulative seconds or bytes after each step.

    Returns:
        The number of steps, and their total cost, or None for the cost if it is not predictable.

    Raises:
        UserError: If not even one step fits, or if the steps cost nothing.
    """
    limit = budget.amount * (1 + ROUNDING)
    key = f"compare.budget.{budget.unit}"
    if costs[0] > limit:
        raise UserError(f"must cover one step, which costs {costs[0]:.4g}; got {limit:.4g}", key)
    if costs[-1] > limit:
        steps = int(np.searchsorted(costs, limit, side="right"))
        return Estimate(steps, float(costs[steps - 1]))
    cycle = np.cumsum(_last_cycle(np.diff(costs, prepend=0.0)))
    repeats = len(cycle) < len(costs)
    if (limit - costs[-1]) * len(cycle) >= MAX_STEPS * cycle[-1]:
        raise UserError(
            f"is never used up: {len(costs)} steps of this method cost {costs[-1]:g}; remove the"
            " method, or use another kind of budget",
            key,
        )
    cycles, rest = divmod(limit - costs[-1], cycle[-1])
    further = int(np.searchsorted(cycle, rest, side="right"))
    cost = costs[-1] + cycles * cycle[-1] + (cycle[further - 1] if further else 0.0)
    steps = len(costs) + int(cycles) * len(cycle) + further
    return Estimate(steps, float(cost) if repeats else None)


def _probe_config(config: Config, ddp_warmup: int) -> Config:
    """Return a copy of `config` for a trial run that records the cost of every step.

    `ddp_warmup` replaces the warm-up of `ddp_recipe`, if the run has that option.
    """
    changes = {"record": {"every": 1}, "diagnostics": None, "checkpoint": None, "loggers": None}
    if config.algorithm.options.get("ddp_recipe"):
        changes["algorithm.ddp_warmup"] = ddp_warmup
    return load(with_steps(config, MAX_PROBE_STEPS), changes)


def _probe_costs(experiment: Experiment, budget: Budget) -> np.ndarray:
    """Simulate a short trial run, and return its cumulative seconds or bytes after each step.

    The run stops when it exceeds `budget`, or when it has covered several communication rounds.
    """
    config = experiment.config
    min_exchanges = MIN_PROBE_EXCHANGES if config.workers > 1 else 0
    min_steps = max(MIN_PROBE_STEPS, min_exchanges * (experiment.algorithm.schedule.period or 0))
    if budget.seconds is not None and (config.network.jitter or config.network.stragglers):
        min_steps = MAX_PROBE_STEPS  # times never repeat, but the run will draw the same ones
    costs = []
    sent: set[float | None] = {0}
    with muted(), forked_generators(config.sim.device), closing(simulator_of(experiment)) as engine:
        for record in RunCoordinator(experiment, engine).records():
            assert record is not None, "the probe records every step"
            costs.append(record[budget.column])
            sent.add(record["bytes_sent"])
            is_long_enough = len(costs) >= min_steps and len(sent) > min_exchanges
            if is_long_enough or costs[-1] > budget.amount * (1 + ROUNDING):
                break
    return np.array(costs, dtype=float)


def _last_cycle(costs: np.ndarray) -> np.ndarray:
    """Return the shortest repeating cycle of per-step costs, or all costs if they do not repeat.

    The first quarter of the steps is ignored, because it may contain a warm-up phase.
    """
    settled = costs[len(costs) // 4 :]
    for length in range(1, len(settled) // 2 + 1):
        if np.allclose(settled[length:], settled[:-length], rtol=1e-6, atol=0):
            return costs[-length:]
    return costs


def _next_steps(costs: dict[int, float], amount: float) -> int:
    """Estimate the number of steps whose total cost is `amount`, by linear interpolation.

    `costs` maps the number of steps of each earlier attempt to its total cost.
    """
    below = max([(0, 0.0), *(item for item in costs.items() if item[1] < amount)])
    above = min((item for item in costs.items() if item[1] > amount), default=None)
    if above is None:  # extend the line through the two longest attempts
        below, above = [(0, 0.0), *sorted(costs.items())][-2:]
    if above[1] <= below[1]:
        return 2 * above[0]
    share = (amount - below[1]) / (above[1] - below[1])
    return max(1, round(below[0] + share * (above[0] - below[0])))


def _closing_cost(experiment: Experiment, steps: int, budget: Budget) -> float:
    """Return the seconds or bytes that one more global average would cost after `steps` steps.

    The unit is that of `budget`. The cost is 0 if all workers already have the same model.
    """
    algorithm = experiment.algorithm
    workers = experiment.config.workers
    # A stateful schedule changes its period, so the step of its last average is unknown.
    period = None if algorithm.schedule.state else algorithm.schedule.period
    if algorithm.rule.averages_gradients or (
        period and steps % period == 0 and not algorithm.overlap
    ):
        return 0.0
    if budget.seconds is None:
        return 2.0 * (workers - 1) * experiment.message_size
    return clock_of(experiment, np.zeros(workers)).all_reduce_s(experiment.message_size)
