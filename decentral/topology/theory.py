"""Mixing rates and bounds that follow from the spectrum of the mixing matrices.

The notation is that of Chen et al., "Accelerating gossip SGD with periodic global averaging", ICML
2021, arXiv 2105.09080: W is doubly stochastic, J = 11'/n, and H is the number of steps between
global averages. The argument `period` is H, with None for infinity.
"""

import itertools
import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from scipy.sparse import csr_array

from decentral.core.topology import Topology
from decentral.topology import spectrum

MAX_EXACT_WORKERS = 400  # for effective neighbours by dense products, which take 1 s at this size
PROBES = 16  # random vectors that estimate the slow modes, and as many for the remainder
MIN_GROWTH_ROUNDS = 200  # over which `momentum_growth` averages
WARM_UP = 30  # mixing steps after which only the slow modes remain
NEGLIGIBLE = 1e-6  # relative error at which a series is truncated
# For `effective_neighbours_of_method`, which every worker computes, and so must be quick:
MAX_SUMMED_WORKERS = 128  # above this number, random vectors estimate the norms
METHOD_PROBES = 32  # the number of these vectors
MAX_STARTS = 64  # steps of a sequence at which products begin; longer sequences are sampled


def beta(topology: Topology) -> float:
    """Return the worst-case fraction of the consensus distance that remains after a mixing step.

    beta = ||W - J||_2 for the mixing matrix W, where J = 11'/n is exact averaging. For a sequence
    of tau matrices it is ||P - J||_2^(1/tau), where P = W(tau-1) ... W(0) is their product.

    Args:
        topology: the topology to analyse.

    Returns:
        0 for exact averaging and 1 for no mixing. It may exceed 1 if W is not doubly stochastic.
    """
    norm = spectrum.product_norm(topology.matrices, topology.is_doubly_stochastic)
    if norm < spectrum.MIN_PRECISE_NORM and topology.is_doubly_stochastic:
        return spectrum.rate_of_small_product(topology.matrices)
    # The root would make round-off visible: (1e-17)^(1/4) = 6e-5.
    return 0.0 if norm < spectrum.ZERO else norm ** (1 / topology.period)


def beta_random(topology: Topology) -> float:
    """Return the mixing rate if each step draws W uniformly from the topology's sequence.

    The rate is ||E[W'W] - J||_2^(1/2) with J = 11'/n, so that E|Wd|^2 <= rate^2 |d|^2 for the
    models' deviation d from their mean. Every mixing matrix W must be doubly stochastic. For a
    static W the rate equals `beta`.

    Boyd, Ghosh, Prabhakar and Shah, "Randomized gossip algorithms", IEEE Trans. Inf. Theory 52
    (2006).
    """
    return math.sqrt(spectrum.random_norm(topology.matrices))


def better_rate(
    topology: Topology, norm: float, at_random: float | None = None
) -> tuple[float, int]:
    """Choose the mixing rate that gives the tighter convergence bound for a topology.

    Args:
        topology: the topology.
        norm: the rate if its graphs are used in order, from `beta`.
        at_random: the rate if each step draws a graph at random, from `beta_random`, or None.

    Returns:
        The chosen rate, and the number of steps over which it is guaranteed: the number of graphs
        for `norm`, or 1 for `at_random`.
    """
    graphs = topology.period
    if at_random is not None and c_beta(at_random, None) < c_beta(norm, None, graphs):
        return at_random, 1
    return norm, graphs


def c_beta(beta: float, period: int | None, graphs: int = 1) -> float:
    """Return C_beta, the effective number of steps for which a difference between models lasts.

        C_beta = sum_{k<H} beta^k = (1 - beta^H) / (1 - beta),    H = period

    Args:
        beta: the mixing rate, in [0, 1].
        period: the steps between global averages, or None for never.
        graphs: tau, the number of mixing matrices that the topology cycles through. The formula
            above, of Chen et al. 2021, is for tau = 1. In general only a whole cycle is known to
            mix, so the terms are beta^(tau floor(k / tau)). Exact averaging (beta = 0) then gives
            tau, as in Ying et al. 2021 (arXiv 2110.13363) for the one-peer exponential graph.
    """
    left = beta**graphs
    if left == 1:
        return math.inf if period is None else float(period)
    if period is None:
        return graphs / (1 - left)
    whole, rest = divmod(period, graphs)
    return graphs * (1 - left**whole) / (1 - left) + rest * left**whole


