"""Slips in tables of links: names that are written in two ways, and a column without a name."""

import html

import networkx as nx
import pytest

from decentral import topology as topologies
from decentral.config.decoding import decode
from decentral.errors import UserError

CITIES = "source,target\nBern,Zurich\nBasel,zurich \nBasel,Bern\n"


@pytest.mark.parametrize(
    ("workers", "nodes", "told"),
    [(None, 3, "the same worker"), (3, 3, "the same worker"), (4, 4, "different workers")],
)
def test_names_that_differ_in_letter_case_are_one_worker(workers, nodes, told, tmp_path, caplog):
    (file := tmp_path / f"cities_{workers}.csv").write_text(CITIES)
    (graph,) = topologies.build(workers, file=file).graphs
    assert (len(graph), len(graph.edges)) == (nodes, 3)
    assert f"Zurich and zurich count as {told}" in caplog.text


def test_such_names_with_a_link_between_them_are_two_workers(tmp_path, caplog):
    (file := tmp_path / "letters.csv").write_text("a,A\nA,b\n")
    assert len(topologies.read(file)) == 3
    assert not caplog.text


@pytest.mark.parametrize(
    ("name", "text", "is_used"),
    [
        ("bare.csv", "Bern,Zurich,80\nBasel,Zurich,60\n", False),
        ("matrix.edgelist", "0 0 0.5\n0 1 0.5\n1 1 0.5\n", True),
        ("named.csv", "source,target,latency_ms\nBern,Zurich,80\n", True),
    ],
)
def test_a_third_column_is_used_or_named_in_a_warning(name, text, is_used, tmp_path, caplog):
    (tmp_path / name).write_text(text)
    topologies.read(tmp_path / name)
    assert (f"the third column of {name} has no name" in caplog.text) != is_used


@pytest.mark.parametrize("kind", ["Directed", ""])
def test_a_link_that_was_measured_both_ways_has_the_slower_values(kind, tmp_path):
    rows = [f"{row},{kind}" for row in ("a,b,158.53,10", "b,a,158.51,9")]
    file = tmp_path / "pings.csv"
    file.write_text("\n".join(["source,target,latency_ms,bandwidth_gbps,Type", *rows]))
    link = topologies.read(file).edges[0, 1]
    assert (link["latency_ms"], link["bandwidth_gbps"]) == (158.53, 9)
    file.write_text(file.read_text().replace("b,a", "a,b"))
    with pytest.raises(UserError, match=r"two links a -[->] b"):
        topologies.read(file)


@pytest.mark.parametrize(
    ("rows", "one_way"),
    [
        ("0,1,Directed 1,2,DIRECTED 2,0,directed", {(0, 1), (1, 2), (2, 0)}),
        ("0,1,Directed 1,2,Undirected 2,0,", {(0, 1)}),
        ("0,1,Undirected 1,2,fibre", set()),
        ("0,1,Directed 1,0,Directed 1,2,Undirected", set()),
    ],
)
@pytest.mark.parametrize("column", ["Type", "TYPE"])
def test_the_links_of_gephis_table_follow_its_type(column, rows, one_way, tmp_path):
    lines = [f"{row},{number},1.0" for number, row in enumerate(rows.split())]
    file = tmp_path / "edges.csv"
    file.write_text("\n".join([f"Source,Target,{column},Id,Weight", *lines]))
    graph = topologies.read(file)
    assert graph.is_directed() == bool(one_way)
    assert {(u, v) for u, v in graph.edges if not graph.has_edge(v, u)} == one_way
    assert not topologies.build(file=file, both_ways=True).graphs[0].is_directed()


@pytest.mark.parametrize("suffix", ["gexf", "graphml", "gml"])
def test_the_advised_formats_keep_the_direction(suffix, tmp_path):
    ring = nx.cycle_graph(3, nx.DiGraph)
    getattr(nx, f"write_{suffix}")(ring, file := tmp_path / f"ring.{suffix}")
    assert {*topologies.read(file).to_directed().edges} == {*ring.edges}


PORTLAND = '"Portland, OR",San Jose\n"Austin, TX",San Jose\n'
TO_SAN_JOSE = [("Portland, OR", "San Jose"), ("Austin, TX", "San Jose")]


@pytest.mark.parametrize(
    ("name", "text", "links"),
    [
        (
            "x.txt",
            'a b\nb c\nc d\nd a #old "backup line\na c\nb d\n',
            ["ab", "bc", "cd", "da", "ac", "bd"],
        ),
        ("x.txt", 'a b\nb c #rack 19 "\nc a\n', ["ab", "bc", "ca"]),
        ("x.txt", 'a b #see "doc\nb c\nc d #end" x\nd a\n', ["ab", "bc", "cd", "da"]),
        ("x.txt", '"a 1" b # the "old link\nb c\nc d\n', [("a 1", "b"), "bc", "cd"]),
        ("x.txt", PORTLAND, TO_SAN_JOSE),
        ("x.txt", "source,target\n" + PORTLAND, TO_SAN_JOSE),
        ("x.txt", "a, b\nb, c\n", ["ab", "bc"]),
        (
            "x.csv",
            '# a "raw export\nsource;target\na;b\nb;c\nc;d\nd;"e"\n',
            ["ab", "bc", "cd", "de"],
        ),
    ],
)
def test_quotation_marks_in_names_and_comments(name, text, links, tmp_path):
    (tmp_path / name).write_text(text)
    graph = topologies.read(tmp_path / name)
    named = nx.relabel_nodes(graph, dict(graph.nodes(data="label")))
    assert {*map(frozenset, named.edges())} == {*map(frozenset, links)}


@pytest.mark.parametrize(("encoding", "name"), [("GBK", "路"), ("ISO-2022-JP", "東京")])
def test_xml_is_read_in_its_declared_encoding(encoding, name, tmp_path):
    lines = nx.generate_graphml(nx.Graph([(name, "b")]))
    text = f'<?xml version="1.0" encoding="{encoding}"?>' + html.unescape("".join(lines))
    (file := tmp_path / "x.graphml").write_bytes(text.encode(encoding))
    assert topologies.read(file).nodes[0]["label"] == name


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-32"])
def test_a_byte_order_mark_alone_is_an_empty_text(encoding):
    assert decode("".encode(encoding), "empty") == ""
