"""Topologies: closed forms of their spectra, the contract of every generator, and wrong inputs."""

import builtins
import gzip
import json
import math
from pathlib import Path

import networkx as nx
import numpy as np
import pytest
from scipy.sparse import csr_array

from decentral.errors import UserError
from decentral.topology import (
    GENERATORS,
    Topology,
    beta,
    build,
    check,
    describe,
    files,
    plot,
    read,
    require,
    spectrum,
)
from decentral.topology.own import own_graphs
from decentral.topology.weights import default_weights, metropolis, own, uniform

GALLERY = Path(__file__).parents[2] / "topologies"
PAGE = GALLERY.parent / "docs" / "topology.md"  # has a table of these files
GALLERY_FILES = sorted(path for path in GALLERY.iterdir() if path.suffix != ".md")

CHORD = nx.DiGraph([(0, 1), (1, 2), (2, 0), (0, 2)])  # a directed 3-cycle, and 0 also sends to 2


def on(n: int, *edges: tuple[int, int]) -> nx.Graph:
    graph = nx.empty_graph(n)
    graph.add_edges_from(edges)
    return graph


def by_hand(graphs: list[nx.Graph], rule=uniform, name="by hand") -> Topology:
    return Topology(name, tuple(graphs), tuple(rule(graph) for graph in graphs), rule.__name__)


# --- spectra against closed forms ---


# The eigenvalues of W on a ring are 1/3 + 2/3 cos(2 pi k / n). The largest after k = 0 has k = 1,
# except on the triangle, where W = J, and on the square, where |-1/3| ties with 1/3.
RINGS = [("ring", n, abs(1 + 2 * math.cos(2 * math.pi / n)) / 3) for n in (3, 4, 5, 16, 33, 100)]
# Ying et al. 2021 (arXiv 2110.13363), for even n.
SHIFTS = [("exponential", n, 1 - 2 / (1 + math.ceil(math.log2(n)))) for n in (2, 6, 16, 100)]


@pytest.mark.parametrize(
    ("name", "n", "expected"),
    [
        *RINGS,
        *SHIFTS,
        ("torus", 36, 4 / 5),
        ("torus", 100, (3 + 2 * math.cos(2 * math.pi / 10)) / 5),
        ("hypercube", 16, 3 / 5),  # eigenvalues (1 + d - 2k) / (d + 1)
        ("complete", 12, 0),
    ],
)
def test_beta_is_the_closed_form(name, n, expected):
    assert beta(build(n, name)) == pytest.approx(expected, abs=1e-12)


@pytest.mark.parametrize("n", [2, 4, 8, 16, 64])
def test_one_peer_exponential_averages_exactly_in_one_period_if_n_is_a_power_of_two(n):
    topology = build(n, "one_peer_exponential")
    product = np.linalg.multi_dot([np.eye(n), *(W.toarray() for W in topology.matrices), np.eye(n)])
    np.testing.assert_allclose(product, 1 / n, rtol=0, atol=1e-12)
    assert topology.period == math.log2(n)
    assert beta(topology) == 0
    assert 0.1 < beta(build(n + 1, "one_peer_exponential")) < 1


def test_beta_of_a_directed_sequence_is_that_of_the_product_in_the_order_of_the_steps():
    # worker 0 tells everyone, then worker 1 tells 0: the other way round is another norm
    spread = nx.DiGraph([(0, 1), (0, 2)])
    reply = nx.DiGraph()
    reply.add_nodes_from(range(3))
    reply.add_edge(1, 0)
    S = np.array([[1, 0, 0], [1 / 2, 1 / 2, 0], [1 / 2, 0, 1 / 2]])
    R = np.array([[1 / 2, 1 / 2, 0], [0, 1, 0], [0, 0, 1]])
    expected, reverse = (np.linalg.norm(P - 1 / 3, 2) for P in (R @ S, S @ R))
    assert abs(expected - reverse) > 0.02
    topology = by_hand([spread, reply])
    assert spectrum._sparse_norm(topology.matrices, False) == pytest.approx(expected, rel=1e-6)
    assert beta(topology) == pytest.approx(math.sqrt(expected), abs=1e-12)


@pytest.mark.parametrize(
    ("name", "n", "weights"),
    [
        ("ring", 200, None),
        ("path", 101, None),
        ("star", 50, None),
        ("torus", 144, None),
        ("exponential", 99, None),
        ("one_peer_exponential", 99, None),
        ("one_peer_exponential", 64, None),
        ("erdos_renyi", 120, "uniform"),
        ("star", 60, "uniform"),
    ],
)
def test_three_ways_to_compute_beta_agree(name, n, weights):
    topology = build(n, name, weights=weights)
    dense, sparse = (
        spectrum._dense_norm(topology.matrices),
        spectrum._sparse_norm(topology.matrices, topology.is_doubly_stochastic),
    )
    # a norm that is no rate is sought to a relative 1e-6 in its square only
    tolerance = 1e-11 if topology.is_doubly_stochastic else 1e-6 * dense
    assert sparse == pytest.approx(dense, abs=tolerance)
    assert spectrum.product_norm(topology.matrices, True) == pytest.approx(dense, abs=1e-13)


