"""Gradient tracking: each worker follows an estimate of the mean gradient of all workers."""

from decentral.core.replica import Replica
from decentral.core.rule import RuleState, StepRule


class GradientTracking(StepRule):
    """DSGT: y_i estimates the mean gradient (1/n) sum_j g_j, so different data cause no bias.

        x^{k+1} = W(k) (x^k - gamma y^k)
        y^{k+1} = W(k) y^k + g^{k+1} - g^k,    y^0 = g^0

    The mean of y over the workers is the mean of g at every step. The local optimizer steps along
    y. At a global average both x and y are averaged; with a period this is GT-PGA.

    Source: Pu and Nedic 2021 (arXiv 1805.11454), adapt-then-combine in x.
    """

    equation = "x <- W (x - gamma y);  y <- W y + g_new - g_old"
    source = "Pu and Nedic 2021, arXiv 1805.11454"
    sends = "2 D to each neighbour"
    requires = "doubly stochastic"
    keeps = RuleState(remembers=("mixed_tracker", "gradient"), starts_anew=True)

    def step(self, replica: Replica) -> None:
        """Step along an estimate of the mean gradient, then average models and estimates."""
        state = replica.state
        gradient = replica.gradient()
        if state:
            tracker = state["mixed_tracker"].add_(gradient).sub_(state["gradient"])
        else:
            tracker = gradient.clone()
        replica.descend(tracker)
        with replica.mixing(tracker):
            replica.average()
        state["mixed_tracker"] = tracker
        state["gradient"] = gradient.clone()
