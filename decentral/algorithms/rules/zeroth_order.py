"""Zeroth-order SGD: estimates the gradient from losses, and sends only a few numbers."""

import torch
from torch import Tensor

from decentral.core.comm import Averaging
from decentral.core.replica import Replica
from decentral.core.rule import StepRule
from decentral.utils.counter_random import hash64, normal


class ZerothOrder(StepRule):
    """Workers compare losses on both sides of x, along R random directions that they all share.

        u_r ~ N(0, I),  r = 1 .. R         (computed from seed and step, not sent)
        c_ir = (F_i(x + mu u_r) - F_i(x - mu u_r)) / (2 mu)
        x   <- x - gamma (1/R) sum_r cbar_r u_r,    cbar_r = (1/n) sum_i c_ir

    Both losses of a difference use the same batch and the same dropout. E[c u] is the gradient of
    the smoothed loss E F(x + mu u); if F is quadratic, it is the gradient of F. Its variance grows
    with D / R, so gamma must fall with D / R. All models stay equal. The recorded loss is the mean
    of the 2 R losses. Every u_r is generated three times, so that only one is in memory at a time.

    The simulated clock counts 2 R forward passes per step.

    Source: Nesterov and Spokoiny 2017 (two-point Gaussian smoothing). For many workers that can
    only evaluate losses: Shu et al. 2023 (arXiv 2308.04077).
    """

    equation = (
        "c_r = (F(x + mu u_r) - F(x - mu u_r)) / 2 mu;  x <- x - gamma (1/R) sum_r cbar_r u_r"
    )
    source = "Nesterov and Spokoiny 2017; over many workers: Shu et al. 2023, arXiv 2308.04077"
    sends = "all-reduce of R"
    requires = None
    one_model = True
    takes_weights = True
    needs_precise_losses = True

    def __init__(self, directions: int, mu: float):
        self.directions, self.mu = directions, mu
        self.evaluations = 2 * directions

    def step(self, replica: Replica) -> None:
        """Estimate the mean gradient by finite differences along random directions, and step."""
        x, before = replica.x, replica.x.clone()
        slopes, losses = [], []
        for r in range(self.directions):
            x.add_(self.direction(replica, r), alpha=self.mu)
            above = replica.losses()
            x.copy_(before).sub_(self.direction(replica, r), alpha=self.mu)
            below = replica.losses()
            x.copy_(before)
            slopes.append((above - below) / (2 * self.mu))
            losses.append((above + below) / 2)
        replica.count(torch.stack(losses).mean(0))
        slope = torch.stack(slopes, dim=-1)  # [..., R]
        with replica.averaging_buffers(Averaging.EVERYONE):
            replica.mean_(slope)
        gradient = torch.zeros_like(x)
        for r in range(self.directions):
            gradient.addcmul_(slope[..., r, None], self.direction(replica, r))
        replica.descend(gradient.div_(self.directions))
        replica.average()

    def direction(self, replica: Replica, r: int) -> Tensor:
        """Return this step's `r`-th random direction, [D], which is the same on all workers."""
        x = replica.x
        return normal(hash64(replica.shared_key(), r), x.shape[-1], x.dtype)