def test_the_sparse_solver_resolves_a_small_norm():
    # a star with Metropolis weights has beta = 1 - 1/n, so the norm of this product is 2.8e-8
    matrices = build(5, "star").matrices * 78
    assert spectrum._sparse_norm(matrices, True) == pytest.approx(0.8**78, rel=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["ring", "path"])
def test_beta_of_ten_thousand_keeps_the_spectral_gap(name):
    # where Lanczos stalls and the factorisation takes over; the gap is 1.3e-7 and 3.3e-8
    angle = 2 * math.pi / 10_000 if name == "ring" else math.pi / 10_000
    gap = 2 / 3 * (1 - math.cos(angle))
    assert 1 - beta(build(10_000, name)) == pytest.approx(gap, rel=1e-6)


# --- weights ---


def test_the_exponential_graph_sends_forward():
    W = build(8, "exponential").matrix(0).toarray()
    assert np.flatnonzero(W[0]).tolist() == [0, 4, 6, 7]  # heard from 0-4, 0-2, 0-1 mod 8


def test_one_peer_exponential_sends_2_to_the_t_forward_at_step_t():
    topology = build(8, "one_peer_exponential")
    heard_by_0 = [np.flatnonzero(topology.matrix(k).toarray()[0]).tolist() for k in range(4)]
    assert heard_by_0 == [[0, 7], [0, 6], [0, 4], [0, 7]]


def test_the_default_is_metropolis_and_uniform_on_directed_graphs():
    assert build(5, "star").weights == "metropolis"
    assert build(5, "exponential").weights == "uniform"


# --- generators ---


REFUSED = {
    "grid": {2, 3, 5, 7},
    "torus": {2, 3, 5, 7},
    "hypercube": {3, 5, 7, 12, 33},
    "random_regular": {1, 2, 3},
    "small_world": {1, 2, 3},
    "hyper_hypercube": {3, 5, 7, 12, 33},
}


@pytest.mark.slow
@pytest.mark.parametrize("name", GENERATORS)
def test_a_generator_builds_a_sound_topology(name):
    for n in {1, 2, 3, 5, 8, 12, 33} - REFUSED.get(name, set()):
        topology = build(n, name)
        assert topology.n == n
        assert topology.is_doubly_stochastic
        for graph, W in zip(topology.graphs, topology.matrices, strict=True):
            assert list(graph) == list(range(n))
            assert nx.number_of_selfloops(graph) == 0
            # W mixes along the graph's edges and along nothing else
            pattern = {(int(j), int(i)) for i, j in zip(*W.nonzero(), strict=True) if i != j}
            edges = set(graph.edges())
            assert pattern == (edges if graph.is_directed() else edges | {(v, u) for u, v in edges})
            np.testing.assert_allclose(W.sum(axis=1), 1, rtol=0, atol=1e-12)
            np.testing.assert_allclose(W.sum(axis=0), 1, rtol=0, atol=1e-12)
        union = nx.compose_all(nx.DiGraph(graph) for graph in topology.graphs)
        assert nx.is_strongly_connected(union)
        assert beta(topology) < 1
        check(topology)
        require(topology, "doubly stochastic", "gossip_sgd")


@pytest.mark.parametrize("name", REFUSED)
def test_a_generator_names_a_size_that_it_has(name):
    for n in REFUSED[name]:
        with pytest.raises(UserError) as caught:
            build(n, name)
        named = int(str(caught.value).split("use workers: ")[1].split()[0])
        assert build(named, name).n == named


@pytest.mark.parametrize(
    ("name", "n", "edges"),
    [
        ("ring", 12, 12),
        ("path", 12, 11),
        ("star", 12, 11),
        ("complete", 12, 66),
        ("grid", 12, 17),  # 3 x 4: 3*3 + 2*4
        ("torus", 12, 24),
        ("torus", 8, 12),  # 2 x 4: the sides of 2 are linked once
        ("hypercube", 16, 32),
        ("exponential", 12, 48),
        ("one_peer_exponential", 12, 48),
        ("random_regular", 12, 24),
        ("tree", 12, 11),
        ("groups", 12, 21),  # 3 groups of 4: 3 * 6, and a triangle of leaders
        ("small_world", 12, 24),
        ("equi_static", 12, 48),  # ceil(log2 12) = 4 shifts
        ("hyper_hypercube", 8, 12),  # the hypercube, a dimension a step
    ],
)
def test_a_generator_makes_as_many_links_as_its_definition_says(name, n, edges):
    assert describe(build(n, name))["edges"] == edges


def test_rows_shape_the_rectangle():
    assert describe(build(12, "grid", rows=2))["edges"] == 16
    assert nx.is_isomorphic(build(7, "grid", rows=1).graph(0), nx.path_graph(7))
    assert nx.is_isomorphic(build(7, "torus", rows=1).graph(0), nx.cycle_graph(7))


