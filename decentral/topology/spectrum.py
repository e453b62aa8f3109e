"""Norms and eigenvalues of mixing matrices, without a dense [n, n] array for many workers.

A Fourier transform gives the eigenvalues of circulant matrices (rings, exponential graphs, shifts).
For others there is a dense solver up to `DENSE_UP_TO` workers. With more workers it is Lanczos or,
if that stalls, a sparse factorisation.
"""

import math
from collections.abc import Callable, Sequence
from functools import reduce

import numpy as np
from scipy.sparse import csc_array, csr_array
from scipy.sparse.linalg import ArpackNoConvergence, LinearOperator, eigsh

DENSE_UP_TO = 1500  # workers; a dense singular value decomposition of this size takes a second
ZERO = 1e-12  # a smaller norm of P - J is round-off
ROUND_OFF = 1e-14  # between equal weights that were summed in another order
RESTARTS = 200  # of Lanczos before it counts as stalled
ABOVE_1 = 1e-10  # a matrix minus a multiple of I can be inverted if the multiple is no eigenvalue

Matrices = Sequence[csr_array]


def product_norm(matrices: Matrices, doubly_stochastic: bool) -> float:
    """||P - J||_2, P = W(tau-1) ... W(0): step 0 mixes first."""
    eigenvalues = circulant_eigenvalues(matrices)
    if eigenvalues is not None:
        return float(np.abs(eigenvalues[:, 1:].prod(axis=0)).max(initial=0.0))
    if _size(matrices[0]) <= DENSE_UP_TO:
        return _dense_norm(matrices)
    return _sparse_norm(matrices, doubly_stochastic)


def random_norm(matrices: Matrices) -> float:
    """||E[W'W] - J||_2, W drawn evenly from the matrices; all of them doubly stochastic."""
    eigenvalues = circulant_eigenvalues(matrices)
    if eigenvalues is not None:
        return float((np.abs(eigenvalues[:, 1:]) ** 2).mean(axis=0).max(initial=0.0))
    n, tau = _size(matrices[0]), len(matrices)
    mean = csr_array(sum((W.T @ W for W in matrices), start=csr_array((n, n))) / tau)
    if n <= DENSE_UP_TO:
        return float(np.linalg.norm(mean.toarray() - 1 / n, 2))
    try:
        return _largest(lambda x: mean @ x - x.mean(), n)
    except ArpackNoConvergence:
        return _nearest(mean, 1 + ABOVE_1, 2)


def smallest_eigenvalue(W: csr_array) -> float:
    """Of a symmetric W with rows that sum to 1 and no negative entry."""
    n = _size(W)
    eigenvalues = circulant_eigenvalues([W])
    if eigenvalues is not None:
        return float(np.real(eigenvalues).min())
    if n <= DENSE_UP_TO:
        return float(np.linalg.eigvalsh(W.toarray())[0])
    try:
        return float(eigsh(W, k=1, which="SA", v0=_start(n), maxiter=RESTARTS, tol=0)[0][0])
    except ArpackNoConvergence:
        # No eigenvalue is below 2 min W_ii - 1 (Gershgorin).
        return _nearest(W, 2 * W.diagonal().min() - 1 - 1e-6, 1)


def circulant_eigenvalues(matrices: Matrices) -> np.ndarray | None:
    """Eigenvalues [tau, n] if every W(k) is circulant, or else None.

    Then W_ij is a function of j - i mod n, and the Fourier modes are the eigenvectors. Column m
    belongs to mode m, column 0 to the vector of ones.
    """
    rows = [_circulant_row(W) for W in matrices]
    if any(row is None for row in rows):
        return None
    return np.fft.fft(np.array(rows), axis=1)


def _circulant_row(W: csr_array) -> np.ndarray | None:
    """Row 0 of W if all others are that row, shifted, or else None."""
    n = _size(W)
    each = np.diff(W.indptr)
    if (each != each[0]).any():
        return None
    ahead = (W.indices.reshape(n, -1) - np.arange(n)[:, None]) % n
    order = np.argsort(ahead, axis=1)
    ahead = np.take_along_axis(ahead, order, axis=1)
    data = np.take_along_axis(W.data.reshape(n, -1), order, axis=1)
    if (ahead != ahead[0]).any() or np.abs(data - data[0]).max() > ROUND_OFF:
        return None
    row = np.zeros(n)
    row[ahead[0]] = data[0]
    return row


def _dense_norm(matrices: Matrices) -> float:
    P = reduce(lambda P, W: W @ P, matrices[1:], matrices[0].toarray())
    if np.array_equal(P, P.T):  # a third of the time
        return float(np.abs(np.linalg.eigvalsh(P - 1 / len(P))).max())
    return float(np.linalg.norm(P - 1 / len(P), 2))


def _sparse_norm(matrices: Matrices, doubly_stochastic: bool) -> float:
    """||P - J||_2 as the root of the largest eigenvalue of (P - J)'(P - J).

    Lanczos is fast for graphs that mix well. It stalls if many eigenvalues are near 1 (a path of
    10,000: 1 - beta = 3.3e-8). But few links hold such graphs together, so a sparse LU
    factorisation of I - P'P stays small, and its inverse separates these eigenvalues.
    """
    n = _size(matrices[0])
    transposed = [W.T.tocsr() for W in reversed(matrices)]

    def apply(x: np.ndarray) -> np.ndarray:
        y = reduce(lambda y, W: W @ y, matrices, x) - x.mean()
        return reduce(lambda z, W: W @ z, transposed, y) - y.mean()

    start = _start(n)
    if np.linalg.norm(apply(start)) < ZERO * np.linalg.norm(start):
        return 0.0
    # If W is not doubly stochastic the norm is no rate, and six digits are enough.
    tolerance = 0 if doubly_stochastic else 1e-6
    try:
        return math.sqrt(_largest(apply, n, tolerance))
    except ArpackNoConvergence:
        if not doubly_stochastic:
            raise
        P = reduce(lambda P, W: csr_array(W @ P), matrices)
        return math.sqrt(_nearest(P.T @ P, 1 + ABOVE_1, 2))


def _size(W: csr_array) -> int:
    return len(W.indptr) - 1


def _start(n: int) -> np.ndarray:
    return np.random.default_rng(0).standard_normal(n)  # fixed: the same result at every call


def _largest(apply: Callable[[np.ndarray], np.ndarray], n: int, tolerance: float = 0) -> float:
    """The largest eigenvalue of a symmetric non-negative operator; tolerance 0: full precision."""
    operator = LinearOperator((n, n), matvec=lambda x: apply(x.ravel()), dtype=np.float64)  # pyright: ignore
    return float(eigsh(operator, k=1, v0=_start(n), maxiter=RESTARTS, tol=tolerance)[0][0])  # pyright: ignore


def _nearest(A: csr_array, to: float, number: int) -> float:
    """The smallest of so many eigenvalues of a symmetric A that are nearest `to` a number below or
    above all of them. A factorisation separates them, however close they are."""
    return float(eigsh(csc_array(A), k=number, sigma=to, v0=_start(_size(A)))[0].min())
