"""QG-DSGDm: gossip whose momentum comes from the change of the averaged model."""

from decentral.core.replica import Replica
from decentral.core.rule import RuleState, StepRule


class QuasiGlobalMomentum(StepRule):
    """The momentum buffer follows the change of the averaged model.

        x_half = x - gamma (beta m + g)
        x_new  = W x_half
        m      <- mu m + (1 - mu) (x - x_new) / gamma

    While gamma is 0, the workers only average, and m is unchanged. A global average also leaves m
    unchanged, or m would include the jump to the average. The local optimizer is plain SGD, as the
    method has its own momentum.

    Source: Lin et al. 2021 (arXiv 2102.04761), algorithm 1.
    """

    equation = "x_new = W (x - gamma (beta m + g));  m <- mu m + (1 - mu) (x - x_new) / gamma"
    source = "Lin et al. 2021, arXiv 2102.04761"
    sends = "D to each neighbour"
    requires = "doubly stochastic"
    keeps = RuleState(remembers=("momentum",))
    plain_sgd = True
    remembers_averages = True

    def __init__(self, beta: float, mu: float):
        self.beta, self.mu = beta, mu

    def step(self, replica: Replica) -> None:
        """Step with momentum, average, and update the momentum from the model's total change."""
        before, lr = replica.x.clone(), replica.lr
        momentum = replica.remembered("momentum")
        replica.descend(replica.gradient().add(momentum, alpha=self.beta))
        replica.average()
        if lr > 0 and not replica.averaging.is_exact:
            momentum.lerp_(before.sub_(replica.x).div_(lr), 1 - self.mu)
