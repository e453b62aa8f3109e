"""Rules for mixing weights: by hand, against optima in closed form, and what they refuse."""

import math
import sys
from pathlib import Path

import networkx as nx
import numpy as np
import pytest

from decentral.errors import UserError
from decentral.topology import beta, build, require
from decentral.topology.weights import WEIGHTS, fastest, own, sinkhorn

GALLERY = Path(__file__).parents[2] / "topologies"


PATH, STAR = nx.path_graph(3), nx.star_graph(3)
CHORD = nx.DiGraph([(0, 1), (1, 2), (2, 0), (0, 2)])  # a directed 3-cycle, and 0 also sends to 2
# Rows {0, 2}, {0, 1}, {0, 1, 2} of `sinkhorn` on it: with W_00 = 1 - W_02 = p the sums leave
# W_20 = 1 - 2p, and scaled ones have W_00 / W_02 = W_20 / W_22: p / (1 - p) = (1 - 2p) / p,
# p^2 - 3p + 1 = 0.
P = (3 - math.sqrt(5)) / 2
OWN = nx.Graph([(0, 1, {"mixing": 0.25}), (1, 2, {"mixing": 0.5})])
OWN_DIRECTED = nx.DiGraph([(0, 1, {"mixing": 0.25}), (1, 0, {"mixing": 0.5})])


@pytest.mark.parametrize(
    ("rule", "graph", "expected"),
    [
        ("uniform", PATH, [[1 / 2, 1 / 2, 0], [1 / 3, 1 / 3, 1 / 3], [0, 1 / 2, 1 / 2]]),
        ("uniform", CHORD, [[1 / 2, 0, 1 / 2], [1 / 2, 1 / 2, 0], [1 / 3, 1 / 3, 1 / 3]]),
        ("metropolis", PATH, [[2 / 3, 1 / 3, 0], [1 / 3, 1 / 3, 1 / 3], [0, 1 / 3, 2 / 3]]),
        ("max_degree", PATH, [[2 / 3, 1 / 3, 0], [1 / 3, 1 / 3, 1 / 3], [0, 1 / 3, 2 / 3]]),
        ("max_degree", STAR, np.eye(4) - nx.laplacian_matrix(STAR).toarray() / 4),
        ("sinkhorn", CHORD, [[P, 0, 1 - P], [P, 1 - P, 0], [1 - 2 * P, P, P]]),
        ("own", OWN, [[0.75, 0.25, 0], [0.25, 0.25, 0.5], [0, 0.5, 0.5]]),
        ("own", OWN_DIRECTED, [[0.5, 0.5], [0.25, 0.75]]),
    ],
)
def test_weights_by_hand(rule, graph, expected):
    tolerance = 1e-11 if rule == "sinkhorn" else 1e-15  # it is found step by step
    np.testing.assert_allclose(WEIGHTS[rule](graph).toarray(), expected, rtol=0, atol=tolerance)


def test_max_degree_is_slower_than_metropolis_where_degrees_differ():
    slow, fast = (
        beta(build(file=GALLERY / "geant.gml", weights=w)) for w in ("max_degree", "metropolis")
    )
    assert slow > fast + 0.01


# --- sinkhorn ---


@pytest.mark.parametrize("seed", range(4))
def test_sinkhorn_weights_are_doubly_stochastic_on_any_strongly_connected_graph(seed, tmp_path):
    rng = np.random.default_rng(seed)
    n = 12
    graph = nx.DiGraph([(i, (i + 1) % n) for i in range(n)])
    pairs = rng.integers(n, size=(15, 2))
    graph.add_edges_from((int(u), int(v)) for u, v in pairs if u != v)
    nx.write_gml(graph, tmp_path / "net.gml")
    assert not build(file=tmp_path / "net.gml").is_doubly_stochastic
    topology = build(file=tmp_path / "net.gml", weights="sinkhorn")
    require(topology, "doubly stochastic", "gossip_sgd")
    assert beta(topology) < 1
    np.testing.assert_array_equal(
        topology.matrix(0).toarray() > 0, nx.to_numpy_array(graph).T + np.eye(n) > 0
    )


