"""Paths of least latency over the cables of a cluster, for links.py."""

import itertools
from collections.abc import Mapping
from functools import cached_property

import networkx as nx
import numpy as np
from scipy.sparse import csr_array
from scipy.sparse.csgraph import dijkstra

LEAST_CABLES = 500  # networkx may always look at this many
SLOWER = 30  # networkx takes about this many times as long for a cable as scipy


class _TooFar(Exception):
    pass


class Paths:
    """Finds paths between the nodes 0 .. n-1 of a connected graph.

    networkx searches from both ends and stops where they meet, which is fast for near nodes. scipy
    always searches the whole graph, but in compiled code. It takes over when that is cheaper.
    """

    def __init__(self, graph: nx.Graph, latencies: Mapping[tuple[int, int], float]):
        self._graph, self._latencies = graph, latencies

    def between(self, i: int, j: int) -> list[int]:
        """The nodes on a path of least latency from i to j."""
        seen, most = itertools.count(), max(LEAST_CABLES, len(self._latencies) // SLOWER)

        def latency(u: int, v: int, attributes: object) -> float:
            if next(seen) > most:
                raise _TooFar
            return self._latencies[u, v]

        try:
            return nx.shortest_path(self._graph, i, j, weight=latency)
        except _TooFar:
            _, before = dijkstra(self._matrix, indices=i, return_predecessors=True)
        path = [j]
        while path[-1] != i:
            path.append(int(before[path[-1]]))
        return path[::-1]

    @cached_property
    def _matrix(self) -> csr_array:
        starts, ends = np.array(list(self._latencies), dtype=np.int32).T
        latencies = np.array(list(self._latencies.values()), dtype=np.float64)
        return csr_array((latencies, (starts, ends)), shape=(len(self._graph),) * 2)
