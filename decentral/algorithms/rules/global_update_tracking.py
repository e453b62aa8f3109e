"""GUT and QG-GUTm: gossip that learns from the averaged model what its own data lack."""

import torch

from decentral.errors import UserError
from decentral.training.replica import Replica
from decentral.training.rule import StepRule


class GlobalUpdateTracking(StepRule):
    """Each worker compares how its averaged model moved with its own gradient.

        d     = g + r
        x_new = W (x - gamma d)
        m     = (x - x_new) / gamma
        r     <- mu (m - g),    r = 0 at first

    m - g is what the neighbours' data add to the worker's own. mu = 0 is gossip SGD, and mu = 1
    would be D2. The bias from different data is that of gossip with the learning rate
    (1 - mu) gamma. While gamma is 0, the workers only average, and r stays.

    After a global average, the workers start with r = 0 again: m would contain the jump to it.

    Source: Aketi et al. 2023 (arXiv 2305.04792), in the form of its authors' program, which
    computes gradients at W x. The equation here is the same, solved for the averaged model.
    """

    equation = "x_new = W (x - gamma (g + r));  r <- mu ((x - x_new) / gamma - g)"
    source = "Aketi et al. 2023, arXiv 2305.04792"
    sends = "D to each neighbour"
    requires = "doubly stochastic"
    remembers = ("correction",)
    plain_sgd = True
    remembers_averages = True

    def __init__(self, mu: float):
        self.mu = mu

    def step(self, replica: Replica) -> None:
        x, lr = replica.x.clone(), replica.lr
        r = replica.state.setdefault("correction", torch.zeros_like(x))
        g = replica.gradient()
        replica.descend(g + r)
        replica.average()
        if replica.averaging.is_exact:
            r.zero_()
        elif lr > 0:
            moved = (x - replica.x) / lr
            torch.sub(moved, g, out=r).mul_(self.mu)


class QuasiGlobalUpdateTracking(StepRule):
    """GUT with momentum: a part of each worker's last step is added to the next one.

        d     = g + r
        x_new = W (x - gamma d)
        m     = (x - x_new) / gamma
        r     <- beta (d - a) + mu (m - g - beta a)
        a     <- d - m,    r = a = 0 at first

    a is what averaging did to the model. So d - a is how far the model moved from one step to the
    next, each time before it was averaged.

    The workers' mean model moves as with the momentum beta + mu, which must be below 1. So steps
    are long: 0.9 and 0.06 make them (1 - mu) / (1 - beta - mu) = 23 times as long, and 0.9 alone
    10 times.

    After a global average, the momentum goes on, and the rest starts anew.

    Source: Aketi et al. 2023 (arXiv 2305.04792), in the form of its authors' program.
    """

    equation = (
        "x_new = W (x - gamma d), d = g + r;  m = (x - x_new) / gamma;"
        "  r <- beta (d - a) + mu (m - g - beta a);  a <- d - m"
    )
    source = "Aketi et al. 2023, arXiv 2305.04792"
    sends = "D to each neighbour"
    requires = "doubly stochastic"
    remembers = ("correction", "averaging")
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
        x, lr = replica.x.clone(), replica.lr
        r = replica.state.setdefault("correction", torch.zeros_like(x))
        a = replica.state.setdefault("averaging", torch.zeros_like(x))
        g = replica.gradient()
        d = g + r
        replica.descend(d)
        replica.average()
        if replica.averaging.is_exact:
            torch.sub(d, a, out=r).mul_(self.beta)
            a.zero_()
        elif lr > 0:
            m = (x - replica.x) / lr
            r.copy_(self.beta * (d - a) + self.mu * (m - g - self.beta * a))
            torch.sub(d, m, out=a)
