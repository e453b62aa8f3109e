"""Quadratic problems on which tests run a method directly, without a task or an engine."""

import contextlib
import functools

import networkx as nx
import torch

from decentral import UserError
from decentral import topology as topologies
from decentral.core.events import consecutive_groups
from decentral.core.keys import Keys
from decentral.core.layout import Layout
from decentral.core.reduction import Reduction
from decentral.core.segment import Batches, Segment
from decentral.core.stacked import StackedComm
from decentral.training.clipping import Clipping
from decentral.training.optim.optimizers import optimizer
from decentral.training.recovery import Repair
from decentral.training.worker_optimizer import WorkerOptimizer
from decentral.utils.counter_random import hash64

N, D = 5, 3
LR = 0.1


class Quadratic:
    """f_i(x) = 1/2 sum_d a_id (x_d - c_id)^2, with exact gradients. Workers differ in a and c."""

    def __init__(self, n=N, seed=0):
        generator = torch.Generator().manual_seed(seed)
        self.a = 0.5 + torch.rand(n, D, generator=generator, dtype=torch.float64)
        self.c = torch.randn(n, D, generator=generator, dtype=torch.float64)
        self.parameters = torch.zeros(n, D, dtype=torch.float64)
        self.layout = Layout({"x": self.parameters[0]})
        self.buffers = torch.zeros(n, 0, dtype=torch.float64)
        self.counters = {}
        self.value = torch.zeros_like(self.parameters)
        self.batches, self.measures, self.variance = Batches(1), False, None
        self.reduction = Reduction()

    def __call__(self, step):
        torch.mul(self.a, self.parameters - self.c, out=self.value)
        self.parameters.grad = self.value
        return self.losses(step)

    def for_workers(self, rows, steps):
        self.value[rows] = (self.a * (self.parameters - self.c))[rows]
        self.parameters.grad = self.value
        return self.losses(None)[rows]

    def losses(self, step):
        return 0.5 * (self.a * (self.parameters - self.c) ** 2).sum(-1)


def replica_of(algorithm, problem, topology=None, name="sgd", average_buffers=True, **options):
    n, limit = len(problem.parameters), algorithm.clip_changes
    groups = consecutive_groups(n, algorithm.schedule.groups)
    layout = Layout({"x": torch.ones(2), "y": torch.ones(D - 2)})
    return algorithm.replica(
        WorkerOptimizer(problem, optimizer(name, {"lr": LR, **options})),
        StackedComm(n, algorithm.mixing(topology), torch.float64, groups=groups),
        Keys(hash64(7, torch.arange(n)), hash64(8)),
        algorithm.averaging_options(
            outer=algorithm.outer,
            average_buffers=average_buffers,
            clips=Clipping(limit, layout) if limit else None,
        ),
        Repair(),
    )


def run(algorithm, problem, steps, topology=None, name="sgd", start=0, **options):
    """Run steps in the coordinator's segments, and return the replica."""
    replica = replica_of(algorithm, problem, topology, name, **options)
    step = start
    while step < steps:
        average = algorithm.schedule.next_average(step)
        stop = steps if average is None else min(steps, average + 1)
        everyone = average is not None and stop == average + 1
        replica.run_steps(Segment(step, stop, algorithm.between, everyone, record=False))
        if everyone:
            algorithm.schedule.observe(stop - 1, 1.0, replica.lr)
        step = stop
    return replica


def ring():
    return topologies.build(N, "ring")


@functools.cache
def topologies_of(name):
    """The named topology with 1 to 16 workers, for the sizes that it has."""
    built = []
    for n in (1, 2, 3, 5, 7, 8, 16):
        with contextlib.suppress(UserError):
            built.append(topologies.build(n, name))
    return built


def local_steps(problem, x, steps):
    a, c = problem.a.numpy(), problem.c.numpy()
    for _ in range(steps):
        x = x - LR * a * (x - c)
    return x


def matching():
    """Two turns: (0, 1) and (2, 3), then (1, 2) and (3, 4)."""

    graphs = []
    for edges in ([(0, 1), (2, 3)], [(1, 2), (3, 4)]):
        graph = nx.empty_graph(N)
        graph.add_edges_from(edges)
        graphs.append(graph)
    weigh = topologies.WEIGHTS["metropolis"]
    return topologies.Topology("m", tuple(graphs), tuple(map(weigh, graphs)), "metropolis")
