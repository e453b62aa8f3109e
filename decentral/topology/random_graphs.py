"""Generators of random topologies. Equal arguments, including the seed, give equal graphs.

Every graph must be connected. A disconnected graph is drawn again, up to `MAX_DRAWS` times.
"""

import math
import random
from collections import defaultdict
from collections.abc import Callable

import networkx as nx

from decentral.errors import UserError
from decentral.topology.facts import union_of
from decentral.utils.numbers import PositiveInt, Probability

MAX_LINKS = 5_000_000  # about 2 GB as a networkx graph
MAX_DRAWS = 100  # attempts to draw a connected graph
ETA = 0.5  # the mixing rate of a one-peer EquiTopo step (Song et al. 2022)


def random_regular(n: int, degree: int = 4, seed: int = 0) -> nx.Graph:
    """Draw a random connected graph in which every worker has `degree` neighbours.

    It mixes fast even with few neighbours and many workers. It requires n > degree, an even n *
    degree, and degree >= 2 for more than two workers.
    """
    min_degree = min(n - 1, 2)
    if not min_degree <= degree < n or n * degree % 2:
        raise UserError(
            f"random_regular needs {min_degree} <= degree < n and an even n * degree, but n is {n}"
            f" and degree is {degree}; use workers: {max(n, degree) + 1} or another degree",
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
    """Link each pair of workers with probability `p`, redrawing until the graph is connected.

    p defaults to min(1, 2 ln n / n), twice the threshold for connectivity.

    Note:
        With that default, a worker is isolated with probability about 1/n^2.
    """
    default_p = min(1.0, 2 * math.log(n) / n)
    p = default_p if p is None else p
    require_links("erdos_renyi", round(p * n * (n - 1) / 2), "topology.p")
    return _connected(
        lambda rng: nx.fast_gnp_random_graph(n, p, seed=rng),
        n,
        seed,
        f"erdos_renyi with n {n} and p {p:.3g}",
        key="topology.p",
        remedy=f"use p: {default_p:.3g} or more",
    )


def small_world(n: int, degree: int = 4, rewire: Probability = 0.1, seed: int = 0) -> nx.Graph:
    """Link each worker to its `degree` nearest on a ring, then rewire some links at random.

    Each link is rewired with probability `rewire`. The graph is always connected. It requires an
    even degree with 2 <= degree < n.

    Watts and Strogatz, "Collective dynamics of 'small-world' networks", Nature 393 (1998).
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
    """Let each worker send at several random offsets, which are equal for all workers and steps.

    Worker i sends to i + s mod n for M = `shifts` distinct random shifts s. By default M =
    ceil(log2 n), as many messages as the exponential graph sends. If `directed` is false, it also
    sends to i - s. This is EquiStatic of Song et al. 2022, arXiv 2210.07881.

    Note:
        W = (1/n) I + (n-1)/n (1/M) sum_s P_s, where P_s is the shift by s, or (P_s + P_s') / 2 if
        `directed` is false. M = n - 1 averages exactly. The mixing rate beta is below eps with
        probability >= 1 - p if M >= 8 ln(2n/p) / (3 eps^2). The paper draws the shifts with
        replacement; the bound also holds without (Gross and Nesme 2010, arXiv 1001.2738).
    """
    max_shifts = max(n - 1, 0)
    count = (n - 1).bit_length() if shifts is None else shifts
    if not min(1, max_shifts) <= count <= max_shifts:
        raise UserError(
            f"must be 1 to n - 1; got {count} for n = {n}. Use shifts:"
            f" {min(max(count, 1), max_shifts)}",
            key="topology.shifts",
        )
    require_links("equi_static", n * count, "topology.shifts")
    rng = random.Random(seed)
    for _ in range(MAX_DRAWS):
        drawn = rng.sample(range(1, n), count)
        if math.gcd(n, *drawn) == 1:  # connected
            break
    else:
        raise UserError(
            f"no draw of {MAX_DRAWS} was connected; use more than {count} shifts or another seed",
            key="topology.shifts",
        )
    weight: dict[int, float] = defaultdict(float)  # of each shift
    for s in drawn:
        both = (s,) if directed else (s, n - s)
        for shift in both:
            weight[shift] += (n - 1) / n / count / len(both)
    graph = nx.empty_graph(n, nx.DiGraph if directed else nx.Graph)
    for shift, mixing in weight.items():
        graph.add_edges_from(((i, (i + shift) % n) for i in range(n)), mixing=mixing)
    return graph


def equi_dynamic(
    n: int, directed: bool = True, rounds: PositiveInt = 32, seed: int = 0
) -> list[nx.Graph]:
    """Let each worker send to one other, at a common offset that is drawn anew at each step.

    Worker i sends to i + s mod n. If `directed` is false, pairs (i, i+s) exchange instead. The
    sequence repeats after `rounds` steps. These are OD- and OU-EquiDyn of Song et al. 2022, arXiv
    2210.07881.

    Note:
        W = (1 - eta) I + eta ((1/n) I + (n-1)/n A), where eta = 1/2 and A is the shift or the swap
        of the pairs. In the directed case, ||E[W'W] - J|| = (n-1) / (2n) < 1/2 for every n.

        The paper finds the pairs greedily. Here every second link of each cycle of the shift is a
        pair, so at most one worker per cycle is unpaired.
    """
    require_links("equi_dynamic", n * rounds, "topology.rounds")
    rng = random.Random(seed)
    share = ETA * (n - 1) / n

    def draw() -> nx.Graph:
        s = rng.randrange(1, n) if n > 1 else 0
        graph = nx.empty_graph(n, nx.DiGraph if directed else nx.Graph)
        if s:
            pairs = [(i, (i + s) % n) for i in range(n)] if directed else _pairs(n, s, rng)
            graph.add_edges_from(pairs, mixing=share)
        return graph

    return connected_sequence(draw, n, rounds, "equi_dynamic")


def _pairs(n: int, s: int, rng: random.Random) -> list[tuple[int, int]]:
    """Return disjoint pairs of workers (i, i + s mod n).

    The shift by `s` divides the n workers into cycles. In each cycle, every second link becomes a
    pair, starting at a random worker.
    """
    length = n // math.gcd(n, s)
    pairs = []
    for first in range(n // length):
        start = first + rng.randrange(length) * s
        pairs += [((start + t * s) % n, (start + (t + 1) * s) % n) for t in range(0, length - 1, 2)]
    return pairs


def _connected(
    draw: Callable[[random.Random], nx.Graph],
    n: int,
    seed: int,
    description: str,
    key: str,
    remedy: str,
) -> nx.Graph:
    """Call `draw` until it returns a connected graph, and return that graph.

    Raises:
        UserError: after MAX_DRAWS attempts, with `description`, `remedy` and the config `key`.
    """
    rng = random.Random(seed)
    for _ in range(MAX_DRAWS):
        graph = nx.empty_graph(n)  # a draw lists nodes in the order of its edges
        graph.add_edges_from(draw(rng).edges())
        if nx.is_connected(graph):
            return graph
    raise UserError(
        f"{description} must be connected, but no draw of {MAX_DRAWS} was; {remedy}", key=key
    )


def connected_sequence(
    draw: Callable[[], nx.Graph], n: int, rounds: int, name: str
) -> list[nx.Graph]:
    """Draw sequences of `rounds` graphs until their union is connected, and return that sequence.

    Raises:
        UserError: after MAX_DRAWS / 10 attempts, naming the topology `name`.
    """
    for _ in range(MAX_DRAWS // 10):
        graphs = [draw() for _ in range(rounds)]
        # Directed graphs are shifts: if they are weakly connected, they are strongly connected.
        if nx.is_connected(union_of(graphs)):
            return graphs
    raise UserError(
        f"{name} on {n} workers must be connected over its {rounds} rounds, but no draw of "
        f"{MAX_DRAWS // 10} was; use rounds: {2 * rounds}",
        key="topology.rounds",
    )


def require_links(name: str, links: int, key: str) -> None:
    """Raise UserError for the config `key` if topology `name` has too many `links` (MAX_LINKS)."""
    if links > MAX_LINKS:
        raise UserError(
            f"a topology may have {MAX_LINKS} links, but {name} would have {links}; use a sparser"
            " one, such as exponential, or fewer workers",
            key=key,
        )
