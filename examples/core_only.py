"""Gossip-PGA with nothing but decentral's core: no config, no task and no Ray.

    python examples/core_only.py

Eight workers on a ring each minimise the distance to a target of their own. They gossip after
every step, and all average after every fourth. A record has the consensus distance before the
average of its step.
"""

from collections.abc import Iterator, Sequence

import networkx as nx
import torch
from scipy.sparse import csr_array, eye_array

from decentral.core.adapt_then_combine import AdaptThenCombine
from decentral.core.comm import Averaging
from decentral.core.coordinator.columns import Record
from decentral.core.coordinator.coordinator import Coordinator
from decentral.core.coordinator.engine import Engine
from decentral.core.coordinator.plan import RunPlan
from decentral.core.gradient import FunctionGradient
from decentral.core.keys import Keys
from decentral.core.local_optimizer import LocalOptimizer
from decentral.core.method import Method
from decentral.core.mixing import Mixing
from decentral.core.schedules import Every
from decentral.core.segment import Report, Segment
from decentral.core.stacked import StackedComm
from decentral.core.synchronous import SynchronousReplica
from decentral.core.topology import Topology

WORKERS, PARAMETERS, STEPS, PERIOD, LR = 8, 5, 24, 4, 0.1
TARGETS = 3 + torch.randn(WORKERS, PARAMETERS, generator=torch.Generator().manual_seed(0)).double()


def losses_and_gradients(x: torch.Tensor, step: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Row i of x is the model of worker i, whose loss is ||x_i - target_i||^2 / 2."""
    error = x - TARGETS
    return error.square().sum(dim=-1) / 2, error


def ring(n: int) -> Topology:
    """Each worker gives a third of the weight to itself and to each neighbour."""
    graph = nx.cycle_graph(n)
    mixing_matrix = csr_array((eye_array(n) + nx.to_scipy_sparse_array(graph)) / 3)
    return Topology("ring", (graph,), (mixing_matrix,), "uniform")


class OneProcess(Engine):
    """All workers are the rows of one tensor, and gossip is a matrix product."""

    def __init__(self, method: Method):
        gradient = FunctionGradient(torch.zeros_like(TARGETS), losses_and_gradients)
        optimizer = LocalOptimizer(gradient, lambda parameters: torch.optim.SGD(parameters, LR))
        comm = StackedComm(WORKERS, Mixing(ring(WORKERS)), TARGETS.dtype)
        keys = Keys.from_seed(0, torch.arange(WORKERS))  # for rules that draw random numbers
        self.replica = SynchronousReplica(method, optimizer, comm, keys)

    @property
    def members(self) -> tuple[int, ...]:
        return tuple(range(WORKERS))

    def bytes_sent(self) -> int:
        return self.replica.comm.bytes_sent

    def train(self, segment: Segment, ahead: Sequence[Segment] = ()) -> Report:
        return self.replica.run_steps(segment)


def records() -> Iterator[Record]:
    """Train, and yield a record after every third step."""
    gossip_pga = Method(AdaptThenCombine(), Averaging.NEIGHBOURS, Every(PERIOD))
    plan = RunPlan(gossip_pga, WORKERS, STEPS, record_every=3)
    coordinator = Coordinator(plan, OneProcess(gossip_pga))
    while not coordinator.is_last_step:
        yield from filter(None, coordinator.advance())  # a segment without a record gives None


if __name__ == "__main__":
    print("step    loss  consensus distance")
    for record in records():
        print(f"{record['step']:4}  {record['loss']:6.3f}  {record['consensus_distance']:.4f}")
