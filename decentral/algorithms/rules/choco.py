"""CHOCO-SGD: gossip with compressed messages that still converges to the mean."""

import torch

from decentral.training.interfaces import Compressor
from decentral.training.replica import Replica
from decentral.training.rule import StepRule
from decentral.training.segment import Averaging


class Choco(StepRule):
    """Neighbours know a public copy xhat of each model. Workers send compressed corrections to it.

        x    <- x - gamma g
        q    = Q(x - xhat),    xhat <- xhat + q        (q alone is sent)
        x_i  <- x_i + gamma_c sum_j W_ij (xhat_j - xhat_i)

    Q is the `compressor`, and gamma_c is `consensus_step`. A worker stores its own xhat and
    sum_j W_ij xhat_j, so its memory does not depend on the number of neighbours. Global averages,
    group averages and steps without an exchange do not change the copies.

    Source: Koloskova et al. 2019 (arXiv 1902.00340), algorithm 2.
    """

    equation = "q = Q(x - xhat);  xhat <- xhat + q;  x <- x + gamma_c (W xhat - xhat)"
    source = "Koloskova et al. 2019, arXiv 1902.00340"
    sends = "Q(D) to each neighbour"
    requires = "doubly stochastic, static"
    remembers = ("public", "heard")
    starts_anew = True
    sends_models = False
    survives = frozenset()  # each message depends on all earlier messages

    def __init__(self, compressor: Compressor, consensus_step: float):
        self.compressor = compressor
        self.consensus_step = consensus_step

    def step(self, replica: Replica) -> None:
        """Take a local step, send neighbours a compressed model update, and move towards them."""
        x = replica.x
        public = replica.state.setdefault("public", torch.zeros_like(x))
        mixed_public = replica.state.setdefault("heard", torch.zeros_like(x))
        replica.local_step()
        if replica.averaging is not Averaging.NEIGHBOURS:
            replica.average()
            return
        replica.record(x)
        message = self.compressor.encode(x - public, replica.key())
        public += self.compressor.decode(message, x)
        mixed_public += replica.comm.mix(
            message, replica.step, lambda m: self.compressor.decode(m, x)
        )
        x.add_(mixed_public - public, alpha=self.consensus_step)
        replica.average_buffers()
