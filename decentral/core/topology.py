"""The `Topology` class: graphs and their mixing matrices. `decentral.topology.build` creates it."""

from dataclasses import dataclass
from functools import cached_property

import networkx as nx
import numpy as np
from scipy.sparse import csr_array

ROUND_OFF = 1e-9  # tolerance for row and column sums that must be 1


@dataclass(frozen=True, eq=False)
class Topology:
    """A periodic sequence of graphs and mixing matrices. Step k computes x <- W(k) x.

    W_ij is the weight that worker i gives to the model of worker j. A directed edge (u, v) means
    that u sends to v, so W_vu > 0. Step k uses the graph and matrix at index k mod `period`.

    Attributes:
        name: the name of the generator, or of the graph file with its suffix.
        graphs: one graph per step of the period, with nodes 0..n-1 in order and no self-loops.
        matrices: the mixing matrix of each graph, float64 [n, n], with the self-weights on the
            diagonal and sorted indices.
        weights: the rule that produced the matrices, a key of `WEIGHTS`.
    """

    name: str
    graphs: tuple[nx.Graph, ...]
    matrices: tuple[csr_array, ...]
    weights: str

    @property
    def n(self) -> int:
        """The number of workers."""
        return len(self.graphs[0])

    @property
    def period(self) -> int:
        """Number of graphs in the sequence; 1 for a static topology."""
        return len(self.graphs)

    @property
    def is_directed(self) -> bool:
        return any(graph.is_directed() for graph in self.graphs)

    def graph(self, k: int) -> nx.Graph:
        """Return the graph used at step `k`."""
        return self.graphs[k % self.period]

    def matrix(self, k: int) -> csr_array:
        """Return the mixing matrix W(k) used at step `k`, [n, n]."""
        return self.matrices[k % self.period]

    def disagreement(self, k: int) -> float:
        """Return the factor that estimates the consensus distance from one gossip step's change.

        Multiply it by the root mean square of the change that the mixing matrix W(k) of step `k`
        makes to the models. The factor is sqrt((n-1) / ||I - W(k)||_F^2), which assumes that the
        models differ in random directions. It is 0 if W(k) is the identity.
        """
        W = self.matrix(k)
        moved = W.multiply(W).sum() - 2 * W.diagonal().sum() + self.n  # ||I - W||_F^2
        return float(np.sqrt((self.n - 1) / moved)) if moved > ROUND_OFF else 0.0

    @cached_property
    def is_doubly_stochastic(self) -> bool:
        """Whether every W(k) is non-negative, with rows and columns that sum to 1.

        Such matrices preserve the mean over the workers: 1'Wx = 1'x.
        """
        return all(
            bool(np.all(W.data >= 0))
            and all(np.allclose(W.sum(axis), 1, rtol=0, atol=ROUND_OFF) for axis in (0, 1))
            for W in self.matrices
        )
