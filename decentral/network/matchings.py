"""Pairs the workers of an asynchronous method for each round of exchanges."""

import math

import networkx as nx
import numpy as np
import torch

from decentral.utils.counter_random import hash64

# Keeps the draws independent of other uses of the same seed.
_MATCHINGS = int.from_bytes(b"matching", "little")


class Matchings:
    """Random maximal matchings of an undirected graph, one for each round.

    A matching is a function of (seed, round), so workers need not communicate to agree on it.
    """

    def __init__(self, graph: nx.Graph, seed: int):
        self.n = graph.number_of_nodes()
        self._edges = np.array(list(graph.edges()), dtype=np.int64).reshape(-1, 2)
        self._numbers = torch.arange(len(self._edges))
        self._seed = seed

    def partners(self, turn: int) -> np.ndarray:
        """Return each worker's partner in round `turn`, [n]. Unmatched workers get their own id.

        Edges are visited in random order, and each is chosen if both its ends are still free. For
        speed, all edges that come first at both their ends are chosen at once.
        """
        order = hash64(_MATCHINGS, self._seed, turn, self._numbers).numpy()
        partner = np.arange(self.n)
        u, v = self._edges[:, 0], self._edges[:, 1]
        while len(u):
            first = np.full(self.n, np.iinfo(np.int64).max)
            np.minimum.at(first, u, order)
            np.minimum.at(first, v, order)
            taken = (order == first[u]) & (order == first[v])
            partner[u[taken]], partner[v[taken]] = v[taken], u[taken]
            free = (partner[u] == u) & (partner[v] == v)
            u, v, order = u[free], v[free], order[free]
        return partner

    def laplacian(self, exchanges: float, turns: int = 1000) -> np.ndarray:
        """Return the graph Laplacian L, [n, n], weighted by the rate of exchanges on each edge.

            L = sum over edges of rate_ij (e_i - e_j)(e_i - e_j)'

        In one unit of time each worker computes one gradient, and there are `exchanges` rounds. The
        rates are estimated from the first `turns` rounds.
        """
        L = np.zeros((self.n, self.n))
        workers = np.arange(self.n)
        for turn in range(turns):
            partner = self.partners(turn)
            paired = workers[partner != workers]
            L[paired, partner[paired]] -= exchanges / turns
        L[workers, workers] = -L.sum(axis=1)
        return L


def acceleration(L: np.ndarray) -> tuple[float, float]:
    """Return the constants chi1 and chi2 of A2CiD2 (Nabli et al. 2023, arXiv 2306.08289).

        chi1 = 1 / lambda_2(L)
        chi2 = max over edges of (e_i - e_j)' L^+ (e_i - e_j) / 2

    L is the Laplacian of the exchange rates of a connected graph. chi1 measures how slowly
    exchanges mix, and chi2 the largest effective resistance of a link. For one worker both are 1.
    """
    if len(L) == 1:
        return 1.0, 1.0
    chi1 = 1 / np.linalg.eigvalsh(L)[1]
    inverse = np.linalg.pinv(L, hermitian=True)
    i, j = np.nonzero(np.triu(L, 1))
    resistance = inverse[i, i] + inverse[j, j] - 2 * inverse[i, j]
    return float(chi1), float(resistance.max() / 2)


def rounds(begun: int, n: int, exchanges: float) -> int:
    """Return the number of rounds of pairwise exchanges that have started so far.

    Args:
        begun: Number of gradient computations started, summed over all workers.
        n: Number of workers.
        exchanges: Number of rounds per step, that is, per `n` gradients.
    """
    return math.floor(exchanges * begun / n)
