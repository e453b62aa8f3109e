"""Converts the keys that count epochs to steps, once `steps_per_epoch` is known."""

import math
from typing import Any

from decentral.config.schema import Config
from decentral.config.types import EPOCH, OneEpoch
from decentral.errors import UserError

INTERVALS = ("record", "evaluate_every"), ("checkpoint", "every")  # the keys that may be `epoch`


def lacks_epoch(config: Config) -> bool:
    """Return whether `config` counts epochs whose length only the task's data can tell."""
    every = config.record.evaluate_every, config.checkpoint.every, period_of(config)
    counts_epochs = config.epochs is not None or EPOCH in every or schedules_epochs(config)
    return config.steps_per_epoch is None and counts_epochs


def period_of(config: Config) -> Any:
    """Return `algorithm.period`, which is EPOCH until the length of an epoch is known."""
    return config.algorithm.options.get("period", None if config.local_epochs is None else EPOCH)


def schedules_epochs(config: Config) -> bool:
    """Return whether the options of the learning-rate schedule count epochs instead of steps."""
    return config.lr_schedule is not None and config.lr_schedule.options.get("interval") == EPOCH


def schedule_length(config: Config) -> int:
    """Return the length of the run in the unit of its schedule. A partial epoch counts as one."""
    unit = config.steps_per_epoch if schedules_epochs(config) else 1
    assert unit is not None, "`with_samples` comes first"
    return -(-config.steps // unit)


def steps_for_samples(config: Config, samples: int, workers: int | None = None) -> int | None:
    """Return the steps in which `workers` (default: all) take `samples`, or None if that varies."""
    if not samples or config.norm_test or config.has_rounds or config.pace != "equal":
        return None
    return _steps_of_all(config, samples, workers)


def _steps_of_all(config: Config, samples: int, workers: int | None) -> int:
    if config.task.sampling == "full":
        return 1
    return -(-samples // ((workers or config.workers) * config.samples_per_step))


def with_samples(config: Config, samples: int, workers: int | None = None) -> Config:
    """Return `config` in steps, for that many training `samples` and `workers`. A stream has 0."""
    if not samples or config.norm_test or config.pace != "equal":
        raise UserError(
            "the length of an epoch is unknown with a stream, norm_test or pace; set it, or count"
            " the run and its period in steps",
            "steps_per_epoch",
        )
    steps = _steps_of_all(config, samples, None if config.local_epochs else workers)
    return in_steps(config.model_copy(update={"steps_per_epoch": steps}))


def in_steps(config: Config, source: Config | None = None) -> Config:
    """Return `config` with `steps` set, and a `OneEpoch` in place of each `epoch`, if possible.

    If `config` was loaded from another config `source`, an unchanged `OneEpoch` of that is kept.

    Raises:
        UserError: If `steps` and `epochs` contradict each other.
    """
    length, changes = config.steps_per_epoch, dict[str, Any]()
    if config.epochs is not None and length is not None:
        changes["steps"] = max(1, math.ceil(round(config.epochs * length, 6)))
    if config.epochs is not None and config.steps not in (0, changes.get("steps")):
        raise UserError(f"cannot be combined with steps={config.steps}; remove one", "epochs")
    for name, key in INTERVALS:
        section = getattr(config, name)
        every = getattr(section, key)
        earlier = None if source is None else getattr(getattr(source, name), key)
        is_kept = isinstance(earlier, OneEpoch) and earlier == every == length
        if length is not None and (every == EPOCH or is_kept):
            changes[name] = section.model_copy(update={key: OneEpoch(length)})
    period = None if length is None else length * _local_epochs(config)
    # A stored config has the period of its own `local_epochs`.
    if period is not None and (period_of(config) == EPOCH or config.local_epochs):
        changes["algorithm"] = config.algorithm.model_copy(update={"period": period})
    elif config.local_epochs is not None and period_of(config) != EPOCH:
        raise UserError("replaces algorithm.period; remove one", "algorithm.local_epochs")
    return config.model_copy(update=changes) if changes else config


def _local_epochs(config: Config) -> int:
    """Return the number of epochs in a period that is given in epochs."""
    epochs = 1 if config.local_epochs is None else config.local_epochs
    if type(epochs) is not int or epochs < 1:
        raise UserError(f"must be a positive integer; got {epochs!r}", "algorithm.local_epochs")
    return epochs
