"""ProxSkip, for workers also called Scaffnew: control variates, and averages at random steps."""

from decentral.algorithms.rules.scaffold import average_and_correct, correction_of
from decentral.training.replica import Replica
from decentral.training.rule import StepRule
from decentral.training.segment import Averaging


class ProxSkip(StepRule):
    """Each worker subtracts a control variate h from its gradient. After each step, one coin for
    all workers says with probability p that they average.

        z = x - gamma (g - h)
        x <- mean (z - (gamma / p) h);   h <- h + (p / gamma) (x - z)     if the coin says so
        x <- z                                                            otherwise

    The mean of h is 0, so the average is that of z. With c = -h this is SCAFFOLD, where the
    expected length of a round, 1 / p, stands for the real one. With gamma = 1 / L and
    p = 1 / sqrt(kappa), it needs sqrt(kappa) times fewer averages than gradient descent.

    Source: Mishchenko et al. 2022 (arXiv 2202.09357). Their form for graphs is not here.
    """

    equation = (
        "x <- x - gamma (g - h);  with probability p a global average xbar:"
        " h <- h + (p / gamma) (xbar - x);  x <- xbar"
    )
    source = "Mishchenko et al. 2022, arXiv 2202.09357"
    sends = "D"
    requires = None
    remembers = of_place = ("correction",)
    plain_sgd = takes_weights = keeps_schedule = True

    def __init__(self, probability: float):
        self.probability = probability

    def step(self, replica: Replica) -> None:
        replica.local_step(correction_of(replica))
        if replica.averaging is Averaging.EVERYONE:
            average_and_correct(replica, replica.x.new_tensor(replica.lr / self.probability))
