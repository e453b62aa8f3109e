"""Paths of least latency over the cables of a cluster, for links.py.

An all-reduce needs a path for each worker. One search for each would take minutes in a large graph,
so many paths are searched together, in two ways. Both are exact.

- `_Bidirectional` searches from both ends. That is fast for near nodes, and in random graphs, where
  all nodes are a few hops apart.
- `_through_separators` searches from a few nodes that most paths must cross. That is fast on maps.
"""

import itertools
from collections.abc import Mapping, Sequence
from functools import cached_property

import networkx as nx
import numpy as np

from decentral.topology.timing.cables import Cables

Link = tuple[float, float]  # latency in seconds, and bandwidth in bytes per second
Pair = tuple[int, int]

FEW_CABLES = 2_000  # up to this number of cables, networkx searches each path separately
MAX_HOPS = 32  # after which a bidirectional search gives up
MIN_CABLES = 300  # that a bidirectional search may always visit
CABLES_AT_ONCE = 2**23  # limits the memory of the bidirectional searches that run together
# Each cable gets at least this latency, so that no path takes a detour of zero cost.
MIN_LATENCY_S = 1e-12


class Paths:
    """Finds paths between the nodes 0 .. n-1 of a connected graph, whose edges are `cables`."""

    def __init__(self, graph: nx.Graph, cables: Mapping[Pair, Link]):
        self._graph = graph
        self._cables = cables
        self._routes: dict[Pair, list[int]] = {}

    def between(self, pairs: Sequence[Pair]) -> list[Link]:
        """Return the latency and the bandwidth of a path of least latency for each of `pairs`."""
        if len(self._cables) <= FEW_CABLES or not pairs:
            return [self._with_networkx(i, j) for i, j in pairs]
        cables = self._arrays
        ends = np.array(pairs)
        # A search from both ends gives up once separators would have been cheaper. They need about
        # two searches of the whole graph for each node of the first separator.
        searches = min(2 * len(cables.separator), len(pairs))
        # The time of one whole-graph search, in cables visited by a bidirectional search.
        cost = 2 * cables.n + len(cables) // 20
        max_cables = MIN_CABLES + searches * cost // len(pairs)
        at_once = self._bidirectional.pairs_at_once
        batches = (ends[k : k + at_once] for k in range(0, len(ends), at_once))
        links = np.concatenate([self._bidirectional.search(batch, max_cables) for batch in batches])
        far = np.isinf(links[:, 0])
        if far.any():
            links[far] = _through_separators(cables, ends[far])
        return [(latency, bandwidth) for latency, bandwidth in links.tolist()]

    def route(self, i: int, j: int) -> list[int]:
        """Return the nodes of the least-latency path from node `i` to `j`."""
        if (i, j) not in self._routes:
            path = nx.shortest_path(self._graph, i, j, weight=lambda u, v, _: self._cables[u, v][0])
            self._routes[i, j] = [*path]
        return self._routes[i, j]

    def _with_networkx(self, i: int, j: int) -> Link:
        """Return the latency and bandwidth of the least-latency path from node `i` to `j`."""
        path = self.route(i, j)
        links = (self._cables[ends] for ends in itertools.pairwise(path))
        latencies, bandwidths = zip(*links, strict=True)
        return sum(latencies), min(bandwidths)

    @cached_property
    def _arrays(self) -> Cables:
        """The graph's cables as arrays, for searching many paths at once."""
        ends, links = np.array(list(self._cables)), np.array(list(self._cables.values()), float)
        links[:, 0] = np.maximum(links[:, 0], MIN_LATENCY_S)
        return Cables(len(self._graph), ends, links, not self._graph.is_directed())

    @cached_property
    def _bidirectional(self) -> _Bidirectional:
        """The shortest-path search that starts from both ends of many pairs at once."""
        return _Bidirectional(self._arrays)