def test_sinkhorn_refuses_a_link_on_no_cycle_by_name():
    one_way = nx.DiGraph([(0, 1), (1, 0), (1, 2), (2, 3), (3, 2)])
    with pytest.raises(UserError, match=r"but 1 -> 2 is on none; add a way back from 2 to 1$"):
        sinkhorn(one_way)


# --- own ---


def test_a_file_may_bring_its_own_weights(tmp_path):
    path = tmp_path / "net.gml"
    path.write_text("graph [ node [ id 0 ] node [ id 1 ] edge [ source 0 target 1 mixing 0.125 ] ]")
    assert build(file=path).matrix(0).toarray()[0].tolist() == [0.875, 0.125]
    assert build(file=path, weights="metropolis").matrix(0).toarray()[0].tolist() == [0.5, 0.5]
    path.write_text("graph [ node [ id 0 ] node [ id 1 ] edge [ source 0 target 1 mixing 0 ] ]")
    with pytest.raises(UserError, match="mixing must be a number > 0"):
        build(file=path)


def test_own_weights_that_are_missing_or_too_much_are_refused():
    with pytest.raises(UserError, match="mixing of every edge, but edge 1, 2 has none"):
        own(nx.Graph([(0, 1, {"mixing": 0.5}), (1, 2, {})]))
    with pytest.raises(UserError, match=r"at most 1 in sum, but at worker 1 it is 1\.25"):
        own(nx.Graph([(0, 1, {"mixing": 0.5}), (1, 2, {"mixing": 0.75})]))


def test_exact_averaging_needs_its_own_weights():
    assert beta(build(6, "base")) == 0
    assert beta(build(6, "base", weights="metropolis")) > 0.1


# --- fastest ---


@pytest.mark.slow
def test_fastest_weights_are_optimal_in_each_component():
    pytest.importorskip("cvxpy", reason="cvxpy is not installed")
    graph = nx.Graph([(4, 0), (0, 2), (3, 1)])  # two paths, whose optimal weights are all 1/2
    graph.add_node(5)
    expected = np.eye(6) - nx.laplacian_matrix(graph, range(6)).toarray() / 2
    np.testing.assert_allclose(fastest(graph).toarray(), expected, atol=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize("n", [3, 5, 8, 20])
def test_fastest_weights_on_a_path_are_the_optimum_in_closed_form(n):
    # Boyd, Diaconis, Sun and Xiao, "Fastest mixing Markov chain on a path" (2006): all links 1/2
    pytest.importorskip("cvxpy", reason="cvxpy is not installed")
    topology = build(n, "path", weights="fastest")
    assert topology.is_doubly_stochastic
    assert beta(topology) == pytest.approx(math.cos(math.pi / n), abs=1e-7)


@pytest.mark.slow
@pytest.mark.parametrize("file", ["abilene.gml", "geant.gml", "racks16.gml"])
def test_fastest_weights_are_at_least_as_fast_as_the_others(file):
    pytest.importorskip("cvxpy", reason="cvxpy is not installed")
    betas = {
        rule: beta(build(file=GALLERY / file, weights=rule))
        for rule in WEIGHTS
        if rule not in ("own", "uniform", "push")
    }
    assert betas["fastest"] <= min(betas.values()) + 1e-7


def test_without_cvxpy_the_error_says_what_to_install(monkeypatch):
    monkeypatch.setitem(sys.modules, "cvxpy", None)
    with pytest.raises(UserError, match=r"-m pip install 'cvxpy>="):
        build(4, "ring", weights="fastest")


@pytest.mark.parametrize("rule", ["metropolis", "max_degree", "fastest"])
def test_rules_for_undirected_graphs_refuse_directed_ones(rule):
    with pytest.raises(UserError, match=rf"{rule} weights need an undirected.*sinkhorn"):
        build(8, "exponential", weights=rule)


def test_fastest_refuses_what_would_take_hours():
    with pytest.raises(UserError, match=r"up to 64 workers, but there are 65; use weights: metr"):
        build(65, "ring", weights="fastest")
