"""The cables of a cluster as arrays, with the graph operations that paths.py needs."""

from functools import cached_property

import numpy as np
from scipy.sparse import csr_array
from scipy.sparse.csgraph import connected_components, dijkstra


class Cables:
    """Cables between the nodes 0 .. n-1. Each leads one way, from its start to its end.

    ends: [k, 2], the start and the end of each. links: [k, 2], its latency and its bandwidth.
    is_symmetric: each cable has an equal one in the other direction.

    The attributes are sorted by start: `first[v]` is the number of the first cable from node v.
    """

    def __init__(self, n: int, ends: np.ndarray, links: np.ndarray, is_symmetric: bool):
        order = np.argsort(ends[:, 0], kind="stable")
        self.n, self._is_symmetric = n, is_symmetric
        self._ends, self._links = ends[order], links[order]
        self.start, self.end = self._ends.T.copy()
        self.latency, self.bandwidth = self._links.T.copy()
        self.first = np.searchsorted(self.start, np.arange(n + 1))

    def __len__(self) -> int:
        return len(self.start)

    def reversed(self) -> "Cables":
        if self._is_symmetric:
            return self
        return Cables(self.n, self._ends[:, ::-1], self._links, is_symmetric=False)

    def with_reversed(self) -> "Cables":
        """These cables between the nodes 2v, and the reversed ones between the nodes 2v + 1."""
        ends = np.concatenate([2 * self._ends, 2 * self._ends[:, ::-1] + 1])
        return Cables(2 * self.n, ends, np.tile(self._links, (2, 1)), self._is_symmetric)

    def within(self, nodes: np.ndarray) -> "Cables":
        """The cables between some nodes, bool [n]. The nodes are numbered anew, in their order."""
        kept, numbers = nodes[self.start] & nodes[self.end], np.cumsum(nodes) - 1
        ends, links = numbers[self._ends[kept]], self._links[kept]
        return Cables(int(numbers[-1]) + 1, ends, links, self._is_symmetric)

    def parts_without(self, nodes: np.ndarray) -> np.ndarray:
        """Number the connected parts that remain without `nodes`, [n]. Removed nodes get -1."""
        parts = np.zeros(self.n, dtype=np.int64)
        parts[nodes] = -1
        others = parts == 0
        parts[others] = connected_components(self.within(others)._matrix, directed=False)[1]
        return parts

    def paths_from(self, root: int) -> tuple[np.ndarray, np.ndarray]:
        """The latency and the bandwidth of the paths of least latency to all nodes, [n] each."""
        latency, before = dijkstra(self._matrix, indices=root, return_predecessors=True)
        used = np.flatnonzero(before[self.end] == self.start)
        bandwidth, back = np.full(self.n, np.inf), np.full(self.n, root)
        bandwidth[self.end[used]], back[self.end[used]] = self.bandwidth[used], self.start[used]
        while (back != root).any():  # each round looks twice as far back
            bandwidth, back = np.minimum(bandwidth, bandwidth[back]), back[back]
        return latency, bandwidth

    @cached_property
    def separator(self) -> np.ndarray:
        """Nodes that split the graph into parts of at most two thirds of its size.

        They are one level of a breadth-first search that starts at the edge of the graph.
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
        return dijkstra(self._matrix, directed=False, indices=root, unweighted=True).astype(int)

    @cached_property
    def _matrix(self) -> csr_array:
        indices = self.end.astype(np.int32), self.first.astype(np.int32)
        return csr_array((self.latency, *indices), shape=(self.n, self.n))
