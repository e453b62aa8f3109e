"""Which worker runs on which node: neighbours share one if possible.

Messages inside a node are fast and do not use its network card. Ray starts the actors on any node.
Then `choose_actors` says which actor becomes which worker.
"""

from collections import Counter
from collections.abc import Hashable, Mapping, Sequence
from typing import TypeVar

import networkx as nx
import numpy as np
from networkx.algorithms.community import kernighan_lin_bisection
from scipy.sparse import coo_array, csr_array
from scipy.sparse.csgraph import reverse_cuthill_mckee

from decentral.algorithms import Algorithm
from decentral.network.comm import consecutive_groups
from decentral.topology import Topology

Node = TypeVar("Node", bound=Hashable)
SHUFFLED = 1000  # limits the random starts: their number times the number of workers
ROUND_OFF = 1e-9  # between sums of traffic that are equal


def choose_actors(
    algorithm: Algorithm, topology: Topology | None, nodes: Sequence[str]
) -> list[int]:
    """The actor for each worker, [n], if actor i is on `nodes[i]`."""
    placed = nodes_in_file(topology, nodes)
    if placed is not None:
        return ranks(placed, nodes)
    return order(traffic(len(nodes), algorithm, topology), nodes)


def traffic(n: int, algorithm: Algorithm, topology: Topology | None) -> csr_array:
    """Models that each pair of workers exchanges in a step, [n, n] and symmetric.

    T = (1/G) mean_k (A(k) + A(k)') / 2 + sum over rings of m workers of (m-1)/m / H on each hop

    A(k)_ij = 1 if worker i receives from j, W(k)_ij > 0, and G is the gossip period. Averages over
    a group or over everyone, every H steps, go around a ring in the order of ranks, as in gloo.
    """
    total = csr_array((n, n))
    if algorithm.needs_topology and topology is not None:
        for matrix in topology.matrices:
            W = matrix.tocoo()
            heard = csr_array(((W.row != W.col).astype(float), (W.row, W.col)), shape=(n, n))
            total += (heard + heard.T) * (0.5 / topology.period / algorithm.gossip_period)
    schedule = algorithm.schedule
    if schedule.group_period is not None:
        for members in consecutive_groups(n, schedule.groups):
            total += _ring(n, members) / schedule.group_period
    period = 1 if algorithm.rule.averages_gradients else schedule.period
    if period is not None:
        total += _ring(n, np.arange(n)) / period
    return csr_array(total)


def _ring(n: int, members: np.ndarray) -> csr_array:
    """A ring all-reduce: each hop carries 2 (m-1)/m models in one direction."""
    m = len(members)
    share = np.full(m, (m - 1) / m)
    hops = coo_array((share, (members, np.roll(members, -1))), shape=(n, n))
    return csr_array(hops + hops.T)


def place(traffic: csr_array, slots: Mapping[Node, int]) -> list[Node]:
    """Choose a node for each worker, [n], with little traffic [n, n] between nodes.

    slots: how many workers fit on each node.

    Splits the nodes in two halves, and the workers with them, and so on. The exchanges of Kernighan
    and Lin (Bell Systems Technical Journal 49, 1970) improve each split. This is done from several
    orders of the workers, and the best result is returned. It is never worse than the workers in
    their order.
    """
    nodes = list(slots)
    in_order = [node for node in nodes for _ in range(slots[node])]
    n = len(traffic.indptr) - 1
    assert n <= len(in_order), "a slot for every worker"
    if len(nodes) == 1 or max(slots.values()) == 1:
        return in_order[:n]
    graph = nx.Graph()
    graph.add_nodes_from(range(len(in_order)))  # free slots are workers that send nothing
    links = traffic.tocoo()
    ends = zip(links.row.tolist(), links.col.tolist(), links.data.tolist(), strict=True)
    graph.add_weighted_edges_from((u, v, weight) for u, v, weight in ends if u < v)
    found = [in_order[:n]]
    nearby = reverse_cuthill_mckee(traffic, symmetric_mode=True).tolist()
    shuffles, count = np.random.default_rng(0), min(4, SHUFFLED // n)
    starts = [list(range(n)), nearby, *(shuffles.permutation(n).tolist() for _ in range(count))]
    for start in starts:
        of: dict[int, Node] = {}
        _bisect(graph, [*start, *range(n, len(in_order))], nodes, slots, of)
        found.append([of[worker] for worker in range(n)])
    cuts = [between(traffic, chosen) for chosen in found]
    return next(f for f, cut in zip(found, cuts, strict=True) if cut <= min(cuts) + ROUND_OFF)


def _bisect(
    graph: nx.Graph,
    workers: list[int],
    nodes: Sequence[Node],
    slots: Mapping[Node, int],
    of: dict[int, Node],
) -> None:
    """Distribute `workers` over `nodes`, and write the node of each into `of`."""
    if len(nodes) == 1:
        of.update(dict.fromkeys(workers, nodes[0]))
        return
    middle = len(nodes) // 2
    size = sum(slots[node] for node in nodes[:middle])
    start = set(workers[:size]), set(workers[size:])
    parts = kernighan_lin_bisection(graph.subgraph(workers), start)
    left = next(part for part in parts if len(part) == size)
    halves = [w for w in workers if w in left], [w for w in workers if w not in left]
    for half, part in zip(halves, (nodes[:middle], nodes[middle:]), strict=True):
        _bisect(graph, half, part, slots, of)


def between(traffic: csr_array, nodes: Sequence[Hashable]) -> float:
    """The part of the traffic [n, n] between different nodes. `nodes`: of each worker, [n]."""
    links, of = traffic.tocoo(), np.array(nodes)
    return float(links.data[of[links.row] != of[links.col]].sum() / 2)


def order(traffic: csr_array, nodes: Sequence[Hashable]) -> list[int]:
    """As `choose_actors`, for little traffic between the nodes."""
    placed = place(traffic, Counter(nodes))
    if between(traffic, placed) >= between(traffic, nodes) - ROUND_OFF:
        return list(range(len(nodes)))
    return ranks(placed, nodes)


def nodes_in_file(topology: Topology | None, nodes: Sequence[str]) -> list[str] | None:
    """The node of each worker, [n], from the attribute `node` in a graph file, or None if these are
    not the given `nodes`. Measured links are right only if each worker is on the same node again.
    """
    if topology is None:
        return None
    said = topology.graphs[0].nodes(data="node")
    placed = [str(said[worker]) for worker in range(topology.n)]
    return placed if Counter(placed) == Counter(nodes) else None


def ranks(placed: Sequence[Hashable], nodes: Sequence[Hashable]) -> list[int]:
    """The actor for each rank, [n]: rank r goes to `placed[r]`, and actor i is on `nodes[i]`."""
    free: dict[Hashable, list[int]] = {}
    for actor in reversed(range(len(nodes))):
        free.setdefault(nodes[actor], []).append(actor)
    return [free[node].pop() for node in placed]


def crossing(topology: Topology, nodes: Sequence[Hashable]) -> str:
    """Says how many links cross between nodes. `nodes`: of each worker, [n]."""
    links = sum(graph.number_of_edges() for graph in topology.graphs)
    cross = sum(nodes[u] != nodes[v] for graph in topology.graphs for u, v in graph.edges())
    count, each = cross / topology.period, links / topology.period
    average = "on average " if topology.period > 1 else ""
    return f"{average}{count:g} of the {each:g} links of {topology.name} cross between nodes"
