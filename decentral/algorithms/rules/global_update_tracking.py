"""GUT and QG-GUTm: gossip that corrects local gradients by the movement of the averaged model."""

import torch

from decentral.core.replica import Replica
from decentral.core.rule import RuleState, StepRule
from decentral.errors import UserError


class GlobalUpdateTracking(StepRule):
    """Each worker compares how its averaged model moved with its own gradient.

        d     = g + r
        x_new = W (x - gamma d)
        m     = (x - x_new) / gamma
        r     <- mu (m - g),    r = 0 at first

    m - g is what the neighbours' data add to the worker's own. mu = 0 is gossip SGD, and mu = 1
    would be D2. The bias from different data is that of gossip with the learning rate
    (1 - mu) gamma. While gamma is 0, the workers only average, and r is unchanged.

    A global average resets r to 0, because m would include the jump to the average.

    Source: Aketi et al. 2023 (arXiv 2305.04792), as in the authors' implementation, which computes
    gradients at W x. The equation here is the same, solved for the averaged model.
    """

    equation = "x_new = W (x - gamma (g + r));  r <- mu ((x - x_new) / gamma - g)"
    source = "Aketi et al. 2023, arXiv 2305.04792"
    sends = "D to each neighbour"
    requires = "doubly stochastic"
    keeps = RuleState(remembers=("correction",))
    plain_sgd = True
    remembers_averages = True

    def __init__(self, mu: float):
        self.mu = mu

    def step(self, replica: Replica) -> None:
        """Step along the corrected gradient, average the models, and update the correction."""
        x, lr = replica.x.clone(), replica.lr
        r = replica.remembered("correction")
        g = replica.gradient()
        replica.descend(g + r)
        replica.average()
        if replica.averaging.is_exact:
            r.zero_()
        elif lr > 0:
            moved = x.sub_(replica.x).div_(lr)
            torch.sub(moved, g, out=r).mul_(self.mu)


class QuasiGlobalUpdateTracking(StepRule):
    """GUT with momentum: a part of each worker's last step is added to the next one.

        d     = g + r
        x_new = W (x - gamma d)
        m     = (x - x_new) / gamma
        r     <- beta (d - a) + mu (m - g - beta a)
        a     <- d - m,    r = a = 0 at first

    a is the effect of averaging on the model. So d - a is the movement of the model from one step
    to the next, both times measured before averaging.

    The workers' mean model moves as with the momentum beta + mu, which must be below 1. This makes
    steps long: beta 0.9 and mu 0.06 scale them by (1 - mu) / (1 - beta - mu) = 23, and beta 0.9
    alone by 10.

    A global average keeps the momentum, and resets the rest of the state.

    Source: Aketi et al. 2023 (arXiv 2305.04792), as in the authors' implementation.
    """

    equation = (
        "x_new = W (x - gamma d), d = g + r;  m = (x - x_new) / gamma;"
        "  r <- beta (d - a) + mu (m - g - beta a);  a <- d - m"
    )
    source = "Aketi et al. 2023, arXiv 2305.04792"
    sends = "D to each neighbour"
    requires = "doubly stochastic"
    keeps = RuleState(remembers=("correction", "averaging"))
    plain_sgd = True
    remembers_averages = True

    def __init__(self, beta: float, mu: float):
        if beta + mu >= 1:
            raise UserError(
                f"beta + mu must be below 1, or the steps grow without end; got {beta:g} + {mu:g}."
                f" Use a mu below {1 - beta:g}",
                "algorithm.mu",
            )
        self.beta, self.mu = beta, mu

    def step(self, replica: Replica) -> None:
        """Step along the corrected gradient, average, and update the correction with momentum."""
        x, lr = replica.x.clone(), replica.lr
        r = replica.remembered("correction")
        a = replica.remembered("averaging")
        g = replica.gradient()
        d = g + r
        replica.descend(d)
        replica.average()
        if replica.averaging.is_exact:
            torch.sub(d, a, out=r).mul_(self.beta)
            a.zero_()
        elif lr > 0:
            m = x.sub_(replica.x).div_(lr)
            torch.sub(m, g, out=r).mul_(self.mu)
            r.add_(d, alpha=self.beta).sub_(a, alpha=self.beta * (1 + self.mu))
            torch.sub(d, m, out=a)
