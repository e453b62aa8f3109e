"""Topologies that change from step to step: a list of graphs that workers go through in turn.

`hyper_hypercube`, `simple_base` and `base` average exactly in one pass over the list. They are from
Takezawa et al., "Beyond exponential graph: communication-efficient topologies for decentralized
learning via finite-time convergence", NeurIPS 2023, arXiv 2305.11420.
"""

import itertools
from collections.abc import Iterable, Sequence

import networkx as nx

from decentral.config.types import PositiveInt
from decentral.errors import UserError

Weighted = list[tuple[int, int, float]]  # edges of one step, with their mixing weight


def one_peer_exponential(n: int) -> list[nx.Graph]:
    """At each step a worker sends to one other: the one 1, then 2, 4, 8, ... places further on. It
    mixes almost as fast as `exponential`, with one message per step.

    At step k worker i sends to i + 2^(k mod tau) mod n, tau = ceil(log2 n).

    With weights 1/2 the product over tau steps is the exact average iff n is a power of two.
    Assran et al., "Stochastic gradient push", ICML 2019, arXiv 1811.10792; Ying et al., NeurIPS
    2021, arXiv 2110.13363.
    """
    return [shifts(n, [2**t]) for t in range(log2_ceil(n))] or [shifts(n, [])]


def hyper_hypercube(n: int, k: PositiveInt = 1) -> list[nx.Graph]:
    """All workers agree exactly after a few steps, with at most `k` neighbours at each step.

    For an n without prime factors above k + 1. Write n = n_1 n_2 ... n_L, every n_l <= k + 1, and
    the workers' numbers with digits in these bases. At step l those workers average whose numbers
    differ only in digit l. After L steps the average is exact. Takezawa et al. 2023.
    """
    if _rough(n, k) > 1:
        factors = f"prime factors up to {k + 1}"
        below = next(m for m in range(n - 1, 0, -1) if _rough(m, k) == 1)
        above = next(m for m in itertools.count(n + 1) if _rough(m, k) == 1)
        raise UserError(
            f"hyper_hypercube with k {k} needs an n that has only {factors}, but n is {n}; "
            f"use workers: {below} or {above}, a larger k, or topology.name: base",
            key="workers",
        )
    return _graphs(n, _hyper_hypercube(range(n), k))


def simple_base(n: int, k: PositiveInt = 1) -> list[nx.Graph]:
    """All workers agree exactly after a few steps, for any n, with at most `k` neighbours.

    After at most 2 log_{k+1}(n) + 2 steps. Simple Base-(k+1) graph, Takezawa et al. 2023.
    """
    return _graphs(n, _simple_base(range(n), k))


def base(n: int, k: PositiveInt = 1) -> list[nx.Graph]:
    """All workers agree exactly after a few steps, often fewer than with `simple_base`.

    Base-(k+1) graph: n = p q, where p has the prime factors up to k + 1. First each of p groups of
    q workers averages by the simple graph. Then workers with the same place in their groups average
    by the hyper-hypercube. If the simple graph on all n is shorter, it is used. Takezawa et al.
    2023.
    """
    q = _rough(n, k)
    p = n // q
    in_groups = _at_once(_simple_base(range(g * q, (g + 1) * q), k) for g in range(p))
    across = _at_once(_hyper_hypercube(range(j, n, q), k) for j in range(q))
    simple = _simple_base(range(n), k)
    return _graphs(n, min(in_groups + across, simple, key=len))


def _hyper_hypercube(workers: Sequence[int], k: int) -> list[Weighted]:
    """The steps of `hyper_hypercube` on these workers."""
    steps, stride, rest = [], 1, len(workers)
    while rest > 1:
        factor = next(f for f in range(min(k + 1, rest), 1, -1) if rest % f == 0)
        edges = []
        for block in range(0, len(workers), stride * factor):
            for offset in range(block, block + stride):
                team = [workers[offset + digit * stride] for digit in range(factor)]
                edges += [(i, j, 1 / factor) for i, j in itertools.combinations(team, 2)]
        steps.append(edges)
        stride, rest = stride * factor, rest // factor
    return steps


def _simple_base(workers: Sequence[int], k: int) -> list[Weighted]:
    """The steps of the Simple Base-(k+1) graph on these workers.

    Write n = sum_l a_l b^{p_l} in base b = k + 1, p_1 > p_2 > ..., 1 <= a_l <= k, and cut the
    workers into sets V_l of these sizes.

    1. Every V_l averages by its own hyper-hypercube.
    2. V_1, which has a_1 parts of b^{p_1} workers, meets all later sets at once. Each later worker
       has a link to one worker of every part, with weight w / a_1, where w is V_1's share of all
       workers. Then the later sets together have the overall mean, and so has each part of V_1.
    3. Each part averages by its own hyper-hypercube. Meanwhile step 2 is repeated with V_2 and the
       sets after it, and so on.
    """
    n, b = len(workers), k + 1
    if _rough(n, k) == 1:
        return _hyper_hypercube(workers, k)
    sets: list[list[Sequence[int]]] = []  # V_l as its parts
    rest = workers
    for power in reversed(range(n.bit_length())):
        parts = len(rest) // b**power
        if parts:
            cuts = [b**power * a for a in range(parts + 1)]
            sets.append([rest[start:end] for start, end in itertools.pairwise(cuts)])
            rest = rest[cuts[-1] :]
    first = _at_once(_hyper_hypercube([i for part in parts for i in part], k) for parts in sets)
    later: list[list[Weighted]] = []
    for turn, parts in enumerate(sets[:-1]):
        others = [i for these in sets[turn + 1 :] for part in these for i in part]
        own = sum(len(part) for part in parts)
        share = own / (own + len(others)) / len(parts)
        across = [(i, part[at], share) for at, i in enumerate(others) for part in parts]
        within = _at_once(_hyper_hypercube(part, k) for part in parts)
        later.append([[] for _ in range(turn)] + [across] + within)
    return first + _at_once(later)


def _at_once(schedules: Iterable[list[Weighted]]) -> list[Weighted]:
    """Run the schedules of disjoint workers at the same time."""
    return [
        [edge for edges in step for edge in edges]
        for step in itertools.zip_longest(*schedules, fillvalue=[])
    ]


def _graphs(n: int, steps: list[Weighted]) -> list[nx.Graph]:
    graphs = []
    for edges in steps or [[]]:
        graph = nx.empty_graph(n)
        graph.add_weighted_edges_from(edges, weight="mixing")
        graphs.append(graph)
    return graphs


def _rough(n: int, k: int) -> int:
    """n without its prime factors up to k + 1."""
    for factor in range(2, min(k + 1, n) + 1):
        while n % factor == 0:
            n //= factor
    return n


def log2_ceil(n: int) -> int:
    """ceil(log2 n), exact where math.log2 rounds."""
    return (n - 1).bit_length()


def shifts(n: int, by: list[int]) -> nx.DiGraph:
    """i sends to i + s mod n for every s in `by`."""
    graph = nx.DiGraph()
    graph.add_nodes_from(range(n))
    graph.add_edges_from((i, (i + s) % n) for i in range(n) for s in by)
    return graph
