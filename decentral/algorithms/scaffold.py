"""SCAFFOLD: Local SGD with control variates, which remove the drift that different data cause."""

import torch
from torch import Tensor

from decentral.network.comm import accumulation_dtype
from decentral.training.replica import Replica
from decentral.training.rule import StepRule
from decentral.training.segment import Averaging


class Scaffold(StepRule):
    """Each worker adds a correction c to its gradient: the mean gradient of all workers in the last
    round, minus its own.

        x <- x - gamma (g + c)                                     at every step
        u = x + Gamma c;   x <- mean u;   c <- (u - x) / Gamma     at a global average

    Gamma is the sum of the round's learning rates, so u is where the worker's own gradients alone
    have led. The mean of c is 0, so this is c <- c + (x - xbar) / (H gamma), x <- xbar. But in the
    form above, the mean is 0 again after rounding errors, and after a worker has left.

    In the paper's letters c is c - c_i, with option II and a global step size of 1. All workers
    take part in each round, so the control variates need no message of their own.

    Source: Karimireddy et al. 2020 (arXiv 1910.06378).
    """

    equation = (
        "x <- x - gamma (g + c);  at a global average xbar: c <- c + (x - xbar) / (H gamma);"
        "  x <- xbar"
    )
    source = "Karimireddy et al. 2020, arXiv 1910.06378"
    sends = "D"
    requires = None
    remembers = of_place = ("correction",)
    holds = "D + 1"
    plain_sgd = takes_weights = True

    def start(self, replica: Replica) -> None:
        x = replica.x
        replica.state["lr_sum"] = x.new_zeros(*x.shape[:-1], 1, dtype=accumulation_dtype(x.dtype))

    def step(self, replica: Replica) -> None:
        lr_sum = replica.state["lr_sum"]
        replica.local_step(correction_of(replica))
        lr_sum += replica.lr
        if replica.averaging is Averaging.EVERYONE:
            average_and_correct(replica, lr_sum)
            lr_sum.zero_()
        else:
            replica.average()


def correction_of(replica: Replica) -> Tensor:
    """c, [..., D]. It is 0 at first, and after workers have left or joined."""
    if "correction" not in replica.state:
        replica.state["correction"] = torch.zeros_like(replica.x)
    return replica.state["correction"]


def average_and_correct(replica: Replica, reach: Tensor) -> None:
    """u = x + reach c;  x <- mean u;  c <- (u - x) / reach. Where `reach` is 0, c stays."""
    x, correction = replica.x, correction_of(replica)
    uncorrected = torch.addcmul(x, reach, correction).to(x.dtype)
    mean = uncorrected.clone()
    replica.mean_(mean)
    replica.record(x, mean)
    x.copy_(mean)
    replica.average_buffers()
    correction.copy_(torch.where(reach > 0, uncorrected.sub_(mean) / reach, correction))
