"""Generators of time-varying topologies: lists of graphs that the workers cycle through.

`hyper_hypercube`, `simple_base` and `base` average exactly in one pass over the list. They are from
Takezawa et al., "Beyond exponential graph: communication-efficient topologies for decentralized
learning via finite-time convergence", NeurIPS 2023, arXiv 2305.11420.
"""

import itertools
from collections.abc import Iterable, Sequence

import networkx as nx

from decentral.errors import UserError
from decentral.utils.numbers import PositiveInt

Weighted = list[tuple[int, int, float]]  # edges of one step, with their mixing weight


def one_peer_exponential(n: int) -> list[nx.Graph]:
    """Let each worker send to one other per step: 1, then 2, 4, 8, ... positions ahead.

    It mixes almost as fast as `exponential`, with one message per step. If n is a power of two,
    log2 n steps give the exact average.

    Assran et al. 2019, arXiv 1811.10792; Ying et al. 2021, arXiv 2110.13363.

    Note:
        At step k worker i sends to i + 2^(k mod tau) mod n, where tau = ceil(log2 n). With weights
        1/2, the product over tau steps is the exact average if and only if n is a power of two.
    """
    return [shifts(n, [2**t]) for t in range(log2_ceil(n))] or [shifts(n, [])]


def hyper_hypercube(n: int, k: PositiveInt = 1) -> list[nx.Graph]:
    """Reach the exact average in a few steps, with at most `k` neighbours per step.

    n must have no prime factor above k + 1. Takezawa et al. 2023.

    Note:
        Write n = n_1 n_2 ... n_L with every n_l <= k + 1, and write the workers' numbers with
        digits in these bases. At step l, workers whose numbers differ only in digit l average with
        each other. After L steps the average is exact.
    """
    if _rough_part(n, k) > 1:
        factors = f"prime factors up to {k + 1}"
        below = next(m for m in range(n - 1, 0, -1) if _rough_part(m, k) == 1)
        above = next(m for m in itertools.count(n + 1) if _rough_part(m, k) == 1)
        raise UserError(
            f"hyper_hypercube with k {k} needs an n that has only {factors}, but n is {n}; "
            f"use workers: {below} or {above}, a larger k, or topology.name: base",
            key="workers",
        )
    return _graphs(n, _hyper_hypercube(range(n), k))


def simple_base(n: int, k: PositiveInt = 1) -> list[nx.Graph]:
    """Reach the exact average in a few steps for any n, with at most `k` neighbours per step.

    It takes at most 2 log_{k+1}(n) + 2 steps. This is the Simple Base-(k+1) graph of Takezawa et
    al. 2023.
    """
    return _graphs(n, _simple_base(range(n), k))


def base(n: int, k: PositiveInt = 1) -> list[nx.Graph]:
    """Reach the exact average for any n, often in fewer steps than `simple_base`.

    This is the Base-(k+1) graph of Takezawa et al. 2023, with at most `k` neighbours per step.

    Note:
        Write n = p q, where p holds the prime factors up to k + 1. First, each of p groups of q
        workers averages by `simple_base`. Then workers at the same position in their groups average
        by `hyper_hypercube`. If `simple_base` on all n workers takes fewer steps, it is used
        instead.
    """
    q = _rough_part(n, k)
    p = n // q
    in_groups = _in_parallel(_simple_base(range(g * q, (g + 1) * q), k) for g in range(p))
    across = _in_parallel(_hyper_hypercube(range(j, n, q), k) for j in range(q))
    simple = _simple_base(range(n), k)
    return _graphs(n, min(in_groups + across, simple, key=len))


def _hyper_hypercube(workers: Sequence[int], k: int) -> list[Weighted]:
    """Return the weighted edges of each step in a sequence that averages `workers` exactly.

    This is the Hyper-Hypercube graph, in which a worker has at most `k` neighbours per step.
    """
    steps = []
    stride = 1
    rest = len(workers)
    while rest > 1:
        factor = next(f for f in range(min(k + 1, rest), 1, -1) if rest % f == 0)
        edges = []
        for block in range(0, len(workers), stride * factor):
            for offset in range(block, block + stride):
                team = [workers[offset + digit * stride] for digit in range(factor)]
                edges += [(i, j, 1 / factor) for i, j in itertools.combinations(team, 2)]
        steps.append(edges)
        stride *= factor
        rest //= factor
    return steps


def _simple_base(workers: Sequence[int], k: int) -> list[Weighted]:
    """Return the weighted edges of each step of the Simple Base-(k+1) graph on `workers`.

    Write n = sum_l a_l b^{p_l} in base b = k + 1, p_1 > p_2 > ..., 1 <= a_l <= k, and cut the
    workers into sets V_l of these sizes.

    1. Every V_l averages by its own hyper-hypercube.
    2. V_1, which has a_1 parts of b^{p_1} workers, mixes with all later sets at once. Each later
       worker has a link to one worker of every part, with weight w / a_1, where w is V_1's share of
       all workers. Then the later sets together have the overall mean, and so has each part of V_1.
    3. Each part averages by its own hyper-hypercube. Meanwhile step 2 is repeated with V_2 and the
       sets after it, and so on.
    """
    n = len(workers)
    b = k + 1
    if _rough_part(n, k) == 1:
        return _hyper_hypercube(workers, k)
    sets: list[list[Sequence[int]]] = []  # V_l as its parts
    rest = workers
    for power in reversed(range(n.bit_length())):
        parts = len(rest) // b**power
        if parts:
            cuts = [b**power * a for a in range(parts + 1)]
            sets.append([rest[start:end] for start, end in itertools.pairwise(cuts)])
            rest = rest[cuts[-1] :]
    first = _in_parallel(_hyper_hypercube([i for part in parts for i in part], k) for parts in sets)
    later: list[list[Weighted]] = []
    for turn, parts in enumerate(sets[:-1]):
        others = [i for later_set in sets[turn + 1 :] for part in later_set for i in part]
        set_size = sum(len(part) for part in parts)
        share = set_size / (set_size + len(others)) / len(parts)
        across = [(i, part[at], share) for at, i in enumerate(others) for part in parts]
        within = _in_parallel(_hyper_hypercube(part, k) for part in parts)
        later.append([[] for _ in range(turn)] + [across] + within)
    return first + _in_parallel(later)


def _in_parallel(schedules: Iterable[list[Weighted]]) -> list[Weighted]:
    """Merge the `schedules` of disjoint worker groups, so that the groups mix concurrently.

    A schedule lists the weighted edges of each step.
    """
    return [
        [edge for edges in step for edge in edges]
        for step in itertools.zip_longest(*schedules, fillvalue=[])
    ]


def _graphs(n: int, steps: list[Weighted]) -> list[nx.Graph]:
    """Convert the weighted edges of each step to a graph of n workers."""
    graphs = []
    for edges in steps or [[]]:
        graph = nx.empty_graph(n)
        graph.add_weighted_edges_from(edges, weight="mixing")
        graphs.append(graph)
    return graphs


def _rough_part(n: int, k: int) -> int:
    """Return n with all prime factors up to k + 1 divided out."""
    for factor in range(2, min(k + 1, n) + 1):
        while n % factor == 0:
            n //= factor
    return n


def log2_ceil(n: int) -> int:
    """Return ceil(log2 n), without floating-point rounding."""
    return (n - 1).bit_length()


def shifts(n: int, by: list[int]) -> nx.DiGraph:
    """Return the directed graph in which i sends to i + s mod n for every s in `by`."""
    graph = nx.empty_graph(n, nx.DiGraph)
    graph.add_edges_from((i, (i + s) % n) for i in range(n) for s in by)
    return graph
