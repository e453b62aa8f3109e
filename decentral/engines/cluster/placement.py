"""Assigns workers to nodes so that neighbours share a node where possible.

Messages within a node are fast and bypass its network card. Ray starts the actors on arbitrary
nodes; `choose_actors` then decides which actor becomes which worker.
"""

from collections import Counter
from collections.abc import Hashable, Mapping, Sequence

import networkx as nx
import numpy as np
from networkx.algorithms.community import kernighan_lin_bisection
from scipy.sparse import coo_array, csr_array
from scipy.sparse.csgraph import reverse_cuthill_mckee

from decentral.algorithms import Algorithm
from decentral.core.events import consecutive_groups
from decentral.topology import Topology

SHUFFLE_BUDGET = 1000  # maximum of (number of random starts) x (number of workers)
ROUND_OFF = 1e-9  # tolerance when comparing sums of traffic


def choose_actors(
    algorithm: Algorithm, topology: Topology | None, nodes: Sequence[str]
) -> list[int]:
    """Decide which Ray actor becomes which worker, so that little traffic crosses nodes.

    Actor i runs on `nodes[i]`. The result is the actor index of each worker, [n]. If the topology's
    graph file assigns the workers to these nodes, that assignment is used.
    """
    # Measured links are valid only if each worker runs on the node where it was measured.
    placed = nodes_in_file(topology, nodes)
    if placed is not None:
        return ranks(placed, nodes)
    return order(traffic(len(nodes), algorithm, topology), nodes)


def traffic(n: int, algorithm: Algorithm, topology: Topology | None) -> csr_array:
    """Return the traffic between each pair of workers in models per step, [n, n] and symmetric.

    T = (1/G) mean_k (A(k) + A(k)') / 2 + sum over rings of m workers of (m-1)/m / H on each hop

    The first term is gossip, every G steps: A(k)_ij = 1 if worker i receives from j under the
    mixing matrix W(k). The second term is group averages and global averages, every H steps. They
    travel around a ring in the order of ranks, as in gloo.
    """
    total = csr_array((n, n))
    if algorithm.needs_topology and topology is not None:
        for matrix in topology.matrices:
            W = matrix.tocoo()
            receives = csr_array(((W.row != W.col).astype(float), (W.row, W.col)), shape=(n, n))
            total += (receives + receives.T) * (0.5 / topology.period / algorithm.gossip_period)
    schedule = algorithm.schedule
    if schedule.group_period is not None:
        for members in consecutive_groups(n, schedule.groups):
            total += _ring(n, members) / schedule.group_period
    period = 1 if algorithm.rule.averages_gradients else schedule.period
    if period is not None:
        total += _ring(n, np.arange(n)) / period
    return csr_array(total)


def _ring(n: int, members: np.ndarray) -> csr_array:
    """Return the symmetric traffic matrix, [n, n], of one ring all-reduce among m `members`.

    Each member sends 2 (m-1)/m models to the next. Entries (i, j) and (j, i) each hold half of
    that.
    """
    m = len(members)
    share = np.full(m, (m - 1) / m)
    hops = coo_array((share, (members, np.roll(members, -1))), shape=(n, n))
    return csr_array(hops + hops.T)


