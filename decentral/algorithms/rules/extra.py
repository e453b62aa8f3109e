"""EXTRA: combine-then-adapt gossip with a correction that removes its bias."""

from decentral.core.comm import Averaging
from decentral.core.replica import Replica
from decentral.core.rule import RuleState, StepRule


class Extra(StepRule):
    """Each worker accumulates the pull of its neighbours in a correction c.

    c cancels the part of the worker's gradient that the other workers do not share:

        x_new = W x - gamma g(x) + c
        c     <- c + (W x - x) / 2,    c = 0 at first

    With plain SGD this is x^{k+1} = (I + W) x^k - (I + W) / 2 x^{k-1} - gamma (g^k - g^{k-1}). It
    converges for gamma < (1 + lambda_min(W)) / L. As in combine-then-adapt, the exchange and the
    gradient run at the same time. At a global average c is used, and does not change.

    Source: Shi et al. 2015 (arXiv 1404.6264), with W~ = (I + W) / 2.
    """

    equation = "x <- W x - gamma g(x) + c;  c <- c + (W x - x) / 2"
    source = "Shi et al. 2015, arXiv 1404.6264"
    sends = "D to each neighbour"
    requires = "symmetric, eigenvalues above -1"
    keeps = RuleState(remembers=("correction",), starts_anew=True)
    overlaps = every_step = True
    survives = frozenset()  # the corrections sum to 0 only if every W is the same

    def step(self, replica: Replica) -> None:
        """Average while computing the gradient, then step and add a bias correction."""
        x = replica.x
        correction, before = replica.remembered("correction"), x.clone()
        finish_average = replica.start_average()
        local_step = replica.start_local_step()
        finish_average()
        pull = x - before
        local_step()
        x += correction
        if replica.averaging is Averaging.NEIGHBOURS:
            correction.add_(pull, alpha=0.5)
