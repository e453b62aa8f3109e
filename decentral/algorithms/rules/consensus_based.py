"""Consensus-based optimization: a random search in which workers drift towards low losses."""

import math

import torch

from decentral.core.comm import Averaging
from decentral.core.norms import norm
from decentral.core.replica import Replica
from decentral.core.rule import StepRule
from decentral.utils.counter_random import hash64, normal

MAX_EXPONENT = 60.0  # of a weight: e^60 and its inverse are well within the range of float32


class ConsensusBased(StepRule):
    """Workers drift to a weighted mean of all models, and explore more the farther away they are.

        w_i  = exp(-alpha (F_i(x_i) - Fmin)),    Fmin = min_i F_i(x_i)
        m    = sum_j w_j x_j / sum_j w_j
        x_i <- x_i - lambda gamma (x_i - m) + sigma sqrt(gamma) |x_i - m| xi_i,   xi_i ~ N(0, I)

    lambda is `drift` and sigma is `noise`. gamma, the learning rate of plain SGD, is the time step.
    |.| is the norm, or the size of each element if `anisotropic`. With `neighbours`, the two sums
    are weighted by row i of W, so each worker has its own m. At step 0 each worker moves by
    `spread` N(0, I) away from the common initial model.

    F_i is the loss of worker i's own batch. Losses must be comparable, so use an iid partition and
    large batches. Weights are sent as max(e^60 w, e^-60), so that their products with x fit into
    float32. All losses that exceed the minimum by more than 120/alpha thus get the same weight.

    The simulated clock counts one forward pass per step.

    Source: Pinnau et al. 2017 (arXiv 1604.05648). Element-wise noise is from Carrillo et al. 2021
    (arXiv 1909.09249). It needs only 2 lambda > sigma^2 for any D, whereas noise that scales with
    the norm needs 2 lambda > D sigma^2.
    """

    equation = (
        "w = exp(-alpha F(x));  m = sum_j w_j x_j / sum_j w_j;"
        "  x <- x - lambda gamma (x - m) + sigma sqrt(gamma) |x - m| N(0, I)"
    )
    source = "Pinnau et al. 2017, arXiv 1604.05648; Carrillo et al. 2021, arXiv 1909.09249"
    requires = "doubly stochastic"
    plain_sgd = True
    evaluations = 1
    sends_models = False

    def __init__(
        self,
        alpha: float,
        drift: float,
        noise: float,
        anisotropic: bool,
        spread: float,
        neighbours: bool,
    ):
        self.alpha = alpha
        self.drift = drift
        self.noise = noise
        self.anisotropic = anisotropic
        self.spread = spread
        self.neighbours = neighbours
        self.sends = "all-reduce of D + 1, all-reduce of 1"
        if neighbours:
            self.sends = "D + 1 to each neighbour, all-reduce of 1"

    def step(self, replica: Replica) -> None:
        """Move each model towards a mean of the models that favours low losses, and add noise."""
        x, lr = replica.x, replica.lr
        average_ = replica.mix_ if self.neighbours else replica.mean_
        size = x.shape[-1]
        if replica.step == 0:
            x.add_(normal(hash64(replica.key(), 0), size, x.dtype), alpha=self.spread)
        loss = replica.losses()
        replica.count(loss)
        replica.record(x)

        loss = loss[..., None].to(x.dtype)  # [..., 1]
        above = loss - replica.comm.minimum(loss, replica.step)
        weight = (MAX_EXPONENT - self.alpha * above).clamp_(min=-MAX_EXPONENT).exp_()
        sums = torch.cat([weight * x, weight], dim=-1)
        with replica.averaging_buffers(None if self.neighbours else Averaging.EVERYONE):
            average_(sums)
        away = x - sums[..., :-1] / sums[..., -1:]
        direction = self.drift * away
        if self.noise > 0 and lr > 0:
            length = away.abs() if self.anisotropic else norm(away).to(x.dtype).unsqueeze(-1)
            xi = normal(hash64(replica.key(), 1), size, x.dtype)
            direction.sub_(length * xi, alpha=self.noise / math.sqrt(lr))
        replica.descend(direction)
