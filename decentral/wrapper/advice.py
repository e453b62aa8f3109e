"""Warnings about arguments of `wrap` that are valid, but worsen the loss.

Each warning is logged once, by the first process of the first worker.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import nn

from decentral.algorithms import Algorithm
from decentral.algorithms.adam_advice import short_second_moment
from decentral.algorithms.outer_advice import discarded_steps
from decentral.training.ddp_recipe import unconverted_note
from decentral.utils.messages import warn_once
from decentral.wrapper.core.replica_groups import ReplicaGroups
from decentral.wrapper.core.user_optimizers import innermost


def warn_of_discarded_steps(algorithm: Algorithm, replica_groups: ReplicaGroups) -> None:
    """Warn if a delayed outer step overwrites the local steps taken meanwhile."""
    if warning := discarded_steps(algorithm):
        _warn(replica_groups, warning.capitalize())


def warn_of_short_second_moment(
    algorithm: Algorithm, model: nn.Module, optimizers: Sequence[Any], replica_groups: ReplicaGroups
) -> None:
    """Warn if one of the user's `optimizers` is Adam, with a beta2 that is too low for `model`."""
    beta2 = {
        parameter: float(group["betas"][1])
        for optimizer in map(innermost, optimizers)
        if isinstance(optimizer, torch.optim.Adam | torch.optim.AdamW)
        for group in optimizer.param_groups
        for parameter in group["params"]
    }
    if warning := short_second_moment(algorithm, len(replica_groups.workers), model, beta2.get):
        _warn(replica_groups, warning[0].upper() + warning[1:])


def warn_of_unconverted_optimizer(
    algorithm: Algorithm, groups: Sequence[Mapping[str, Any]], replica_groups: ReplicaGroups
) -> None:
    """Warn if `ddp_recipe` leaves some of the parameter `groups` unchanged."""
    if algorithm.ddp_warmup is not None and (note := unconverted_note(groups)):
        _warn(replica_groups, note)


def _warn(replica_groups: ReplicaGroups, text: str) -> None:
    """Log the warning `text` once, on the first process of the first worker only."""
    if replica_groups.is_first_process:
        warn_once(f"{text}.")
