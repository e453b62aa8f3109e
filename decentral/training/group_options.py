"""Reads and sets the options of an optimizer's parameter groups, such as the learning rate."""

from collections.abc import Sequence
from typing import Any

from torch.optim import Optimizer

# The options that a schedule may change. A parameter group may also hold an optimizer's counters.
SCHEDULED = "lr", "momentum", "betas", "weight_decay"


def options_of(optimizer: Optimizer) -> list[dict[str, Any]]:
    """Return a copy of each parameter group without its parameters."""
    return [{k: v for k, v in group.items() if k != "params"} for group in optimizer.param_groups]


def scheduled_options(optimizer: Optimizer) -> list[dict[str, Any]]:
    """Return the options of each parameter group that a schedule may change."""
    groups = optimizer.param_groups
    return [{key: group[key] for key in SCHEDULED if key in group} for group in groups]


def set_options(optimizer: Optimizer, options: Sequence[dict[str, Any]]) -> None:
    """Update each parameter group with its entry in `options`."""
    for group, values in zip(optimizer.param_groups, options, strict=True):
        group.update(values)
