"""Warnings about arguments of `wrap` that work, but cost loss or time for nothing."""

import logging
from collections.abc import Mapping
from typing import Any

import torch.distributed as dist

from decentral.algorithms.outer_advice import better_options
from decentral.wrapper.optimizer import AveragingOptimizer

log = logging.getLogger(__name__)


def warn_of_outer_defaults(
    optimizer: AveragingOptimizer,
    algorithm: str | Mapping[str, Any],
    options: Mapping[str, Any],
    steps: float,
) -> None:
    """Warn on the first rank if the default outer settings suit a training of this length badly.

    A trainer calls this on every rank, after the `wrap` that has returned `optimizer`.

    algorithm, options: as `wrap` got them; `options` may have its other arguments too.
    steps: of this worker's optimizer in the whole training. Not above 0, or infinite: not known.
    """
    if dist.get_rank() != 0 or not 0 < steps < float("inf"):
        return
    named = algorithm if isinstance(algorithm, Mapping) else {"name": algorithm}
    workers = len(optimizer.strategy.replica_groups.workers)
    if found := better_options({**named, **options}, steps, workers):
        rounds, better = found
        arguments = ", ".join(f"{key}={value!r}" for key, value in better.items())
        log.warning("For %d rounds, the default outer momentum is high; add %s", rounds, arguments)
