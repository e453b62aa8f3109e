"""DecentLaM: gossip whose momentum includes the effect of averaging."""

import torch

from decentral.core.replica import Replica
from decentral.core.rule import RuleState, StepRule


class DecentLaM(StepRule):
    """Gossip with a momentum that, unlike ordinary momentum, does not amplify the bias of gossip.

        gt = (x - W (x - gamma g)) / gamma
        m  <- beta m + gt
        x  <- x - gamma m    = W (x - gamma g) - gamma beta m_old

    The last form needs no division. While gamma is 0, the workers only average, and m is unchanged.
    The local optimizer is plain SGD, as the method has its own momentum.

    m includes the effect of mixing. If W changes or is not symmetric, this can drive workers apart:
    see `momentum_growth` in topology/theory.py.

    Source: Yuan et al. 2021 (arXiv 2104.11981).
    """

    equation = "gt = (x - W (x - gamma g)) / gamma;  m <- beta m + gt;  x <- x - gamma m"
    source = "Yuan et al. 2021, arXiv 2104.11981"
    sends = "D to each neighbour"
    requires = "doubly stochastic"
    keeps = RuleState(remembers=("momentum",))
    plain_sgd = True
    every_step = True

    def __init__(self, beta: float):
        self.beta = beta
        self.mixing_momentum = 1.0, beta, 0.0  # m holds (x - W x) / gamma

    def step(self, replica: Replica) -> None:
        """Take a local step, average, and apply a momentum that includes past averaging."""
        before, lr = replica.x.clone(), replica.lr
        momentum = replica.remembered("momentum")
        replica.local_step()
        replica.average()
        replica.x.sub_(momentum, alpha=self.beta * lr)
        if lr > 0:
            torch.sub(before, replica.x, out=momentum).div_(lr)
