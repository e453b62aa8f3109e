"""Combine-then-adapt: an average, then a local step with the gradient from before the average."""

from decentral.core.replica import Replica
from decentral.core.rule import StepRule


class CombineThenAdapt(StepRule):
    """Each worker averages its model along W(k), then applies the gradient of the old model.

        x_i^{k+1} = sum_j W(k)_ij x_j^k - gamma * g(x_i^k)

    The exchange and the gradient are independent, so they overlap, and a step takes as long as the
    slower of the two. Float buffers are handled in the same way: their old values are averaged, and
    then the change made by the forward pass is added. This rule mixes less than adapt-then-combine,
    because the last gradient is not averaged. With plain SGD and smoothness L, it requires
    gamma L < 1 + lambda_min(W) instead of gamma L < 2 (Yuan et al. 2016, arXiv 1310.7063).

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
