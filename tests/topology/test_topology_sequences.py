"""Topologies that average exactly in finite time, random ones, groups: what each promises."""

import itertools
import math

import networkx as nx
import numpy as np
import pytest

from decentral.topology import Topology, beta, beta_random, build
from decentral.topology.weights import own


def product(topology: Topology) -> np.ndarray:
    P = np.eye(topology.n)
    for W in topology.matrices:
        P = W.toarray() @ P
    return P


def degrees(topology: Topology) -> list[int]:
    return [int(d) for W in topology.matrices for d in np.diff(W.indptr) - 1]


def largest_prime(n: int) -> int:
    return max(p for p in range(1, n + 1) if n % p == 0 and all(p % q for q in range(2, p)))


# --- exact averaging ---


@pytest.mark.slow
@pytest.mark.parametrize("k", [1, 2, 3])
@pytest.mark.parametrize("name", ["base", "simple_base"])
def test_base_graphs_average_exactly_for_any_number_of_workers(name, k):
    for n in (*range(2, 18), 25, 30, 40):
        topology = build(n, name, k=k)
        np.testing.assert_allclose(product(topology), 1 / n, rtol=0, atol=1e-12)
        assert topology.is_doubly_stochastic
        assert max(degrees(topology)) <= k
        assert topology.period <= 2 * math.log(n, k + 1) + 2
        assert beta(topology) == 0


@pytest.mark.parametrize("k", [1, 2, 3])
def test_the_hyper_hypercube_averages_exactly_where_all_prime_factors_are_small(k):
    for n in (n for n in range(2, 33) if largest_prime(n) <= k + 1):
        topology = build(n, "hyper_hypercube", k=k)
        np.testing.assert_allclose(product(topology), 1 / n, rtol=0, atol=1e-12)
        assert max(degrees(topology)) <= k


def test_simple_base_of_three_by_hand():
    # 3 = 2 + 1: {0, 1} average; then 2 meets 0 and takes 2/3 of their mean, so that it is done, and
    # 0 and 1 are left with the overall mean between them
    steps = [W.toarray() for W in build(3, "simple_base").matrices]
    first = [[1 / 2, 1 / 2, 0], [1 / 2, 1 / 2, 0], [0, 0, 1]]
    meeting = [[1 / 3, 0, 2 / 3], [0, 1, 0], [2 / 3, 0, 1 / 3]]
    for step, expected in zip(steps, [first, meeting, first], strict=True):
        np.testing.assert_allclose(step, expected, rtol=0, atol=1e-15)


@pytest.mark.parametrize(("n", "base", "simple"), [(6, 4, 5), (12, 5, 7), (25, 9, 9), (32, 5, 5)])
def test_base_is_the_shorter_of_two_constructions(n, base, simple):
    # 6 = 2 * 3: three steps for each 3, one across; simple: 4 + 2 has 2 + 1 + 2
    assert (build(n, "base").period, build(n, "simple_base").period) == (base, simple)


# --- EquiTopo ---


def test_all_shifts_at_once_average_exactly():
    for n, directed in itertools.product((2, 5, 8), (True, False)):
        topology = build(n, "equi_static", shifts=n - 1, directed=directed)
        np.testing.assert_allclose(topology.matrix(0).toarray(), 1 / n, rtol=0, atol=1e-15)


def test_equi_static_mixes_one_nth_of_itself_and_the_mean_of_its_shifts():
    W = build(12, "equi_static", shifts=3, seed=5).matrix(0).toarray()
    np.testing.assert_allclose(np.sort(W[0])[-4:], [1 / 12] + 3 * [11 / 36], rtol=0, atol=1e-15)
    undirected = build(12, "equi_static", shifts=3, seed=5, directed=False).matrix(0).toarray()
    np.testing.assert_allclose(undirected, (W + W.T) / 2, rtol=0, atol=1e-15)


@pytest.mark.slow
@pytest.mark.parametrize("directed", [True, False])
def test_equi_static_meets_its_bound(directed):
    # Song et al. 2022, theorem 1: beta < e with probability >= 1 - p from 8 ln(2n/p) / (3 e^2)
    # shifts on. Drawn often, at most about p of the graphs may miss it; e is far from the mean.
    n, e, p = 200, 0.5, 0.5
    shifts = math.ceil(8 * math.log(2 * n / p) / (3 * e**2))
    drawn = [
        beta(build(n, "equi_static", shifts=shifts, directed=directed, seed=seed))
        for seed in range(8)
    ]
    assert np.mean([b >= e for b in drawn]) <= p
    # The rate is that of random signs, 1 / sqrt(M) up to a logarithm, whatever n is.
    assert 1 / math.sqrt(shifts) / 2 < np.mean(drawn) < e


