"""Combine-then-adapt: an average, and a local step with the gradient from before it."""

from decentral.training.replica import Replica
from decentral.training.rule import StepRule


class CombineThenAdapt(StepRule):
    """Each worker averages its model along W(k), and applies the gradient taken before that.

        x_i^{k+1} = sum_j W(k)_ij x_j^k - gamma * g(x_i^k)

    The exchange and the gradient do not need each other, so they run at the same time. A step takes
    as long as the slower of the two. Float buffers are handled alike: their old values are
    averaged, and then the change that the gradient's forward pass made is added. It mixes less than
    adapt-then-combine, because the last gradient is not averaged.

    Source: Lian et al. 2017 (arXiv 1705.09056), algorithm 1.
    """

    equation = "x <- W x - gamma g(x)"
    source = "Lian et al. 2017, arXiv 1705.09056"
    sends = "D to each neighbour"
    requires = "doubly stochastic"
    overlaps = True

    def step(self, replica: Replica) -> None:
        finish_average = replica.start_average()
        local_step = replica.start_local_step()
        finish_average()
        local_step()
