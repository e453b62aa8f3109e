"""One contract for all methods, and a closed form for each that tells it from similar ones."""

import functools
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

import decentral
from decentral import topology as topologies
from decentral.algorithms import COMPRESSORS, OUTER, PRESETS, describe, typical
from decentral.algorithms.compression import BFloat16, Int8
from decentral.algorithms.schedules import (
    ConsensusControl,
    Every,
    Hierarchical,
    Never,
    PostLocal,
    QuadraticRule,
)
from decentral.counter_random import hash64
from decentral.training.asynchronous import AsynchronousRule
from decentral.training.segment import Averaging, Segment
from tests.helpers.command_line import call
from tests.helpers.harness import D, N, Quadratic, replica_of, ring, run

# Every preset with options at which it has no momentum of its own, so that its limits are SGD's.
BARE = {
    "parallel_sgd": {},
    "local_sgd": {"period": 3},
    "post_local_sgd": {"period": 3, "start": 2},
    "qsr": {"base_period": 3, "alpha": 0.1},
    "hierarchical_sgd": {"period": 6, "group_period": 2, "groups": 2},
    "scaffold": {"period": 3},
    "proxskip": {"probability": 0.4},
    "fedprox": {"period": 3, "mu": 0.0},
    "slowmo": {"period": 3, "beta": 0.0, "alpha": 1.0},
    "diloco": {"period": 3, "lr": 1.0, "momentum": 0.0},
    "streaming_diloco": {
        "period": 3,
        "fragments": 1,
        "delay": 0,
        "keep": 0.0,
        "outer": {"name": "sgd", "lr": 1.0},
    },
    "isoloco": {"period": 3, "lr": 1.0, "momentum": 0.0},  # here without matrices
    "gossip_sgd": {},
    "gossip_pga": {"period": 3},
    "gossip_aga": {},
    "consensus_control": {},
    "gossip_cta": {},
    "gradient_tracking": {},
    "gt_pga": {"period": 3},
    "d2": {},
    "extra": {},
    "qg_dsgdm": {"beta": 0.0},
    "momentum_tracking": {"beta": 0.0},
    "gut": {"mu": 0.8},  # its correction has the mean 0
    "qg_gutm": {"beta": 0.0, "mu": 0.8},
    "dpa": {"steps": 100, "beta": 0.0, "a": 1.0, "a_last": 1.0},
    "dpa_1g": {"steps": 100, "beta": 0.0, "a": 1.0, "a_last": 1.0, "pause": 100},
    "decentlam": {"beta": 0.0},
    "sgp": {},
    "relay_sgd": {},
    "noloco": {"period": 1, "lr": 1.0, "momentum": 0.0},
    "gasloc": {"period": 1, "lr": 1.0, "momentum": 0.0},
    "choco_sgd": {"compression": {"name": "none"}, "consensus_step": 1.0},
}
# These follow no gradient, so what the contract says of gradients does not concern them: limits
# that are SGD, and the mean that moves by the mean gradient. See test_gradient_free.py.
GRADIENT_FREE = {"zo_sgd": {"directions": 2}, "cbo": {}}
# It always rounds, so it has no such limits: see test_outer_steps.py.
CODED = {"sparseloco": {"period": 3}}
ALL = BARE | CODED | GRADIENT_FREE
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


def bare(name):
    return PRESETS[name](**ALL[name])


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
        replica.run(Segment(step, step + 1, algorithm.between, everyone, False))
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
        second.run(Segment(step, step + 1, algorithm.between, everyone, False))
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


@pytest.mark.parametrize("name", PRESETS)
def test_the_table_says_what_a_method_is(name):
    rule = bare(name).rule if name in ALL else PRESETS[name]().rule
    assert rule.equation
    assert "20" in rule.source  # a year
    assert rule.sends
    assert PRESETS[name].__doc__


def test_the_table_says_that_groups_average_too():
    (row,) = [row for row in describe() if row["name"] == "hierarchical_sgd"]
    assert row["sends"].split("; ") == [
        "all-reduce of D within each group at an average of the groups",
        "all-reduce of D at a global average",
    ]


