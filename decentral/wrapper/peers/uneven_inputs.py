"""Supports workers that have fewer batches than others: see `AveragingOptimizer.join`.

Before each step with an exchange, all workers report whether they still have a batch. A worker
without one still takes part in the exchange. The loop ends for all once no worker has a batch.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count
from typing import NamedTuple

import torch

from decentral.core.method import next_segment
from decentral.errors import UserError
from decentral.wrapper.peers.peers import Peers
from decentral.wrapper.peers.skipped_steps import only_averages_models


class JoinStatus(NamedTuple):
    """The combined reports of all workers before a step.

    Attributes:
        anyone: Whether any worker has a batch for the step.
        steps: The maximum number of steps that a worker has completed.
        lr: The learning rate of the workers that have a batch.
    """

    anyone: bool
    steps: int
    lr: float


def _gather_status(peers: Peers, step: int, has_batch: bool, steps: int) -> JoinStatus:
    """All-reduce the workers' reports of whether they still have a batch for `step`.

    `has_batch`, `steps` (the number completed) and the learning rate are this worker's report.
    """
    comm = peers.comm
    lr = peers.replica.lr
    local = [-has_batch, has_batch, -steps, -lr if has_batch else 0.0]
    values = torch.tensor(local, dtype=torch.float64, device=comm.transport.device)
    with comm.doing("join"):
        anyone, everyone, most, highest = comm.minimum(values, step, counted=False).tolist()
    status = JoinStatus(anyone < 0, int(-most), -highest)
    if status.anyone and not everyone:
        _check_missing_batch(peers)
    return status


@contextmanager
def join(peers: Peers) -> Iterator[None]:
    """Run a block in which workers may have unequal numbers of batches, like DDP's `join`.

    At the end of the block, this worker keeps taking part in exchanges until no worker has a batch.

    Raises:
        UserError: If the method requires a gradient from each worker in each step.
    """
    uneven_inputs = peers.uneven_inputs(partial(_announce_batch, peers))
    algorithm = peers.algorithm
    if not only_averages_models(algorithm):
        raise UserError(
            f"{algorithm.name} needs a gradient of each worker in each step; give all workers the"
            " same number of batches, for example with a DistributedSampler, or use gossip_pga,"
            " local_sgd or diloco"
        )
    with uneven_inputs:
        yield
        _take_part(peers)
    peers.skipped.reset()


def _announce_batch(peers: Peers) -> None:
    """Report to the other workers that this one has a batch, if they exchange in this step."""
    if _gathers_status_at(peers, peers.steps):
        status = _gather_status(peers, peers.steps, True, peers.steps)
        peers.replica.lr_of_all = status.lr


@torch.no_grad()
def _take_part(peers: Peers) -> None:
    """Keep joining the exchanges after this worker's last batch, until no worker has a batch."""
    finished = peers.steps
    while True:
        step = next(step for step in count(peers.steps) if _gathers_status_at(peers, step))
        status = _gather_status(peers, step, False, finished)
        while peers.steps < (step if status.anyone else status.steps):
            peers.run_step(peers.next_segment(), skips=True)
        if not status.anyone:
            return
        peers.replica.lr_of_all = status.lr
        peers.idle()


def _gathers_status_at(peers: Peers, step: int) -> bool:
    """Return whether the workers tell each other, before `step`, who still has a batch.

    They do so before each exchange. They also do so after a global average, because the report
    includes the learning rate, which the averaging schedule may need.
    """
    if peers.position.has_unreported_average:
        return True
    return peers.replica.exchanges(next_segment(peers.algorithm, step, stops=[step + 1]))


def _check_missing_batch(peers: Peers) -> None:
    """Raise UserError in the first step and the warm-up, where no worker may lack a batch."""
    if peers.is_new:
        raise UserError("each worker needs at least one batch before the first step")
    if peers.replica.is_warmup(peers.steps):
        raise UserError(
            "each worker needs a batch in each step of the warm-up, but one has only"
            f" {peers.steps}; shorten the warm-up, or give all workers the same number of batches",
            "ddp_warmup",
        )