@pytest.mark.slow
def test_random_graphs_depend_on_the_seed_alone():
    for name in (
        *("random_regular", "erdos_renyi", "small_world", "equi_static", "equi_dynamic"),
        "random_matchings",
    ):
        edges = [
            [set(graph.edges()) for graph in build(30, name, seed=seed).graphs]
            for seed in (3, 3, 4)
        ]
        assert edges[0] == edges[1] != edges[2], name


def test_every_worker_of_random_regular_has_the_degree_asked_for():
    degrees = dict(build(20, "random_regular", degree=3, seed=1).graph(0).degree())
    assert set(degrees.values()) == {3}


@pytest.mark.parametrize(
    ("arguments", "key", "message"),
    [
        ({"n": 7, "name": "grid"}, "workers", "n is 7; use workers: 6 or 8, or rows: 1"),
        ({"n": 12, "name": "grid", "rows": 5}, "topology.rows", "one of 1, 2, 3, 4, 6, 12"),
        ({"n": 12, "name": "grid", "rows": 0}, "topology.rows", "rows is 0"),
        ({"n": 12, "name": "hypercube"}, "workers", "n is 12; use workers: 8 or 16"),
        ({"n": 7, "name": "random_regular", "degree": 3}, "topology.degree", "even"),
        ({"n": 8, "name": "random_regular", "degree": 1}, "topology.degree", "2 <= degree < n"),
        ({"n": 4, "name": "small_world"}, "topology.degree", "2 <= degree < n"),
        ({"n": 9, "name": "small_world", "degree": 3}, "topology.degree", "an even degree"),
        (
            {"n": 9, "name": "small_world", "rewire": -0.1},
            "topology.rewire",
            "at least 0; got -0.1",
        ),
        ({"n": 9, "name": "tree", "branching": 0}, "topology.branching", "greater than 0; got 0"),
        ({"n": 9, "name": "groups", "groups": 10}, "topology.groups", "use groups: 9"),
        ({"n": 9, "name": "groups", "groups": 0}, "topology.groups", "use groups: 1"),
        ({"n": 9, "name": "groups", "inside": 0}, "topology.inside", "greater than 0; got 0"),
        ({"n": 9, "name": "groups", "between": "rnig"}, "topology.between", "mean 'ring'?"),
        ({"n": 9, "name": "groups", "between": "exponential"}, "topology.between", "undirected"),
        ({"n": 9, "name": "base", "k": 0}, "topology.k", "greater than 0; got 0"),
        ({"n": 12, "name": "hyper_hypercube"}, "workers", "use workers: 8 or 16, a larger k"),
        ({"n": 8, "name": "equi_static", "shifts": 8}, "topology.shifts", "Use shifts: 7"),
        ({"n": 8, "name": "equi_static", "shifts": 0}, "topology.shifts", "Use shifts: 1"),
        ({"n": 8, "name": "equi_dynamic", "rounds": 0}, "topology.rounds", "greater than 0; got 0"),
        ({"n": 64, "name": "random_matchings", "rounds": 1}, "topology.rounds", "use rounds: 2"),
        ({"n": 8, "name": "random_matchings", "graph": "base"}, "topology.graph", "undirected"),
        (
            {"n": 8, "name": "erdos_renyi", "p": 1.5},
            "topology.p",
            "at most 1; got 1.5",
        ),
        ({"n": 50, "name": "erdos_renyi", "p": 0.001}, "topology.p", "no draw of 100"),
        (
            {"n": 8, "name": "rign"},
            "topology.name",
            "did you mean 'ring'?",
        ),
        ({"n": 8, "name": "ring", "rows": 2}, "topology.rows", "ring takes no option 'rows'"),
        ({"n": 8, "name": "grid", "row": 2}, "topology.row", "did you mean 'rows'?"),
        ({"n": 8, "name": "grid", "rows": "2"}, "topology.rows", "an integer; got '2'"),
        ({"n": 8, "name": "grid", "rows": True}, "topology.rows", "an integer; got True"),
        ({"n": 8, "name": "ring", "weights": "best"}, "topology.weights", "uniform, metropolis"),
        ({"n": 0, "name": "ring"}, "workers", "at least one worker"),
        ({"n": 10**9, "name": "star"}, "workers", "at most 100000, but n is 1000000000"),
        ({"name": "ring"}, "workers", "needs a number of workers"),
        ({"n": 8}, "topology", "but got neither"),
        ({"n": 4, "name": "ring", "file": GALLERY / "square4.gml"}, "topology", "but got both"),
        ({"file": GALLERY / "square4.gml", "rows": 2}, "topology.rows", "takes no options"),
    ],
)
def test_impossible_settings_are_refused_by_name(arguments, key, message):
    with pytest.raises(UserError) as caught:
        build(**arguments)
    assert caught.value.key == key
    assert message in caught.value.message


# --- checks ---


def test_a_topology_must_be_connected():
    with pytest.raises(UserError, match=r"connected, but it falls into 2 parts, one of them \{4"):
        check(by_hand([nx.disjoint_union(nx.complete_graph(4), nx.path_graph(2))]))


