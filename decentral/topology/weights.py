"""Rules for mixing weights. Each rule maps a graph to its mixing matrix W."""

from collections.abc import Callable
from functools import partial

import networkx as nx
import numpy as np
from scipy.sparse import coo_array, csr_array, identity
from scipy.sparse.csgraph import connected_components

from decentral.core.topology import ROUND_OFF
from decentral.errors import UserError
from decentral.topology.facts import messages_of
from decentral.utils.imports import install_command

weights_error = partial(UserError, key="topology.weights")

MAX_SINKHORN_ROUNDS = 100_000  # graphs that mix slowly need thousands
SINKHORN_TOLERANCE = 1e-12  # of each row sum; columns sum to 1 by construction
MAX_FASTEST_WORKERS = 64  # the solver takes 2 s for 50 workers and 80 s for 100


def uniform(graph: nx.Graph) -> csr_array:
    """Give equal weight to a worker's own model and to each model that it receives.

    W_ij = 1 / (d_i + 1) for j = i and each neighbour j, where d_i is the degree, or in-degree. W is
    doubly stochastic if all in- and out-degrees are equal, as on a ring or the exponential graph.
    """
    sender, receiver = messages_of(graph).T
    n = len(graph)
    share = 1 / (1 + np.bincount(receiver, minlength=n))
    return _matrix(receiver, sender, share[receiver], share)


def metropolis(graph: nx.Graph) -> csr_array:
    """Use symmetric weights, smaller for neighbours with many links; the undirected default.

    W_ij = 1 / (1 + max(d_i, d_j)) for neighbours i, j, and W_ii makes the row sum to 1. W is
    symmetric and doubly stochastic on every undirected graph.

    Xiao, Boyd and Kim, "Distributed average consensus with least-mean-square deviation", J.
    Parallel Distrib. Comput. 67 (2007), after Metropolis and Hastings.
    """
    _require_undirected(graph, "metropolis")
    sender, receiver = messages_of(graph).T
    degree = np.bincount(receiver, minlength=len(graph))
    share = 1 / (1 + np.maximum(degree[receiver], degree[sender]))
    kept = 1 - np.bincount(receiver, weights=share, minlength=len(graph))
    return _matrix(receiver, sender, share, kept)


def lazy(graph: nx.Graph) -> csr_array:
    """Use (I + W) / 2 of the default weights W: each worker keeps at least half of its model.

    No eigenvalue is below 0.
    """
    W = uniform(graph) if graph.is_directed() else metropolis(graph)
    half = csr_array(0.5 * (W + identity(len(graph), format="csr")))
    half.sort_indices()
    return half


def push(graph: nx.Graph) -> csr_array:
    """Split each sender's model evenly between itself and its receivers, as push-sum requires.

    W_ij = 1 / (d_j + 1) for j = i and each j that sends to i, where d_j is the degree, or
    out-degree, of j. Columns sum to 1. Kempe, Dobra and Gehrke 2003.
    """
    sender, receiver = messages_of(graph).T
    share = 1 / (1 + np.bincount(sender, minlength=len(graph)))
    return _matrix(receiver, sender, share[sender], share)


def max_degree(graph: nx.Graph) -> csr_array:
    """Give every link the same weight, 1 / (1 + maximum degree).

    W = I - L / (1 + d_max), where L is the graph Laplacian. W is symmetric, and mixes more slowly
    than with `metropolis` if degrees differ.

    Xiao and Boyd, "Fast linear iterations for distributed averaging", Systems & Control Letters 53
    (2004).
    """
    _require_undirected(graph, "max_degree")
    sender, receiver = messages_of(graph).T
    degree = np.bincount(receiver, minlength=len(graph))
    share = 1 / (1 + degree.max())
    return _matrix(receiver, sender, np.full(len(receiver), share), 1 - share * degree)


def fastest(graph: nx.Graph) -> csr_array:
    """Solve for the symmetric weights that mix fastest on this graph. Requires cvxpy.

    The result is the W >= 0 on the graph's links that minimises ||W - J||_2, for up to 64 workers.
    The problem is convex in the link weights w: W = I - B diag(w) B', where B is the incidence
    matrix, w >= 0 and W_ii >= 0. A disconnected graph is solved for each component separately.

    Boyd, Diaconis and Xiao, "Fastest mixing Markov chain on a graph", SIAM Review 46 (2004).
    """
    _require_undirected(graph, "fastest")
    n = len(graph)
    if n > MAX_FASTEST_WORKERS:
        raise weights_error(
            f"fastest weights are for up to {MAX_FASTEST_WORKERS} workers, but there are {n};"
            " use weights: metropolis"
        )
    if graph.number_of_edges() == 0:
        return csr_array(identity(n, format="csr"))
    if n == 2:  # matchings have many such components, and the solver is slow to start
        return csr_array(np.full((2, 2), 0.5))
    if not nx.is_connected(graph):  # the norm is 1, whatever the weights
        W = np.zeros((n, n))
        for nodes in map(sorted, nx.connected_components(graph)):
            component = nx.convert_node_labels_to_integers(graph.subgraph(nodes), ordering="sorted")
            W[np.ix_(nodes, nodes)] = fastest(component).toarray()
        return csr_array(W)
    try:
        import cvxpy  # pyright: ignore[reportMissingImports]
    except ImportError as error:
        raise weights_error(
            "fastest weights need cvxpy, which is not installed; use weights: metropolis, or"
            f" {install_command('fastest')}"
        ) from error
    ends = np.array(graph.edges(), dtype=np.int64)
    links = np.arange(len(ends))
    B = np.zeros((n, len(ends)))
    B[ends[:, 0], links], B[ends[:, 1], links] = 1, -1
    w, s = cvxpy.Variable(len(ends), nonneg=True), cvxpy.Variable()
    deviation = np.eye(n) - 1 / n - B @ cvxpy.diag(w) @ B.T  # W - J, between -s I and s I
    bounds = [s * np.eye(n) - deviation >> 0, s * np.eye(n) + deviation >> 0, np.abs(B) @ w <= 1]
    problem = cvxpy.Problem(cvxpy.Minimize(s), bounds)
    problem.solve(solver=cvxpy.CLARABEL)  # accurate to eight digits; other solvers reach three
    if w.value is None:
        raise weights_error(
            f"cvxpy found no fastest weights: {problem.status}; use weights: metropolis"
        )
    share = np.maximum(w.value, 0)  # the solution is within its bounds to about 1e-8
    share = share / max(1.0, float((np.abs(B) @ share).max()))
    sender, receiver = messages_of(graph).T
    return _matrix(receiver, sender, np.tile(share, 2), 1 - np.abs(B) @ share)


