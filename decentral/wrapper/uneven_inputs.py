"""Workers with fewer batches than others: see `AveragingOptimizer.join`.

Before each step with an exchange, all workers tell each other whether they still have a batch. A
worker without one then takes part in the exchange. Once nobody has one, the loop is over for all.
"""

from typing import NamedTuple

import torch

from decentral.algorithms import Algorithm
from decentral.errors import UserError
from decentral.network.peer import PeerComm


class JoinStatus(NamedTuple):
    """What the workers have told each other.

    anyone, everyone: whether one worker has a batch for the coming step, and whether all have.
    steps: that the foremost worker has finished.
    lr: the learning rate of the workers that have a batch.
    """

    anyone: bool
    everyone: bool
    steps: int
    lr: float


def gather_join_status(
    comm: PeerComm, step: int, has_batch: bool, steps: int, lr: float
) -> JoinStatus:
    """All workers call this before the same `step`. `steps` is what this one has finished."""
    own = [-has_batch, has_batch, -steps, -lr if has_batch else 0.0]
    values = torch.tensor(own, dtype=torch.float64, device=comm.transport.device)
    with comm.doing("join"):
        anyone, everyone, most, highest = comm.minimum(values, step, counted=False).tolist()
    return JoinStatus(anyone < 0, everyone > 0, int(-most), -highest)


def check_join(algorithm: Algorithm) -> None:
    """Raise UserError if the method needs a gradient of each worker in each step."""
    rule = algorithm.rule
    if algorithm.schedule.needs_plain_average or not (rule.plain_average or rule.has_schedule):
        raise UserError(
            f"{algorithm.name} needs a gradient of each worker in each step; give all workers the"
            " same number of batches, for example with a DistributedSampler, or use gossip_pga,"
            " local_sgd or diloco"
        )
