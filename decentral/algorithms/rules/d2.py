"""D2, also Exact Diffusion: gossip with a correction that removes its bias."""

from decentral.core.comm import Averaging
from decentral.core.replica import Replica
from decentral.core.rule import RuleState, StepRule


class D2(StepRule):
    """Each worker keeps a correction that cancels the effect of different data.

        psi   = x - gamma g
        x_new = W (psi + c)
        c     <- x_new - psi,    c = 0 at first

    With plain SGD this is x^{k+1} = W (2 x^k - x^{k-1} - gamma (g^k - g^{k-1})).

    The correction is specific to W. A step without W (a global average, a group average, a step
    without gossip) neither uses nor changes it, and counts as part of the local step. Then, for
    0 <= W <= I, the sum over workers of |x|^2 + c' (I - W)^+ c still never grows.

    Source: Tang et al. 2018 (arXiv 1803.07068); Yuan et al. 2019, Exact Diffusion.
    """

    equation = "x <- W (2 x - x_old - gamma (g - g_old))"
    source = "Tang et al. 2018, arXiv 1803.07068"
    sends = "D to each neighbour"
    requires = "symmetric, eigenvalues above -1/3"
    keeps = RuleState(remembers=("correction",), starts_anew=True)

    def step(self, replica: Replica) -> None:
        """Take a local step, then gossip with a correction for the workers' different data."""
        replica.local_step()
        if replica.averaging is not Averaging.NEIGHBOURS:
            replica.average()
            return
        adapted = replica.x.clone()
        if replica.state:
            replica.x += replica.state["correction"]
        replica.average()
        replica.state["correction"] = replica.x - adapted
