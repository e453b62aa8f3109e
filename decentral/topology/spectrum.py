"""Norms and eigenvalues of mixing matrices, avoiding dense [n, n] arrays for large n.

A Fourier transform gives the eigenvalues of circulant matrices (rings, exponential graphs, shifts).
Other matrices use a dense solver for small n. For large n they use Lanczos iteration or, if it
stalls, a sparse factorisation.
"""

import math
from collections.abc import Callable, Sequence
from functools import reduce

import numpy as np
from scipy.sparse import csc_array, csr_array
from scipy.sparse.linalg import ArpackNoConvergence, LinearOperator, eigsh

MAX_DENSE_WORKERS = 1500  # a dense singular value decomposition of this size takes a second
MAX_DENSE_RATE_WORKERS = 400  # the limit for doubly stochastic norms, where Lanczos has a fallback
ZERO = 1e-12  # a smaller norm of P - J is round-off
MIN_PRECISE_NORM = 1e-9  # round-off distorts a smaller norm of a product
POWER_ITERATIONS = 10  # few suffice, because the root of a long product shrinks the error
ROUND_OFF = 1e-14  # tolerance for equal weights that were summed in a different order
MAX_RESTARTS = 200  # Lanczos restarts before it counts as stalled
ABOVE_1 = 1e-10  # shifts just past the eigenvalue 1, so that the shifted matrix is invertible

Matrices = Sequence[csr_array]


def product_norm(matrices: Matrices, doubly_stochastic: bool) -> float:
    """Return ||P - J||_2, the distance of the product P of `matrices` from exact averaging.

    P = W(tau-1) ... W(0) for tau matrices, and J = 11'/n. `doubly_stochastic` says whether all of
    the matrices are doubly stochastic, which affects only the solver for large n.
    """
    eigenvalues = circulant_eigenvalues(matrices)
    if eigenvalues is not None:
        return float(np.abs(eigenvalues[:, 1:].prod(axis=0)).max(initial=0.0))
    if _size(matrices[0]) <= (MAX_DENSE_RATE_WORKERS if doubly_stochastic else MAX_DENSE_WORKERS):
        return _dense_norm(matrices)
    return _sparse_norm(matrices, doubly_stochastic)


def rate_of_small_product(matrices: Matrices) -> float:
    """Return ||P - J||_2^(1/tau) for tau doubly stochastic matrices, however small the norm is.

    The power iteration rescales after each matrix. That distinguishes a gradual decay, such as
    0.7^100, from an exact average, in which a single step leaves only round-off.
    """
    there_and_back = [*matrices, *(W.T for W in reversed(matrices))]
    x = _start_vector(_size(matrices[0]))
    factors = []
    for W in there_and_back * POWER_ITERATIONS:
        x = W @ (x - x.mean())
        factors.append(np.linalg.norm(x))
        if factors[-1] < MIN_PRECISE_NORM:
            return 0.0
        x /= factors[-1]
    return math.exp(np.log(factors[-len(there_and_back) :]).mean())


def random_norm(matrices: Matrices) -> float:
    """Return ||E[W'W] - J||_2, the squared mixing rate if W is drawn uniformly from `matrices`.

    J = 11'/n is exact averaging. The matrices must be doubly stochastic.
    """
    eigenvalues = circulant_eigenvalues(matrices)
    if eigenvalues is not None:
        return float((np.abs(eigenvalues[:, 1:]) ** 2).mean(axis=0).max(initial=0.0))
    n, tau = _size(matrices[0]), len(matrices)
    mean = csr_array(sum((W.T @ W for W in matrices), start=csr_array((n, n))) / tau)
    if n <= MAX_DENSE_RATE_WORKERS:
        return float(np.linalg.norm(mean.toarray() - 1 / n, 2))
    try:
        return _largest_eigenvalue(lambda x: mean @ x - x.mean(), n)
    except ArpackNoConvergence:
        return _eigenvalue_near(mean, 1 + ABOVE_1, 2)


def smallest_eigenvalue(W: csr_array) -> float:
    """Return the smallest eigenvalue of a symmetric, non-negative W whose rows sum to 1."""
    n = _size(W)
    eigenvalues = circulant_eigenvalues([W])
    if eigenvalues is not None:
        return float(np.real(eigenvalues).min())
    if n <= MAX_DENSE_WORKERS:
        return float(np.linalg.eigvalsh(W.toarray())[0])
    try:
        return float(
            eigsh(W, k=1, which="SA", v0=_start_vector(n), maxiter=MAX_RESTARTS, tol=0)[0][0]
        )
    except ArpackNoConvergence:
        # No eigenvalue is below 2 min W_ii - 1 (Gershgorin).
        return _eigenvalue_near(W, 2 * W.diagonal().min() - 1 - 1e-6, 1)


