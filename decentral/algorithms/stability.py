"""Whether workers come together under a step rule, which depends on the topology.

Each mixing matrix draws the workers together, but a momentum that contains what averaging did can
push them apart again, and faster each time.
"""

import math

import torch
from torch import Tensor

from decentral.errors import UserError
from decentral.network.mixing import Mixing
from decentral.network.stacked import StackedComm
from decentral.topology import Topology
from decentral.training.flat_model import Layout
from decentral.training.replica import Replica
from decentral.training.rule import StepRule
from decentral.training.segment import Averaging, Batches, Segment
from decentral.training.steps import run_step

STEPS = 200  # at least, that growth is averaged over
BLOCK = 10  # steps between two looks at the size
ERROR = 2e-3  # of the growth


def require_stable(rule: StepRule, topology: Topology, method: str) -> None:
    """Raise UserError if the workers of `method` would drift apart on this topology."""
    growth = growth_without_gradients(rule, topology)
    if growth > 1 + ERROR:
        raise UserError(
            f"with these options the workers of {method} drift apart on topology {topology.name},"
            f" by a factor of {growth:.3g} a step even without gradients; set"
            " topology.weights=lazy, use less momentum, or choose a topology such as ring",
            "algorithm",
        )


def growth_without_gradients(rule: StepRule, topology: Topology) -> float:
    """By what factor the workers' disagreement grows in a step if all gradients are 0.

    An estimate from some hundred steps of the rule itself. What the rule remembers counts too.
    """
    replica, growth = _replica(rule, topology), 0.0
    whole = math.lcm(BLOCK, topology.period)
    blocks = math.ceil(STEPS / whole) * whole // BLOCK
    for block in range(2 * blocks):
        for step in range(block * BLOCK, (block + 1) * BLOCK):
            run_step(replica, Segment(step, step + 1, Averaging.NEIGHBOURS, False, False), step)
        tensors = [replica.x, *replica.state.values()]
        for tensor in tensors:
            tensor -= tensor.mean(dim=0)
        size = float(torch.cat(tensors).norm())
        if size < 1e-12:
            return 0.0
        for tensor in tensors:
            tensor /= size
        if block >= blocks:  # the first half singles out what grows most
            growth += math.log(size)
    return math.exp(growth / (blocks * BLOCK))


def _replica(rule: StepRule, topology: Topology) -> Replica:
    """Workers that are apart and have no gradient."""
    gradient = NoGradient(topology.n)
    return Replica(
        gradient,
        rule,
        StackedComm(topology.n, Mixing(topology), torch.float64),
        lambda parameters: torch.optim.SGD(parameters, lr=1.0),
        None,
        key=torch.zeros(topology.n, dtype=torch.int64),
        shared_key=torch.zeros((), dtype=torch.int64),
    )


class NoGradient:
    """Random models of n workers around 0, whose gradients are 0."""

    def __init__(self, n: int):
        generator = torch.Generator().manual_seed(0)
        x = torch.randn(n, 4, dtype=torch.float64, generator=generator)
        self.parameters = x - x.mean(dim=0)
        self.layout = Layout({"x": x[0]})
        self.buffers = x.new_zeros(n, 0)
        self.counters: dict[str, Tensor] = {}
        self.value = torch.zeros_like(x)
        self.batches, self.measures = Batches(1), False
        self.variance: Tensor | None = None

    def __call__(self, step: int) -> Tensor:
        return self.losses(step)

    def losses(self, step: int) -> Tensor:
        return self.value[:, 0]
