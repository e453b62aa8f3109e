"""Random topologies: the same number of workers, options and seed give the same graphs.

Every graph here must be connected. If one is not, it is drawn again, up to `DRAWS` times.
"""

import math
import random
from collections import defaultdict
from collections.abc import Callable

import networkx as nx

from decentral.config.types import PositiveInt, Probability
from decentral.errors import UserError

MAX_LINKS = 5_000_000  # about 2 GB as a networkx graph
DRAWS = 100  # attempts to draw a connected graph
ETA = 0.5  # the share of a one-peer EquiTopo step that is mixed (Song et al. 2022)


def random_regular(n: int, degree: int = 4, seed: int = 0) -> nx.Graph:
    """A random connected graph where every worker has `degree` neighbours. It mixes fast even with
    few neighbours and many workers.

    Needs n > degree, n * degree even, and degree >= 2 for more than two workers.
    """
    least = min(n - 1, 2)
    if not least <= degree < n or n * degree % 2:
        raise UserError(
            f"random_regular needs {least} <= degree < n and an even n * degree, but n is {n} and"
            f" degree is {degree}; use workers: {max(n, degree) + 1} or another degree",
            key="topology.degree",
        )
    require_links("random_regular", n * degree // 2, "topology.degree")
    return _connected(
        lambda rng: nx.random_regular_graph(degree, n, seed=rng),
        n,
        seed,
        f"random_regular with n {n} and degree {degree}",
        key="topology.degree",
        remedy="use a larger degree or another seed",
    )


def erdos_renyi(n: int, p: Probability | None = None, seed: int = 0) -> nx.Graph:
    """Each pair of workers is linked with probability `p`. The graph is always connected.

    p defaults to min(1, 2 ln n / n), twice the threshold of connectedness: a worker is then left
    alone with probability about 1/n^2.
    """
    likely = min(1.0, 2 * math.log(n) / n)
    p = likely if p is None else p
    require_links("erdos_renyi", round(p * n * (n - 1) / 2), "topology.p")
    return _connected(
        lambda rng: nx.fast_gnp_random_graph(n, p, seed=rng),
        n,
        seed,
        f"erdos_renyi with n {n} and p {p:.3g}",
        key="topology.p",
        remedy=f"use p: {likely:.3g} or more",
    )


def small_world(n: int, degree: int = 4, rewire: Probability = 0.1, seed: int = 0) -> nx.Graph:
    """A ring with links to the `degree` nearest workers, some of them moved to random places.

    Each link is moved with probability `rewire`. The graph is always connected.

    Needs n > degree, degree even and >= 2. Watts and Strogatz, "Collective dynamics of
    'small-world' networks", Nature 393 (1998).
    """
    if not 2 <= degree < n or degree % 2:
        raise UserError(
            f"small_world needs an even degree with 2 <= degree < n, but n is {n} and degree is"
            f" {degree}; use workers: {max(n, degree) + 1} or another degree",
            key="topology.degree",
        )
    require_links("small_world", n * degree // 2, "topology.degree")
    return _connected(
        lambda rng: nx.watts_strogatz_graph(n, degree, rewire, seed=rng),
        n,
        seed,
        f"small_world with n {n}, degree {degree} and rewire {rewire:.3g}",
        key="topology.rewire",
        remedy="use a larger degree or a smaller rewire",
    )


def equi_static(
    n: int, shifts: int | None = None, directed: bool = True, seed: int = 0
) -> nx.Graph:
    """Each worker sends to several others at random distances, the same for all workers and steps.

    i sends to i + s mod n for M = `shifts` different random shifts s.

    W = (1/n) I + (n-1)/n (1/M) sum_s P_s, P_s the shift by s; undirected: with (P_s + P_s') / 2.
    M = ceil(log2 n) by default, as many messages as the exponential graph; M = n - 1 gives W = J.
    beta < e with probability >= 1 - p if M >= 8 ln(2n/p) / (3 e^2). EquiStatic of Song et al.,
    "Communication-efficient topologies for decentralized learning with O(1) consensus rate",
    NeurIPS 2022, arXiv 2210.07881. They draw with replacement; the bound also holds without (Gross
    and Nesme 2010, arXiv 1001.2738).
    """
    most = max(n - 1, 0)
    count = (n - 1).bit_length() if shifts is None else shifts
    if not min(1, most) <= count <= most:
        raise UserError(
            f"must be 1 to n - 1; got {count} for n = {n}. Use shifts: {min(max(count, 1), most)}",
            key="topology.shifts",
        )
    require_links("equi_static", n * count, "topology.shifts")
    rng = random.Random(seed)
    for _ in range(DRAWS):
        drawn = rng.sample(range(1, n), count)
        if math.gcd(n, *drawn) == 1 or n == 1:  # connected
            break
    else:
        raise UserError(
            f"no draw of {DRAWS} was connected; use more than {count} shifts or another seed",
            key="topology.shifts",
        )
    weight: dict[int, float] = defaultdict(float)  # of each shift
    for s in drawn:
        both = (s,) if directed else (s, n - s)
        for shift in both:
            weight[shift] += (n - 1) / n / count / len(both)
    graph = nx.DiGraph() if directed else nx.Graph()
    graph.add_nodes_from(range(n))
    for shift, mixing in weight.items():
        graph.add_edges_from(((i, (i + shift) % n) for i in range(n)), mixing=mixing)
    return graph


def equi_dynamic(
    n: int, directed: bool = True, rounds: PositiveInt = 32, seed: int = 0
) -> list[nx.Graph]:
    """At each step, each worker sends to one other at a random distance, the same for all workers.

    i sends to i + s mod n; if `directed` is false, pairs (i, i+s) exchange. After `rounds` steps
    the sequence starts again.

    W = (1 - eta) I + eta ((1/n) I + (n-1)/n A), eta = 1/2, A the shift or the swap of the pairs.
    Directed: ||E[W'W] - J|| = (n-1) / (2n) < 1/2 for every n. OD- and OU-EquiDyn of Song et al.
    2022, arXiv 2210.07881. They find pairs greedily. Here every second link of each cycle of the
    shift is a pair, so at most one worker of a cycle stays alone.
    """
    require_links("equi_dynamic", n * rounds, "topology.rounds")
    rng = random.Random(seed)
    share = ETA * (n - 1) / n

    def draw() -> nx.Graph:
        s = rng.randrange(1, n) if n > 1 else 0
        graph = nx.DiGraph() if directed else nx.Graph()
        graph.add_nodes_from(range(n))
        if s:
            pairs = [(i, (i + s) % n) for i in range(n)] if directed else _pairs(n, s, rng)
            graph.add_edges_from(pairs, mixing=share)
        return graph

    return connected_sequence(draw, n, rounds, "equi_dynamic")


def _pairs(n: int, s: int, rng: random.Random) -> list[tuple[int, int]]:
    """Every second link of each cycle i -> i + s mod n, each cycle from a random start on."""
    length = n // math.gcd(n, s)
    pairs = []
    for first in range(n // length):
        start = first + rng.randrange(length) * s
        pairs += [((start + t * s) % n, (start + (t + 1) * s) % n) for t in range(0, length - 1, 2)]
    return pairs


def _connected(
    draw: Callable[[random.Random], nx.Graph], n: int, seed: int, what: str, key: str, remedy: str
) -> nx.Graph:
    """The first connected graph of DRAWS draws from one generator; the same for the same seed."""
    rng = random.Random(seed)
    for _ in range(DRAWS):
        graph = nx.empty_graph(n)  # a draw lists nodes in the order of its edges
        graph.add_edges_from(draw(rng).edges())
        if nx.is_connected(graph):
            return graph
    raise UserError(f"{what} must be connected, but no draw of {DRAWS} was; {remedy}", key=key)


def connected_sequence(
    draw: Callable[[], nx.Graph], n: int, rounds: int, name: str
) -> list[nx.Graph]:
    """The first of DRAWS / 10 sequences of `rounds` draws whose union is connected."""
    for _ in range(DRAWS // 10):
        graphs = [draw() for _ in range(rounds)]
        # Directed graphs are shifts: if they are weakly connected, they are strongly connected.
        union = nx.empty_graph(n)
        union.add_edges_from(edge for graph in graphs for edge in graph.edges())
        if nx.is_connected(union):
            return graphs
    raise UserError(
        f"{name} on {n} workers must be connected over its {rounds} rounds, but no draw of "
        f"{DRAWS // 10} was; use rounds: {2 * rounds}",
        key="topology.rounds",
    )


def require_links(name: str, links: int, key: str) -> None:
    """Raise UserError for graphs that would fill the memory."""
    if links > MAX_LINKS:
        raise UserError(
            f"a topology may have {MAX_LINKS} links, but {name} would have {links}; use a sparser"
            " one, such as exponential, or fewer workers",
            key=key,
        )