def d_beta(beta: float, period: int | None, graphs: int = 1) -> float:
    """Return D_beta = min(H, 1 / (1 - beta)), a constant in the bounds of Chen et al. 2021.

    The arguments are those of `c_beta`. With tau `graphs`, the second term is tau / (1 - beta^tau).
    """
    by_mixing = c_beta(beta, None, graphs)
    return by_mixing if period is None else min(float(period), by_mixing)


def momentum_growth(topology: Topology, lr: float, momentum: float, keep: float = 0.0) -> float:
    """Estimate the growth factor per round of the consensus distance under gossip with momentum.

        m <- momentum m - lr (x - W(k) y);    x <- x + m;    y <- keep y + (1 - keep) x

    x holds the models' deviations from their mean, W(k) is the mixing matrix of round k, and y is
    a moving average of x with decay `keep`. A factor above 1 means that the workers diverge. This
    can happen if W changes or is not symmetric, because one round's momentum may then point the
    wrong way in the next. On random pairs, x^2 shrinks on average if and only if
    lr (1 - momentum / (n-1)) < 2 (1 - momentum^2).

    The estimate simulates a few hundred rounds from a random x. Its error is about 0.001.
    """
    n, tau = topology.n, topology.period
    rounds = tau * math.ceil(MIN_GROWTH_ROUNDS / tau)
    x = np.random.default_rng(0).standard_normal((n, 4))
    y = x
    m = np.zeros_like(x)
    growth = 0.0
    for k in range(2 * rounds):
        x, y = x - x.mean(axis=0), y - y.mean(axis=0)
        m = momentum * m - lr * (x - topology.matrix(k) @ y)
        x = x + m
        y = keep * y + (1 - keep) * x
        size = math.hypot(np.linalg.norm(x), np.linalg.norm(m), np.linalg.norm(y))
        if size < spectrum.ZERO:
            return 0.0
        x, y, m = x / size, y / size, m / size
        if k >= rounds:  # the first half lets the fastest-growing mode dominate
            growth += math.log(size)
    return math.exp(growth / rounds)


class Transient(NamedTuple):
    """The steps before linear speed-up begins, up to a constant, for IID and non-IID data."""

    iid: float
    non_iid: float


def transient_steps(
    beta: float, n: int, period: int | None, graphs: int = 1
) -> dict[str, Transient]:
    """Return the length of each method's transient stage, before linear speed-up begins.

        gossip_sgd   n^3 beta^4 / (1 - beta)^2      non-iid: n^3 beta^4 / (1 - beta)^4
        local_sgd    n^3 H^2                        non-iid: n^3 H^4
        gossip_pga   n^3 beta^4 C_beta^2            non-iid: n^3 beta^4 C_beta^2 D_beta^2

    These are the steps until sigma / sqrt(nT) dominates the convergence rate, up to a constant that
    is independent of n, beta and H (Chen et al. 2021, tables 2 and 3). Use them to compare methods,
    not as predictions.

    Args:
        beta: the mixing rate, in [0, 1].
        n: the number of workers.
        period: H, the steps between global averages. With None, local_sgd never averages, and
            gossip_pga equals gossip_sgd.
        graphs: the number of matrices in the topology's sequence; see `c_beta`. With more than one,
            the factor beta^4 is replaced by 1, because a single step need not mix.

    Returns:
        The number of steps for IID and non-IID data, by method name.
    """
    one_step = beta if graphs == 1 else 1.0

    def gossip(period: int | None) -> Transient:
        if one_step == 0:
            return Transient(0.0, 0.0)
        iid = n**3 * one_step**4 * c_beta(beta, period, graphs) ** 2
        return Transient(iid, iid * d_beta(beta, period, graphs) ** 2)

    H = math.inf if period is None else period
    return {
        "gossip_sgd": gossip(None),
        "local_sgd": Transient(n**3 * H**2, n**3 * H**4),
        "gossip_pga": gossip(period),
    }


