"""ProxSkip, also called Scaffnew: control variates, and global averages at random steps."""

from decentral.algorithms.rules.scaffold import average_and_correct
from decentral.core.comm import Averaging
from decentral.core.replica import Replica
from decentral.core.rule import RuleState, StepRule


class ProxSkip(StepRule):
    """Each worker subtracts a control variate h from its gradient, and all average at random steps.

        z = x - gamma (g - h)
        x <- mean (z - (gamma / p) h);   h <- h + (p / gamma) (x - z)     with probability p
        x <- z                                                            otherwise

    All workers share the random draw. The mean of h is 0, so the average is that of z. With c = -h
    this is SCAFFOLD, with the expected length of a round, 1 / p, in place of the actual length.
    With gamma = 1 / L and p = 1 / sqrt(kappa), it needs sqrt(kappa) times fewer averages than
    gradient descent.

    Source: Mishchenko et al. 2022 (arXiv 2202.09357). Their variant for graphs is not implemented.
    """

    equation = (
        "x <- x - gamma (g - h);  with probability p a global average xbar:"
        " h <- h + (p / gamma) (xbar - x);  x <- xbar"
    )
    source = "Mishchenko et al. 2022, arXiv 2202.09357"
    sends = "D"
    requires = None
    keeps = RuleState(remembers=("correction",), of_place=("correction",))
    plain_sgd = takes_weights = keeps_schedule = True

    def __init__(self, probability: float):
        self.probability = probability

    def step(self, replica: Replica) -> None:
        """Step with a drift-corrected gradient. At a global average, update the correction."""
        replica.local_step(replica.remembered("correction"))
        if replica.averaging is Averaging.EVERYONE:
            average_and_correct(replica, replica.x.new_tensor(replica.lr / self.probability))
