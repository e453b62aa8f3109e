"""Warnings about arguments of `wrap` that are valid, but worsen the loss.

Each warning is logged once, by the first process of the first worker.
"""

from collections.abc import Sequence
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


def warn_of_worse_loss(
    algorithm: Algorithm, model: nn.Module, optimizers: Sequence[Any], replica_groups: ReplicaGroups
) -> None:
    """Warn if `algorithm` discards steps, or does not suit the user's `optimizers` of `model`."""
    if not replica_groups.is_first_process:
        return
    if warning := discarded_steps(algorithm):
        warn_once(f"{warning.capitalize()}.")
    beta2 = {
        parameter: float(group["betas"][1])
        for optimizer in map(innermost, optimizers)
        if isinstance(optimizer, torch.optim.Adam | torch.optim.AdamW)
        for group in optimizer.param_groups
        for parameter in group["params"]
    }
    if warning := short_second_moment(algorithm, len(replica_groups.workers), model, beta2.get):
        warn_once(f"{warning[0].upper()}{warning[1:]}.")
    groups = [group for each in optimizers for group in innermost(each).param_groups]
    if algorithm.ddp_warmup is not None and (note := unconverted_note(groups)):
        warn_once(f"{note}.")
