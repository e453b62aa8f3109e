"""Computes a run's learning rates before its first step, to show them and to find mistakes."""

from collections.abc import Iterator
from typing import Any

import numpy as np
import torch

from decentral.config.epochs import schedules_epochs
from decentral.config.schema import Config, ScheduleConfig
from decentral.errors import UserError
from decentral.training.optim.lr_schedules import (
    MakeScheduler,
    Timing,
    check_schedule,
    early_end,
    innermost,
    timing_of,
)
from decentral.training.optim.optimizers import MakeOptimizer
from decentral.training.optim.own_schedule import group_order, without_own_warmup
from decentral.training.optim.plateau import PLATEAU
from decentral.utils.messages import say, warn

MAX_STEPS = 10**6  # torch computes one rate at a time
MAX_LISTED_CHANGES = 5
# The rate has vanished if it stays below a fraction of its peak for more than a share of the run.
VANISHED = ((1e-5, 0.1), (0.02, 0.9))


def preview(
    config: Config, make: MakeScheduler, make_optimizer: MakeOptimizer, resumes: bool = False
) -> None:
    """Describe the schedule of `config` to the user, and warn of likely mistakes.

    Raises:
        UserError: If the schedule cannot work as it is written, unless a stored run `resumes`.
    """
    schedule = config.lr_schedule
    assert schedule is not None
    needs_all_steps = not resumes and config.record.early_stopping_patience is None
    end = early_end(schedule.name, schedule.options, config.steps, config.steps_per_epoch)
    if end is not None:
        say(  # a callback may stop the run before
            f"lr_schedule ends after step {end:,} of {config.steps:,}; any later steps keep its"
            " last rate"
        )
    try:
        rates = np.array(check_schedule(make, make_optimizer, config.steps, MAX_STEPS))
    except UserError as error:
        if needs_all_steps:
            raise
        check_schedule(make, make_optimizer, config.steps)  # refuses a schedule that fails early
        warn(f"the run will fail unless it stops early: {error}")
        return
    options = without_own_warmup(schedule.name, schedule.options)
    timing = timing_of(options, config.steps, config.steps_per_epoch)
    length = timing.length  # the number of intervals for which the schedule is written
    if not schedules_epochs(config):
        length = options.get("stretched_from", length)
    scheduler = innermost(make(make_optimizer([torch.zeros(1)])))
    mistakes = [*_signs_of_epochs(config, scheduler, rates, length)]
    if not resumes:
        _check_new_run(schedule, make, make_optimizer, rates, timing)
        _check_unit(config, scheduler, mistakes)
    say(_description(config, rates, timing.warmup_steps))
    if ":" in schedule.name:
        _describe_groups(make_optimizer([torch.zeros(1)]), config.optimizer.lrs)
    unit = "epochs" if schedules_epochs(config) else "steps (interval=epoch counts epochs)"
    for mistake in (*_missed_milestones(schedule.options, length), *mistakes):
        warn(f"{mistake}; lr_schedule counts {unit}, from the end of any warm-up")


def _check_new_run(
    schedule: ScheduleConfig,
    make: MakeScheduler,
    make_optimizer: MakeOptimizer,
    rates: np.ndarray,
    timing: Timing,
) -> None:
    """Raise UserError for a warm-up at rate 0, an unreachable milestone or a bare `linear`."""
    arguments = schedule.options.keys() & {"start_factor", "end_factor", "total_iters"}
    if schedule.name == "linear" and not arguments:
        raise UserError(
            "linear is torch's LinearLR, which without arguments rises for 5 steps and then stays"
            " constant. For a linear decay, use linear_to_zero; to keep the rise, set"
            " lr_schedule.total_iters=5",
            "lr_schedule",
        )
    if timing.warmup_steps and rates.any():
        make(optimizer := make_optimizer([torch.zeros(1)]))
        if not any(group["lr"] for group in optimizer.param_groups):
            raise UserError(
                "the learning rate would be 0 during the whole warm-up, because the schedule after"
                " it starts at 0; remove warmup or warmup_ratio if the schedule warms up itself",
                "lr_schedule",
            )
    milestones = schedule.options.get("milestones", ())
    if schedule.name == "step" and any(isinstance(each, float) and each % 1 for each in milestones):
        raise UserError(
            f"must be whole numbers of steps or epochs; got {milestones}. Round them",
            "lr_schedule.milestones",
        )