def test_the_table_says_that_tracked_gradients_are_averaged_too():
    (row,) = [row for row in describe() if row["name"] == "gt_pga"]
    assert row["sends"] == "2 D to each neighbour; all-reduce of 2 D at a global average"
    replica = run(PRESETS["gt_pga"](period=1), Quadratic(), 1, ring())
    assert replica.comm.bytes_sent == 2 * (N - 1) * 2 * D * 8  # of the ring all-reduce, float64


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, pytest.param(2, marks=pytest.mark.system)])
@pytest.mark.parametrize("name", PRESETS)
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
            replica.run(Segment(step, step + 1, algorithm.between, step == 2, record))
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


# --- closed forms ---


def optimum(problem):
    return (problem.a * problem.c).sum(0) / problem.a.sum(0)


@pytest.mark.slow
@pytest.mark.parametrize("topology", ["ring", "star"])
@pytest.mark.parametrize("name", ["gradient_tracking", "d2", "momentum_tracking"])
def test_it_reaches_the_optimum_with_a_constant_step_where_gossip_does_not(name, topology):
    graph = topologies.build(N, topology)
    problem = Quadratic()
    replica = run(bare(name), problem, 1000, graph)
    np.testing.assert_allclose(replica.x, optimum(problem).expand(N, D), rtol=1e-10)
    assert (gossip_model(topology) - optimum(problem)).abs().max() > 1e-2


@functools.cache
def gossip_model(topology):
    """The workers' models after 1000 steps of plain gossip."""
    return run(bare("gossip_sgd"), Quadratic(), 1000, topologies.build(N, topology)).x


@pytest.mark.slow
@pytest.mark.parametrize("period", [3, 8])
def test_d2_reaches_the_optimum_with_global_averages(period):
    problem = Quadratic()
    algorithm = replace(PRESETS["d2"](), schedule=Every(period))
    replica = run(algorithm, problem, 1000, topologies.build(N, "path"))
    np.testing.assert_allclose(replica.x, optimum(problem).expand(N, D), rtol=1e-10)


@pytest.mark.slow
def test_combine_then_adapt_stops_at_its_own_fixed_point():
    problem = Quadratic()
    replica = run(bare("gossip_cta"), problem, 1000, ring())
    w, a, c = ring().matrix(0).toarray(), problem.a.numpy(), problem.c.numpy()
    for d in range(D):
        fixed = np.linalg.solve(np.eye(N) - w + 0.1 * np.diag(a[:, d]), 0.1 * a[:, d] * c[:, d])
        np.testing.assert_allclose(replica.x[:, d], fixed, rtol=1e-10)


def by_hand(problem, steps, step):
    """`step(k, x, g, state)` -> x, from x = 0, in numpy."""
    a, c, x, state = problem.a.numpy(), problem.c.numpy(), np.zeros((N, D)), {}
    for k in range(steps):
        x = step(k, x, a * (x - c), state)
    return x


W, LR = ring().matrix(0).toarray(), 0.1


def test_gradient_tracking_with_a_period_by_hand():
    def step(k, x, g, state):
        mixing = np.full((N, N), 1 / N) if (k + 1) % 3 == 0 else W
        y = g if k == 0 else state["mixed"] + g - state["g"]
        state.update(mixed=mixing @ y, g=g)
        return mixing @ (x - LR * y)

    problem = Quadratic()
    replica = run(PRESETS["gt_pga"](period=3), problem, 8, ring())
    np.testing.assert_allclose(replica.x, by_hand(problem, 8, step), rtol=1e-12)


def test_d2_by_hand():
    def step(k, x, g, state):
        new = W @ (x - LR * g) if k == 0 else W @ (2 * x - state["x"] - LR * (g - state["g"]))
        state.update(x=x, g=g)
        return new

    problem = Quadratic()
    replica = run(PRESETS["d2"](), problem, 8, ring())
    np.testing.assert_allclose(replica.x, by_hand(problem, 8, step), rtol=1e-12)


def test_quasi_global_momentum_by_hand():
    def step(k, x, g, state):
        m = state.get("m", 0)
        new = W @ (x - LR * (0.8 * m + g))
        state["m"] = 0.7 * m + 0.3 * (x - new) / LR
        return new

    problem = Quadratic()
    replica = run(PRESETS["qg_dsgdm"](beta=0.8, mu=0.7), problem, 8, ring())
    np.testing.assert_allclose(replica.x, by_hand(problem, 8, step), rtol=1e-12)


def test_momentum_tracking_by_hand():
    def step(k, x, g, state):
        u = state["u"] = 0.8 * state.get("u", 0) + g
        c = state.get("c", np.zeros((N, D)))
        state["c"] = W @ (c - u) + u
        return W @ x - LR * (u - c)

    problem = Quadratic()
    replica = run(PRESETS["momentum_tracking"](beta=0.8), problem, 8, ring())
    np.testing.assert_allclose(replica.x, by_hand(problem, 8, step), rtol=1e-12)


