"""Rebuilds a topology for the workers that are present after failures or joins."""

import itertools
from collections.abc import Callable, Sequence

import networkx as nx

from decentral.core.topology import Topology
from decentral.errors import UserError
from decentral.topology.check import check
from decentral.topology.weights import WEIGHTS


def repair(
    topology: Topology, members: Sequence[int], remake: Callable[[int], Topology] | None = None
) -> Topology:
    """Return a connected topology for a subset of the workers of `topology`.

    The mixing weights are recomputed by the same scheme, such as uniform. If that fails, or the
    matrix is no longer doubly stochastic, metropolis is used instead (sinkhorn on directed graphs).

    Args:
        topology: the topology of all workers.
        members: the workers that are present. Node r of the result is worker members[r].
        remake: generates the topology for a given number of workers, or raises UserError if none
            exists. If `remake` is None or raises, the existing links among the members are kept,
            and as few links as possible are added to reconnect them.
    """
    if remake is not None:
        try:
            regenerated = remake(len(members))
            if regenerated.is_doubly_stochastic or not topology.is_doubly_stochastic:
                return regenerated
            return _with_weights(topology, regenerated.graphs)
        except UserError:
            pass
    graphs = [_subgraph(graph, members) for graph in topology.graphs]
    if len(graphs) == 1 and isinstance(graphs[0], nx.DiGraph):
        _join_strongly(graphs[0])
    else:
        _join(graphs)
    return _with_weights(topology, graphs)


def _with_weights(topology: Topology, graphs: Sequence[nx.Graph]) -> Topology:
    """Build a topology from `graphs`, with mixing weights by the same scheme as `topology`.

    Falls back to metropolis (sinkhorn if directed) if that scheme fails or is no longer doubly
    stochastic.
    """
    directed = any(graph.is_directed() for graph in graphs)
    for weights in (topology.weights, "sinkhorn" if directed else "metropolis"):
        try:
            matrices = tuple(WEIGHTS[weights](graph) for graph in graphs)
        except UserError:
            continue
        repaired = Topology(topology.name, tuple(graphs), matrices, weights)
        if repaired.is_doubly_stochastic or not topology.is_doubly_stochastic:
            check(repaired)
            return repaired
    raise UserError(
        f"no weights make W doubly stochastic on {len(graphs[0])} workers of {topology.name}",
        key="topology.weights",
    )


def _subgraph(graph: nx.Graph, members: Sequence[int]) -> nx.Graph:
    """Return the subgraph on `members`, with members[r] renumbered to r."""
    row = {member: r for r, member in enumerate(members)}
    among = nx.DiGraph() if graph.is_directed() else nx.Graph()
    among.graph.update(graph.graph)
    among.add_nodes_from((r, graph.nodes[member]) for member, r in row.items())
    among.add_edges_from(
        (row[u], row[v], data) for u, v, data in graph.edges(members, data=True) if v in row
    )
    return among


def _join(graphs: Sequence[nx.Graph]) -> None:
    """Add links to `graphs` in place until their union is connected, one per extra component.

    Each new link joins the lowest-degree worker of each side. It is added to the graph in which
    these two have the fewest links. In directed graphs, new links go both ways. Directed links that
    are on no cycle are removed first, because no doubly stochastic matrix can use them.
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
        u, v = _lowest_degree(graphs, joined), _lowest_degree(graphs, part)
        best = min(graphs, key=lambda graph: graph.degree(u) + graph.degree(v))
        best.add_edges_from([(u, v), (v, u)])  # the same link, if undirected
        joined |= part


def _join_strongly(graph: nx.DiGraph) -> None:
    """Make a directed graph strongly connected in place, with the minimum number of new links.

    If the graph of its strongly connected components has s sources, t sinks and q isolated nodes,
    max(s, t) + q links suffice: Eswaran and Tarjan, "Augmentation problems", SIAM J. Comput. 5
    (1976).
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
    """Pair `sources` with `sinks` that they can reach in the acyclic graph `parts`.

    Returns disjoint (source, sink) pairs. Every unpaired source reaches a paired sink, and every
    unpaired sink is reached by a paired source.
    """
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


def _lowest_degree(graphs: Sequence[nx.Graph], workers: set[int]) -> int:
    """Return the worker with the lowest total degree in `graphs`; the lowest number wins ties."""
    return min(workers, key=lambda u: (sum(graph.degree(u) for graph in graphs), u))