def test_a_directed_topology_must_be_strongly_connected():
    check(by_hand([CHORD]))
    with pytest.raises(UserError, match="strongly connected"):
        check(by_hand([nx.DiGraph([(0, 1), (1, 2), (0, 2)])]))


def test_a_sequence_need_be_connected_only_jointly():
    halves = [on(4, (0, 1), (2, 3)), on(4, (1, 2))]
    check(by_hand(halves, metropolis))
    with pytest.raises(UserError, match="connected over one period"):
        check(by_hand([halves[0], halves[0]], metropolis))


def test_rows_must_sum_to_one():
    ring = build(4, "ring")
    short = csr_array(ring.matrix(0).toarray() * [[1], [1], [0.9], [1]])
    with pytest.raises(UserError, match=r"step 1 row 2 sums to 0\.9;"):
        check(Topology("short", ring.graphs * 2, (ring.matrix(0), short), "uniform"))


def test_a_method_may_require_a_doubly_stochastic_matrix():
    # columns of `uniform` on the star: the hub's is 1/4 + 3/2, a leaf's 1/4 + 1/2
    star = build(4, "star", weights="uniform")
    assert not star.is_doubly_stochastic
    with pytest.raises(UserError, match=r"gossip_sgd needs.*column 0 at step 0 sums to 1\.75") as e:
        require(star, "doubly stochastic", "gossip_sgd")
    assert "use weights: metropolis" in str(e.value)
    with pytest.raises(UserError, match=r"column 0 at step 0 sums to 1\.33333;.*sinkhorn"):
        require(by_hand([CHORD]), "doubly stochastic", "gossip_sgd")


def test_negative_weights_are_not_doubly_stochastic():
    W = csr_array(np.array([[1.5, -0.5], [-0.5, 1.5]]))
    assert not Topology("negative", (nx.path_graph(2),), (W,), "by hand").is_doubly_stochastic


# --- figures ---


def test_describe_counts_what_is_heard_in_a_step_of_a_sequence():
    figures = describe(build(12, "one_peer_exponential"))
    assert figures["directed"]
    assert figures["graphs"] == 4
    assert figures["degree"] == {"min": 1, "mean": 1.0, "max": 1}
    assert figures["period"] is None


def test_describe_gives_no_theory_where_it_does_not_hold():
    figures = describe(build(5, "star", weights="uniform"), period=4)
    assert not figures["doubly_stochastic"]
    assert figures["spectral_gap"] is figures["c_beta"] is figures["d_beta"] is None


# --- files ---


@pytest.mark.parametrize("path", GALLERY_FILES, ids=lambda path: path.name)
def test_a_file_of_the_gallery_is_what_the_table_of_the_page_says(path):
    topology = build(file=path)
    assert topology.is_doubly_stochastic
    assert nx.is_connected(topology.graph(0))
    assert path.read_text().startswith("#")
    assert all(len(line) <= 100 for line in path.read_text().splitlines())
    (row,) = [
        [cell.strip() for cell in line.split("|")]
        for line in PAGE.read_text().splitlines()
        if line.startswith(f"| `{path.stem}`")
    ]
    figures = describe(topology)
    assert row[2:5] == [str(figures["n"]), str(figures["edges"]), f"{figures['beta']:.4f}"]
    links = topology.graph(0).edges(data=True)
    measures = {"latency_ms", "bandwidth_gbps"}
    without = ("square4.gml", "dyck32.gml", "circulant32.gml")
    assert path.name in without or all(measures <= data.keys() for *_, data in links)


def test_attributes_of_a_file_reach_the_graph():
    graph = build(5, file=GALLERY / "house5.gml").graph(0)
    assert graph.nodes[4]["label"] == "roof"
    assert graph.nodes[4]["compute_scale"] == 2.0
    assert graph.edges[0, 1]["latency_ms"] == 20.0
    assert graph.edges[0, 1]["bandwidth_gbps"] == 1.0


@pytest.mark.parametrize("name", ["abilene", "nsfnet", "geant", "wan12"])
def test_latencies_on_a_map_are_great_circles_at_two_thirds_of_the_speed_of_light(name):
    graph = read(GALLERY / f"{name}.gml")
    for u, v, data in graph.edges(data=True):
        (a, b), (c, d) = (
            np.radians([graph.nodes[i]["lat"], graph.nodes[i]["lon"]]) for i in (u, v)
        )
        angle = math.acos(math.sin(a) * math.sin(c) + math.cos(a) * math.cos(c) * math.cos(b - d))
        latency_ms = 6371 * angle / (299_792.458 * 2 / 3) * 1e3
        assert data["latency_ms"] == pytest.approx(latency_ms, abs=0.006)


