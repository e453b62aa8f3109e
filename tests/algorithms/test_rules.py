"""A closed form or a loop written by hand for each step rule, to tell it from similar ones."""

import functools
from dataclasses import replace

import numpy as np
import pytest
import torch

from decentral import topology as topologies
from decentral.algorithms import PRESETS
from decentral.core.schedules import Every
from decentral.core.segment import Averaging, Segment
from tests.helpers.bare_methods import bare
from tests.helpers.harness import LR, D, N, Quadratic, local_steps, matching, replica_of, ring, run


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


W = ring().matrix(0).toarray()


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
        u = 0.5 * u + d
        old = old - 0.7 * (d + 0.5 * u)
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
        replica.run_steps(Segment(step, step + 1, algorithm.between, everyone, False))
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
        replica.run_steps(Segment(step, step + 1, Averaging.NEIGHBOURS, False, False))
        exact = (replica.x - start.mean(0)).abs().max() < 1e-15
        assert exact == (step == 3)


def test_relay_restarts_after_a_global_average():
    problem = Quadratic()
    replica = replica_of(PRESETS["relay_sgd"](), problem, topologies.build(N, "path"))
    replica.run_steps(Segment(0, 3, Averaging.NEIGHBOURS, True, False))
    assert replica.x.std(0).max() < 1e-15
    after = Quadratic()
    after.parameters.copy_(problem.parameters)
    fresh = replica_of(PRESETS["relay_sgd"](), after, topologies.build(N, "path"))
    replica.run_steps(Segment(3, 7, Averaging.NEIGHBOURS, False, False))
    fresh.run_steps(Segment(0, 4, Averaging.NEIGHBOURS, False, False))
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