class _Bidirectional:
    """Searches from both ends of many pairs at once, one hop per round, until the searches meet.

    Its tables have 2n entries ("places") per pair: 2v for node v in the search from the pair's
    start, and 2v + 1 in the search from its end. So `place ^ 1` is the same node in the other
    search.
    """

    def __init__(self, cables: Cables):
        self._cables = cables.with_reversed()
        self.pairs_at_once = max(1, min(cables.n, CABLES_AT_ONCE // len(self._cables)))
        size = self.pairs_at_once * self._cables.n
        self._latency = np.full(size, np.inf)  # of the best path so far; reset after a search
        self._last_cable = np.empty(size, dtype=np.int32)  # of that path

    def search(self, pairs: np.ndarray, max_cables: int) -> np.ndarray:
        """Return the latency and bandwidth of the least-latency path for each of `pairs`, [k, 2].

        A pair's search gives up after visiting `max_cables` cables, or after MAX_HOPS hops. Its
        latency is then infinite.
        """
        k, width, first = len(pairs), self._cables.n, self._cables.first
        places = (width * np.arange(k)[:, None] + 2 * pairs + [0, 1]).ravel()
        self._latency[places], self._last_cable[places] = 0, -1
        shortest = np.full(k, np.inf)
        met_at = np.zeros(k, dtype=np.int64)
        looked_at = np.zeros(k)
        reached = [places]
        while len(places) and len(reached) <= MAX_HOPS:
            pair, latency = places // width, self._latency[places]
            total = latency + self._latency[places ^ 1]
            met = np.flatnonzero(total < shortest[pair])
            np.minimum.at(shortest, pair[met], total[met])
            met = met[total[met] == shortest[pair[met]]]
            met_at[pair[met]] = places[met]
            near = np.flatnonzero(2 * latency < shortest[pair])  # each side covers half a path
            places, pair = places[near], pair[near]
            node = places - pair * width
            counts = first[node + 1] - first[node]
            looked_at += np.bincount(pair, counts, k)
            places = self._hop(places, node, counts * (looked_at <= max_cables)[pair])
            reached.append(places)
        shortest[looked_at > max_cables] = shortest[places // width] = np.inf
        bandwidth, has_met = np.zeros(k), np.isfinite(shortest)
        bandwidth[has_met] = self._bandwidth_to(met_at[has_met, None] ^ [0, 1]).min(axis=1)
        self._latency[np.concatenate(reached)] = np.inf
        return np.stack([shortest, bandwidth], axis=1)

    def _hop(self, places: np.ndarray, node: np.ndarray, counts: np.ndarray) -> np.ndarray:
        """Extend the searches by one hop, and return the table indices that got a shorter path.

        Args:
            places: The frontier, as indices into the table with an entry per search and node.
            node: The graph node of each index in `places`.
            counts: Number of outgoing cables to follow from each of those nodes.
        """
        cables, before = self._cables, np.cumsum(counts) - counts
        cable = np.repeat(cables.first[node] - before, counts) + np.arange(counts.sum())
        to = np.repeat(places - node, counts) + cables.end[cable]
        latency = np.repeat(self._latency[places], counts) + cables.latency[cable]
        previous = self._latency[to]
        np.minimum.at(self._latency, to, latency)
        best = np.flatnonzero((latency < previous) & (latency == self._latency[to]))
        to, cable = to[best], cable[best]
        self._last_cable[to] = cable
        return to[self._last_cable[to] == cable]  # of equal paths, one is kept

    def _bandwidth_to(self, places: np.ndarray) -> np.ndarray:
        """Return the bottleneck bandwidth of the best path found to each of `places`.

        `places` are indices into the table that has an entry per search and node.
        """
        cables, bandwidth = self._cables, np.full(places.shape, np.inf)
        while (continues := (cable := self._last_cable[places]) >= 0).any():
            np.minimum(bandwidth, cables.bandwidth[cable], out=bandwidth, where=continues)
            places = places + continues * (cables.start[cable] - cables.end[cable])
        return bandwidth


def _through_separators(cables: Cables, pairs: np.ndarray) -> np.ndarray:
    """Return the latency and bandwidth of the least-latency path for each of `pairs`, [k, 2].

    This divides the graph at a separator, a small set of nodes whose removal splits it into parts.
    One search from each separator node finds all paths that cross the separator. Paths that stay
    inside one part are found by dividing that part in the same way.
    """
    links = np.full((len(pairs), 2), np.inf)
    # For each part: its cables, its pairs in its own numbering, and their rows in `links`.
    remaining = [(cables, pairs, np.arange(len(pairs)))]
    while remaining:
        cables, pairs, rows = remaining.pop()
        (start, end), back = pairs.T, cables.reversed()
        # With few pairs, it is cheaper to search from their starts.
        separator = min(np.unique(start), cables.separator, key=len)
        for node in separator.tolist():
            onward = cables.paths_from(node)
            to_node = onward if back is cables else back.paths_from(node)
            latency = to_node[0][start] + onward[0][end]
            better = np.flatnonzero(latency < links[rows, 0])
            links[rows[better], 0] = latency[better]
            links[rows[better], 1] = np.minimum(to_node[1][start[better]], onward[1][end[better]])
        parts = cables.parts_without(separator)
        common = np.where(parts[start] == parts[end], parts[start], -1)
        for part in np.unique(common[common >= 0]):
            nodes, inside = parts == part, common == part
            numbers = np.cumsum(nodes) - 1
            remaining.append((cables.within(nodes), numbers[pairs[inside]], rows[inside]))
    return links
