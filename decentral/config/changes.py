"""The training settings that an explicit resume may change: learning rates and micro-batches.

They are the usual remedies for a run that has diverged or has run out of memory.
"""

from typing import Any

from decentral.config.scaling import schedule_sets_lr
from decentral.config.schema import Config
from decentral.errors import UserError


def adjustable_values(config: Config) -> dict[str, Any]:
    """Return the settings that an explicit resume may change, by dotted key."""
    values = {f"{key}.lr": part.options.get("lr") for key, part in config.optimizer.each.items()}
    values |= _group_rates(config)
    values["task.batch_size"] = config.task.batch_size
    values["gradient.accumulate"] = config.gradient.accumulate
    return values


def changed_values(before: Config, now: Config) -> dict[str, tuple[Any, Any]]:
    """Return the old and new value of each adjustable setting that differs."""
    old = adjustable_values(before)
    new = adjustable_values(now)
    return {key: (old[key], new[key]) for key in old if key in new and old[key] != new[key]}


def is_learning_rate(key: str) -> bool:
    """Return whether the adjustable setting `key` is a learning rate."""
    return key.endswith(".lr")


def check_changes(before: Config, now: Config) -> None:
    """Raise UserError if a run cannot continue correctly with the `changed_values`."""
    for key, (old, new) in changed_values(before, now).items():
        if is_learning_rate(key):
            problem = _problem_with_rates(before, now)
        else:
            problem = _problem_with_batches(before, now)
        if problem is not None:
            raise UserError(f"cannot change from {old} to {new} in this run: {problem}", key)


def _problem_with_rates(before: Config, now: Config) -> str | None:
    if schedule_sets_lr(now):
        return "lr_schedule sets the learning rate itself. Start a new run"
    if any(part.name == "rprop" for part in now.optimizer.each.values()):
        return "rprop uses the learning rate only in its first step. Start a new run"
    if _group_ranks(before) != _group_ranks(now):
        return (
            "the optimizer's state is stored in the order of the rates in param_groups. Keep that"
            " order, for example by multiplying these rates by one factor"
        )
    return None


def _problem_with_batches(before: Config, now: Config) -> str | None:
    if now.norm_test is not None:
        return "norm_test chooses the number of batches in a step. Start a new run"
    samples = before.samples_per_step
    size = now.task.batch_size
    if now.samples_per_step != samples:
        remedy = f"Choose a task.batch_size that divides {samples}"
        if samples % size == 0:
            remedy = f"With task.batch_size={size}, set gradient.accumulate={samples // size}"
        return f"task.batch_size times gradient.accumulate must stay {samples}. {remedy}"
    if size > before.task.batch_size:
        return (
            "fewer batches in a step would repeat the random numbers of earlier steps. Use a"
            f" task.batch_size of at most {before.task.batch_size}"
        )
    return None


def _group_rates(config: Config) -> dict[str, float]:
    return {
        f"optimizer.param_groups.{label}.lr": group.lr
        for label, group in (config.optimizer.param_groups or {}).items()
        if group.lr is not None
    }


def _group_ranks(config: Config) -> dict[str, int]:
    rates = _group_rates(config)
    return {key: sorted(rates.values()).index(rate) for key, rate in rates.items()}