def circulant_eigenvalues(matrices: Matrices) -> np.ndarray | None:
    """Return the eigenvalues [tau, n] of the matrices if all are circulant, otherwise None.

    In a circulant matrix W_ij depends only on j - i mod n, and the eigenvectors are the Fourier
    modes. Column m of the result belongs to mode m, so column 0 belongs to the vector of ones.
    """
    rows = [_circulant_row(W) for W in matrices]
    if any(row is None for row in rows):
        return None
    return np.fft.fft(np.array(rows), axis=1)


def _circulant_row(W: csr_array) -> np.ndarray | None:
    """Return row 0 of W if every other row is a cyclic shift of it, otherwise None."""
    n = _size(W)
    row_lengths = np.diff(W.indptr)
    if (row_lengths != row_lengths[0]).any():
        return None
    offsets = (W.indices.reshape(n, -1) - np.arange(n)[:, None]) % n
    order = np.argsort(offsets, axis=1)
    offsets = np.take_along_axis(offsets, order, axis=1)
    data = np.take_along_axis(W.data.reshape(n, -1), order, axis=1)
    if (offsets != offsets[0]).any() or np.abs(data - data[0]).max() > ROUND_OFF:
        return None
    row = np.zeros(n)
    row[offsets[0]] = data[0]
    return row


def _dense_norm(matrices: Matrices) -> float:
    """Return ||P - J||_2 by a dense solver, for the product P of `matrices` and J = 11'/n."""
    P = reduce(lambda P, W: W @ P, matrices[1:], matrices[0].toarray())
    if np.array_equal(P, P.T):  # the symmetric solver takes a third of the time
        return float(np.abs(np.linalg.eigvalsh(P - 1 / len(P))).max())
    return float(np.linalg.norm(P - 1 / len(P), 2))


def _sparse_norm(matrices: Matrices, doubly_stochastic: bool) -> float:
    """Return ||P - J||_2 by sparse solvers, for the product P of `matrices` and J = 11'/n.

    Lanczos iteration on (P - J)'(P - J) is tried first. If it stalls and the matrices are
    `doubly_stochastic`, a sparse LU factorisation is used instead.
    """
    n = _size(matrices[0])
    transposed = [W.T.tocsr() for W in reversed(matrices)]

    def apply(x: np.ndarray) -> np.ndarray:
        y = reduce(lambda y, W: W @ y, matrices, x) - x.mean()
        return reduce(lambda z, W: W @ z, transposed, y) - y.mean()

    start = _start_vector(n)
    if np.linalg.norm(apply(start)) < ZERO**2 * np.linalg.norm(start):  # `apply` squares the norm
        return 0.0
    # If W is not doubly stochastic, the norm is not a convergence rate, and six digits suffice.
    tolerance = 0 if doubly_stochastic else 1e-6
    try:
        return math.sqrt(_largest_eigenvalue(apply, n, tolerance))
    except ArpackNoConvergence:
        if not doubly_stochastic:
            raise
        # Lanczos stalls if many eigenvalues are near 1 (a path of 10,000 workers has 1 - beta =
        # 3.3e-8). Such graphs are held together by few links, so the LU factorisation of I - P'P
        # stays small, and its inverse separates these eigenvalues.
        P = reduce(lambda P, W: csr_array(W @ P), matrices)
        return math.sqrt(_eigenvalue_near(P.T @ P, 1 + ABOVE_1, 2))


def _size(W: csr_array) -> int:
    return len(W.indptr) - 1


def _start_vector(n: int) -> np.ndarray:
    return np.random.default_rng(0).standard_normal(n)  # fixed: the same result at every call


def _largest_eigenvalue(
    apply: Callable[[np.ndarray], np.ndarray], n: int, tolerance: float = 0
) -> float:
    """Return the largest eigenvalue of the positive semidefinite operator `apply`, by Lanczos.

    A `tolerance` of 0 means machine precision.
    """
    operator = LinearOperator((n, n), matvec=lambda x: apply(x.ravel()), dtype=np.float64)  # pyright: ignore
    start = _start_vector(n)
    return float(eigsh(operator, k=1, v0=start, maxiter=MAX_RESTARTS, tol=tolerance)[0][0])  # pyright: ignore


def _eigenvalue_near(A: csr_array, shift: float, count: int) -> float:
    """Return the smallest of the `count` eigenvalues of a symmetric A that are nearest `shift`.

    `shift` must lie outside the spectrum. Shift-invert mode separates the eigenvalues however close
    they are.
    """
    return float(eigsh(csc_array(A), k=count, sigma=shift, v0=_start_vector(_size(A)))[0].min())
