"""Warnings about arguments of `wrap` that work, but cost loss or save no traffic.

The first process of the first worker logs each of them, once.
"""

import logging
import re
from collections.abc import Mapping
from functools import cache
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from decentral.algorithms import PRESETS, Algorithm
from decentral.algorithms.outer_advice import against_defaults
from decentral.config.choices import Choices
from decentral.network.comm import all_reduce_bytes
from decentral.sites import Bucket
from decentral.topology import Topology
from decentral.wrapper.core.replica_groups import ReplicaGroups
from decentral.wrapper.optimizer import AveragingOptimizer
from decentral.wrapper.site.site import SiteStrategy

log = logging.getLogger(__name__)

WHOLE_MODELS = re.compile(r"(?:(\d+) )?D(?: \+ 1)? to each neighbour")  # as `Rule.sends` says it


def warn_of_outer_defaults(
    optimizer: AveragingOptimizer,
    algorithm: str | Mapping[str, Any],
    options: Mapping[str, Any],
    steps: float,
) -> None:
    """Warn if the default outer settings suit a training of this length badly.

    A trainer calls this on every rank, after the `wrap` that has returned `optimizer`. A site's own
    steps do not tell the length of its run: see `warn_of_short_job`.

    algorithm, options: as `wrap` got them; `options` may have its other arguments too.
    steps: of this worker's optimizer in the whole training. Not above 0, or infinite: not known.
    """
    if optimizer.site is None:
        named = algorithm if isinstance(algorithm, Mapping) else {"name": algorithm}
        warn_of_short_training({**named, **options}, steps, optimizer.strategy.replica_groups)


def warn_of_short_training(
    method: Mapping[str, Any], steps: float, replica_groups: ReplicaGroups
) -> None:
    """The same for a method's name and options, as a config has them."""
    if found := against_defaults(method, steps, len(replica_groups.workers)):
        _warn(replica_groups, f"In this run, {found.reason}. Add {found.arguments}")


def warn_of_short_job(site: SiteStrategy, choices: Choices, over: Bucket) -> None:
    """The same for a run with `total_steps`, as long as nothing is lost by beginning it again.

    Nobody knows yet how many sites will share these steps. The fewest give the most rounds.
    """
    if site.total_steps is None or site.machine is None or site.machine.trained()[0] > 0:
        return
    sites = max(2, over.quorum)
    if found := against_defaults(choices.algorithm.model_dump(), site.total_steps / sites, sites):
        _warn(
            site.replica_groups,
            f"With {sites} sites, {found.reason}. Add {found.arguments} at all sites, and begin in"
            " an empty folder: a run keeps its settings",
        )


def warn_of_traffic(
    algorithm: Algorithm,
    topology: Topology | None,
    dtype: torch.dtype,
    replica_groups: ReplicaGroups,
) -> None:
    """Warn if gossip on this topology sends no less than DDP. dtype: of the parameters."""
    if topology is None or (sent := models_sent(algorithm, topology, dtype)) is None:
        return
    by_ddp = all_reduce_bytes(1, topology.n) / topology.n
    if sent >= by_ddp > 0:
        _warn(
            replica_groups,
            f"{algorithm.name} on {topology.name} sends no less than DDP: with {topology.n}"
            f" workers, one sends {sent:.0%} of its model's size in a step, and {by_ddp:.0%} with"
            ' DDP. If bandwidth limits your training, use "diloco" or "local_sgd" with a period;'
            " decentral plan compares their times",
        )


def models_sent(algorithm: Algorithm, topology: Topology, dtype: torch.dtype) -> float | None:
    """How many times its model the busiest worker sends in a step, on average, without global
    averages. None if the method does not send whole models, or if it is the user's own."""
    whole = WHOLE_MODELS.fullmatch(algorithm.rule.sends)
    if whole is None or not algorithm.needs_topology or algorithm.name not in PRESETS:
        return None
    receivers = [W.astype(bool).sum(axis=0) - (W.diagonal() != 0) for W in topology.matrices]
    numbers = torch.zeros(1024, dtype=dtype)  # a whole number of a codec's blocks
    share = 1 if algorithm.wire is None else algorithm.wire.size(numbers) / numbers.nbytes
    messages = int(whole[1] or 1) * float(np.mean(receivers, axis=0).max())
    return messages * share / algorithm.gossip_period


def _warn(replica_groups: ReplicaGroups, text: str) -> None:
    if replica_groups.number == 0 and dist.get_rank() == replica_groups.own[0]:
        _log_once(text)


@cache
def _log_once(text: str) -> None:
    log.warning("%s.", text)
