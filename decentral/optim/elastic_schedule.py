"""Shortens a learning-rate schedule whose warm-up is too long for an elastic run with `epochs`.

The schedule of such a run counts the steps of `workers.max`. In version 0.9, it counted the steps
of the workers that started, so a config for that version may assume more steps.
"""

import math
from typing import Any

from decentral.config.epochs import schedules_epochs
from decentral.config.reading import load
from decentral.config.schema import Config
from decentral.messages import warn
from decentral.optim.lr_schedules import length_option, lr_schedule, stretch_options
from decentral.optim.own_schedule import without_own_warmup


def counts_steps_of_maximum(config: Config) -> bool:
    """Return whether the run has a schedule whose steps refer to `workers.max`."""
    is_elastic = config.min_workers is not None and config.min_workers < config.workers
    counts_steps = config.lr_schedule is not None and not schedules_epochs(config)
    return is_elastic and config.epochs is not None and counts_steps


def shortened_options(config: Config) -> dict[str, Any]:
    """Return the schedule options to override so that the warm-up ends before the run does.

    The result is empty unless the warm-up is too long for a run with `workers.max`, but not for a
    run with `workers.min`. The whole schedule is rescaled, so it keeps its shape. Its original
    length is taken from an option such as `T_max`, or else from the run with `workers.min`.

    Raises:
        UserError: If the schedule needs shortening, and has an invalid option.
    """
    if not counts_steps_of_maximum(config):
        return {}
    assert config.lr_schedule is not None
    assert config.min_workers is not None
    name = config.lr_schedule.name
    options = config.lr_schedule.options
    warmup = without_own_warmup(name, options).get("warmup")
    longest_run = math.ceil(config.steps * config.workers / config.min_workers)
    if not isinstance(warmup, int) or not config.steps <= warmup < longest_run:
        return {}
    lr_schedule(name, options, longest_run)  # validates the options
    decay = length_option(name, options)
    original = longest_run if decay is None else warmup + options[decay]
    return stretch_options(name, options, original, config.steps)


def with_fitted_schedule(config: Config) -> Config:
    """Return `config` with its `shortened_options`, and warn if there are any."""
    options = shortened_options(config)
    if not options:
        return config
    listed = ", ".join(f"{name}={value}" for name, value in options.items())
    warn(
        "lr_schedule counts the steps of workers.max, and its warm-up does not end within these"
        f" {config.steps:,} steps. The schedule was shortened to {listed}; use warmup_ratio to"
        " choose the share of the warm-up"
    )
    return load(config, {f"lr_schedule.{name}": value for name, value in options.items()})