def effective_neighbours(topology: Topology, gamma: float) -> float:
    """Return n_W(gamma), the effective number of workers whose noise the topology averages.

        n_W(gamma) = [1 / (1 - gamma)] / [(1/n) sum_{s>=0} gamma^s ||W^{s+1}||_F^2]

    Each worker takes random steps, forgets a share 1 - gamma of its variance, and mixes: x <- W
    (sqrt(gamma) x + noise). Without mixing its variance would settle at 1 / (1 - gamma). n_W is the
    ratio of that variance to the mean variance with mixing, which for a sequence is averaged over
    the steps of a period. Vogels, Hendrikx and Jaggi, "Beyond spectral gap", NeurIPS 2022, arXiv
    2206.03093.

    The result is exact for circulant matrices and up to `MAX_EXACT_WORKERS`. Above that, the norms
    are estimated from random vectors: within 3% on six graphs of 500 workers, and closer on larger
    ones.

    Args:
        topology: a topology whose matrices are doubly stochastic.
        gamma: the decay of the variance per step, in [0, 1). For SGD it is about (1 - lr
            curvature)^2.

    Returns:
        A number from 1 to n. It is degree + 1 for a regular graph at gamma = 0, and tends to n as
        gamma -> 1.
    """
    matrices = topology.matrices
    n, tau = topology.n, topology.period
    eigenvalues = spectrum.circulant_eigenvalues(matrices)
    if eigenvalues is not None:
        variance = _settled_circulant(np.abs(eigenvalues) ** 2, gamma)
    elif n <= MAX_EXACT_WORKERS:
        variance = _settled_dense([W.toarray() for W in matrices], gamma)
    else:
        variance = _settled_by_probes(matrices, gamma)
    return 1 / (1 - gamma) / (variance / tau)