def write(graph: nx.Graph, path: Path) -> None:
    writers = {
        ".gml": nx.write_gml,
        ".graphml": nx.write_graphml,
        ".gexf": nx.write_gexf,
        ".edgelist": nx.write_edgelist,
        ".adjlist": nx.write_adjlist,
        ".net": nx.write_pajek,
        ".graph6": nx.write_graph6,
        ".sparse6": nx.write_sparse6,
    }
    writers[Path(path.name.removesuffix(".gz")).suffix](graph, path)


@pytest.mark.parametrize(
    "suffix",
    [
        *(".gml", ".graphml", ".gexf", ".edgelist", ".adjlist", ".net", ".graph6", ".sparse6"),
        *(".gml.gz", ".edgelist.gz"),
    ],
)
def test_a_graph_is_the_same_from_a_file_in_every_format_and_from_python(suffix, tmp_path):
    graph = nx.Graph([(0, 3), (3, 1), (1, 4), (4, 2), (2, 0), (2, 1)])
    if suffix in (".graph6", ".sparse6"):  # without names of nodes
        graph = nx.from_numpy_array(nx.to_numpy_array(graph, sorted(graph)))
    if suffix != ".net":  # where attributes are text
        graph.add_edges_from(graph.edges(), latency_ms=2.5)
    write(graph, tmp_path / f"graph{suffix}")
    read_back = build(5, file=tmp_path / f"graph{suffix}").graph(0)
    assert list(read_back) == [0, 1, 2, 3, 4]
    assert {*map(frozenset, read_back.edges())} == {*map(frozenset, graph.edges())}
    if suffix in {".gml", ".graphml", ".gexf", ".edgelist", ".gml.gz"}:
        assert read_back.edges[0, 3]["latency_ms"] == 2.5


@pytest.mark.parametrize("edges", ["edges", "links"])
@pytest.mark.parametrize("compress", [False, True])
def test_node_link_json_of_either_spelling_is_read(edges, compress, tmp_path):
    data = {
        "nodes": [{"id": "a"}, {"id": "b"}, {"id": "c"}],
        edges: [{"source": "a", "target": "b", "latency_ms": 1}, {"source": "b", "target": "c"}],
    }
    path = tmp_path / ("three.json.gz" if compress else "three.json")
    text = json.dumps(data).encode()
    path.write_bytes(gzip.compress(text) if compress else text)
    graph = build(3, file=path).graph(0)
    assert [graph.nodes[i]["label"] for i in range(3)] == ["a", "b", "c"]
    assert graph.edges[0, 1]["latency_ms"] == 1


def test_directions_of_a_file_are_kept(tmp_path):
    nx.write_gml(CHORD, tmp_path / "chord.gml")
    W = build(file=tmp_path / "chord.gml").matrix(0).toarray()
    np.testing.assert_allclose(W[2], 1 / 3, rtol=0, atol=1e-15)


def test_workers_are_numbered_in_the_order_of_the_file_whatever_their_ids(tmp_path):
    path = tmp_path / "ids.gml"
    path.write_text(
        "graph [ node [ id 7 ] node [ id 3 ] node [ id 5 ]\n"
        "edge [ source 7 target 3 ] edge [ source 3 target 5 ] ]\n"
    )
    graph = read(path)
    assert [graph.nodes[i]["label"] for i in graph] == [7, 3, 5]
    assert set(graph.edges()) == {(0, 1), (1, 2)}


def test_self_loops_of_a_file_are_dropped(tmp_path):
    path = tmp_path / "loop.edgelist"
    path.write_text("a a\na b\n")
    assert list(build(2, file=path).graph(0).edges()) == [(0, 1)]


GML = (
    'graph [ node [ id 0 label "a" {} ] node [ id 1 label "b" ] edge [ source 0 target 1 {} ] {} ]'
)