def _describe_groups(optimizer: torch.optim.Optimizer, lrs: list[float]) -> None:
    """List the parameter groups as a user's schedule sees them, if there are several."""
    groups = [optimizer.param_groups[index] for index in group_order(optimizer, lrs)]
    if len(groups) > 1:
        listed = (f"lr {g['lr']:g}, weight_decay {g.get('weight_decay', 0)}" for g in groups)
        say(f"lr_schedule gets the parameter groups in this order: {'; '.join(listed)}")


def _description(config: Config, rates: np.ndarray, warmup: int) -> str:
    """List the rate after the warm-up and at each change, or at a few points of a smooth curve."""
    last = len(rates) - 1
    warmup = min(warmup, last)
    changes = (warmup + 1 + np.flatnonzero(np.diff(rates[warmup:]))).tolist()
    if len(changes) > MAX_LISTED_CHANGES:
        changes = [warmup + int(rates[warmup:].argmax()), (warmup + len(rates)) // 2]
    points = {step: _moment(config, step) for step in sorted({0, warmup, *changes, last})}
    if config.lr_schedule and config.lr_schedule.name == PLATEAU:
        points[last] = "until the first plateau"
    elif len(rates) == config.steps:
        points[last] = "at the end"
    return "learning rate: " + ", ".join(f"{rates[k]:.3g} {when}" for k, when in points.items())


def _moment(config: Config, step: int) -> str:
    """Describe the time at which `step` steps are complete, in epochs if the run has any."""
    if not step:
        return "at the start"
    epoch = config.steps_per_epoch
    return f"after epoch {step / epoch:.4g}" if epoch else f"after step {step:,}"


def _check_unit(config: Config, scheduler: Any, signs: list[str]) -> None:
    """Raise UserError if a run counts epochs, and a schedule without a unit may do so too."""
    assert config.lr_schedule is not None
    if (
        config.epochs is None
        or config.steps_per_epoch == 1
        or "interval" in config.lr_schedule.options
    ):
        return
    counts = [vars(scheduler).get(name, 0) for name in ("step_size", "T_0", "T_max")]
    largest = max(*counts, *vars(scheduler).get("milestones", ()))
    if 0 < largest <= config.epochs:
        signs = [*signs, f"its options would cover only {largest} of {config.steps:,} steps"]
    if signs:
        raise UserError(
            f"is required, because the schedule may be written in epochs. In steps, {signs[0]}."
            " Set it to epoch or step",
            "lr_schedule.interval",
        )


def _missed_milestones(options: dict[str, Any], length: int) -> Iterator[str]:
    """Yield a warning if a schedule does not reach a milestone within `length` intervals."""
    milestones = [options["step_size"]] if "step_size" in options else options.get("milestones", ())
    whole = [each for each in milestones if isinstance(each, int | float) and not each % 1]
    if missed := [each for each in milestones if each not in whole or not 0 <= each < length]:
        yield f"the learning rate never drops at {missed}: milestones must be integers < {length}"


def _signs_of_epochs(
    config: Config, scheduler: Any, rates: np.ndarray, length: int
) -> Iterator[str]:
    """Yield the signs that torch's or the user's `scheduler` was written for a longer unit."""
    if (period := vars(scheduler).get("T_max")) and period < length - 1:
        yield f"the learning rate rises again after T_max={period}"
    for fraction, share in VANISHED:
        tail = int((rates[::-1] >= fraction * rates.max()).argmax())
        if tail > max(1, share * len(rates)):
            yield (
                f"the learning rate stays below {fraction * rates.max():.3g}"
                f" {_moment(config, len(rates) - tail)}, and falls to {rates[-1]:.3g}"
            )
            break
