"""Reads graph files in the formats of networkx, and checks the attributes that decentral uses."""

import gzip
import json
import math
import os
import re
import unicodedata
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from io import BytesIO
from itertools import islice
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
from networkx.readwrite.graph6 import data_to_n

from decentral.config.decoding import LINE, decode
from decentral.config.paths import expand_home
from decentral.errors import UserError
from decentral.topology.link_lists import (
    MAX_HEADER_ROW,
    link_ends,
    other_spellings,
    parse_links,
    whole_number,
)
from decentral.topology.link_units import UNITS, column_name, convert_units
from decentral.topology.own import of_workers
from decentral.topology.random_graphs import MAX_LINKS
from decentral.utils.messages import warn_once

EDGE_ATTRIBUTES = ("latency_ms", "bandwidth_gbps", "mixing")  # finite numbers above 0
NODE_ATTRIBUTES = ("compute_scale",)

MAX_BYTES = 2**26  # per file after decompression; enough for a million links
MAX_NODES = 100_000
MAX_LISTED_NODES = 20  # in a message


def read(
    path: str | Path,
    key: str = "topology.file",
    workers: int | None = None,
    both_ways: bool = False,
) -> nx.Graph:
    """Read a graph file, whose nodes become the workers.

    Nodes named 0 to n - 1 keep these numbers. Otherwise the nodes are numbered from 0 in the order
    of the file, or of `parse_links`. A node's name becomes its attribute `label`. Self-loops are
    dropped, and parallel links are merged. Adjacency lists are undirected, and so are the links of
    a table, unless its column Type says Directed. In GML, a node's name is its label if all labels
    differ, and otherwise its id.

    An edge's `weight` is used only if all weights together form a mixing matrix, as in a graph from
    `networkx.from_numpy_array(W)`. Adjacency lists, Pajek, graph6 and sparse6 store no latencies.

    Args:
        path: the file, with a suffix in `READERS` that may be followed by .gz.
        key: the config key that names the file, for error messages.
        workers: the expected number of nodes. In a list of links, names such as `Zurich` and
            `zurich` count as one worker, unless keeping them apart gives this number. Either way a
            warning is logged.
        both_ways: whether to ignore the column Type of a table.

    Returns:
        The graph, with the nodes 0 to n - 1.

    Raises:
        UserError: if the file is missing, unreadable or empty, or has an unknown suffix or invalid
            attributes.
    """
    path = expand_home(path)
    suffix = Path(path.name.lower().removesuffix(".gz")).suffix
    parse = PARSERS.get(suffix)
    if parse is None:
        raise UserError(
            f"a topology file ends in one of {', '.join(READERS)} (.gz may follow),"
            f" but this one is {path.name}; convert it, best to .gml",
            key=key,
        )
    if not os.path.isfile(path):
        raise UserError(f"there is no topology file {path}; correct the path", key=key)
    try:
        graph = parse(_text(path))
        _check_size(len(graph))
        if not len(graph):
            raise ValueError("it has no nodes")
        if (absent := graph.graph.pop("absent_directions", None)) and not both_ways:
            graph = graph.to_directed()
            graph.remove_edges_from([(u, v) for u, v in absent for _ in graph[u][v]])
        if parse in (_parse_links, PARSE_TABLE):
            graph = _with_one_spelling(graph, path.name, workers)
        convert_units(graph)
        _check_links(graph)
        for name, data in graph.nodes(data=True):
            _check_numbers(data, NODE_ATTRIBUTES, f"node {name}")
            data.setdefault("label", name)
    except Exception as error:  # each parser raises other errors
        reason = str(error).partition("\n")[0] or type(error).__name__
        if isinstance(error, KeyError):
            reason += " is missing"
        raise UserError(
            f"cannot read topology file {path.name} as {suffix}: {reason}; correct the file",
            key=key,
        ) from error
    graph = of_workers(graph, [whole_number(name) for name in graph])
    if graph.graph.pop("unnamed_column", False) and not nx.get_edge_attributes(graph, "mixing"):
        warn_once(
            f"the third column of {path.name} has no name, so it is not used; begin the file with a"
            " line such as source,target,latency_ms"
        )
    return graph


def nodes_in_words(graph: nx.Graph) -> str:
    """Name the nodes of a graph from `read`, so that a stray name can be found.

    Of many nodes, those with the fewest links are named, because a misspelt name has few.
    """
    names = [str(graph.nodes[node].get("label", node)) for node in graph]
    if names == [*map(str, graph)]:
        return f"Its nodes are 0 to {len(graph) - 1}"
    listed = sorted(sorted(graph, key=lambda node: len(graph[node]))[:MAX_LISTED_NODES])
    which = " with the fewest links" if len(listed) < len(graph) else ""
    return f"Its nodes{which} are {', '.join(f'{names[node]:.40}' for node in listed)}"


