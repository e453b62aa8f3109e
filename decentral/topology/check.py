"""Validates a topology, both in general and against the requirements of a method."""

import math
from fractions import Fraction

import networkx as nx
import numpy as np
from scipy.sparse import csr_array
from scipy.sparse.csgraph import connected_components

from decentral.core.topology import ROUND_OFF, Topology
from decentral.errors import UserError
from decentral.topology.spectrum import smallest_eigenvalue
from decentral.topology.theory import momentum_growth

GROWTH_TOLERANCE = 1e-3  # the estimation error of `momentum_growth`


def check(topology: Topology) -> None:
    """Raise UserError unless the graph is connected and each mixing matrix's rows sum to 1.

    With `weights: push`, the columns must sum to 1 instead. Directed graphs must be strongly
    connected. For a sequence of graphs, their union must be connected.
    """
    line, axis = ("column", 0) if topology.weights == "push" else ("row", 1)
    step, worst, total = _worst_sum(topology, axis)
    if not abs(total - 1) <= ROUND_OFF:
        raise UserError(
            f"every {line} of the mixing matrix must sum to 1, but in topology {topology.name}"
            f" at step {step} {line} {worst} sums to {total:.6g}; correct the weights rule"
            f" {topology.weights!r}",
            key="topology.weights",
        )
    union = sum(topology.matrices[1:], start=topology.matrices[0])
    directed = topology.is_directed
    parts, part_of = connected_components(union, directed=directed, connection="strong")
    if parts > 1:
        workers = np.flatnonzero(part_of == np.argmin(np.bincount(part_of))).tolist()
        nodes = topology.graphs[0].nodes
        listed = ", ".join(str(nodes[i].get("label", i)) for i in workers[:5])
        raise UserError(
            f"topology {topology.name} must be {'strongly ' if directed else ''}connected"
            f"{' over one period' if topology.period > 1 else ''}, but it falls into {parts}"
            f" parts, one of them {{{listed}{', ...' if len(workers) > 5 else ''}}};"
            " add links between the parts"
        )


def require(topology: Topology, requirement: str, method: str) -> None:
    """Raise UserError unless the topology meets a method's requirement.

    Args:
        topology: the topology to check.
        requirement: a value of `Requirement` in core/rule.py, such as "doubly stochastic".
        method: the name of the method, for the error message.
    """
    name = topology.name
    directed = topology.is_directed

    def refuse(needed: str, found: str, remedy: str, key: str = "topology.name") -> None:
        raise UserError(f"{method} needs {needed}, but {found}; {remedy}", key=key)

    if requirement not in ("tree", "undirected, static"):
        step, column, total = _worst_sum(topology, axis=0)
        found = f"in topology {name} with weights {topology.weights} column {column} at step {step}"
        found += f" sums to {total:.6g}"
        if requirement == "column-stochastic":
            if abs(total - 1) > ROUND_OFF:
                refuse("a column-stochastic W", found, "use weights: push", "topology.weights")
            return
        if not topology.is_doubly_stochastic:
            remedy = f"use weights: {'sinkhorn' if directed else 'metropolis'}"
            remedy += ", or choose a method for such weights"
            refuse("a doubly stochastic W", found, remedy, "topology.weights")
    if requirement == "doubly stochastic":
        return
    if topology.period > 1:
        found = f"topology {name} has {topology.period}"
        refuse("the same W at every step", found, "choose a static one")
    graph, W = topology.graphs[0], topology.matrices[0]
    if requirement == "undirected, static" and directed:
        remedy = "choose an undirected one, such as ring or complete"
        refuse("undirected links", f"topology {name} is directed", remedy)
    if requirement == "tree" and (directed or not nx.is_tree(graph)):
        links = f"{len(graph.edges)} links for {len(graph)} workers"
        links = "directed links" if directed else links
        remedy = "use path, star or tree, or a graph file with a spanning tree of your network"
        refuse("a tree, with n - 1 undirected links", f"topology {name} has {links}", remedy)
    if requirement.startswith("symmetric, eigenvalues above"):
        if not _is_symmetric(W):
            remedy = "choose an undirected graph with weights: metropolis"
            refuse("a symmetric W", f"that of topology {name} is not", remedy)
        smallest = smallest_eigenvalue(W)
        bound = requirement.rpartition(" ")[2]
        if smallest <= Fraction(bound) + ROUND_OFF:
            found = f"the smallest of topology {name} is {smallest:.4g}"
            remedy = "use weights: lazy, which is (I + W) / 2"
            refuse(f"all eigenvalues of W above {bound}", found, remedy, "topology.weights")


def require_damped(
    topology: Topology, lr: float, momentum: float, keep: float, method: str
) -> None:
    """Raise UserError if gossip with momentum would make the workers diverge on this topology.

    Args:
        topology: the topology to check.
        lr: the step size of the update towards the neighbours' models.
        momentum: the momentum of that update.
        keep: the decay of the moving average of the model that a worker sends; 0 sends the model.
        method: the name of the method, for the error message.
    """
    symmetric = topology.period == 1 and _is_symmetric(topology.matrices[0])
    # No eigenvalue of W is below -1.
    if topology.n == 1 or (symmetric and keep == 0 and lr < 1 + momentum):
        return
    growth = momentum_growth(topology, lr, momentum, keep)
    if growth <= 1 + GROWTH_TOLERANCE:
        return
    tenths = range(math.ceil(10 * momentum) - 1, -1, -1)
    safe = next((t / 10 for t in tenths if momentum_growth(topology, lr, t / 10, keep) < 1), None)
    remedy = "use a smaller lr" if safe is None else f"use a momentum of at most {safe}"
    raise UserError(
        f"with momentum {momentum:g} the workers of {method} drift apart on topology"
        f" {topology.name}, by a factor of {growth:.3g} a round even without gradients; {remedy},"
        " or a static undirected topology such as ring",
        key="algorithm",
    )


def _worst_sum(topology: Topology, axis: int) -> tuple[int, int, float]:
    """Find the column (`axis` 0) or row (1) of a mixing matrix whose sum is farthest from 1.

    Returns the step of that matrix, the index of the column or row, and its sum.
    """
    sums = np.array([W.sum(axis=axis) for W in topology.matrices])
    step, worst = divmod(int(np.argmax(np.abs(sums - 1))), sums.shape[1])
    return step, worst, float(sums[step, worst])


def _is_symmetric(W: csr_array) -> bool:
    return abs(W - W.T).max() <= ROUND_OFF
