"""One contract for all methods: their limits, their mean, their state and their buffers."""

from dataclasses import replace

import numpy as np
import pytest
import torch

import decentral
from decentral import topology as topologies
from decentral.algorithms import PRESETS, describe, typical
from decentral.core.schedules import Every
from decentral.core.segment import Segment
from decentral.training.asynchronous import AsynchronousRule
from tests.helpers.bare_methods import ALL, BARE, bare
from tests.helpers.harness import D, N, Quadratic, replica_of, ring, run

ASYNCHRONOUS = ("ad_psgd", "a2cid2")  # which have no steps in common: see test_asynchronous.py
PLAIN_SGD = [name for name in ALL if PRESETS[name](**ALL[name]).rule.plain_sgd]
LOCAL = (
    "parallel_sgd",
    "local_sgd",
    "post_local_sgd",
    "qsr",
    "hierarchical_sgd",
    "scaffold",
    "proxskip",
    "fedprox",
    "slowmo",
    "diloco",
    "streaming_diloco",
    "sparseloco",
    "isoloco",
)
DELAYED = ("relay_sgd",)  # news comes late, so the mean moves late; and it takes trees alone
# These average before the local step, so their replicas differ even under J.
AVERAGED_LAST = [name for name in BARE if name not in ("gossip_cta", "extra", "momentum_tracking")]


def parallel(steps):
    return run(PRESETS["parallel_sgd"](), Quadratic(), steps).x


def test_the_contract_covers_every_method():
    assert {*ALL, *ASYNCHRONOUS} == set(PRESETS)


@pytest.mark.parametrize("name", BARE)
def test_one_worker_is_sgd(name):
    problem = Quadratic(n=1)
    replica = run(bare(name), problem, 10, topologies.build(1, "ring"))
    decay = (1 - 0.1 * problem.a[0]) ** 10
    np.testing.assert_allclose(replica.x[0], problem.c[0] * (1 - decay), rtol=1e-12)


@pytest.mark.parametrize("name", [name for name in AVERAGED_LAST if name not in LOCAL + DELAYED])
def test_on_the_complete_graph_it_is_parallel_sgd(name):
    replica = run(bare(name), Quadratic(), 10, topologies.build(N, "complete"))
    np.testing.assert_allclose(replica.x, parallel(10), rtol=1e-11)


# noloco and gasloc never average over all workers.
@pytest.mark.parametrize("name", [n for n in AVERAGED_LAST if n not in ("noloco", "gasloc")])
def test_with_a_global_average_at_every_step_it_is_parallel_sgd(name):
    algorithm = bare(name)
    if name == "streaming_diloco":  # which decides itself when workers average
        algorithm = PRESETS[name](**ALL[name] | {"period": 1})
    elif name != "parallel_sgd":
        algorithm = replace(algorithm, schedule=Every(1))
    replica = run(algorithm, Quadratic(), 10, ring())
    np.testing.assert_allclose(replica.x, parallel(10), rtol=1e-11)


@pytest.mark.parametrize("name", [name for name in BARE if name not in DELAYED])
def test_the_mean_moves_by_the_mean_gradient(name):
    """With any doubly stochastic mixing, the mean of x moves by -lr mean(g)."""
    algorithm, problem = bare(name), Quadratic()
    replica = replica_of(algorithm, problem, topologies.build(N, "star"))
    for step in range(7):
        before = replica.x.mean(0)
        everyone = algorithm.schedule.next_average(step) == step
        replica.run_steps(Segment(step, step + 1, algorithm.between, everyone, False))
        moved = replica.x.mean(0) - before
        np.testing.assert_allclose(moved, -0.1 * problem.value.mean(0), rtol=1e-9, atol=1e-14)


@pytest.mark.slow
@pytest.mark.parametrize("name", ALL)
def test_state_survives_a_checkpoint(name):
    """Four steps, a checkpoint, and three more steps equal seven steps."""
    optimizer = "sgd" if name in PLAIN_SGD else "adam"
    options = ALL[name] if name not in PLAIN_SGD else typical(PRESETS[name])
    whole = run(PRESETS[name](**options), Quadratic(), 7, ring(), name=optimizer)
    first_algorithm = PRESETS[name](**options)
    first = run(first_algorithm, Quadratic(), 4, ring(), name=optimizer)
    algorithm = PRESETS[name](**options)
    algorithm.schedule.state.update(first_algorithm.schedule.state)
    second = replica_of(algorithm, Quadratic(), ring(), name=optimizer)
    second.load_state_dict(first.state_dict())
    for step in range(4, 7):
        everyone = algorithm.schedule.next_average(step) == step
        second.run_steps(Segment(step, step + 1, algorithm.between, everyone, False))
        if everyone:
            algorithm.schedule.observe(step, 1.0, second.lr)
    np.testing.assert_allclose(second.x, whole.x, rtol=1e-12)
    assert second.comm.bytes_sent == whole.comm.bytes_sent


