"""Facts about the links of a topology, which several modules and `decentral topology` use."""

import itertools
from collections.abc import Sequence

import networkx as nx
import numpy as np

from decentral.core.topology import Topology
from decentral.utils.messages import warn_once

GAMMAS = (0.9, 0.99)  # the values of gamma at which effective neighbours are reported
PARAMETER_BYTES = 4  # float32


def messages_of(graph: nx.Graph) -> np.ndarray:
    """Return the (sender, receiver) pairs of `graph`, [m, 2]. An undirected edge gives two."""
    edges = np.fromiter(itertools.chain.from_iterable(graph.edges()), np.int64).reshape(-1, 2)
    return edges if graph.is_directed() else np.concatenate([edges, edges[:, ::-1]])


def union_of(graphs: Sequence[nx.Graph]) -> nx.Graph:
    """Return an undirected, unweighted graph with the links of all `graphs` of a topology."""
    union = nx.empty_graph(len(graphs[0]))
    union.add_edges_from(edge for graph in graphs for edge in graph.edges)
    return union


def degrees_of(topology: Topology) -> np.ndarray:
    """Return the number of messages that each worker receives in each step of the sequence."""
    return np.concatenate([np.diff(W.indptr) - 1 for W in topology.matrices])


def warn_of_unknown_columns(topology: Topology) -> None:
    """Warn if the topology's links have unused attributes that seem meant for the clock."""
    if columns := topology.graphs[0].graph.get("unknown_columns"):
        warn_once(
            f"the simulated clock does not know the columns {', '.join(columns)} of"
            f" {topology.name}; it takes latencies from latency_ms, and bandwidths from"
            " bandwidth_gbps"
        )
