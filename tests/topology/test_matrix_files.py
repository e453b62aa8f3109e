"""A matrix is read as people save it: with a title, with names, or from pandas."""

import networkx as nx
import numpy as np
import pandas
import pytest

from decentral import UserError
from decentral.topology import build
from decentral.topology.files import read
from decentral.utils.messages import muted

NAMES = ["node1", "node2", "Oslo", "Rome", "Bern"]
WRITERS = {
    "title": lambda t: "Our cluster\n" + t.to_csv(header=False, index=False),
    "padded title": lambda t: "Cluster,,,,\n\n" + t.to_csv(header=False, index=False),
    "title and spaces": lambda t: "our mixing\n" + t.to_csv(sep=" ", header=False, index=False),
    "header": lambda t: t.to_csv(index=False),
    "pandas": lambda t: t.to_csv(),
    "corner": lambda t: "Cluster\n" + t.to_csv(index_label="from", sep=";", decimal=","),
    "default index": lambda t: t.reset_index(drop=True).to_csv(),
    "other column order": lambda t: t.iloc[:, ::-1].to_csv(),
    "printed": lambda t: t.to_string(),
}


@pytest.fixture
def graph_of(tmp_path):
    def graph_of(text):
        (tmp_path / "graph.csv").write_text(text)
        return read(tmp_path / "graph.csv")

    return graph_of


@pytest.mark.parametrize("n", [3, 5])
@pytest.mark.parametrize("names", [NAMES, range(5)], ids=["names", "numbers"])
@pytest.mark.parametrize("writer", WRITERS)
def test_titles_and_names_do_not_change_a_matrix(graph_of, writer, names, n):
    adjacency = nx.to_numpy_array(nx.path_graph(n))
    mixing = adjacency / 4 + np.diag(1 - adjacency.sum(axis=1) / 4)
    for matrix, weight in (adjacency, None), (mixing, 0.25):
        graph = graph_of(WRITERS[writer](pandas.DataFrame(matrix, names[:n], names[:n])))
        assert [*graph.edges(data="mixing")] == [(i, i + 1, weight) for i in range(n - 1)]
        if "title" not in writer:
            assert [str(name) for _, name in graph.nodes(data="label")] == [*map(str, names[:n])]


@pytest.mark.parametrize(
    ("text", "nodes"),
    [
        ("a,b,cost,length\n0,1,1,1\n1,2,1,1\n2,3,1,1\n3,4,1,1", 5),
        (",source,target,weight\n0,0,1,1\n1,1,2,1\n2,2,3,1", 4),
        ("source,target,cost,loss\n1,0,0.5,0.1\n2,0,0.5,0.2\n3,1,0.2,0.1", 4),
        ("source,target\n0,1\n1,2\n2,0", 3),
        ("0,3,5\n2,0,2\n3,2,1", 3),
        ("2,0,0.5\n3,1,0.5\n0,1,0.5", 4),
        ("source,target,weight\n0,1,0.5\n2,1,0.5", 3),
    ],
)
def test_a_list_of_links_stays_one_even_if_it_is_square(graph_of, text, nodes):
    assert len(graph_of(text)) == nodes


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (",a,b,c\na,0,1,1\nb,1,0,1\nx,1,1,0", "must have the same names"),
        (",a,b,c\na,0,1,\nb,1,0,\nc,1,1,", "matrix, but the entry of a and c is ''"),
        ("latency_ms,a,b,c\na,0,1,2\nb,<1,0,2\nc,1,1,0", "the entry of b and a is '<1'"),
        ("a,b,c,d\n0,1,0,1\n1,0,1,0\n0,1,0,n/a\n1,0,1,0", "an entry that is not a number"),
        ("a,b,c,d\n0,5,5,5\n5,0,5,5\n5,5,0,5\n5,5,5,0", "neither an adjacency matrix"),
    ],
)
def test_a_wrong_matrix_is_refused_as_a_matrix(graph_of, text, message):
    with pytest.raises(UserError, match=message):
        graph_of(text)


@pytest.mark.parametrize("n", [3, 4])
@pytest.mark.parametrize("writer", ["title", "header", "pandas", "printed"])
def test_a_matrix_of_latencies_is_read_once_it_has_a_unit(graph_of, writer, n):
    matrix = np.arange(n * n).reshape(n, n) * (1 - np.eye(n))
    text = WRITERS[writer](pandas.DataFrame(matrix, NAMES[-n:], NAMES[-n:]))
    with pytest.raises(UserError, match="add the first line latency_ms"):
        graph_of(text)
    graph = graph_of("latency_ms" + ("" if writer == "pandas" else "\n") + text)
    assert (nx.to_numpy_array(graph, weight="latency_ms") == matrix).all()


def test_the_diagonal_of_a_matrix_may_be_empty(graph_of):
    graph = graph_of("latency_ms,a,b,c\na,,7,9\nb,7,,8\nc,9,8,")
    matrix = nx.to_numpy_array(graph, weight="latency_ms")
    assert matrix.tolist() == [[0, 7, 9], [7, 0, 8], [9, 8, 0]]


def test_the_row_sends_in_an_adjacency_matrix_and_receives_in_a_mixing_matrix(graph_of):
    assert [*graph_of("0,1,0\n0,0,1\n1,0,0").successors(0)] == [1]
    assert [*graph_of("0.5,0.5,0\n0,0.5,0.5\n0.5,0,0.5").predecessors(0)] == [1]


@pytest.mark.parametrize("decimals", [2, 4])
@pytest.mark.parametrize("file", ["W.txt", "W.gml"])
@pytest.mark.parametrize("name", ["ring", "star", "exponential"])
def test_a_rounded_mixing_matrix_is_repaired(tmp_path, name, file, decimals):
    W = build(4 if name == "exponential" else 6, name).matrices[0].toarray()
    np.savetxt(tmp_path / "W.txt", W.round(decimals))
    nx.write_gml(nx.DiGraph(W.round(decimals).T), tmp_path / "W.gml")
    with muted() as told:
        topology = build(len(W), file=tmp_path / file)
    assert topology.is_doubly_stochastic
    assert topology.is_directed == (name == "exponential")
    np.testing.assert_allclose(topology.matrices[0].toarray(), W, atol=10**-decimals)
    assert f"rounded to {decimals} decimals" in told.warnings[0]