@pytest.mark.parametrize("beta", [0.0, 0.7])
def test_update_tracking_is_the_program_of_its_authors(beta):
    """It keeps the models y before they are averaged, and what averaging adds, (W - I) y."""
    mu, problem = 0.2, Quadratic()
    a, c = problem.a.numpy(), problem.c.numpy()
    y = old = last = m = np.zeros((N, D))
    for _ in range(8):
        added, added_before = W @ y - y, W @ old - old
        delta = a * (W @ y - c) - added / LR
        tracked = delta - mu / LR * (W @ (y - old) + (1 + beta) * added_before) - mu * last
        m = beta * m + tracked
        y, old, last = y - LR * m, y, delta
    name, options = ("qg_gutm", {"beta": beta}) if beta else ("gut", {})
    replica = run(PRESETS[name](mu=mu, **options), problem, 8, ring())
    np.testing.assert_allclose(replica.x, W @ y, rtol=1e-11)


@pytest.mark.slow
def test_update_tracking_has_the_bias_of_gossip_with_a_lower_learning_rate():
    problem = Quadratic()
    replica = run(PRESETS["gut"](mu=0.9), problem, 2000, ring())
    gossip = run(PRESETS["gossip_sgd"](), Quadratic(), 2000, ring(), lr=0.01)
    np.testing.assert_allclose(replica.x, gossip.x, rtol=1e-8)
    assert (replica.x - optimum(problem)).abs().max() > 1e-3


@pytest.mark.parametrize("pause", [None, 3])
def test_primal_averaging_by_hand(pause):
    problem = Quadratic()
    a, c = problem.a.numpy(), problem.c.numpy()
    x = y = u = np.zeros((N, D))
    for k in range(8):
        slow = 0.5 * (0.2 / 0.5) ** min(1, (k + 1) / 6)
        near = 0.4 * (0.1 / 0.4) ** min(1, (k + 1) / 4)
        if pause and (k + 1) % pause == 0:
            x = W @ ((1 - slow) * x + slow * y)
            continue
        g = a * (near * y + (1 - near) * x - c)
        new = W @ (y - LR * (0.8 * u + g))
        u, y = 0.3 * u + 0.7 * (y - new) / LR, new
        x = (1 - slow) * x + slow * y
        x = x if pause else W @ x
    options = {"steps": 6, "beta": 0.8, "mu": 0.3, "a": 0.5, "a_last": 0.2}
    options |= {"b": 0.4, "b_last": 0.1, "b_steps": 4}
    name = "dpa_1g" if pause else "dpa"
    preset = PRESETS[name](**options | ({"pause": pause} if pause else {}))
    replica = run(preset, problem, 8, ring())
    np.testing.assert_allclose(replica.x, x, rtol=1e-12)
    models = 8 if pause else 16
    assert replica.comm.bytes_sent == models * 2 * N * D * 8


def test_decentlam_by_hand():
    def step(k, x, g, state):
        state["m"] = 0.8 * state.get("m", 0) + (x - W @ (x - LR * g)) / LR
        return x - LR * state["m"]

    problem = Quadratic()
    replica = run(PRESETS["decentlam"](beta=0.8), problem, 8, ring())
    np.testing.assert_allclose(replica.x, by_hand(problem, 8, step), rtol=1e-12)


def local_steps(problem, x, steps):
    a, c = problem.a.numpy(), problem.c.numpy()
    for _ in range(steps):
        x = x - LR * a * (x - c)
    return x


def test_slowmo_by_hand():
    problem, old, u = Quadratic(), np.zeros((N, D)), 0
    for _ in range(3):
        mean = local_steps(problem, old, 4).mean(0)
        u = 0.6 * u + (old - mean) / LR
        old = old - 0.9 * LR * u
    replica = run(PRESETS["slowmo"](period=4, beta=0.6, alpha=0.9), problem, 12)
    np.testing.assert_allclose(replica.x, old, rtol=1e-12)


def test_diloco_by_hand():
    problem, old, u = Quadratic(), np.zeros((N, D)), 0
    for _ in range(3):
        d = old - local_steps(problem, old, 4).mean(0)
        u = 0.9 * u + d
        old = old - 0.7 * (d + 0.9 * u)
    replica = run(PRESETS["diloco"](period=4), problem, 12)
    np.testing.assert_allclose(replica.x, old, rtol=1e-12)


