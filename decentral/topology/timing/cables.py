"""The cables of a cluster as arrays, with the graph operations that paths.py needs."""

from functools import cached_property

import numpy as np
from scipy.sparse import csr_array
from scipy.sparse.csgraph import connected_components, dijkstra


class Cables:
    """Directed cables between the nodes 0 .. n-1, stored as arrays sorted by start node.

    `first[v]` is the index of the first cable that starts at node v.

    Args:
        n: Number of nodes.
        ends: The start and the end node of each cable, [k, 2].
        links: The latency and the bandwidth of each cable, [k, 2].
        is_symmetric: Whether each cable has an equal one in the opposite direction.
    """

    def __init__(self, n: int, ends: np.ndarray, links: np.ndarray, is_symmetric: bool):
        order = np.argsort(ends[:, 0], kind="stable")
        self.n = n
        self._is_symmetric = is_symmetric
        self._ends, self._links = ends[order], links[order]
        self.start, self.end = self._ends.T.copy()
        self.latency, self.bandwidth = self._links.T.copy()
        self.first = np.searchsorted(self.start, np.arange(n + 1))

    def __len__(self) -> int:
        return len(self.start)

    def reversed(self) -> Cables:
        """Return the graph with the direction of every cable reversed."""
        if self._is_symmetric:
            return self
        return Cables(self.n, self._ends[:, ::-1], self._links, is_symmetric=False)

    def with_reversed(self) -> Cables:
        """Return one graph of 2n nodes that holds this graph and its reverse, unconnected.

        Node v becomes node 2v in the forward copy, and node 2v + 1 in the reversed copy.
        """
        ends = np.concatenate([2 * self._ends, 2 * self._ends[:, ::-1] + 1])
        return Cables(2 * self.n, ends, np.tile(self._links, (2, 1)), self._is_symmetric)

    def within(self, nodes: np.ndarray) -> Cables:
        """Return the subgraph on `nodes`, bool [n], with the nodes renumbered in order."""
        kept = nodes[self.start] & nodes[self.end]
        numbers = np.cumsum(nodes) - 1
        ends, links = numbers[self._ends[kept]], self._links[kept]
        return Cables(int(numbers[-1]) + 1, ends, links, self._is_symmetric)

    def parts_without(self, nodes: np.ndarray) -> np.ndarray:
        """Label the connected components left after removing `nodes`, [n]. Removed nodes get -1."""
        parts = np.zeros(self.n, dtype=np.int64)
        parts[nodes] = -1
        others = parts == 0
        parts[others] = connected_components(self.within(others)._matrix, directed=False)[1]
        return parts

    def paths_from(self, root: int) -> tuple[np.ndarray, np.ndarray]:
        """Return the latency and bandwidth, [n] each, of the least-latency paths from `root`."""
        latency, before = dijkstra(self._matrix, indices=root, return_predecessors=True)
        used = np.flatnonzero(before[self.end] == self.start)
        bandwidth, back = np.full(self.n, np.inf), np.full(self.n, root)
        bandwidth[self.end[used]], back[self.end[used]] = self.bandwidth[used], self.start[used]
        while (back != root).any():  # each round looks twice as far back
            bandwidth, back = np.minimum(bandwidth, bandwidth[back]), back[back]
        return latency, bandwidth

    @cached_property
    def separator(self) -> np.ndarray:
        """Nodes whose removal splits the graph into parts of at most two thirds of its size.

        They are one level of a breadth-first search from a peripheral node.
        """
        hops = self._hops_from(int(self._hops_from(0).argmax()))
        sizes = np.bincount(hops)
        low, high = np.searchsorted(np.cumsum(sizes), [self.n / 3, 2 * self.n / 3])
        level = np.flatnonzero(hops == low + sizes[low : high + 1].argmin())
        # The level before may be smaller and split the graph too, as the centre of a star does.
        earlier = np.flatnonzero(hops == low - 1)
        if 0 < len(earlier) < len(level):
            parts = self.parts_without(earlier)
            if np.bincount(parts[parts >= 0]).max() <= 2 * self.n / 3:
                return earlier
        return level

    def _hops_from(self, root: int) -> np.ndarray:
        """Return the number of hops from `root` to each node, ignoring directions."""
        return dijkstra(self._matrix, directed=False, indices=root, unweighted=True).astype(int)

    @cached_property
    def _matrix(self) -> csr_array:
        """The sparse adjacency matrix, [n, n], with the latencies as weights."""
        indices = self.end.astype(np.int32), self.first.astype(np.int32)
        return csr_array((self.latency, *indices), shape=(self.n, self.n))
