"""Momentum tracking: each worker follows an estimate of the mean momentum of all workers."""

from decentral.core.replica import Replica
from decentral.core.rule import RuleState, StepRule


class MomentumTracking(StepRule):
    """Gradient tracking with momentum: a correction c turns a worker's own momentum into the mean.

        u <- beta u + g(x)
        x <- W x - gamma (u - c)
        c <- W (c - u) + u,    u = c = 0 at first

    The mean of c over the workers stays 0. So different data cause no bias, whatever beta is. The
    local optimizer is plain SGD, as the method has its own momentum.

    Source: Takezawa et al. 2023 (arXiv 2209.15505).
    """

    equation = "u <- beta u + g(x);  x <- W x - gamma (u - c);  c <- W (c - u) + u"
    source = "Takezawa et al. 2023, arXiv 2209.15505"
    sends = "2 D to each neighbour"
    requires = "doubly stochastic"
    keeps = RuleState(remembers=("momentum", "correction"), starts_anew=True)
    plain_sgd = True

    def __init__(self, beta: float):
        self.beta = beta

    def step(self, replica: Replica) -> None:
        """Average the models, and step along an estimate of the mean momentum of all workers."""
        u = replica.remembered("momentum")
        c = replica.remembered("correction")
        u.mul_(self.beta).add_(replica.gradient())
        c -= u
        direction = -c
        with replica.mixing(c):
            replica.average()
        replica.descend(direction)
        c += u