def sinkhorn(graph: nx.Graph) -> csr_array:
    """Compute weights whose rows and columns sum to 1, even on directed graphs.

    W = D_1 A D_2, where A_ij = 1 for j = i and each j that sends to i. The rows and columns of A
    are scaled alternately (Sinkhorn and Knopp, "Concerning nonnegative matrices and doubly
    stochastic matrices", Pacific J. Math. 21, 1967). This converges if every link is on a cycle, as
    in strongly connected graphs.
    """
    sender, receiver = messages_of(graph).T
    n = len(graph)
    A = _matrix(receiver, sender, np.ones(len(receiver)), np.ones(n))
    _, part = connected_components(A, directed=True, connection="strong")
    off_cycle = np.flatnonzero(part[receiver] != part[sender])
    if len(off_cycle):
        u, v = int(sender[off_cycle[0]]), int(receiver[off_cycle[0]])
        raise weights_error(
            f"sinkhorn weights need every link on a cycle, but {u} -> {v} is on none; add a way"
            f" back from {v} to {u}"
        )
    transposed = A.T.tocsr()
    right = np.ones(n)
    for _ in range(MAX_SINKHORN_ROUNDS):
        left = 1 / np.asarray(A @ right)
        right = 1 / np.asarray(transposed @ left)
        if np.abs(left * (A @ right) - 1).max() <= SINKHORN_TOLERANCE:
            share = left[receiver] * right[sender]
            return _matrix(receiver, sender, share, left * right)
    raise weights_error(
        f"sinkhorn weights did not converge in {MAX_SINKHORN_ROUNDS} rounds; add links to workers"
        " with few, or use algorithm: sgp with weights: push"
    )


def own(graph: nx.Graph) -> csr_array:
    """Use the weights in the edge attribute `mixing`, which a generator or a graph file sets.

    W_vu is the `mixing` of edge (u, v), and W_ii makes the row sum to 1.
    """
    given = [weight for *_, weight in graph.edges(data="mixing")]
    if None in given:
        u, v = list(graph.edges())[given.index(None)]
        raise weights_error(
            f"own weights are the attribute mixing of every edge, but edge {u}, {v} has none;"
            " use weights: metropolis, or uniform for a directed graph"
        )
    sender, receiver = messages_of(graph).T
    share = np.array(given, dtype=np.float64)
    share = share if graph.is_directed() else np.tile(share, 2)
    kept = 1 - np.bincount(receiver, weights=share, minlength=len(graph))
    if kept.min() < -ROUND_OFF:
        worst = int(kept.argmin())
        raise weights_error(
            f"the mixing of a worker's edges is at most 1 in sum, but at worker {worst} it is"
            f" {1 - kept[worst]:.6g}; correct the values"
        )
    return _matrix(receiver, sender, share, np.maximum(kept, 0))


WEIGHTS: dict[str, Callable[[nx.Graph], csr_array]] = {
    "uniform": uniform,
    "metropolis": metropolis,
    "max_degree": max_degree,
    "lazy": lazy,
    "fastest": fastest,
    "push": push,
    "sinkhorn": sinkhorn,
    "own": own,
}


def default_weights(graphs: list[nx.Graph]) -> str:
    """Return the name of the default scheme for the mixing weights of `graphs`.

    It is `own` if every edge has a mixing weight, otherwise `uniform` if any graph is directed, and
    otherwise `metropolis`.
    """
    given = (weight for graph in graphs for *_, weight in graph.edges(data="mixing"))
    if next(given, None) is not None and None not in given:
        return "own"
    return "uniform" if any(graph.is_directed() for graph in graphs) else "metropolis"


def _require_undirected(graph: nx.Graph, rule: str) -> None:
    """Raise UserError if `graph` is directed. `rule` names the weighting scheme in the message."""
    if graph.is_directed():
        raise weights_error(
            f"{rule} weights need an undirected graph, but this one is directed;"
            " use weights: uniform, or sinkhorn for a doubly stochastic W"
        )


def _matrix(
    receiver: np.ndarray, sender: np.ndarray, share: np.ndarray, kept: np.ndarray
) -> csr_array:
    """Assemble the sparse W with W[receiver, sender] = share and the diagonal `kept`."""
    n = len(kept)
    workers = np.arange(n)
    rows = np.concatenate([receiver, workers])
    columns = np.concatenate([sender, workers])
    W = csr_array(coo_array((np.concatenate([share, kept]), (rows, columns)), shape=(n, n)))
    W.sort_indices()
    return W
