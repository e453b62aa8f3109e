"""CHOCO-SGD: gossip with compressed messages that still converges to the mean."""

from dataclasses import dataclass

from torch import Tensor

from decentral.core.averaging.checksums import make_equal_
from decentral.core.averaging.models import ModelAverage, Models
from decentral.core.comm import Mix
from decentral.core.replica import Replica
from decentral.core.rule import RuleState, StepRule
from decentral.network.codecs.encoding import Compressor, Whole


class Choco(StepRule):
    """Neighbours know a public copy xhat of each model. Workers send compressed corrections to it.

        x    <- x - gamma g
        q    = Q(x - xhat),    xhat <- xhat + q        (q alone is sent)
        x_i  <- x_i + gamma_c sum_j W_ij (xhat_j - xhat_i)

    Q is the `compressor`, and gamma_c is `consensus_step`. A worker stores its own xhat and
    sum_j W_ij xhat_j, so its memory does not depend on the number of neighbours. Global averages,
    group averages and steps without an exchange do not change the copies.

    All copies start at the workers' mean model, also after a change of workers. The paper starts
    them at zero. The first messages are then whole models, whose compression ruins a trained model.

    Source: Koloskova et al. 2019 (arXiv 1902.00340), algorithm 2.
    """

    equation = "q = Q(x - xhat);  xhat <- xhat + q;  x <- x + gamma_c (W xhat - xhat)"
    source = "Koloskova et al. 2019, arXiv 1902.00340"
    sends = "Q(D) to each neighbour"
    requires = "doubly stochastic, static"
    keeps = RuleState(
        remembers=("public", "heard"), model_copies=("public", "heard"), starts_anew=True
    )
    sends_models = False
    survives = frozenset()  # each message depends on all earlier messages

    def __init__(self, compressor: Compressor, consensus_step: float):
        self.compressor = compressor
        self.consensus_step = consensus_step

    @property
    def custom_gossip(self) -> ModelAverage:  # pyright: ignore
        """The exchange with neighbours."""
        return ChocoGossip(self.compressor, self.consensus_step)

    def step(self, replica: Replica) -> None:
        """Take a local step, send neighbours a compressed model update, and move towards them."""
        if "public" not in replica.state:
            mean = make_equal_(replica.x.clone(), replica.comm, replica.step)
            replica.state |= {"public": mean, "heard": mean.clone()}
        replica.local_step()
        replica.average()


@dataclass
class ChocoGossip(ModelAverage):
    """CHOCO's exchange with neighbours. `public` is xhat_i, and `heard` is sum_j W_ij xhat_j."""

    compressor: Compressor
    consensus_step: float

    def encode(self, models: Models) -> Tensor:
        return Whole(self.compressor, models.x, models.key()).encode(
            models.x - models.state["public"]
        )

    def apply(self, models: Models, sent: Tensor, received: Mix) -> None:
        x, public, heard = models.x, models.state["public"], models.state["heard"]
        q, mixed = received(Whole(self.compressor, x).decode)
        public += q
        heard += mixed
        x.add_(heard - public, alpha=self.consensus_step)