def floats(state):
    return sum(tensor.numel() for tensor in state.values())


@pytest.mark.slow
@pytest.mark.parametrize("name", PRESETS)
def test_a_method_holds_as_much_memory_as_its_row_says(name):
    path = topologies.build(N, "path")
    if name in ALL:
        preset = PRESETS[name]  # `bare` ones may have no momentum to remember
        held = floats(run(preset(**typical(preset)), Quadratic(), 4, path).state)
    else:
        x, rule = Quadratic().parameters, PRESETS[name]().rule
        assert isinstance(rule, AsynchronousRule)
        held = x.numel() + floats(rule.state(x))  # and where gradients are taken, a copy of x
    counts = {
        "nothing": 0,
        "1": N,
        "D": N * D,
        "D + 1": N * (D + 1),
        "2 D": 2 * N * D,
        "3 D": 3 * N * D,
        "2 D + 1": N * (2 * D + 1),
        "D + 1 for each neighbour": 2 * (N - 1) * (D + 1),
    }
    (row,) = [row for row in describe() if row["name"] == name]
    assert held == counts[row["holds"]]


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, pytest.param(2, marks=pytest.mark.system)])
@pytest.mark.parametrize("name", PRESETS)
@pytest.mark.nightly_except("gossip_pga-1", "gossip_pga-2")
def test_a_run_may_have_one_worker_or_two(name, workers):
    options = ALL.get(name, {}) | ({"groups": workers} if name == "hierarchical_sgd" else {})
    options |= {"steps": 30} if "steps" in options else {}
    topology = {"name": "path", "weights": "push" if name == "sgp" else "lazy"}
    result = decentral.run(
        {
            "workers": workers,
            "steps": 30,
            "task": {"name": "quadratic", "noise": 0.0, "heterogeneity": 0.0},
            "optimizer": {"name": "sgd", "lr": 0.1},
            "algorithm": {"name": name, **options},
            "topology": topology,
            "network": {"compute_ms": 1},
            "record": {"every": 10},
        }
    )
    first, *_, last = result.metrics.loss
    # One particle is its own consensus and stays; two find little.
    assert last <= first if name == "cbo" else last < 0.5 * first


@pytest.mark.slow
@pytest.mark.parametrize("name", ALL)
def test_recording_changes_neither_the_model_nor_the_count_of_bytes(name):
    algorithm, replicas = bare(name), []
    for record in (False, True):
        replica = replica_of(algorithm, Quadratic(), ring())
        for step in range(4):
            replica.run_steps(Segment(step, step + 1, algorithm.between, step == 2, record))
        replicas.append(replica)
    np.testing.assert_allclose(replicas[0].x, replicas[1].x, rtol=1e-14)
    assert replicas[0].comm.bytes_sent == replicas[1].comm.bytes_sent


@pytest.mark.slow
@pytest.mark.parametrize("name", ALL)
def test_buffers_are_averaged_with_the_model_or_never_sent(name):
    start = torch.randn(N, 2, dtype=torch.float64, generator=torch.Generator().manual_seed(3))
    ran = {}
    for average in (True, False, None):
        problem = Quadratic()
        if average is not None:
            problem.buffers = start.clone()
        ran[average] = run(bare(name), problem, 7, ring(), average_buffers=average)
    assert torch.equal(ran[False].buffers, start)
    assert ran[False].comm.bytes_sent == ran[None].comm.bytes_sent < ran[True].comm.bytes_sent
    np.testing.assert_allclose(ran[True].buffers.mean(0), start.mean(0), rtol=1e-12)
    assert (ran[True].buffers - start.mean(0)).norm() < (start - start.mean(0)).norm()
    assert torch.equal(ran[False].x, ran[True].x)
