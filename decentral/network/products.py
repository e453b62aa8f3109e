"""Products of a mixing matrix W with the rows of all workers, [n, D], for stacked.py."""

import warnings

import numpy as np
import torch
from scipy.sparse import csr_array
from torch import Tensor


class Product:
    """Products with W, in which `messages` are sent."""

    def __init__(self, W: csr_array, dtype: torch.dtype, device: str):
        entries = W.tocoo()
        self.messages = int(np.count_nonzero(entries.row != entries.col))
        self._columns = torch.from_numpy(W.indices.astype(np.int64)).to(device)
        ends = torch.from_numpy(W.indptr.astype(np.int64)).to(device)
        self._starts = ends[:-1]
        self._weights = torch.from_numpy(W.data).to(device, dtype)
        self._sparse = None if device == "cpu" else _sparse(ends, self._columns, self._weights)

    def of(self, x: Tensor) -> Tensor:
        """W x."""
        # On CPUs weighted sums of rows are several times faster than a sparse product. On GPUs the
        # sparse product is faster.
        if self._sparse is not None:
            return torch.mm(self._sparse, x)
        bags = torch.embedding_bag(x, self._columns, self._starts, per_sample_weights=self._weights)
        return bags[0]


def _sparse(ends: Tensor, columns: Tensor, weights: Tensor) -> Tensor:
    n = len(ends) - 1
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch calls the format a beta
        return torch.sparse_csr_tensor(ends, columns, weights, (n, n), check_invariants=False)
