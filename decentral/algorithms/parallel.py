"""Parallel SGD: the gradient averaged over all workers at every step, as DDP does."""

from decentral.training.replica import Replica
from decentral.training.rule import StepRule


class Parallel(StepRule):
    """Every worker applies the mean of all gradients, so all replicas stay equal.

        x^{k+1} = x^k - gamma * (1/n) sum_j g_j(x^k)

    If the optimizer is linear in the gradient, as SGD is, averaging the models at every step gives
    the same. With Adam it does not. Float buffers (BatchNorm's statistics) are averaged too.
    """

    equation = "x <- x - gamma (1/n) sum_j g_j(x)"
    source = "DistributedDataParallel: Li et al. 2020, arXiv 2006.15704"
    sends = "all-reduce of D"
    requires = None
    one_model = True
    averages_gradients = True
    takes_weights = True

    def step(self, replica: Replica) -> None:
        replica.descend(replica.mean_gradient())
        replica.average_buffers(replica.mean_)
        replica.average()
