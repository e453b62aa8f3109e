"""Adapt-then-combine: a local step, then an average. The rule of Local SGD and of gossip SGD."""

from decentral.core.replica import Replica
from decentral.core.rule import StepRule


class AdaptThenCombine(StepRule):
    """Each worker takes a local optimizer step on its own batch, then averages along W(k).

        x_i^{k+1/2} = x_i^k - gamma * g(x_i^k)
        x_i^{k+1}   = sum_j W(k)_ij x_j^{k+1/2}

    For gossip, W(k) is the mixing matrix of the topology. In local SGD it is I, so nobody averages.
    At a global average it is J = 11'/n. Only the models are averaged. The optimizer's state, such
    as momentum, stays local.

    Source: Chen et al. 2021 (arXiv 2105.09080), section 3, and for gossip Lian et al. 2017.
    """

    equation = "x <- W (x - gamma g(x))"
    source = "Chen et al. 2021, arXiv 2105.09080"
    sends = "D to each neighbour"
    requires = "doubly stochastic"
    plain_average = True
    early_message = "model"

    def step(self, replica: Replica) -> None:
        exchange = replica.local_step(sends=True)  # each part of x may leave once it has stepped
        replica.average(exchange)
