"""The topology of the remaining workers: connected, with valid weights, and few new links."""

import networkx as nx
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decentral import topology as topologies
from decentral.topology import GENERATORS, WEIGHTS, Topology, repair
from decentral.topology.repair import _join_strongly
from tests.helpers.harness import topologies_of


def of(graph, weights="metropolis"):
    """A topology of one graph, as from a file."""
    return Topology("file.gml", (graph,), (WEIGHTS[weights](graph),), weights)


def made(name, **options):
    """A function that builds the named topology for m workers."""
    return lambda m: topologies.build(m, name, **options)


def edges(topology):
    return [sorted(tuple(sorted(e)) for e in graph.edges()) for graph in topology.graphs]


def test_remaining_workers_of_a_ring_form_a_ring():
    knit = repair(topologies.build(6, "ring"), [0, 2, 3, 5], made("ring"))
    third = 1 / 3
    expected = [[third, third, 0, third], [third, third, third, 0]]
    np.testing.assert_allclose(knit.matrices[0].toarray()[:2], expected, atol=1e-15)
    assert edges(knit) == [[(0, 1), (0, 3), (1, 2), (2, 3)]]


def test_remaining_links_stay_if_the_generator_has_no_such_size():
    """A cube without corner 5, whose neighbours were 4, 7 and 1. No hypercube has seven workers."""
    knit = repair(topologies.build(8, "hypercube"), [0, 1, 2, 3, 4, 6, 7], made("hypercube"))
    assert edges(knit) == [[(0, 1), (0, 2), (0, 4), (1, 3), (2, 3), (2, 5), (3, 6), (4, 5), (5, 6)]]
    # Worker 4, of degree 2 now, and worker 6, of degree 3: 1 / (1 + 3) on their link.
    row = [0.25, 0, 0, 0, 0.5, 0.25, 0]
    np.testing.assert_allclose(knit.matrices[0].toarray()[4], row, atol=1e-15)


def test_a_star_from_a_file_without_its_hub_becomes_a_path():
    graph = nx.star_graph(4)
    graph.add_edge(1, 2, latency_ms=7.0)
    graph.graph["compute_ms"], graph.nodes[4]["compute_scale"] = 3.0, 2.0
    knit = repair(of(graph), [1, 2, 3, 4])
    # Rows 0 and 1 share the link that stays; rows 2 and 3 are alone, and hang on its ends.
    assert edges(knit) == [[(0, 1), (0, 2), (1, 3)]]
    assert knit.graphs[0].edges[0, 1] == {"latency_ms": 7.0}
    assert knit.graphs[0].edges[0, 2] == {}
    assert knit.graphs[0].nodes[3] == {"compute_scale": 2.0}
    assert knit.graphs[0].graph == {"compute_ms": 3.0}
    assert (knit.name, knit.weights) == ("file.gml", "metropolis")


def test_rows_follow_the_order_of_the_members():
    graph = nx.path_graph(4)
    graph.add_edge(0, 1, latency_ms=1.0)
    knit = repair(of(graph), [1, 0, 3, 2])
    assert knit.graphs[0].edges[1, 0] == {"latency_ms": 1.0}
    assert edges(knit) == [[(0, 1), (0, 3), (2, 3)]]


def test_the_last_worker_mixes_with_itself():
    for topology in (topologies.build(4, "ring"), topologies.build(4, "exponential")):
        for remake in (made(topology.name), None):
            assert repair(topology, [2], remake).matrices[0].toarray() == [[1.0]]


def test_own_weights_become_metropolis_if_a_link_has_none():
    graph = nx.empty_graph(4)
    graph.add_edges_from([(0, 1), (1, 2), (2, 3)], mixing=0.2)
    W = repair(of(graph, "own"), [0, 1, 2]).matrices[0].toarray()
    np.testing.assert_allclose(W, [[0.8, 0.2, 0], [0.2, 0.6, 0.2], [0, 0.2, 0.8]], atol=1e-15)
    parted = repair(of(graph, "own"), [0, 1, 3])
    assert parted.weights == "metropolis"
    assert edges(parted) == [[(0, 1), (0, 2)]]