IN_XML = """<?xml version="1.0" encoding="UTF-8"?>
<graphml><key id="d0" for="edge" attr.name="latency_ms" attr.type="double" />
<graph edgedefault="undirected">
  <node id="Genf" /><node id="Bern" /><node id="Zürich" />
  <edge source="Genf" target="Bern"><data key="d0">4.5</data></edge>
  <edge source="Bern" target="Zürich"><data key="d0">2.5</data></edge>
  <edge source="Zürich" target="Genf"><data key="d0">7</data></edge>
</graph></graphml>
"""


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("net.gml", GML.format("", "latency_ms -1.0", ""), "edge a -- b: latency_ms must be a num"),
        ("net.gml", GML.format("", "bandwidth_gbps 0", ""), "must be a number > 0, but it is 0"),
        ("net.gml", GML.format("", 'bandwidth_gbps "10"', ""), "but it is '10'"),
        ("net.gml", GML.format("", "latency_ms +INF", ""), "but it is inf"),
        ("net.gml", GML.format("compute_scale 0.0", "", ""), "node a: compute_scale must be"),
        (
            "net.gml",
            GML.format("", "latency_ms 1.0", "edge [ source 1 target 0 latency_ms 2.0 ]"),
            "it has two links a -- b, with latency_ms 1.0 and 2.0",
        ),
        ("net.gml", GML.format("", "", 'node [ id 2 label "c" ]'), "falls into 2 parts, one of"),
        ("net.gml", "graph [ ]", "it has no nodes"),
        ("net.gml", "graph [ node [ id 0", "cannot read topology file net.gml as .gml"),
        ("net.graphml", "<not xml", "cannot read topology file net.graphml"),
        ("net.json", "{", "cannot read topology file net.json"),
        ("net.json", "[1]", "cannot read topology file net.json"),
        ("net.gml.gz", "not compressed", "cannot read topology file net.gml.gz"),
        (
            "net.json",
            '{"nodes": [{"id": 0}, {"id": 1}], "multigraph": false, "edges": ['
            '{"source": 0, "target": 1, "mixing": 1}, {"source": 1, "target": 0, "mixing": 2}]}',
            "it has two links 0 -- 1, with mixing 1 and 2",
        ),
        ("net.csv", "0,1\n1,2,3,4\n", "line 2 must have two names and perhaps a weight"),
        ("net.csv", "a,b\n,b,3\n", "line 2 must have two names"),
        (
            "net.csv",
            "from,to,latency_ms\n0,1,5 ms\n",
            "latency_ms must be a number >= 0, but it is",
        ),
        ("net.csv", "0,1\n1,\n1,2\n", "line 2 must have two names"),
        ("net.csv", "0,1\n#N/A,2\n", "line 2 has a formula that failed"),
        ("net.csv", "to,latency_ms\nBern,4\n", "line 1 must name the columns of two nodes"),
        ("net.csv", 'from,to\n"a,b\nb,c\n', "line 2 has a quotation mark too many"),
        ("net.csv", 'from,to\n"a\nb",c\nc,\n', "line 4 must have two names"),
        ("net.csv", 'a,b,"1,234"\nb,c,"2,000"\n', "1,234 may have a decimal comma, or one between"),
        ("net.csv", "a;b;1,5\nb;c;1.234\n", "1,5 may have a decimal comma, or one between"),
        ("net.csv", " \n", "it is empty"),
        ("net.json", '{"nodes": [{"id": 0}], "edges": [{"target": 0}]}', "'source' is missing"),
        (
            "net.json",
            '{"nodes": [{"id": 0}, {"id": 1}], "edges": [{"source": "0", "target": 1}]}',
            "a link ends at '0', which is none of the 2 nodes",
        ),
        ("net.graphml", IN_XML.replace('target="Bern"', 'target="bern"'), "a link ends at 'bern'"),
        ("net.net", '*vertices 2\n1 "a"\n2 "a"\n*edges\n1 2\n', "two vertices have the same label"),
        ("net", "0 1\n", "ends in one of .gml, .graphml"),
    ],
)
def test_a_wrong_file_is_refused_with_its_reason(name, text, message, tmp_path):
    path = tmp_path / name
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    with pytest.raises(UserError) as caught:
        build(file=path)
    assert message in str(caught.value)


def test_the_name_of_a_file_is_refused_with_the_key_for_files():
    with pytest.raises(UserError, match=r"use topology\.file=maps/sites\.GML"):
        build(4, "maps/sites.GML")


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("net.gml", GML.format("", "", 'node [ id 2 label "c" ]')),
        ("net.graphml", IN_XML),
        ("net.json", '{"nodes": [{"id": 0}, {"id": 1}, {"id": 2}], "edges": []}'),
        ("net.net", '*Vertices 3\n1 "a"\n2 "b"\n3 "c"\n*edges\n1 2\n'),
        ("net.sparse6", ":Bc\n"),
        ("net.adjlist", "a b\nb c\n"),
        ("net.edges", "a b\n" * 6 + "b c\n"),
        ("net.csv", "weight,kind,to,from\n" + "1,x,a,b\n" * 6 + "1,x,b,c\n"),
    ],
)
def test_a_file_with_too_many_nodes_is_refused_before_networkx_reads_it(
    name, text, tmp_path, monkeypatch
):
    monkeypatch.setattr(files, "MAX_NODES", 2)
    for reader in ("parse_gml", "read_graphml", "node_link_graph", "parse_pajek", "read_sparse6"):
        monkeypatch.delattr(nx, reader)
    monkeypatch.delattr(nx.Graph, "add_nodes_from")
    monkeypatch.setattr(nx.MultiGraph, "add_edges_from", None)
    (tmp_path / name).write_text(text)
    with pytest.raises(UserError, match="it may have 2 nodes, but has 3"):
        build(file=tmp_path / name)


@pytest.mark.parametrize("suffix", ["edgelist", "adjlist", "pajek", "graph6", "sparse6"])
def test_a_file_may_have_as_many_links_as_the_limit(suffix, tmp_path, monkeypatch):
    path = tmp_path / f"net.{suffix.replace('pajek', 'net')}"
    getattr(nx, f"write_{suffix}")(nx.complete_graph(30), path)
    monkeypatch.setattr(files, "MAX_LINKS", 435)
    assert files.read(path).number_of_edges() == 435
    monkeypatch.setattr(files, "MAX_LINKS", 300)
    with pytest.raises(UserError, match="it may have 300 links, but has"):
        files.read(path)


