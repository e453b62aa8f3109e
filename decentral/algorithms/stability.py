"""Checks numerically whether a step rule reaches consensus on a given topology.

Each mixing matrix pulls the models together, but a momentum that includes the effect of averaging
can push them apart again, at an exponential rate.
"""

import math

import torch
from torch import Tensor

from decentral.core.keys import Keys
from decentral.core.layout import Layout
from decentral.core.mixing import Mixing
from decentral.core.reduction import Reduction
from decentral.core.replica import AveragingOptions
from decentral.core.rule import StepRule
from decentral.core.segment import Averaging, Batches, Segment
from decentral.core.stacked import StackedComm
from decentral.core.synchronous import Periods, SynchronousReplica
from decentral.errors import UserError
from decentral.topology import Topology
from decentral.training.local_optimizer import LocalOptimizer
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
    gradient = NoGradient(topology.n)
    return SynchronousReplica(
        rule,
        LocalOptimizer(gradient, lambda parameters: torch.optim.SGD(parameters, lr=1.0)),
        StackedComm(topology.n, Mixing(topology), torch.float64),
        Keys(torch.zeros(topology.n, dtype=torch.int64), torch.zeros((), dtype=torch.int64)),
        AveragingOptions(),
        Periods(),
        Repair(),
    )


class NoGradient:
    """A `Gradient` that is always zero, for `n` random models with mean zero."""

    def __init__(self, n: int):
        generator = torch.Generator().manual_seed(0)
        x = torch.randn(n, 4, dtype=torch.float64, generator=generator)
        self.parameters = x - x.mean(dim=0)
        self.layout = Layout({"x": x[0]})
        self.buffers = x.new_zeros(n, 0)
        self.counters: dict[str, Tensor] = {}
        self.value = torch.zeros_like(x)
        self.batches = Batches(1)
        self.measures = False
        self.variance: Tensor | None = None
        self.reduction = Reduction()

    def __call__(self, step: int) -> Tensor:
        """Return a zero loss for each worker. The gradient stays zero."""
        return self.losses(step)

    def losses(self, step: int) -> Tensor:
        """Return a zero loss for each worker."""
        return self.value[:, 0]