@pytest.mark.parametrize(
    ("name", "options"),
    [("qg_dsgdm", {}), ("gut", {}), ("qg_gutm", {}), ("decentlam", {}), ("slowmo", {"period": 4})],
)
def test_with_a_learning_rate_of_zero_workers_average_and_nothing_else(name, options):
    algorithm = PRESETS[name](**options)
    replica = replica_of(algorithm, Quadratic(), ring())
    for step, lr in enumerate((LR, LR, LR, 0.0, LR)):
        before = replica.x.numpy().copy()
        replica.optimizer.param_groups[0]["lr"] = lr
        everyone = algorithm.schedule.next_average(step) == step
        replica.run(Segment(step, step + 1, algorithm.between, everyone, False))
        if lr == 0:
            mixing = np.full((N, N), 1 / N) if everyone else W
            np.testing.assert_allclose(replica.x, mixing @ before, rtol=1e-12)
    assert replica.x.isfinite().all()


@pytest.mark.parametrize("name", ["slowmo", "diloco"])
def test_a_plain_outer_step_is_local_sgd(name):
    local = run(bare("local_sgd"), Quadratic(), 10)
    np.testing.assert_allclose(run(bare(name), Quadratic(), 10).x, local.x, rtol=1e-12)


def directed():
    """0 -> 1, 2, 3; 1 -> 2; 2 -> 0; 3 -> 0: strongly connected, not regular."""
    import networkx as nx

    graph = nx.DiGraph([(0, 1), (0, 2), (0, 3), (1, 2), (2, 0), (3, 0), (4, 0), (3, 4)])
    graph = nx.relabel_nodes(graph, dict(zip(sorted(graph), range(N), strict=True)))
    return {
        rule: topologies.Topology("d", (graph,), (topologies.WEIGHTS[rule](graph),), rule)
        for rule in ("push", "uniform")
    }


@pytest.mark.slow
def test_push_sum_averages_rightly_where_plain_mixing_is_wrong():
    """With no gradient: push-sum finds the mean, row-stochastic mixing the mean weighted by W's
    left Perron vector."""
    start = torch.randn(N, D, dtype=torch.float64, generator=torch.Generator().manual_seed(3))
    graphs = directed()
    problem = Quadratic()
    problem.a.zero_()
    problem.parameters.copy_(start)
    pushed = run(PRESETS["sgp"](), problem, 400, graphs["push"])
    np.testing.assert_allclose(pushed.x, start.mean(0).expand(N, D), rtol=1e-10)

    mixing = graphs["uniform"].matrix(0).toarray()
    values, vectors = np.linalg.eig(mixing.T)
    perron = np.real(vectors[:, np.argmax(np.real(values))])
    perron /= perron.sum()
    problem.parameters.copy_(start)
    plain = run(PRESETS["gossip_sgd"](), problem, 400, graphs["uniform"])
    np.testing.assert_allclose(plain.x, np.tile(perron @ start.numpy(), (N, 1)), rtol=1e-10)
    assert (plain.x - start.mean(0)).abs().max() > 0.1


def test_push_sum_by_hand():
    graph = directed()["push"]
    problem, p = Quadratic(), graph.matrix(0).toarray()
    a, c = problem.a.numpy(), problem.c.numpy()
    x, w, z = np.zeros((N, D)), np.ones((N, 1)), np.zeros((N, D))
    for _ in range(6):
        x = p @ (x - LR * a * (z - c))
        w = p @ w
        z = x / w
    replica = run(PRESETS["sgp"](), problem, 6, graph)
    np.testing.assert_allclose(replica.x, z, rtol=1e-12)


def test_choco_without_compression_is_gossip():
    gossip = run(bare("gossip_pga"), Quadratic(), 10, ring())
    choco = replace(bare("choco_sgd"), schedule=Every(3))
    np.testing.assert_allclose(run(choco, Quadratic(), 10, ring()).x, gossip.x, rtol=1e-12)


