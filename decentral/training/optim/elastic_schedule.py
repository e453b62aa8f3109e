"""Shortens a learning-rate schedule whose warm-up is too long for an elastic run with `epochs`.

Such a run takes fewer steps if more workers begin it. A config that works on a small cluster should
not be refused on a larger one.
"""

import math
from typing import Any

from decentral.config.epochs import schedules_epochs
from decentral.config.reading import load
from decentral.config.schema import Config
from decentral.training.optim.lr_schedules import length_option, lr_schedule, stretch_options
from decentral.training.optim.own_schedule import without_own_warmup
from decentral.utils.messages import warn


def shortened_options(config: Config, workers: int) -> dict[str, Any]:
    """Return the schedule options to override so that the warm-up ends before the run does.

    The result is empty unless the warm-up is too long for a run that begins with `workers`, but not
    for a run with `workers.min`. The whole schedule is rescaled, so it keeps its shape. Its
    original length is taken from an option such as `T_max`, or else from the longest run.

    Raises:
        UserError: If the schedule needs shortening, and has an invalid option.
    """
    if config.min_workers is None or config.epochs is None:
        return {}
    if config.lr_schedule is None or schedules_epochs(config):
        return {}
    name = config.lr_schedule.name
    options = config.lr_schedule.options
    warmup = without_own_warmup(name, options).get("warmup")
    longest_run = math.ceil(config.steps * workers / config.min_workers)
    if not isinstance(warmup, int) or not config.steps <= warmup < longest_run:
        return {}
    lr_schedule(name, options, longest_run)  # validates the options
    decay = length_option(name, options)
    original = longest_run if decay is None else warmup + options[decay]
    return stretch_options(name, options, original, config.steps)


def with_fitted_schedule(config: Config, workers: int) -> Config:
    """Return `config` with its `shortened_options`, and warn if there are any."""
    options = shortened_options(config, workers)
    if not options:
        return config
    listed = ", ".join(f"{name}={value}" for name, value in options.items())
    warn(
        f"the warm-up of lr_schedule does not end within the {config.steps:,} steps that {workers}"
        f" workers take. The schedule was shortened to {listed}; use warmup_ratio to choose the"
        " share of the warm-up"
    )
    return load(config, {f"lr_schedule.{name}": value for name, value in options.items()})
