"""Graphs and files as BlueFog, decentralizepy and networkx write them."""

import networkx as nx
import numpy as np
import pytest

from decentral import UserError
from decentral.config.objects import name_of
from decentral.topology import build, read


@pytest.mark.parametrize(
    "row", [[0.5, 0.3, 0.2, 0, 0], [0.6, 0.2, 0, 0, 0.2], [0.6, 0.3, 0, 0, 0.1]]
)
def test_a_directed_edge_has_the_weight_that_its_receiver_applies(row):
    sent = np.array([np.roll(row, i) for i in range(5)])
    topology = build(5, name_of(nx.from_numpy_array(sent, create_using=nx.DiGraph)))
    np.testing.assert_allclose(topology.matrix(0).toarray(), sent.T)
    assert topology.is_directed == (sent != sent.T).any()


@pytest.mark.parametrize("suffix", ["gml", "edgelist", "graphml", "gexf"])
def test_numbers_of_numpy_are_read_exactly(tmp_path, suffix):
    graph, values = nx.path_graph(4), np.array([1e-5, 1 / 3, 2])
    nx.set_edge_attributes(graph, dict(zip(graph.edges, values, strict=True)), "latency_ms")
    getattr(nx, f"write_{suffix}")(graph, file := tmp_path / f"path.{suffix}")
    assert [value for *_, value in read(file).edges(data="latency_ms")] == [*values]


def test_an_edge_list_may_begin_with_its_number_of_nodes(tmp_path):
    (file := tmp_path / "path.edges").write_text("3\n0 2\n1 2\n2 0\n2 1\n")
    assert [*read(file).edges] == [(0, 2), (1, 2)]
    file.write_text("4\n0 2\n1 2\n")
    with pytest.raises(UserError, match="declares 4 nodes"):
        read(file)
