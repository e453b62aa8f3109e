"""AD-PSGD: pairs of neighbours average their models asynchronously while they compute."""

from torch import Tensor

from decentral.core.rule import RuleState
from decentral.training.asynchronous import AsynchronousRule, OwnModel


class ADPSGD(AsynchronousRule):
    """Two neighbours that meet average their models. A worker applies a gradient when it is ready.

        when i and j meet:          x_i, x_j <- (x_i + x_j) / 2
        on a gradient:              x_i <- x_i - gamma g(x_i as it was when the gradient began)

    Both workers add half of the difference that they measured at the exchange. So an exchange
    preserves the sum of the models, even if they change meanwhile. Pairs come from random maximal
    matchings of the graph, with `exchanges` matchings per step.

    Source: Lian et al. 2018 (arXiv 1710.06952), algorithm 1.
    """

    equation = "x_i, x_j <- (x_i + x_j) / 2 when they meet;  x <- x - gamma g(x of its start)"
    source = "Lian et al. 2018, arXiv 1710.06952"
    sends = "D to one neighbour, in each round of exchanges"
    requires = "undirected, static"
    keeps = RuleState(holds="D")

    def __init__(self, exchanges: float):
        self.exchanges = exchanges

    def adapt(self, own: OwnModel, gradient: Tensor, time: float) -> None:
        own.descend(gradient)

    def meet(self, own: OwnModel, difference: Tensor, time: float) -> None:
        """Average with a neighbour: add half of `difference`, its model minus the local model."""
        own.x.add_(difference, alpha=0.5)