def test_choco_by_hand_with_top_k():
    def top1(v):
        q = np.zeros_like(v)
        rows, places = np.arange(N), np.abs(v).argmax(1)
        q[rows, places] = v[rows, places]
        return q

    def step(k, x, g, state):
        public = state.get("public", np.zeros((N, D)))
        half = x - LR * g
        public = state["public"] = public + top1(half - public)
        return half + 0.4 * (W @ public - public)

    problem = Quadratic()
    algorithm = PRESETS["choco_sgd"](
        compression={"name": "top_k", "fraction": 0.3}, consensus_step=0.4
    )
    replica = run(algorithm, problem, 9, ring())
    np.testing.assert_allclose(replica.x, by_hand(problem, 9, step), rtol=1e-12)
    assert replica.comm.bytes_sent == 9 * N * 2 * (8 + 4)  # a float64 and where it goes


def relayed(problem, steps, distance):
    """RelaySGD in closed form: the models of workers at distance d, as they were d-1 steps ago."""
    a, c, n = problem.a.numpy(), problem.c.numpy(), len(distance)
    x, halves = np.zeros((n, D)), []
    for k in range(steps):
        halves.append(x - LR * a * (x - c))
        x = np.zeros((n, D))
        for i in range(n):
            for j in range(n):
                late = max(0, distance[i][j] - 1)
                x[i] += (halves[k - late][j] if late <= k else halves[k][i]) / n
    return x


@pytest.mark.parametrize("name", ["path", "star"])
def test_relay_averages_each_model_once_as_late_as_it_is_far(name):
    import networkx as nx

    tree = topologies.build(N, name)
    distance = nx.floyd_warshall_numpy(tree.graphs[0]).astype(int)
    problem = Quadratic()
    replica = run(PRESETS["relay_sgd"](), problem, 9, tree)
    np.testing.assert_allclose(replica.x, relayed(problem, 9, distance), rtol=1e-12)
    assert replica.comm.bytes_sent == 9 * 2 * (N - 1) * (D + 1) * 8


def test_relay_averages_exactly_after_messages_have_crossed_the_tree():
    """The models do not change, so after diameter - 1 more steps each worker has the exact mean."""
    problem = Quadratic()
    problem.a.zero_()
    start = torch.randn(N, D, dtype=torch.float64, generator=torch.Generator().manual_seed(3))
    problem.parameters.copy_(start)
    replica = replica_of(PRESETS["relay_sgd"](), problem, topologies.build(N, "path"))
    for step in range(4):
        problem.parameters.copy_(start)
        replica.run(Segment(step, step + 1, Averaging.NEIGHBOURS, False, False))
        exact = (replica.x - start.mean(0)).abs().max() < 1e-15
        assert exact == (step == 3)


def test_relay_restarts_after_a_global_average():
    problem = Quadratic()
    replica = replica_of(PRESETS["relay_sgd"](), problem, topologies.build(N, "path"))
    replica.run(Segment(0, 3, Averaging.NEIGHBOURS, True, False))
    assert replica.x.std(0).max() < 1e-15
    after = Quadratic()
    after.parameters.copy_(problem.parameters)
    fresh = replica_of(PRESETS["relay_sgd"](), after, topologies.build(N, "path"))
    replica.run(Segment(3, 7, Averaging.NEIGHBOURS, False, False))
    fresh.run(Segment(0, 4, Averaging.NEIGHBOURS, False, False))
    np.testing.assert_allclose(replica.x, fresh.x, rtol=1e-13)


def test_noloco_by_hand():
    pairs = matching()
    problem, slow, m, x = Quadratic(), np.zeros((N, D)), 0, np.zeros((N, D))
    for turn in range(4):
        w = pairs.matrix(turn).toarray()
        x = local_steps(problem, x, 3)
        m = 0.6 * m + 0.8 * (w @ (x - slow)) + 0.8 * (w @ slow - slow)
        slow = slow + m
        x = slow
    replica = run(PRESETS["noloco"](period=3, lr=0.8, momentum=0.6), problem, 12, pairs)
    np.testing.assert_allclose(replica.x, x, rtol=1e-12)
    assert replica.comm.bytes_sent == 4 * 4 * D * 8  # four turns, two pairs


def matching():
    """Two turns: (0, 1) and (2, 3), then (1, 2) and (3, 4)."""
    import networkx as nx

    graphs = []
    for edges in ([(0, 1), (2, 3)], [(1, 2), (3, 4)]):
        graph = nx.empty_graph(N)
        graph.add_edges_from(edges)
        graphs.append(graph)
    weigh = topologies.WEIGHTS["metropolis"]
    return topologies.Topology("m", tuple(graphs), tuple(map(weigh, graphs)), "metropolis")


