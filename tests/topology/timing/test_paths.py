"""Paths of least latency that are searched together are those that networkx finds one by one."""

import itertools

import networkx as nx
import numpy as np
import pytest

from decentral.topology.timing import paths
from decentral.topology.timing.cables import Cables
from decentral.topology.timing.links import AllReduce, Links
from decentral.topology.timing.paths import Paths

GRAPHS = {
    "grid": lambda: nx.grid_2d_graph(12, 12),
    "random": lambda: nx.random_regular_graph(4, 120, seed=0),
    "hubs": lambda: nx.barabasi_albert_graph(120, 2, seed=0),
    "ring": lambda: nx.cycle_graph(120),
    "star": lambda: nx.star_graph(60),
    "tree": lambda: nx.full_rary_tree(3, 120),
    "complete": lambda: nx.complete_graph(20),
}
# The limits of the search from both ends, which decide how many pairs are left for the other way.
WAYS = {
    "bidirectional": {"MAX_HOPS": 1000, "MIN_CABLES": 10**6},
    "separators": {"MAX_HOPS": 0},
    "few hops": {"MAX_HOPS": 4},
    "few cables": {"MIN_CABLES": 40},
}


@pytest.fixture(params=WAYS)
def each_way(request, monkeypatch):
    for name, value in ({"FEW_CABLES": 0, "CABLES_AT_ONCE": 2**15} | WAYS[request.param]).items():
        monkeypatch.setattr(paths, name, value)


def shuffled(graph):
    numbers = np.random.default_rng(0).permutation(len(graph)).tolist()
    return nx.relabel_nodes(graph, dict(zip(graph, numbers, strict=True)))


def cables_of(graph, latency):
    """`latency(draws)` and a random bandwidth for each edge."""
    draws, cables = np.random.default_rng(1), {}
    for u, v in graph.edges:
        cables[u, v] = latency(draws), draws.uniform(1, 9)
        if not graph.is_directed():
            cables[v, u] = cables[u, v]
    return cables


def around(n):
    return [(i, (i + 1) % n) for i in range(n)]


def links_of_best_paths(graph, cables, i, j):
    for path in nx.all_shortest_paths(graph, i, j, weight=lambda u, v, _: cables[u, v][0]):
        links = np.array([cables[ends] for ends in itertools.pairwise(path)])
        yield links[:, 0].sum(), links[:, 1].min()


@pytest.mark.usefixtures("each_way")
@pytest.mark.parametrize("directed", [False, True])
@pytest.mark.parametrize("name", GRAPHS)
def test_paths_have_the_least_latency(name, directed):
    graph = shuffled(GRAPHS[name]())
    graph = graph.to_directed() if directed else graph
    cables, pairs = cables_of(graph, lambda draws: draws.lognormal()), around(len(graph))
    expected = [next(links_of_best_paths(graph, cables, i, j)) for i, j in pairs]
    np.testing.assert_allclose(Paths(graph, cables).between(pairs), expected, rtol=1e-13)


@pytest.mark.usefixtures("each_way")
def test_paths_follow_one_way_cables():
    graph = nx.DiGraph([*around(100), *((i, (7 * i + 3) % 100) for i in range(0, 100, 9))])
    cables, pairs = cables_of(graph, lambda draws: draws.random()), [(j, i) for i, j in around(100)]
    expected = [next(links_of_best_paths(graph, cables, i, j)) for i, j in pairs]
    np.testing.assert_allclose(Paths(graph, cables).between(pairs), expected, rtol=1e-13)


@pytest.mark.usefixtures("each_way")
@pytest.mark.parametrize("name", ["random", "tree"])
@pytest.mark.parametrize("latencies", [[1], [0], [0, 1, 2]])
def test_of_equal_paths_one_is_taken_without_a_detour(name, latencies):
    graph = shuffled(GRAPHS[name]())
    cables, pairs = cables_of(graph, lambda draws: draws.choice(latencies)), around(len(graph))
    in_ms = {ends: (max(1, 1000 * latency), rate) for ends, (latency, rate) in cables.items()}
    for (i, j), found in zip(pairs, Paths(graph, cables).between(pairs), strict=True):
        best = links_of_best_paths(graph, in_ms, i, j)
        assert (round(found[0], 9), found[1]) in [(total // 1000, rate) for total, rate in best]


@pytest.mark.parametrize(
    ("graph", "most"),
    [
        (lambda: nx.grid_2d_graph(40, 40), 250),
        (lambda: nx.cycle_graph(1600), 250),
        (lambda: nx.star_graph(1599), 1),
        (lambda: nx.random_regular_graph(8, 1600, seed=0), 0),
    ],
    ids=["grid", "ring", "star", "random"],
)
def test_an_all_reduce_of_1600_workers_searches_few_times(graph, most, monkeypatch):
    roots, paths_from = [], Cables.paths_from

    def counted(cables, root):
        roots.append(root)
        return paths_from(cables, root)

    monkeypatch.setattr(Cables, "paths_from", counted)
    monkeypatch.setattr(Paths, "_with_networkx", None)
    links = Links(1600, (1e-3, 1e6), shuffled(graph()), None)
    assert links.all_reduce_s(1000, AllReduce(), list(range(1600))) > 0
    assert len(roots) <= most


def separator_of(graph):
    ends = np.array(graph.to_directed().edges)
    return Cables(len(graph), ends, np.ones(ends.shape), is_symmetric=True).separator.tolist()


def test_the_centre_separates_a_star():
    assert separator_of(nx.star_graph(60)) == [0]


@pytest.mark.parametrize("name", GRAPHS)
def test_a_separator_leaves_no_large_part(name):
    """Otherwise the graph would be divided as often as it has nodes."""
    graph = shuffled(GRAPHS[name]())
    n = len(graph)
    graph.remove_nodes_from(separator_of(graph))
    assert all(len(part) <= 2 * n / 3 for part in nx.connected_components(graph))