LINKS = [("Genf", "Bern", 4.5), ("Bern", "Zürich", 2.5), ("Zürich", "Genf", 7)]
TABLE = "".join(f"{u},{v},{ms}\n" for u, v, ms in LINKS)
IN_GML = """graph [
  node [ id 4 label "Genf" ]
  node [ id 2 label "Bern" ]
  node [ id 9 label "Zürich" ]
  edge [ source 4 target 2 latency_ms 4.5 ]
  edge [ source 2 target 9 latency_ms 2.5 ]
  edge [ source 9 target 4 latency_ms 7 ]
]
"""
AS_PEOPLE_SAVE_THEM = {
    "net.csv": f"source,target,latency_ms\n{TABLE}",
    "net.CSV": f"Source,Target,Latency (ms)\n{TABLE}",
    "other order.csv": "latency_ms,to,from\n4.5,Bern,Genf\n2.5,Zürich,Bern\n7.0,Genf,Zürich\n",
    "a title.csv": f"Our network\n\nfrom,to,latency_ms\n{TABLE}",
    "semicolons.csv": "sep=;\nfrom;to;latency_ms;\n" + TABLE.replace(",", ";").replace(".", ","),
    "line breaks.csv": 'from,to,"latency\n(ms)",note\n'
    + TABLE.replace("\n", ',"a;b;c {d}\n# e;\n\nf;g"\n'),
    "spaces after commas.txt": f"from,to,latency_ms\n{TABLE}".replace(",", ", "),
    "tabs.txt": "from\tto\tlatency_ms\n" + TABLE.replace(",", "\t"),
    "spaces.edgelist": "from to latency_ms\n" + TABLE.replace(",", " ").replace(".", ","),
    "both ways.edgelist": "\n".join(
        f"{u} {v} {{'latency_ms': {ms}}}\n{v} {u} {{'latency_ms': {ms}}}" for u, v, ms in LINKS
    ),
    "net.gml": IN_GML,
    "both ways.gml": IN_GML.replace("]\n]", "]\n  edge [ source 4 target 9 ]\n]"),
    "net.graphml": IN_XML,
    "latin.graphml": IN_XML.replace("UTF-8", "ISO-8859-1").encode("latin-1"),
}


def test_an_xml_file_is_read_in_its_declared_encoding(tmp_path):
    text = IN_XML.replace("UTF-8", "ISO-8859-2").replace("Zürich", "Łódź")
    (tmp_path / "net.graphml").write_bytes(text.encode("iso-8859-2"))
    assert files.read(tmp_path / "net.graphml").nodes[2]["label"] == "Łódź"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
@pytest.mark.parametrize("name", AS_PEOPLE_SAVE_THEM)
def test_a_graph_file_is_read_as_people_save_it(name, encoding, tmp_path):
    content = AS_PEOPLE_SAVE_THEM[name]
    if isinstance(content, str):
        content = content.replace("\n", "\r\n").encode(encoding)
    (tmp_path / name).write_bytes(content)
    graph = build(3, file=tmp_path / name).graph(0)
    assert [graph.nodes[i]["label"] for i in range(3)] == ["Genf", "Bern", "Zürich"]
    links = {frozenset(link): data["latency_ms"] for *link, data in graph.edges(data=True)}
    assert links == {frozenset({0, 1}): 4.5, frozenset({1, 2}): 2.5, frozenset({0, 2}): 7}


def test_equal_labels_and_parallel_links_are_no_error(tmp_path):
    """As in the Internet Topology Zoo."""
    nodes = "".join(
        f'node [ id {i} label "{name}" ]\n' for i, name in enumerate(["-", "Bern", "-"])
    )
    edges = "".join(f"edge [ source {u} target {v} ]\n" for u, v in [(0, 1), (0, 1), (1, 2)])
    (tmp_path / "zoo.gml").write_text(f"graph [\n{nodes}{edges}]\n")
    graph = read(tmp_path / "zoo.gml")
    assert [graph.nodes[i]["label"] for i in graph] == ["-", "Bern", "-"]
    assert set(graph.edges()) == {(0, 1), (1, 2)}


@pytest.mark.parametrize(
    "content", ["2 1\n3 1\n3 2\n3 10\n", "2.0 1.0 1\n3e0 1 1\n3 2 1\n3 10 1\n"]
)
def test_nodes_of_a_list_of_links_are_in_the_order_of_their_numbers(content, tmp_path):
    (tmp_path / "net.txt").write_text(content)
    graph = read(tmp_path / "net.txt")
    assert [graph.nodes[i]["label"] for i in graph] == [1, 2, 3, 10]


def test_a_missing_file_is_refused(tmp_path):
    with pytest.raises(UserError, match=r"no topology file .*nowhere\.gml"):
        build(4, file=tmp_path / "nowhere.gml")


def test_a_file_must_have_as_many_nodes_as_there_are_workers():
    with pytest.raises(UserError) as caught:
        build(8, file=GALLERY / "abilene.gml")
    assert caught.value.message.startswith(
        "topology file abilene.gml has 11 nodes, but workers is 8; set workers: 11"
    )