def test_gossip_at_every_fourth_step_takes_the_topology_turn_by_turn():
    pairs, x = matching(), np.zeros((N, D))
    for turn in range(3):
        x = pairs.matrix(turn).toarray() @ local_steps(Quadratic(), x, 4)
    x = local_steps(Quadratic(), x, 2)
    algorithm = replace(PRESETS["gossip_sgd"](), gossip_period=4)
    replica = run(algorithm, Quadratic(), 14, pairs)
    np.testing.assert_allclose(replica.x, x, rtol=1e-12)


def test_hierarchical_by_hand():
    groups = np.zeros((N, N))
    groups[:3, :3], groups[3:, 3:] = 1 / 3, 1 / 2  # five workers in two groups
    x = np.zeros((N, D))
    for k in range(13):
        x = local_steps(Quadratic(), x, 1)
        if (k + 1) % 6 == 0:
            x = np.full((N, N), 1 / N) @ x
        elif (k + 1) % 2 == 0:
            x = groups @ x
    algorithm = PRESETS["hierarchical_sgd"](period=6, group_period=2, groups=2)
    replica = run(algorithm, Quadratic(), 13)
    np.testing.assert_allclose(replica.x, x, rtol=1e-12)
    # Two all-reduces of everyone, four of each group: 2 (k-1) messages' worth each.
    assert replica.comm.bytes_sent == (2 * 8 + 4 * (4 + 2)) * D * 8


def test_hierarchical_with_one_group_is_local_sgd():
    algorithm = PRESETS["hierarchical_sgd"](period=12, group_period=3, groups=1)
    local = run(PRESETS["local_sgd"](period=3), Quadratic(), 10)
    np.testing.assert_allclose(run(algorithm, Quadratic(), 10).x, local.x, rtol=1e-13)


def test_groups_may_gossip_in_between():
    mixing, groups, x = ring().matrix(0).toarray(), np.zeros((N, N)), np.zeros((N, D))
    groups[:3, :3], groups[3:, 3:] = 1 / 3, 1 / 2
    for k in range(7):
        x = (groups if (k + 1) % 3 == 0 else mixing) @ local_steps(Quadratic(), x, 1)
    schedule = Hierarchical(period=100, group_period=3, groups=2)
    replica = run(replace(PRESETS["gossip_sgd"](), schedule=schedule), Quadratic(), 7, ring())
    np.testing.assert_allclose(replica.x, x, rtol=1e-12)


def test_consensus_control_averages_when_the_distance_passes_its_fraction():
    schedule = ConsensusControl(fraction=2.0, every=3)
    assert [schedule.next_watch(k) for k in (0, 2, 3)] == [2, 2, 5]
    assert schedule.next_average(0) is None
    schedule.watch(2, consensus_distance=0.39, gradient_norm=2.0, lr=0.1)  # 2 x 0.1 x 2 = 0.4
    assert schedule.next_average(3) is None
    schedule.watch(5, consensus_distance=0.31, gradient_norm=0.0, lr=0.1)  # phi = 1.5: 0.3
    assert schedule.state["gradient_norm"] == 1.5
    assert schedule.next_average(6) == 6
    assert schedule.next_average(7) is None


def test_the_change_by_mixing_estimates_the_consensus_distance():
    """This is exact on the complete graph, and holds in expectation elsewhere.

    4,000 draws give a standard error of 1%.
    """
    x = torch.randn(N, 4000, dtype=torch.float64, generator=torch.Generator().manual_seed(5))
    distance = (x - x.mean(0)).square().sum(1).mean().sqrt()
    for name, tolerance in (("complete", 1e-12), ("ring", 0.02), ("star", 0.02)):
        topology = topologies.build(N, name)
        mixed = torch.from_numpy(topology.matrix(0).toarray()) @ x
        moved = (mixed - x).square().sum(1).mean().sqrt()
        np.testing.assert_allclose(moved * topology.disagreement(0), distance, rtol=tolerance)