@pytest.mark.slow
@pytest.mark.parametrize("n", [2, 5, 8, 12])
def test_one_random_shift_a_step_has_the_closed_form(n):
    # W = a I + b P_s, a = (n+1)/2n, b = (n-1)/2n: the mean of |a + b w^s|^2 over s = 1 .. n-1 is
    # a^2 + b^2 - 2ab / (n-1) = (n-1) / 2n in every mode
    graphs = [
        nx.DiGraph([(i, (i + s) % n, {"mixing": (n - 1) / 2 / n}) for i in range(n)])
        for s in range(1, n)
    ]
    all_shifts = Topology("shifts", tuple(graphs), tuple(map(own, graphs)), "own")
    assert beta_random(all_shifts) ** 2 == pytest.approx((n - 1) / (2 * n), abs=1e-12)
    drawn = build(n, "equi_dynamic", rounds=200, seed=1)
    assert beta_random(drawn) ** 2 == pytest.approx((n - 1) / (2 * n), abs=0.1)


@pytest.mark.slow
@pytest.mark.parametrize(("n", "expected"), [(8, 7 / 16), (7, 50 / 98)])
def test_random_pairs_of_a_shift_have_the_closed_form(n, expected):
    # A pair's W^2 is I - 2b(1-b) E, E = (e_i - e_j)(e_i - e_j)', b = (n-1)/2n. On cycles of even
    # length every pair is drawn with probability 1/(n-1), on one of odd length c with (c-1)/c of
    # that: E[sum E] = n/(n-1) or 1 off the mean, so (n-1)/2n, or (n^2+1)/2n^2 for a prime n.
    drawn = build(n, "equi_dynamic", directed=False, rounds=2000, seed=2)
    assert beta_random(drawn) ** 2 == pytest.approx(expected, abs=0.05)
    (mixing,) = {w for graph in drawn.graphs for *_, w in graph.edges(data="mixing")}
    assert mixing == pytest.approx((n - 1) / (2 * n))
    busy = np.array(degrees(drawn))
    assert busy.max() == 1
    assert (busy == 0).mean() == pytest.approx(n % 2 / n)


# --- matchings ---


def test_a_matching_of_everyone_leaves_at_most_one_alone():
    for n in (8, 9):
        for graph in build(n, "random_matchings", rounds=6).graphs:
            assert [d for _, d in graph.degree()].count(1) == 8
            assert max(d for _, d in graph.degree()) == 1


@pytest.mark.slow
def test_random_matchings_have_the_closed_form():
    # W'W = W = (I + A) / 2 and E[A] = (11' - I) / (n - 1): off the mean (1 - 1/(n-1)) / 2
    n = 8
    topology = build(n, "random_matchings", rounds=600)
    assert beta_random(topology) ** 2 == pytest.approx((n - 2) / (2 * (n - 1)), abs=0.03)


def test_matchings_of_a_graph_use_its_links_alone_and_are_maximal():
    ring = {frozenset(edge) for edge in build(9, "ring").graph(0).edges()}
    for graph in build(9, "random_matchings", graph="ring").graphs:
        chosen = {frozenset(edge) for edge in graph.edges()}
        assert chosen <= ring
        taken = set().union(*chosen)
        assert all(link & taken for link in ring)
        assert len(taken) == 2 * len(chosen)


# --- groups and trees ---


def test_groups_of_nearly_equal_size_are_complete_and_their_leaders_form_a_ring():
    graph = build(11, "groups", groups=3).graph(0)
    cliques = [sorted(clique) for clique in nx.find_cliques(graph)]
    assert sorted(cliques) == [[0, 1, 2], [0, 3, 7], [3, 4, 5, 6], [7, 8, 9, 10]]


def test_two_levels_in_turn_average_exactly():
    topology = build(12, "groups", groups=4, between="complete", links="everyone", inside=1)
    np.testing.assert_allclose(product(topology), 1 / 12, rtol=0, atol=1e-15)


def test_groups_may_stay_inside_for_several_steps():
    topology = build(12, "groups", inside=3)
    assert topology.period == 4
    assert [graph.number_of_edges() for graph in topology.graphs] == [18, 18, 18, 3]


def test_a_tree_hangs_each_worker_under_its_parent():
    assert set(build(7, "tree", branching=3).graph(0).edges()) == {
        *((0, 1), (0, 2), (0, 3)),
        *((1, 4), (1, 5), (1, 6)),
    }
    assert nx.is_isomorphic(build(5, "tree", branching=1).graph(0), nx.path_graph(5))


def test_a_small_world_that_nobody_rewires_is_a_ring_of_near_ones():
    W = build(9, "small_world", rewire=0.0).matrix(0).toarray()
    np.testing.assert_allclose(W[0], np.isin(range(9), [0, 1, 2, 7, 8]) / 5, rtol=0, atol=1e-15)