# --- pictures ---


@pytest.mark.slow
@pytest.mark.parametrize(
    ("n", "name", "file"),
    [
        (1, "ring", None),
        (2, "path", None),
        (9, "random_regular", None),
        (12, "one_peer_exponential", None),
        (None, None, "abilene.gml"),
    ],
)
def test_a_picture_is_drawn(n, name, file, tmp_path):
    pytest.importorskip("matplotlib")
    path = tmp_path / "picture.png"
    plot(build(n, name, file=GALLERY / file if file else None), path)
    assert path.read_bytes().startswith(b"\x89PNG")


@pytest.mark.slow
def test_a_picture_that_cannot_be_written_is_refused(tmp_path):
    pytest.importorskip("matplotlib")
    for path in (tmp_path / "nowhere" / "ring.png", tmp_path / "ring.unknown"):
        with pytest.raises(UserError, match="cannot write a picture"):
            plot(build(4, "ring"), path)


def test_without_matplotlib_the_error_says_what_to_install(tmp_path, monkeypatch):
    real = builtins.__import__

    def without(name, *args, **kwargs):
        if name.startswith("matplotlib"):
            raise ImportError(name)
        return real(name, *args, **kwargs)

    monkeypatch.setattr(builtins, "__import__", without)
    with pytest.raises(UserError, match=r"-m pip install 'matplotlib>="):
        plot(build(4, "ring"), tmp_path / "ring.png")


OWN = """
import networkx as nx

def wheel(n, spokes: int = 2):
    graph = nx.cycle_graph(n)
    graph.add_edges_from((0, i) for i in range(2, 2 + spokes))
    return graph

def turns(n):
    return [nx.Graph((i, (i + 1) % n) for i in range(start, n, 2)) for start in (0, 1)]

def letters(n):
    return nx.Graph([("a", "b")])
"""


def test_a_function_of_ones_own_makes_the_graph(tmp_path, monkeypatch):
    (tmp_path / "own_graphs.py").write_text(OWN)
    monkeypatch.syspath_prepend(tmp_path)
    wheel = build(6, "own_graphs:wheel", spokes=1)
    assert wheel.graphs[0].number_of_edges() == 7
    turns = build(6, "own_graphs:turns")
    assert [graph.number_of_edges() for graph in turns.graphs] == [3, 3]
    with pytest.raises(UserError, match="a networkx graph with the nodes 0 to 5"):
        build(6, "own_graphs:letters")
    with pytest.raises(UserError, match=r"topology\.spoke: "):
        build(6, "own_graphs:wheel", spoke=1)


# --- graphs and matrices from Python ---


def test_a_mixing_matrix_is_used_as_it_is():
    ring = (
        np.diag([0.7] * 4) + 0.2 * np.roll(np.eye(4), 1, axis=1) + 0.1 * np.roll(np.eye(4), -1, 1)
    )
    both_ways = (ring + ring.T) / 2
    for W in (ring, both_ways, both_ways.astype(np.float32)):
        (graph,) = own_graphs(W, 4, "W")
        np.testing.assert_allclose(own(graph).toarray(), W, rtol=0, atol=1e-7)
    (graph,) = own_graphs(nx.from_numpy_array(both_ways), 4, "W")
    np.testing.assert_allclose(own(graph).toarray(), both_ways, rtol=0, atol=1e-15)
    assert not list(nx.selfloop_edges(graph))


def test_the_weights_of_an_adjacency_matrix_are_no_mixing_weights():
    for A in (nx.to_numpy_array(nx.cycle_graph(4)), np.ones((4, 4)), np.array([[0, 1], [1, 0]])):
        (graph,) = own_graphs(nx.from_numpy_array(A), len(A), "A")
        assert default_weights([graph]) == "metropolis"
        assert not list(nx.selfloop_edges(graph))


@pytest.mark.parametrize(
    ("given", "message"),
    [
        (np.eye(3), r"shape \[4, 4\] and numbers from 0 to 1; got float64 \[3, 3\]"),
        (np.eye(4) * 2 - 0.25, "row 0 and column 1 is negative, -0.25"),
        (np.eye(4)[[0, 2, 1, 3]], "row 1 gives another worker the weight 1"),
        (nx.to_numpy_array(nx.cycle_graph(4)), r"row 0 sums to 2.*\.from_numpy_array"),
        (np.roll(np.eye(4), 1, axis=1), "no worker may take over another's model"),
        (
            nx.from_numpy_array(np.tril(np.ones((4, 4))) / np.arange(1, 5)[:, None]),
            "look like a mixing matrix.*; give the array itself",
        ),
        (nx.path_graph(3), "the nodes 0 to 3, a mixing matrix, or a list"),
    ],
)
def test_what_is_no_graph_or_mixing_matrix_is_refused(given, message):
    with pytest.raises(UserError, match=message):
        own_graphs(given, 4, "mine")