def test_a_watched_segment_reports_the_change_by_mixing_and_the_gradient():
    problem = Quadratic()
    replica = replica_of(PRESETS["gossip_sgd"](), problem, ring())
    replica.run(Segment(0, 4, Averaging.NEIGHBOURS, False, False))
    x = replica.x.numpy().copy()
    report = replica.run(Segment(4, 5, Averaging.NEIGHBOURS, False, False, watch=True))
    half = local_steps(problem, x, 1)
    moved = ((W @ half - half) ** 2).sum(1)
    assert report.moved is not None
    assert report.gradient_square is not None
    np.testing.assert_allclose(report.moved, moved, rtol=1e-9)
    gradient = problem.a.numpy() * (x - problem.c.numpy())
    np.testing.assert_allclose(report.gradient_square, (gradient**2).sum(1), rtol=1e-12)
    silent = replica.run(Segment(5, 6, Averaging.NEIGHBOURS, False, False))
    assert silent.moved is None
    assert silent.gradient_square is None


def test_post_local_starts_when_told_or_when_the_learning_rate_first_decays():
    told = PostLocal(period=4, start=6)
    told.observe(-1, 0.0, 0.1)
    averages = []
    for k in range(16):
        if told.next_average(k) == k:
            averages.append(k)
            told.observe(k, 1.0, 0.1)
    assert averages == [0, 1, 2, 3, 4, 5, 7, 11, 15]
    decayed = PostLocal(period=4)
    for step, lr in enumerate((0.05, 0.1, 0.1), start=-1):  # a warm-up is no decay
        decayed.observe(step, 1.0, lr)
    assert decayed.next_average(2) == 2
    decayed.observe(2, 1.0, 0.09)
    assert decayed.next_average(3) == 3
    assert decayed.next_average(4) == 7


def test_qsr_sets_the_period_from_the_next_learning_rate():
    schedule = QuadraticRule(base_period=4, alpha=0.2)
    for step, lr in ((-1, 0.01), (3, 0.03), (7, 0.05)):  # warming up: H_base
        schedule.observe(step, 1.0, lr)
        assert schedule.next_average(step + 1) == step + 4
    schedule.observe(11, 1.0, 0.05)
    assert schedule.period == 16  # (0.2 / 0.05)^2
    assert schedule.next_average(12) == 27
    schedule.observe(27, 1.0, 0.04)
    assert schedule.period == 25
    schedule.observe(52, 1.0, 0.15)
    assert schedule.period == 4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "averages"),
    [
        ({"name": "qsr", "base_period": 4, "alpha": 0.2}, 10),  # (0.2 / 0.1)^2 = 4 to the end
        ({"name": "post_local_sgd", "period": 8}, 30 + 2),  # 0 to 29, and then 31 and 39
    ],
)
def test_a_run_that_warms_up_averages_as_often_as_it_should(quick, algorithm, averages):
    """The learning rate rises over 20 steps and falls at step 30."""
    quick |= {
        "steps": 40,
        "algorithm": algorithm,
        "lr_schedule": {"name": "step", "milestones": [10], "gamma": 0.99, "warmup": 20},
    }
    result = decentral.run(quick)
    parameters = sum(p.numel() for p in result.model.parameters())
    all_reduce = 2 * (quick["workers"] - 1) * parameters * 8
    assert result.metrics.bytes_sent.iloc[-1] == averages * all_reduce


# --- what goes over the wire ---

OPTIONS = {name: {"fraction": 0.1} for name in ("top_k", "top_k_2_bits", "random_k")}
BYTES = {
    "none": 800,
    "bfloat16": 200,
    "int8": 104,
    "int4": 54,
    "rotated": 35,  # one group of 128 numbers
    "sign": 17,
    "top_k": 120,
    "top_k_2_bits": 26,  # 10 numbers of 14 bits, and two scales
    "random_k": 88,
}
# delta in ||x - Q(x)||^2 <= (1 - delta) ||x||^2 for 100 numbers.
CONTRACTION = {
    "none": 1.0,
    "bfloat16": 1 - 2.0**-16,  # each number is off by 2^-8 of itself at most
    "int8": 1 - 100 / (2 * 127) ** 2,  # each is off by half a level at most
    "int4": 1 - 100 / (2 * 7) ** 2,
    "rotated": 0.7,  # 0.88 on average
    "sign": 1 / 100,
    "top_k": 0.1,
    "top_k_2_bits": 1 / 4096,
    "random_k": 0.1,
}