def _with_one_spelling(graph: nx.Graph, file: str, workers: int | None) -> nx.Graph:
    """Merge nodes whose names differ only in case or spaces, with a warning that names `file`.

    The nodes are kept apart if the graph already has the expected number of nodes, `workers`.
    """
    spellings = other_spellings(graph)
    if not spellings:
        return graph
    pairs = "; ".join(f"{first} and {other}" for other, first in [*spellings.items()][:5])
    are_apart = len(graph) == workers
    taken = f"different workers, because workers is {workers}" if are_apart else "the same worker"
    warn_once(f"in {file}, {pairs} count as {taken}; write each worker's name in one way")
    return graph if are_apart else nx.relabel_nodes(graph, spellings)


def _text(path: Path) -> str:
    """Decompress and decode a file. Raise ValueError if it is empty or exceeds MAX_BYTES."""
    with gzip.open(path) if path.suffix.lower() == ".gz" else path.open("rb") as stream:
        content = stream.read(MAX_BYTES + 1)
    if len(content) > MAX_BYTES:
        raise ValueError(f"it is longer than {MAX_BYTES} bytes, unpacked")
    text = decode(content, path.name)
    if not text.strip():
        raise ValueError("it is empty")
    return unicodedata.normalize("NFC", text)  # macOS may save ü as two characters


def _check_size(nodes: int = 0, links: int = 0) -> None:
    """Raise ValueError if there are more than MAX_NODES nodes or MAX_LINKS links.

    Parsers call this early, because networkx takes half a minute to build such a graph.
    """
    if nodes > MAX_NODES:
        raise ValueError(f"it may have {MAX_NODES} nodes, but has {nodes} or more")
    if links > MAX_LINKS:
        raise ValueError(f"it may have {MAX_LINKS} links, but has {links} or more")


def _check_lists(lists: Iterable[list[str]]) -> None:
    """Raise ValueError as soon as `lists` of a node and its neighbours exceed a limit."""
    nodes: set[str] = set()
    links = 0
    for names in lists:
        nodes.update(names)
        links += len(names[1:])
        _check_size(len(nodes), links)


def _count_nodes(pattern: str, text: str) -> int:
    """Count the nodes that match `pattern`. Raise ValueError as soon as they exceed MAX_NODES."""
    nodes = sum(1 for _ in islice(re.finditer(pattern, text), MAX_NODES + 1))
    _check_size(nodes)
    return nodes


# Formats


def _parse_links(text: str, spaces: bool = True) -> nx.Graph:
    _check_size(links=text.count("\n") - MAX_HEADER_ROW)
    _check_lists(link_ends(text, spaces))
    return parse_links(text, spaces)


def _parse_gml(text: str) -> nx.Graph:
    _count_nodes(r"\bnode\s*\[", text)
    # networkx refuses parallel links and equal labels, which the Internet Topology Zoo has.
    text = re.sub(r"(?m)^([^#\"\n]*\bgraph\s*\[)", r"\1 multigraph 1 ", text, count=1)
    # From NumPy 2 on, networkx writes NP.FLOAT64(1E-05). A real number of GML needs a point.
    text = re.sub(r"\bNP\.FLOAT\d+\(([^()]*)\)", lambda real: f"{float(real[1]):.17E}", text)
    graph = nx.parse_gml(text, label="id")
    labels = nx.get_node_attributes(graph, "label")
    return nx.relabel_nodes(graph, labels) if len({*labels.values()}) == len(graph) else graph


def _parse_xml(read: Callable[[BytesIO], nx.Graph], text: str) -> nx.Graph:
    """Parse GraphML or GEXF with the networkx function `read`."""
    text = re.sub(r"^\s*<\?xml.*?\?>", "", text, flags=re.DOTALL)  # the encoding is UTF-8 now
    nodes = _count_nodes(r"<(?:\w+:)?node\b", text)
    graph = read(BytesIO(text.strip().encode()))
    _check_ends(graph, nodes)
    return graph


def _parse_json(text: str) -> nx.Graph:
    # Nodes are the objects with an id and no source. The count misses those with nested objects.
    _count_nodes(r'\{(?![^{}]*"source")[^{}]*"id"\s*:[^{}]*\}', text)
    data = json.loads(text)
    _check_size(len(data["nodes"]))
    edges = "edges" if "edges" in data else "links"  # networkx wrote "links" up to 3.5
    graph = nx.node_link_graph(
        data | {"multigraph": True},  # so that the attributes of parallel links are compared
        edges=edges,
    )
    _check_ends(graph, len(data["nodes"]))
    return graph


def _parse_adjlist(text: str) -> nx.Graph:
    """Parse lines of a node and its neighbours, keeping the nodes in the order of their lines.

    networkx's parser would order the nodes by their first mention.
    """

    def split_lines() -> Iterator[list[str]]:
        return (line[0].partition("#")[0].split() for line in LINE.finditer(text))

    _check_lists(split_lines())
    lines = [*split_lines()]
    graph = nx.Graph()
    graph.add_nodes_from(line[0] for line in lines if line)
    graph.add_edges_from((line[0], other) for line in lines for other in line[1:])
    return graph