def place[Node: Hashable](traffic: csr_array, slots: Mapping[Node, int]) -> list[Node]:
    """Choose a node for each worker so that little traffic crosses between nodes.

    Nodes and workers are bisected recursively, and each split is improved by the exchanges of
    Kernighan and Lin (Bell Systems Technical Journal 49, 1970). The search starts from several
    orders of the workers. The result is never worse than filling the nodes in worker order.

    `traffic` has shape [n, n], and `slots` is the number of workers that fit on each node.
    """
    nodes = list(slots)
    in_order = [*Counter(slots).elements()]
    n = len(traffic.indptr) - 1
    assert n <= len(in_order), "a slot for every worker"
    if len(nodes) == 1 or max(slots.values()) == 1:
        return in_order[:n]
    graph = nx.Graph()
    graph.add_nodes_from(range(len(in_order)))  # free slots are workers that send nothing
    links = traffic.tocoo()
    ends = zip(links.row.tolist(), links.col.tolist(), links.data.tolist(), strict=True)
    graph.add_weighted_edges_from((u, v, weight) for u, v, weight in ends if u < v)
    candidates = [in_order[:n]]
    nearby = reverse_cuthill_mckee(traffic, symmetric_mode=True).tolist()
    shuffles = np.random.default_rng(0)
    count = min(4, SHUFFLE_BUDGET // n)
    starts = [list(range(n)), nearby, *(shuffles.permutation(n).tolist() for _ in range(count))]
    for start in starts:
        node_of = _bisect(graph, [*start, *range(n, len(in_order))], nodes, slots)
        candidates.append([node_of[worker] for worker in range(n)])
    cuts = [between(traffic, chosen) for chosen in candidates]
    return next(f for f, cut in zip(candidates, cuts, strict=True) if cut <= min(cuts) + ROUND_OFF)


def _bisect[Node: Hashable](
    graph: nx.Graph,
    workers: list[int],
    nodes: Sequence[Node],
    slots: Mapping[Node, int],
) -> dict[int, Node]:
    """Distribute `workers` over `nodes` by recursive bisection of the traffic `graph`.

    `slots` is the number of workers that fit on each node. The result is each worker's node.
    """
    if len(nodes) == 1:
        return dict.fromkeys(workers, nodes[0])
    middle = len(nodes) // 2
    size = sum(slots[node] for node in nodes[:middle])
    start = set(workers[:size]), set(workers[size:])
    parts = kernighan_lin_bisection(graph.subgraph(workers), start)
    left = next(part for part in parts if len(part) == size)
    first = _bisect(graph, [w for w in workers if w in left], nodes[:middle], slots)
    second = _bisect(graph, [w for w in workers if w not in left], nodes[middle:], slots)
    return first | second


def between(traffic: csr_array, nodes: Sequence[Hashable]) -> float:
    """Return the total `traffic` [n, n] that crosses nodes if worker i runs on `nodes[i]`."""
    links = traffic.tocoo()
    node_of = np.array(nodes)
    return float(links.data[node_of[links.row] != node_of[links.col]].sum() / 2)


def order(traffic: csr_array, nodes: Sequence[Hashable]) -> list[int]:
    """Return the actor index for each worker, [n], chosen to reduce the traffic between nodes.

    Actor i runs on `nodes[i]`. The actors keep their order unless another order is better.
    """
    placed = place(traffic, Counter(nodes))
    if between(traffic, placed) >= between(traffic, nodes) - ROUND_OFF:
        return list(range(len(nodes)))
    return ranks(placed, nodes)


def nodes_in_file(topology: Topology | None, nodes: Sequence[str]) -> list[str] | None:
    """Return the node that the topology's graph file records for each worker, [n].

    Return None unless the recorded nodes are a permutation of `nodes`, the nodes of the actors.
    """
    if topology is None:
        return None
    recorded = topology.graphs[0].nodes(data="node")
    placed = [str(recorded[worker]) for worker in range(topology.n)]
    return placed if Counter(placed) == Counter(nodes) else None


def ranks(placed: Sequence[Hashable], nodes: Sequence[Hashable]) -> list[int]:
    """Return an actor index for each worker, such that worker r runs on the node `placed[r]`.

    Actor i runs on `nodes[i]`. Each actor is used once.
    """
    free: dict[Hashable, list[int]] = {}
    for actor in reversed(range(len(nodes))):
        free.setdefault(nodes[actor], []).append(actor)
    return [free[node].pop() for node in placed]


def crossing(topology: Topology, nodes: Sequence[Hashable]) -> str:
    """Describe how many links of `topology` cross nodes if worker i runs on `nodes[i]`."""
    links = sum(graph.number_of_edges() for graph in topology.graphs)
    cross = sum(nodes[u] != nodes[v] for graph in topology.graphs for u, v in graph.edges())
    count, each = cross / topology.period, links / topology.period
    average = "on average " if topology.period > 1 else ""
    return f"{average}{count:g} of the {each:g} links of {topology.name} cross between nodes"
