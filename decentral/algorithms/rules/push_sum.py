"""Stochastic gradient push: gossip on directed graphs, where no W is doubly stochastic."""

import torch

from decentral.core.replica import Replica
from decentral.core.rule import RuleState, StepRule


class PushSum(StepRule):
    """Each worker sends shares of its parameters x and of a weight w. The model is x / w.

        x_half = x - gamma g(z)
        (x, w) <- P (x_half, w),    w^0 = 1
        z      = x / w

    P is column-stochastic, so it keeps the sum over the workers, and x / w converges to the mean. z
    is the model that trains and is evaluated. Float buffers are sent the same way, times w.

    Source: Assran et al. 2019 (arXiv 1811.10792), algorithm 1. On regular graphs it is gossip.
    """

    equation = "(x, w) <- P (x - gamma g(z), w);  z = x / w"
    source = "Assran et al. 2019, arXiv 1811.10792"
    sends = "D + 1 to each neighbour"
    requires = "column-stochastic"
    keeps = RuleState(starts_anew=True, holds="1")
    sends_models = False
    survives = frozenset({"lost"})  # a late message would count twice

    def step(self, replica: Replica) -> None:
        """Take a local step, mix the weighted models and the weights, and divide the two."""
        z = replica.x
        weight = replica.state.setdefault("weight", z.new_ones(*z.shape[:-1], 1))
        local_step = replica.start_local_step()
        z.mul_(weight)  # x, until the division below
        local_step()
        replica.record(z / weight)
        with replica.buffer_message() as buffers:
            mass = torch.cat([z, weight * buffers, weight], dim=-1)
            replica.mix_(mass)
            x, sums, new_weight = mass.split([z.shape[-1], buffers.shape[-1], 1], dim=-1)
            weight.copy_(new_weight)
            torch.div(x, weight, out=z)
            torch.div(sums, weight, out=buffers)