@pytest.mark.parametrize("name", COMPRESSORS)
def test_compressors_keep_their_contraction_and_their_bytes(name):
    compressor = COMPRESSORS[name](**OPTIONS.get(name, {}))
    x = torch.randn(2000, 100, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    message = compressor.encode(x, hash64(torch.arange(2000)))
    assert message.dtype == torch.uint8
    assert message.shape == (2000, BYTES[name])
    decoded = compressor.decode(message, x)
    assert decoded.dtype == x.dtype
    error = ((x - decoded) ** 2).sum(1) / (x**2).sum(1)
    delta = CONTRACTION[name]
    # Random-k holds its bound in expectation: 2,000 rows, standard error 0.001.
    assert error.mean() <= 1 - delta + (0.004 if name == "random_k" else 1e-12)
    if name != "random_k":
        assert error.max() <= 1 - delta + 1e-12
    one = compressor.decode(compressor.encode(x[7], hash64(torch.tensor(7))), x[7])
    assert torch.equal(one, decoded[7])  # a worker by itself as among others


@pytest.mark.parametrize("name", COMPRESSORS)
def test_compressors_take_zeros(name):
    compressor = COMPRESSORS[name](**OPTIONS.get(name, {}))
    x = torch.zeros(3, 50)
    assert torch.equal(compressor.decode(compressor.encode(x, torch.arange(3)), x), x)


@pytest.mark.parametrize("size", [1.0, 1e-4])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("name", COMPRESSORS)
def test_compressors_lose_no_more_in_half_precision(name, dtype, size):
    compressor = COMPRESSORS[name](**OPTIONS.get(name, {}))
    x = (size * torch.randn(20, 3000, generator=torch.Generator().manual_seed(0))).to(dtype)

    def error(x):
        decoded = compressor.decode(compressor.encode(x, hash64(torch.arange(20))), x)
        return (decoded.float() - x.float()).norm() / x.float().norm()

    assert error(x) <= error(x.float()) + 0.01


def test_int8_has_a_scale_for_each_block_of_1024():
    """The largest value of each block is exact, and the others are within half a level."""
    x = torch.randn(3, 2500, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    x *= torch.cat([torch.full((1024,), 1e-6), torch.full((1024,), 1.0), torch.full((452,), 1e3)])
    message = Int8().encode(x, torch.arange(3))
    assert message.shape == (3, 2500 + 4 * 3)
    decoded = Int8().decode(message, x)
    for block, was in zip(decoded.split(1024, 1), x.split(1024, 1), strict=True):
        largest = was.abs().amax(1, keepdim=True)
        assert ((block - was).abs() <= largest / 254 * (1 + 1e-6)).all()
        torch.testing.assert_close(block.abs().amax(1, keepdim=True), largest, rtol=1e-7, atol=0)
    one = Int8().decode(Int8().encode(x[2], torch.tensor(2)), x[2])
    assert torch.equal(one, decoded[2])


def test_top_k_keeps_the_largest_and_sign_the_scaled_signs():
    x = torch.tensor([[1.0, -5.0, 2.0, 4.0]])
    top = COMPRESSORS["top_k"](fraction=0.5)
    assert top.decode(top.encode(x, torch.zeros(1)), x).tolist() == [[0, -5, 0, 4]]
    sign = COMPRESSORS["sign"]()
    assert sign.decode(sign.encode(x, torch.zeros(1)), x).tolist() == [[3, -3, 3, 3]]


@pytest.mark.slow
@pytest.mark.parametrize(("wire", "bytes_each"), [(BFloat16(), 6), (Int8(), 7)])
def test_a_wire_format_keeps_the_mean_and_sends_fewer_bytes(wire, bytes_each):
    problem = Quadratic()
    replica = replica_of(replace(PRESETS["gossip_sgd"](), wire=wire), problem, ring())
    for step in range(30):
        before = replica.x.mean(0)
        replica.run(Segment(step, step + 1, Averaging.NEIGHBOURS, False, False))
        expected = before - 0.1 * problem.value.mean(0)
        np.testing.assert_allclose(replica.x.mean(0), expected, atol=1e-14)
    assert replica.comm.bytes_sent == 30 * N * 2 * bytes_each
    exact = run(PRESETS["gossip_sgd"](), Quadratic(), 30, ring())
    assert 0 < (replica.x - exact.x).abs().max() < 0.02  # rounded, and not far off


def test_tables_of_parts_are_complete():
    assert isinstance(PRESETS["gossip_sgd"]().schedule, Never)
    assert set(OUTER) == {"slowmo", "diloco", "isoloco"}


def test_the_page_of_methods_is_the_table(capsys):
    page = call(capsys, "methods", "--markdown")
    assert page == (Path(__file__).parents[2] / "docs/methods.md").read_text()
    assert all(f"## {name}\n" in page for name in PRESETS)
