"""Products of a mixing matrix W with the rows of all workers, [n, D], for stacked.py."""

import math
import warnings
from functools import cache, cached_property

import numpy as np
import torch
from scipy.sparse import csr_array
from torch import Tensor

# The shape of the dense products of `Ring`. With more columns, OpenBLAS may start its own threads.
ROWS, MOST_COLUMNS = 4, 10_000
# With a smaller x, `Ring` gains nothing.
LEAST_WORKERS, LEAST_COLUMNS, LEAST_NUMBERS = 2 * ROWS, 8_000, 2**20
# Whether OpenBLAS has fast kernels for small matrices on this processor.
HAS_KERNELS = torch.backends.cpu.get_cpu_capability() == "AVX512"


class Product:
    """Products with W, in which `messages` are sent."""

    def __init__(self, W: csr_array, dtype: torch.dtype, device: str):
        self._W = W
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

    def ring_for(self, x: Tensor) -> "Ring | None":
        """W as a `Ring`, if that is faster for x and gives the same bits as `of`."""
        n, size = x.shape
        is_large = n >= LEAST_WORKERS and size >= LEAST_COLUMNS and n * size >= LEAST_NUMBERS
        is_plain = x.is_cpu and x.dtype == torch.float32 and x.is_contiguous()
        is_faster = HAS_KERNELS and is_large and is_plain and torch.get_num_threads() == 1
        return self._ring if is_faster and _ring_is_exact(size) else None

    @cached_property
    def _ring(self) -> "Ring | None":
        entries = self._W.tocoo()
        is_ring = np.all((entries.col - entries.row + 1) % len(self._starts) <= 2)
        # If the entries of a row are not sorted, `of` adds them up in another order.
        return Ring(self._W) if is_ring and self._W.has_canonical_format else None


class Ring:
    """The mixing matrix of a ring, as small dense blocks. Row i uses only the rows i-1, i, i+1.

    Each block of x is overwritten while it is still in the processor's cache. That takes up to
    40% less time than `Product.of` and a copy. numpy multiplies the blocks, with one thread.
    """

    def __init__(self, W: csr_array):
        n = len(W.indptr) - 1
        starts = np.array([*range(0, n - ROWS, ROWS), n - ROWS])  # the last two may overlap
        rows = starts[:, None] + np.arange(ROWS)
        sources = np.sort((starts[:, None] + np.arange(-1, ROWS + 1)) % n)
        i, j = np.broadcast_arrays(rows[:, :, None], sources[:, None, :])
        blocks = np.asarray(W[i.ravel(), j.ravel()], dtype=np.float32).reshape(i.shape)
        self._ends = [(blocks[k], sources[k]) for k in (0, -1)]
        self._inner = list(zip(starts[1:-1].tolist(), blocks[1:-1], strict=True))

    def mix_(self, x: Tensor) -> None:
        """x = W x. All of x must be finite: the blocks have zeros, and zero times NaN is NaN."""
        whole = x.detach().numpy()
        for columns in _parts(x.shape[1]):
            part = whole[:, columns]
            first, last = [block @ part[sources] for block, sources in self._ends]
            # A block is written once the next one has read its last row.
            place = waiting = first[:0]
            for start, block in self._inner:
                new = block @ part[start - 1 : start + ROWS + 1]
                place[:] = waiting
                place, waiting = part[start : start + ROWS], new
            place[:], part[:ROWS], part[-ROWS:] = waiting, first, last


@cache
def _parts(size: int) -> list[slice]:
    """The columns of x, in parts that differ by one column at most."""
    count = math.ceil(size / MOST_COLUMNS)
    return [slice(size * k // count, size * (k + 1) // count) for k in range(count)]


@cache
def _ring_is_exact(size: int) -> bool:
    """Whether a `Ring` gives the bits of `Product.of` for rows of this size, with this BLAS."""
    draws, n = np.random.default_rng(0), 3 * ROWS
    W = csr_array(sum(np.roll(np.eye(n), k, axis=1) for k in (-1, 0, 1)) * draws.random((n, n)))
    for width in {columns.stop - columns.start for columns in _parts(size)}:
        x = torch.from_numpy(draws.random((n, width), dtype=np.float32))
        expected = Product(W, torch.float32, "cpu").of(x)
        Ring(W).mix_(x)
        if not torch.equal(x, expected):
            return False
    return True


def _sparse(ends: Tensor, columns: Tensor, weights: Tensor) -> Tensor:
    n = len(ends) - 1
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch calls the format a beta
        return torch.sparse_csr_tensor(ends, columns, weights, (n, n), check_invariants=False)
