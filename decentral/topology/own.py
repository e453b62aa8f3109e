"""Converts the networkx graphs and mixing matrices that users pass in place of a topology name."""

from collections.abc import Sequence
from typing import Any

import networkx as nx
import numpy as np
from scipy.sparse import csr_array, dia_array

from decentral.core.topology import ROUND_OFF
from decentral.errors import UserError
from decentral.topology.link_units import convert_units
from decentral.utils.matrices import as_array
from decentral.utils.messages import warn_once

NUMBER = (int, float, np.integer, np.floating)
ROW_SUM_TOLERANCE = 1e-5  # allows for matrices that were computed in float32
MAX_ROUNDING = 0.025  # the largest error of a row's sum that is attributed to rounded entries
SOLVER_TOLERANCE = 1e-3  # a smaller error needs no rounded entries to explain it
MAX_SCALINGS = 1000  # Sinkhorn iterations that repair a rounded matrix
WITHOUT_NEGATIVE = "use weights from 0 to 1, or give only the graph, with weights: metropolis"


def own_graphs(value: Any, n: int, name: str) -> list[nx.Graph]:
    """Validate a user-defined topology, and convert it to a list of graphs.

    Args:
        value: a networkx graph, a mixing matrix [n, n], or a list of these with one for each step.
            A matrix is an array or a tensor, and may be sparse.
        n: the number of workers.
        name: the name of the topology, for error messages.

    Raises:
        UserError: if `value` is none of these, or does not have n workers.
    """
    items = list(value) if isinstance(value, list | tuple) else [value]
    if not items:
        raise UserError(f"{name} returned an empty list", key="topology.name")
    return [
        _from_graph(item, n, name) if (W := as_array(item)) is None else from_matrix(W, n)
        for item in items
    ]


def of_workers(graph: nx.Graph, numbers: Sequence[int | None]) -> nx.Graph:
    """Return a copy of `graph` with nodes 0 to n - 1 in order, and no self-loops or parallel links.

    `numbers` gives the new number of each node. If it is not a permutation of 0 to n - 1, the nodes
    are numbered in their current order instead.
    """
    n = len(graph)
    if {*numbers} != {*range(n)}:
        numbers = range(n)
    number = dict(zip(graph, numbers, strict=True))
    ordered = nx.empty_graph(n, nx.DiGraph if graph.is_directed() else nx.Graph)
    ordered.graph.update(graph.graph)
    ordered.add_nodes_from((number[name], data) for name, data in graph.nodes(data=True))
    ordered.add_edges_from((number[u], number[v], data) for u, v, data in graph.edges(data=True))
    if _keep_mixing(ordered) and ordered.is_directed():
        links = ordered.edges(data=True)
        if all(ordered.get_edge_data(v, u) == data for u, v, data in links):
            ordered = ordered.to_undirected()
    ordered.remove_edges_from(list(nx.selfloop_edges(ordered)))
    return ordered


def _keep_mixing(graph: nx.Graph) -> bool:
    """Return whether the edges' `weight` is a mixing matrix, and if so, copy it to `mixing`.

    This supports graphs from networkx.from_numpy_array, such as BlueFog's. The weights that each
    node receives must sum to 1, including self-loops, which a directed graph must have. Weights
    that are all 1 are taken to be an adjacency matrix.
    """
    weights = [weight for *_, weight in graph.edges(data="weight")]
    lacks_loops = graph.is_directed() and not nx.number_of_selfloops(graph)
    if lacks_loops or not all(isinstance(w, NUMBER) and w >= 0 for w in weights):
        return False
    if nx.number_of_selfloops(graph):
        repaired = _repair_rounding(
            csr_array(nx.to_scipy_sparse_array(graph, dtype=np.dtype(float)).T)
        )
        if repaired is not None:
            for u, v, data in graph.edges(data=True):
                data["weight"] = float(repaired[v, u])
    sums, loops = dict.fromkeys(graph, 0.0), dict.fromkeys(graph, 0.0)
    for u, v, weight in graph.edges(data="weight"):
        if u == v:
            loops[u] = weight
        else:
            sums[u] += 0 if graph.is_directed() else weight
            sums[v] += weight
    if {*weights} == {1} or any(abs(sums[u] + loops[u] - 1) > ROW_SUM_TOLERANCE for u in graph):
        return False
    max_sum = max([1.0, *sums.values()])  # it can be above 1 by round-off
    for *_, data in graph.edges(data=True):
        data.setdefault("mixing", data["weight"] / max_sum)
    return True


