"""FedProx: Local SGD with a proximal term, which holds workers near the last global average."""

from decentral.core.comm import Averaging
from decentral.core.replica import Replica
from decentral.core.rule import RuleState, StepRule


class FedProx(StepRule):
    """Between global averages, worker i minimises f_i(x) + mu/2 ||x - xbar||^2.

        x <- x - gamma (g + mu (x - xbar))

    xbar is the last global average, at first the initial model. This limits the drift that
    different data cause, but does not remove it. With mu = 0 it is Local SGD.

    Source: Li et al. 2020 (arXiv 1812.06127), with H steps of the local optimizer as the solver.
    """

    equation = "x <- x - gamma (g + mu (x - x_old));  at a global average xbar: x, x_old <- xbar"
    source = "Li et al. 2020, arXiv 1812.06127"
    sends = "D"
    requires = None
    keeps = RuleState(remembers=("last_average",), common=("last_average",))
    takes_weights = may_idle = True

    def __init__(self, mu: float):
        self.mu = mu

    def start(self, replica: Replica) -> None:
        """Store the initial model as the reference point of the proximal term."""
        replica.state["last_average"] = replica.x.clone()

    def step(self, replica: Replica) -> None:
        """Take a local step with a pull towards the last global average, then average if due."""
        last_average = replica.state["last_average"]
        replica.local_step((replica.x - last_average).mul_(self.mu))
        replica.average()
        if replica.averaging is Averaging.EVERYONE:
            last_average.copy_(replica.x)
