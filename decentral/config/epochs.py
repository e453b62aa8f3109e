"""Converts the keys that count epochs to steps, once `steps_per_epoch` is known."""

import math
from typing import Any

from decentral.config.schema import Config
from decentral.config.types import EPOCH
from decentral.errors import UserError


def lacks_epoch(config: Config) -> bool:
    """Return whether `config` counts epochs whose length only the task's data can tell."""
    every = config.record.evaluate_every, config.checkpoint.every
    counts_epochs = config.epochs is not None or EPOCH in every or schedules_epochs(config)
    return config.steps_per_epoch is None and counts_epochs


def schedules_epochs(config: Config) -> bool:
    """Return whether the options of the learning-rate schedule count epochs instead of steps."""
    return config.lr_schedule is not None and config.lr_schedule.options.get("interval") == EPOCH


def schedule_length(config: Config) -> int:
    """Return the length of the run in the unit of its schedule. A partial epoch counts as one."""
    unit = config.steps_per_epoch if schedules_epochs(config) else 1
    assert unit is not None, "`with_samples` comes first"
    return -(-config.steps // unit)


def steps_for_samples(config: Config, samples: int) -> int | None:
    """Return the steps in which all workers take `samples`, or None if that varies."""
    if not samples or config.norm_test or config.participation < 1 or config.pace != "equal":
        return None
    if config.task.sampling == "full":
        return 1
    batch = config.task.batch_size * config.gradient.accumulate
    return -(-samples // (config.workers * batch))


def with_samples(config: Config, samples: int) -> Config:
    """Return `config` in steps, for that number of training `samples`. A stream has 0."""
    if (steps := steps_for_samples(config, samples)) is None:
        raise UserError(
            "the length of an epoch is unknown with a stream, norm_test, participation or pace; set"
            " it, or count steps instead of epochs",
            "steps_per_epoch",
        )
    return in_steps(config.model_copy(update={"steps_per_epoch": steps}))


def in_steps(config: Config) -> Config:
    """Return `config` with `steps` set, and a number in place of each `epoch`, if possible.

    Raises:
        UserError: If `steps` and `epochs` contradict each other.
    """
    length, changes = config.steps_per_epoch, dict[str, Any]()
    if config.epochs is not None and length is not None:
        changes["steps"] = max(1, math.ceil(round(config.epochs * length, 6)))
    if config.epochs is not None and config.steps not in (0, changes.get("steps")):
        raise UserError(f"cannot be combined with steps={config.steps}; remove one", "epochs")
    for name, key in (("record", "evaluate_every"), ("checkpoint", "every")) if length else ():
        if getattr(section := getattr(config, name), key) == EPOCH:
            changes[name] = section.model_copy(update={key: length})
    return config.model_copy(update=changes) if changes else config