def test_weights_that_would_move_the_mean_are_replaced():
    """Uniform weights are doubly stochastic on a ring, and not on a path of three."""
    uniform = topologies.build(4, "ring", weights="uniform")
    assert uniform.is_doubly_stochastic
    for remake in (None, made("path", weights="uniform")):
        knit = repair(uniform, [0, 1, 2], remake)
        assert knit.weights == "metropolis"
        assert knit.is_doubly_stochastic
    pushed = topologies.build(5, "star", weights="push")
    knit = repair(pushed, [0, 1, 3], made("star", weights="push"))
    np.testing.assert_allclose(knit.matrices[0].toarray()[:, 0], [1 / 3] * 3)
    assert knit.weights == "push"


def test_a_directed_graph_from_a_file_is_strongly_connected_again_and_doubly_stochastic():
    """A directed ring of five without one worker is a path. One new link closes it."""
    ring = nx.cycle_graph(5, create_using=nx.DiGraph)
    knit = repair(of(ring, "uniform"), [0, 1, 2, 4])
    assert sorted(knit.graphs[0].edges()) == [(0, 1), (1, 2), (2, 3), (3, 0)]
    assert knit.weights == "uniform"
    # With a chord the degrees differ, so that uniform weights would move the mean.
    both = nx.compose(ring, nx.DiGraph([(1, 0)]))
    assert repair(of(both, "sinkhorn"), [0, 1, 2, 4]).weights == "sinkhorn"


def test_a_directed_sequence_drops_links_on_no_cycle():
    """Of shifts by 1 and by 2 of four workers, 0 -> 2 -> 0 remains without worker 3."""
    sequence = topologies.build(4, "one_peer_exponential")
    knit = repair(sequence, [0, 1, 2])
    assert knit.is_doubly_stochastic
    assert sorted(knit.graphs[1].edges()) == [(0, 2), (2, 0)]
    assert sorted(knit.graphs[0].edges()) == [(0, 1), (1, 0)]


@pytest.mark.slow
@settings(max_examples=12, deadline=None)
@given(data=st.data())
@pytest.mark.parametrize("name", GENERATORS)
def test_any_remaining_workers_of_any_topology_reach_their_mean(name, data):
    topology = data.draw(st.sampled_from(topologies_of(name)))
    members = sorted(data.draw(st.sets(st.integers(0, topology.n - 1), min_size=1)))
    remake = data.draw(st.sampled_from([made(name), None]))
    knit = repair(topology, members, remake)
    topologies.check(knit)
    assert knit.n == len(members)
    assert knit.is_doubly_stochastic or not topology.is_doubly_stochastic
    again = repair(topology, members, remake)
    for one, other in zip(knit.matrices, again.matrices, strict=True):
        np.testing.assert_array_equal(one.toarray(), other.toarray())
    for graph in knit.graphs:
        assert list(graph) == list(range(len(members)))


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(
    n=st.integers(1, 12),
    links=st.sets(st.tuples(st.integers(0, 11), st.integers(0, 11)), max_size=25),
)
def test_parts_are_joined_by_the_fewest_links(n, links):
    graph = nx.empty_graph(n)
    graph.add_edges_from((u, v) for u, v in links if u < v < n)
    parts = nx.number_connected_components(graph)
    most = max(dict(graph.degree()).values())
    (knit,) = repair(of(graph), range(n)).graphs
    assert nx.is_connected(knit)
    assert knit.number_of_edges() == graph.number_of_edges() + parts - 1
    # A new link goes to the worker with fewest, so nobody's load grows beyond what a path asks for.
    assert max(dict(knit.degree()).values()) <= max(most + 2, 2)
    assert all(knit.has_edge(u, v) for u, v in graph.edges())


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(
    n=st.integers(1, 9),
    links=st.sets(st.tuples(st.integers(0, 8), st.integers(0, 8)), max_size=20),
)
def test_strong_connection_takes_the_fewest_links(n, links):
    """max(sources, sinks) + isolated parts: Eswaran and Tarjan's bound, which is reached."""
    graph = nx.empty_graph(n, create_using=nx.DiGraph)
    graph.add_edges_from((u, v) for u, v in links if u != v and max(u, v) < n)
    parts = nx.condensation(graph)
    alone = sum(parts.degree(p) == 0 for p in parts)
    sources = sum(parts.in_degree(p) == 0 for p in parts) - alone
    sinks = sum(parts.out_degree(p) == 0 for p in parts) - alone
    before = graph.number_of_edges()
    _join_strongly(graph)
    assert nx.is_strongly_connected(graph)
    needed = max(sources, sinks) + alone if len(parts) > 1 else 0
    assert graph.number_of_edges() == before + needed