def _repair_rounding(W: Any) -> Any:
    """Rescale a sparse mixing matrix with entries such as 0.3333, and warn.

    Return None if its rows already sum to 1, or if neither rounding nor a solver's tolerance
    explains their sums. The result is symmetric if `W` is, and doubly stochastic if `W` nearly is.
    """
    error = np.abs(W.sum(axis=1) - 1).max()
    if not ROW_SUM_TOLERANCE < error <= MAX_ROUNDING:
        return None
    decimals = next(d for d in range(2, 9) if np.allclose(W.data, W.data.round(d), 0, 1e-7))

    def is_near_one(axis: int, tolerance: float) -> bool:
        limits = ((W != 0).sum(axis=axis) * 10.0**-decimals).clip(tolerance, MAX_ROUNDING)
        return bool((np.abs(W.sum(axis=axis) - 1) <= limits).all())

    if is_near_one(1, 0.0):
        tolerance = 0.0
        problem = f"the mixing matrix is rounded to {decimals} decimals, so its rows miss"
    elif is_near_one(1, SOLVER_TOLERANCE):
        tolerance = SOLVER_TOLERANCE
        problem = "the rows of the mixing matrix miss"
    else:
        return None
    warn_once(f"{problem} the sum 1 by up to {error:.2g}; it has been rescaled")
    columns = np.ones(W.shape[0])
    if is_near_one(0, tolerance):
        transposed = W.T
        for _ in range(MAX_SCALINGS):
            columns = 1 / (transposed @ (1 / (W @ columns)))
    rows = 1 / (W @ columns)
    scaled = W * rows[:, None] * columns
    if abs(W - W.T).max() <= ROUND_OFF:
        scaled = (scaled + scaled.T) / 2
        scaled = scaled + dia_array((1 - scaled.sum(axis=1), 0), shape=W.shape)
    return csr_array(scaled)


def _from_graph(graph: Any, n: int, name: str) -> nx.Graph:
    """Check that a user's graph has nodes 0 to n - 1, and return a copy without self-loops.

    The copy lists its nodes in order. `name` is the topology's name, for error messages.
    """
    if not isinstance(graph, nx.Graph) or {*graph} != {*range(n)}:
        raise UserError(
            f"{name} must be or return a networkx graph with the nodes 0 to {n - 1}, a mixing"
            f" matrix, or a list of these; got {graph!s:.80}."
            " networkx.convert_node_labels_to_integers numbers the nodes",
            key="topology.name",
        )
    if graph.is_multigraph():
        raise UserError(
            f"{name} must have at most one link between two workers; got a"
            f" {type(graph).__name__}. networkx.Graph(graph) merges links",
            key="topology.name",
        )
    loops = [weight for *_, weight in nx.selfloop_edges(graph, data="weight")]
    weights = [weight for *_, weight in graph.edges(data="weight") if isinstance(weight, NUMBER)]
    graph = of_workers(graph, list(graph))
    convert_units(graph)
    is_matrix = any(isinstance(weight, NUMBER) and 0 < weight < 1 for weight in loops)
    if is_matrix and not all("mixing" in data for *_, data in graph.edges(data=True)):
        problem = "the weights that a node receives do not sum to 1; give the array itself"
        if min(weights) < 0:
            problem = f"one is negative, {min(weights):.6g}; {WITHOUT_NEGATIVE}"
        raise UserError(
            f"the weights of {name}, with its self-loops, look like a mixing matrix, but {problem}",
            key="topology.name",
        )
    return graph


def from_matrix(W: np.ndarray, n: int) -> nx.Graph:
    """Validate a user's mixing matrix [n, n], and convert it to a graph.

    W_ij becomes the attribute `mixing` of the edge j -> i.
    """
    is_number = np.issubdtype(W.dtype, np.floating) or np.issubdtype(W.dtype, np.integer)
    if W.shape != (n, n) or not is_number or np.isnan(W).any():
        raise UserError(
            f"a mixing matrix of {n} workers has the shape [{n}, {n}] and numbers from 0 to 1; got"
            f" {W.dtype} {list(W.shape)}" + (f" from {W.min()} to {W.max()}" if is_number else ""),
            key="topology.name",
        )
    if W.min() < -ROUND_OFF:
        row, column = np.unravel_index(W.argmin(), W.shape)
        raise UserError(
            f"a mixing matrix has numbers from 0 to 1, but the weight in row {row} and column"
            f" {column} is negative, {W.min():.6g}; {WITHOUT_NEGATIVE}",
            key="topology.name",
        )
    W = W.astype(np.float64).clip(min=0)
    if (repaired := _repair_rounding(csr_array(W))) is not None:
        W = repaired.toarray()
    sums = W.sum(axis=1)
    others = W - np.diag(W.diagonal())
    worst = int(np.abs(sums - 1).argmax())
    if abs(sums[worst] - 1) > ROW_SUM_TOLERANCE or others.max() == 1:
        found = f"row {worst} sums to {sums[worst]:.6g}"
        if abs(sums[worst] - 1) <= ROW_SUM_TOLERANCE:
            found = f"row {others.argmax() // n} gives another worker the weight 1"
        raise UserError(
            "every row of a mixing matrix must sum to 1, and no worker may take over another's"
            f" model; {found}. If it is an adjacency matrix A, use networkx.from_numpy_array(A)",
            key="topology.name",
        )
    others /= max(1.0, others.sum(axis=1).max())  # it can be above 1 by round-off
    graph = nx.empty_graph(n, nx.Graph if np.abs(W - W.T).max() <= ROUND_OFF else nx.DiGraph)
    graph.add_edges_from(
        (int(j), int(i), {"mixing": float(others[i, j])}) for i, j in np.argwhere(others)
    )
    return graph
