"""Checks numerically whether a step rule reaches consensus on a given topology.

Each mixing matrix pulls the models together, but a momentum that includes the effect of averaging
can push them apart again, at an exponential rate.
"""

import math

import torch
from torch import Tensor

from decentral.core.gradient import FunctionGradient
from decentral.core.keys import Keys
from decentral.core.local_optimizer import LocalOptimizer
from decentral.core.method import Method
from decentral.core.mixing import Mixing
from decentral.core.replica import AveragingOptions
from decentral.core.rule import StepRule
from decentral.core.segment import Averaging, Segment
from decentral.core.stacked import StackedComm
from decentral.core.synchronous import SynchronousReplica
from decentral.errors import UserError
from decentral.network.averaging.encoded import start_change
from decentral.topology import Topology
from decentral.training.recovery import Repair

MIN_STEPS = 200  # over which the growth is averaged
BLOCK_STEPS = 10  # between two measurements of the disagreement
TOLERANCE = 2e-3  # the error of the estimated growth factor


def require_stable(rule: StepRule, topology: Topology, method: str) -> None:
    """Raise UserError if `rule` makes the workers' models drift apart on `topology`.

    `method` is the method's name, for the error message.
    """
    growth = growth_without_gradients(rule, topology)
    if growth > 1 + TOLERANCE:
        raise UserError(
            f"with these options the workers of {method} drift apart on topology {topology.name},"
            f" by a factor of {growth:.3g} a step even without gradients; set"
            " topology.weights=lazy, use less momentum, or choose a topology such as ring",
            "algorithm",
        )


def growth_without_gradients(rule: StepRule, topology: Topology) -> float:
    """Estimate the factor by which the workers' disagreement grows per step with zero gradients.

    This is a power iteration over a few hundred steps of the rule. The disagreement includes the
    rule's state.
    """
    replica = _replica(rule, topology)
    growth = 0.0
    cycle = math.lcm(BLOCK_STEPS, topology.period)
    blocks = math.ceil(MIN_STEPS / cycle) * cycle // BLOCK_STEPS
    for block in range(2 * blocks):
        for step in range(block * BLOCK_STEPS, (block + 1) * BLOCK_STEPS):
            replica.run_step(Segment(step, step + 1, Averaging.NEIGHBOURS, False, False), step)
        tensors = [replica.x, *replica.state.values()]
        for tensor in tensors:
            tensor -= tensor.mean(dim=0)
        size = float(torch.cat(tensors).norm())
        if size < 1e-12:
            return 0.0
        for tensor in tensors:
            tensor /= size
        if block >= blocks:  # the first half lets the fastest-growing mode dominate
            growth += math.log(size)
    return math.exp(growth / (blocks * BLOCK_STEPS))


def _replica(rule: StepRule, topology: Topology) -> SynchronousReplica:
    """Build a simulation of `rule` on `topology`, with random models and zero gradients."""
    gradient = FunctionGradient(random_models(topology.n), lambda x, step: (0 * x[:, 0], 0 * x))
    return SynchronousReplica(
        Method(rule, Averaging.NEIGHBOURS),
        LocalOptimizer(gradient, lambda parameters: torch.optim.SGD(parameters, lr=1.0)),
        StackedComm(topology.n, Mixing(topology), torch.float64),
        Keys(torch.zeros(topology.n, dtype=torch.int64), torch.zeros((), dtype=torch.int64)),
        AveragingOptions(start_change=start_change),
        Repair(),
    )


def random_models(n: int) -> Tensor:
    """Return `n` small random models whose mean is zero. They are the same in each call."""
    x = torch.randn(n, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    return x - x.mean(dim=0)
