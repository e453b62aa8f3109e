"""Warnings about arguments of `wrap` that are valid, but worsen the loss.

Each warning is logged once, by the first process of the first worker.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import nn

from decentral.algorithms import Algorithm
from decentral.algorithms.adam_advice import short_second_moment
from decentral.algorithms.outer_advice import against_defaults, discarded_steps
from decentral.config.choices import Choices
from decentral.training.ddp_recipe import unconverted_note
from decentral.utils.messages import warn_once
from decentral.wrapper.bucket import Bucket
from decentral.wrapper.core.replica_groups import ReplicaGroups
from decentral.wrapper.core.user_optimizers import innermost
from decentral.wrapper.optimizer import AveragingOptimizer
from decentral.wrapper.site.site import SiteStrategy


def warn_of_outer_defaults(
    optimizer: AveragingOptimizer,
    algorithm: str | Mapping[str, Any],
    options: Mapping[str, Any],
    steps: float,
) -> None:
    """Warn if the outer optimizer's default settings are a poor fit for the run's length.

    Trainer integrations call this on every rank after `wrap`. Sites are skipped, because a site's
    own step count does not determine the length of the run (see `warn_of_short_job`).

    `algorithm` and `options` are as passed to `wrap`, and may include its other arguments. `steps`
    is this worker's total number of optimizer steps: infinite or at most 0 if unknown.
    """
    if optimizer.site is None:
        named = algorithm if isinstance(algorithm, Mapping) else {"name": algorithm}
        warn_of_short_training({**named, **options}, steps, optimizer.strategy.replica_groups)


def warn_of_short_training(
    method: Mapping[str, Any], steps: float, replica_groups: ReplicaGroups
) -> None:
    """Warn if DiLoCo's default outer settings do not suit a run of `steps` steps per worker.

    `method` holds the method's name and options, as in a config.
    """
    if advice := against_defaults(method, steps, len(replica_groups.workers)):
        _warn(replica_groups, f"In this run, {advice.reason}. Add {advice.arguments}")


def warn_of_short_job(site: SiteStrategy, choices: Choices, over: Bucket) -> None:
    """Warn if DiLoCo's default outer settings do not suit the `total_steps` of a run with sites.

    The warning is given only before any site has trained. The number of sites is not known by then,
    so this assumes the minimum, which gives the most rounds.
    """
    if site.total_steps is None or site.machine is None or site.machine.trained()[0] > 0:
        return
    sites = max(2, over.quorum)
    if advice := against_defaults(choices.algorithm.model_dump(), site.total_steps / sites, sites):
        _warn(
            site.replica_groups,
            f"With {sites} sites, {advice.reason}. Add {advice.arguments} at all sites, and begin"
            " in an empty folder: a run keeps its settings",
        )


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