def effective_neighbours_of_method(
    n: int, matrices: Sequence[csr_array], gamma: float, period: int | None, gossip_period: int = 1
) -> float:
    """Return `effective_neighbours` of a method's whole sequence of gossip and global averages.

    The result is exact up to `MAX_SUMMED_WORKERS` workers and `MAX_STARTS` steps in the sequence of
    graphs. Otherwise it is an estimate, which is the same in every call.

    Args:
        n: the number of workers.
        matrices: the doubly stochastic matrices of the topology. Empty if workers do not gossip.
        gamma: the decay of the variance per step, in (0, 1).
        period: the number of steps between global averages, or None if there are none.
        gossip_period: the number of steps between two averages with neighbours.
    """
    # Noise that has passed the product P of s + 1 steps adds gamma^s ||P||_F^2 / n to the variance.
    # That is gamma^s (1 + ||P - J||_F^2) / n, and P = J if the steps include a global average.
    mean_variance = 1 / n / (1 - gamma)
    if not matrices:
        if period is None:
            return 1.0
        without_average = (period - (1 - gamma**period) / (1 - gamma)) / period / (1 - gamma)
        return 1 / (1 - gamma) / (mean_variance + (1 - 1 / n) * without_average)

    rng = np.random.default_rng(0)
    cycle = len(matrices) * gossip_period
    starts = rng.permutation(cycle)[:MAX_STARTS].tolist()
    is_exact = n <= MAX_SUMMED_WORKERS and cycle <= MAX_STARTS
    tolerance = 1e-12 if is_exact else 1e-3
    probes = math.ceil(METHOD_PROBES / len(starts))
    factors = [W.toarray() if W.nnz > n * n / 10 else W for W in matrices]  # for speed
    variance = 0.0
    for start in starts:
        z = np.eye(n) if is_exact else rng.choice([-1.0, 1.0], (n, probes)) / math.sqrt(probes)
        z -= z.mean(axis=0)
        total = mean_variance
        for s, step in enumerate(itertools.count(start)):
            if (step + 1) % gossip_period == 0:
                z = factors[step // gossip_period % len(factors)] @ z
            share = _share_without_average(start, s + 1, cycle, period)
            term = gamma**s * share * float(np.vdot(z, z)) / n
            total += term
            if term <= tolerance * (1 - gamma) * total:
                break
        variance += total / len(starts)
    return 1 / (1 - gamma) / variance


def _share_without_average(start: int, length: int, cycle: int, period: int | None) -> float:
    """Return the share of the windows of `length` steps that contain no global average.

    The windows begin at the steps `start`, `start + cycle`, `start + 2 cycle`, and so on.
    """
    if period is None:
        return 1.0
    stride = math.gcd(cycle, period)
    return len(range(start % stride, period - length, stride)) * stride / period


def _settled_circulant(power: np.ndarray, gamma: float) -> float:
    """Return the steady-state variance of x <- W (sqrt(gamma) x + noise) for circulant W.

    The variance is averaged over the workers and summed over the tau matrices of the sequence.
    `power` [tau, n] holds the squared magnitudes of their eigenvalues.
    """
    # In every Fourier mode, v <- power (gamma v + 1). Over one period this map is affine, and its
    # fixed point is the stationary variance.
    over_period = np.zeros(power.shape[1])
    for row in power:
        over_period = row * (gamma * over_period + 1)
    v = over_period / (1 - gamma ** len(power) * power.prod(axis=0))
    total = 0.0
    for row in power:
        v = row * (gamma * v + 1)
        total += float(v.mean())
    return total


def _settled_dense(matrices: list[np.ndarray], gamma: float) -> float:
    """Return the steady-state variance of x <- W (sqrt(gamma) x + noise), computed exactly.

    W cycles through `matrices`. The variance is averaged over workers and summed over one cycle.
    """
    # The covariance [n, n] follows C <- W (gamma C + I) W'. Over one period this is C <- A C A' + Q
    # with A = gamma^(tau/2) P, whose fixed point is the sum over s of A^s Q A'^s. Each iteration of
    # Q <- Q + A Q A', A <- A A doubles the number of terms summed.
    n = len(matrices[0])
    A, Q = np.eye(n), np.zeros((n, n))
    for W in matrices:
        A, Q = math.sqrt(gamma) * W @ A, W @ (gamma * Q + np.eye(n)) @ W.T
    while np.linalg.norm(A) ** 2 > spectrum.ZERO:
        A, Q = A @ A, Q + A @ Q @ A.T
    total = 0.0
    for W in matrices:
        Q = W @ (gamma * Q + np.eye(n)) @ W.T
        total += float(np.trace(Q)) / n
    return total


def _settled_by_probes(matrices: Sequence[csr_array], gamma: float) -> float:
    """Estimate the steady-state variance of x <- W (sqrt(gamma) x + noise) with random vectors.

    W cycles through `matrices`. The variance is averaged over workers and summed over one cycle.
    The estimator is Hutch++ (Meyer et al. 2021, arXiv 2010.09649).
    """
    # The variance at step t is sum_s gamma^s ||Pi_s||_F^2 / n, with Pi_s = W(t) W(t-1) ... W(t-s).
    # The component of Pi_s along J contributes 1 / n, and the remainder contributes
    # E|Pi_s' z|^2 / n for centred random signs z.
    n, tau = len(matrices[0].indptr) - 1, len(matrices)
    transposed = [W.T.tocsr() for W in matrices]
    rng = np.random.default_rng(0)
    probes = max(1, PROBES // tau)
    total = tau / n / (1 - gamma)
    for t in range(tau):
        # If the graph mixes slowly, a few slow modes dominate the sum. Random vectors span them
        # after WARM_UP mixing steps. That subspace is summed exactly, and z estimates the rest.
        slow = rng.choice([-1.0, 1.0], size=(n, probes))
        slow -= slow.mean(axis=0)
        for s in range(WARM_UP):
            slower = transposed[(t - s) % tau] @ slow
            if np.linalg.norm(slower) < 1e-6 * np.linalg.norm(slow):
                break  # the average is exact, and only round-off is left
            slow = slower - slower.mean(axis=0)
        Q = np.linalg.qr(slow)[0]
        z = rng.choice([-1.0, 1.0], size=(n, probes))
        z -= z.mean(axis=0)
        z = np.hstack([Q, (z - Q @ (Q.T @ z)) / math.sqrt(probes)])
        weight = 1.0
        s = 0
        left = math.inf
        while left > NEGLIGIBLE * (1 - gamma) * total:
            z = transposed[(t - s) % tau] @ z
            left = weight * float((z**2).sum()) / n
            total += left
            weight *= gamma
            s += 1
    return total
