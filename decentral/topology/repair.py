"""The topology of the workers that are present after some have failed or joined."""

import itertools
from collections.abc import Callable, Sequence

import networkx as nx

from decentral.errors import UserError
from decentral.topology.check import check
from decentral.topology.core import Topology
from decentral.topology.weights import WEIGHTS


def repair(
    topology: Topology, members: Sequence[int], remake: Callable[[int], Topology] | None = None
) -> Topology:
    """The topology of `members`, workers of `topology`; row r is worker members[r].

    remake: generates the topology of so many workers, or raises UserError if there is none. Without
    it, or if there is none, the links among the members stay, with their attributes. The fewest
    possible links are added to connect them again, between workers with few links.

    The rule for weights stays, unless it cannot be used or W would no longer be doubly stochastic.
    Then it is metropolis, or sinkhorn on directed graphs.
    """
    if remake is not None:
        try:
            made = remake(len(members))
            if made.is_doubly_stochastic or not topology.is_doubly_stochastic:
                return made
            return _weighed(topology, made.graphs)
        except UserError:
            pass
    graphs = [_among(graph, members) for graph in topology.graphs]
    if len(graphs) == 1 and isinstance(graphs[0], nx.DiGraph):
        _join_strongly(graphs[0])
    else:
        _join(graphs)
    return _weighed(topology, graphs)


def _weighed(topology: Topology, graphs: Sequence[nx.Graph]) -> Topology:
    """These graphs with weights, by the topology's rule if possible."""
    directed = any(graph.is_directed() for graph in graphs)
    for weights in (topology.weights, "sinkhorn" if directed else "metropolis"):
        try:
            matrices = tuple(WEIGHTS[weights](graph) for graph in graphs)
        except UserError:
            continue
        knit = Topology(topology.name, tuple(graphs), matrices, weights)
        if knit.is_doubly_stochastic or not topology.is_doubly_stochastic:
            check(knit)
            return knit
    raise UserError(
        f"no weights make W doubly stochastic on {len(graphs[0])} workers of {topology.name}",
        key="topology.weights",
    )


def _among(graph: nx.Graph, members: Sequence[int]) -> nx.Graph:
    row = {member: r for r, member in enumerate(members)}
    among = nx.DiGraph() if graph.is_directed() else nx.Graph()
    among.graph.update(graph.graph)
    among.add_nodes_from((r, graph.nodes[member]) for member, r in row.items())
    among.add_edges_from(
        (row[u], row[v], data) for u, v, data in graph.edges(members, data=True) if v in row
    )
    return among


def _join(graphs: Sequence[nx.Graph]) -> None:
    """Connect the union of a sequence of graphs, with one link for each part that is separate.

    A new link is between the workers with the fewest links on both sides, in the graph in which the
    two have the fewest. In directed graphs it goes both ways, and links that are on no cycle are
    removed, because no doubly stochastic W can use them.
    """
    for graph in graphs:
        if isinstance(graph, nx.DiGraph):
            part_of = {
                u: at
                for at, part in enumerate(nx.strongly_connected_components(graph))
                for u in part
            }
            unused = [(u, v) for u, v in graph.edges() if part_of[u] != part_of[v]]
            graph.remove_edges_from(unused)
    union = nx.compose_all(graphs).to_undirected(as_view=True)
    parts = sorted(nx.connected_components(union), key=min)
    joined = set(parts[0])
    for part in parts[1:]:
        u, v = _fewest(graphs, joined), _fewest(graphs, part)
        best = min(graphs, key=lambda graph: graph.degree(u) + graph.degree(v))
        best.add_edges_from([(u, v), (v, u)])  # the same link, if undirected
        joined |= part


def _join_strongly(graph: nx.DiGraph) -> None:
    """Make a directed graph strongly connected with the fewest new links.

    Look at the graph of its strongly connected parts. With s sources, t sinks, and q parts without
    any links, max(s, t) + q links are enough: Eswaran and Tarjan, "Augmentation problems", SIAM J.
    Comput. 5 (1976).
    """
    parts = nx.condensation(graph, sorted(nx.strongly_connected_components(graph), key=min))
    if len(parts) == 1:
        return
    alone = [p for p in parts if parts.degree(p) == 0]
    sources = [p for p in parts if parts.in_degree(p) == 0 and parts.out_degree(p)]
    sinks = [p for p in parts if parts.out_degree(p) == 0 and parts.in_degree(p)]
    pairs = _matched(parts, sources, sinks)
    # A ring through the pairs, from each sink to the next source, and through those without links.
    ring = [*pairs, *((p, p) for p in alone)]
    links = [(ring[at - 1][1], ring[at][0]) for at in range(len(ring))]
    # Then link the other sinks to the other sources. What is left over is linked to the ring.
    links += itertools.zip_longest(
        [sink for sink in sinks if sink not in {last for _, last in pairs}],
        [source for source in sources if source not in {first for first, _ in pairs}],
    )
    members = parts.nodes(data="members")
    for sink, source in links:
        sink = ring[0][1] if sink is None else sink
        source = ring[0][0] if source is None else source
        graph.add_edge(
            min(members[sink], key=lambda u: (graph.out_degree(u), u)),
            min(members[source], key=lambda u: (graph.in_degree(u), u)),
        )


def _matched(parts: nx.DiGraph, sources: list[int], sinks: list[int]) -> list[tuple[int, int]]:
    """Pairs of a source and a sink that it reaches. Every other source reaches a sink in a pair,
    and every other sink is reached by a source in a pair."""
    seen: set[int] = set()
    pairs = []
    for source in sources:
        stack = [source]
        while stack:
            part = stack.pop()
            if part in seen:
                continue
            seen.add(part)
            if part in sinks:
                pairs.append((source, part))
                break
            stack.extend(sorted(parts.successors(part), reverse=True))
    return pairs


def _fewest(graphs: Sequence[nx.Graph], workers: set[int]) -> int:
    return min(workers, key=lambda u: (sum(graph.degree(u) for graph in graphs), u))
