"""Which workers of an asynchronous method exchange with each other in each round."""

import math

import networkx as nx
import numpy as np
import torch

from decentral.counter_random import hash64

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
        """The partner of each worker in round `turn`, [n]; a worker without one has its own number.

        Edges are visited in random order, and each is taken if both its ends are still free. All
        edges that come first at both their ends are taken at once.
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
        """L = sum over edges of rate_ij (e_i - e_j)(e_i - e_j)', [n, n], rates per unit of time.

        In a unit of time each worker computes one gradient, and there are `exchanges` rounds. How
        often an edge is taken is counted over `turns` rounds.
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
    """chi1 = 1 / lambda_2(L) and chi2 = max over edges of (e_i - e_j)' L^+ (e_i - e_j) / 2.

    L is the Laplacian of exchange rates of a connected graph. chi1 says how slowly exchanges mix,
    and chi2 is the largest resistance of a link (Nabli et al. 2023, arXiv 2306.08289). For one
    worker both are 1.
    """
    if len(L) == 1:
        return 1.0, 1.0
    chi1 = 1 / np.linalg.eigvalsh(L)[1]
    inverse = np.linalg.pinv(L, hermitian=True)
    i, j = np.nonzero(np.triu(L, 1))
    resistance = inverse[i, i] + inverse[j, j] - 2 * inverse[i, j]
    return float(chi1), float(resistance.max() / 2)


def rounds(begun: int, n: int, exchanges: float) -> int:
    """How many rounds of exchanges have started once n workers have begun so many gradients."""
    return math.floor(exchanges * begun / n)