def _parse_pajek(text: str) -> nx.Graph:
    count = re.search(r"(?mi)^\*vertices\s+(\d+)", text)
    if count is not None:
        _check_size(int(count[1]), text.count("\n") - int(count[1]) - MAX_HEADER_ROW)
    graph = nx.parse_pajek(text)
    if count is not None:
        if int(count[1]) > len(graph):  # networkx merges vertices with equal labels
            raise ValueError("two vertices have the same label; change one")
        _check_ends(graph, int(count[1]))
    return graph


def _parse_graph6(text: str) -> nx.Graph:
    content = text.encode()
    # After at most 8 bytes for the number of nodes, each bit that is set stands for a link.
    pairs = np.frombuffer(content.strip().removeprefix(b">>graph6<<")[8:], np.uint8) - np.uint8(63)
    _check_size(links=int.from_bytes(pairs.tobytes(), "big").bit_count())
    return nx.read_graph6(BytesIO(content))


def _parse_sparse6(text: str) -> nx.Graph:
    head = text.partition("\n")[0].strip().removeprefix(">>sparse6<<").removeprefix(":")
    # Eight bytes can stand for 2^36 nodes, and networkx would create them all.
    nodes, _ = data_to_n([byte - 63 for byte in head[:8].encode()])
    # A byte has 6 bits. An entry is one bit and a node's number: a link, or a jump to that node.
    _check_size(nodes, links=6 * len(head[8:]) // (1 + nodes.bit_length()) - nodes)
    return nx.read_sparse6(BytesIO(text.encode()))


def _check_ends(graph: nx.Graph, nodes: int) -> None:
    """Raise ValueError if `graph` has more than the number of `nodes` that its file declares.

    This happens if a link ends at an undeclared node, which networkx adds silently.
    """
    if len(graph) > nodes:
        unknown = [*graph][nodes]
        raise ValueError(f"a link ends at {unknown!r}, which is none of the {nodes} nodes")


PARSE_TABLE = partial(_parse_links, spaces=False)
PARSERS: dict[str, Callable[[str], nx.Graph]] = {
    ".gml": _parse_gml,
    ".graphml": partial(_parse_xml, nx.read_graphml),
    ".gexf": partial(_parse_xml, nx.read_gexf),
    ".json": _parse_json,
    ".edgelist": _parse_links,
    ".edges": _parse_links,
    ".txt": _parse_links,
    ".csv": PARSE_TABLE,
    ".tsv": PARSE_TABLE,
    ".adjlist": _parse_adjlist,
    ".net": _parse_pajek,
    ".graph6": _parse_graph6,
    ".sparse6": _parse_sparse6,
}
READERS = (*PARSERS,)  # the suffixes of graph files


# Validation of the attributes that decentral uses


def _check_links(graph: nx.Graph) -> None:
    """Raise ValueError if a link attribute is invalid, or differs between parallel links.

    If a table has a line for each direction, the last link gets the slower values of the two,
    because an exchange waits for both directions.
    """
    both_directions = graph.graph.pop("both_directions", ())
    arrow = "->" if graph.is_directed() else "--"
    known: dict[Any, Any] = {}
    given = {name for *_, data in graph.edges(data=True) for name in data}
    numeric = {*EDGE_ATTRIBUTES, *(name for name in given if column_name(str(name)) in UNITS)}
    for u, v, data in graph.edges(data=True):
        if u == v:  # self-loops are dropped: a worker always includes its own model
            continue
        _check_numbers(data, numeric, f"edge {u} {arrow} {v}")
        for name in data.keys() & {*EDGE_ATTRIBUTES}:
            before = known.setdefault((u, v, name), data[name])
            if name != "mixing" and (u, v) in both_directions:
                data[name] = (max if name == "latency_ms" else min)(before, data[name])
            elif before != data[name]:
                raise ValueError(
                    f"it has two links {u} -- {v}, with {name} {before} and {data[name]}"
                )


def _check_numbers(data: Mapping[str, Any], attributes: Collection[str], where: str) -> None:
    """Raise ValueError if one of the `attributes` in `data` is not a finite, positive number.

    A latency may also be 0. `where` names the node or edge in the message.
    """
    for attribute in data.keys() & {*attributes}:
        value = data[attribute]
        may_be_zero = "latency" in attribute.lower()
        is_number = isinstance(value, int | float) and not isinstance(value, bool)
        if not (is_number and (0 < value < math.inf or (may_be_zero and value == 0))):
            rule = f"a number {'>=' if may_be_zero else '>'} 0"
            raise ValueError(f"{where}: {attribute} must be {rule}, but it is {value!r}")
