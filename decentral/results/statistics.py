"""Test whether two groups differ significantly, with two-sided t-tests over seeds."""

import math
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import numpy as np

LEVEL = 0.05  # two-sided
POWER = 0.8
MAX_SEEDS = 10_000


@dataclass(frozen=True)
class Comparison:
    """The difference between the mean of a group and the mean of the baseline.

    Attributes:
        difference: The group's mean minus the baseline's mean.
        low: Lower end of the confidence interval of `difference`.
        high: Upper end of that interval.
        p: The p-value, not corrected for multiple comparisons.
        paired: True for a test paired by seed, False for Welch's test.
        needed: Number of seeds per group needed to detect this difference with 80% power, or None
            if that exceeds MAX_SEEDS.
    """

    difference: float
    low: float
    high: float
    p: float
    paired: bool
    needed: int | None


def comparable(groups: Sequence[Mapping[int, float]]) -> list[Mapping[int, float]]:
    """Limit each group's values by seed to the seeds that all groups share.

    Seeds often differ more than methods do, so means over different seeds can have the wrong order.
    Groups that share no seed, or just one of their many seeds, are treated as independent samples
    and stay whole. Empty groups are ignored.
    """
    seeds = [{*values} for values in groups if values]
    shared = set.intersection(*seeds) if seeds else set()
    if len(shared) < 2 and shared not in seeds:
        return [*groups]
    return [{seed: values[seed] for seed in values if seed in shared} for values in groups]


def comparable_means(groups: Sequence[Mapping[int, float]]) -> list[float]:
    """Return the mean of each group's `comparable` values, or NaN if it has none."""
    return [float(np.mean([*values.values()] or [math.nan])) for values in comparable(groups)]


def compare(
    values: Mapping[int, float], baseline: Mapping[int, float], level: float = LEVEL
) -> Comparison | None:
    """Run a t-test of a group's values against the baseline's. Both map seeds to values.

    The test is paired on the seeds that both share, because runs with the same seed see the same
    data. See `comparable`. The interval and the seeds needed refer to the two-sided `level`.

    Returns:
        The comparison, or None if there are fewer than two values, a value is not finite, or the
        variance is zero.
    """
    from scipy import stats  # importing it takes more than a second

    values, baseline = comparable([values, baseline])
    paired = values.keys() == baseline.keys()
    a = np.array(list(values.values()))
    b = np.array([baseline[seed] for seed in (values if paired else baseline)])
    if min(len(a), len(b)) < 2 or not (np.isfinite(a).all() and np.isfinite(b).all()):
        return None
    difference = a.mean() - b.mean()
    round_off = 1e-12 * max(np.abs(a).max(), np.abs(b).max())
    if max(map(np.ptp, [a - b] if paired else [a, b])) <= round_off:
        return None
    if paired:
        test: Any = stats.ttest_rel(a, b)
        needed = seeds_needed(difference / (a - b).std(ddof=1), 1, level)
    else:
        test = stats.ttest_ind(a, b, equal_var=False)
        u, v = a.var(ddof=1), b.var(ddof=1)
        needed = seeds_needed(difference / math.sqrt(u + v), (u + v) ** 2 / (u**2 + v**2), level)
    low, high = test.confidence_interval(1 - level)
    return Comparison(
        float(difference), float(low), float(high), float(test.pvalue), paired, needed
    )


def holm(p: Sequence[float], weights: Sequence[float] | None = None) -> list[float]:
    """Correct p-values for multiple comparisons with the weighted Holm method.

    A p-value with a larger weight is corrected less. See Holm 1979, Scandinavian Journal of
    Statistics 6.
    """
    shares = np.ones(len(p)) if weights is None else np.array(weights)
    order = np.argsort(p / shares)
    corrected = np.empty(len(p))
    # The weight of each p-value and all larger ones.
    remaining = np.cumsum(shares[order][::-1])[::-1]
    scaled = remaining * np.array(p)[order] / shares[order]
    corrected[order] = np.maximum.accumulate(scaled).clip(max=1)
    return corrected.tolist()


@lru_cache(maxsize=4096)  # a sweep and its report ask for the same values
def seeds_needed(effect: float, freedom: float, level: float = LEVEL) -> int | None:
    """Return the minimum number of seeds n at which a two-sided t-test has 80% power.

    Args:
        effect: The difference of the means divided by its standard deviation for one seed.
        freedom: The degrees of freedom per additional seed; the test has `(n - 1) * freedom`.
        level: The two-sided level of the test.

    Returns:
        n, or None if it exceeds MAX_SEEDS.
    """
    from scipy import stats

    def is_enough(n: int) -> bool:
        degrees = (n - 1) * freedom
        centre = abs(effect) * math.sqrt(n)
        critical = stats.t.ppf(1 - level / 2, degrees)
        # scipy's distribution fails for a large noncentrality, where the power is 1 anyway.
        return bool(centre > 30 + critical or stats.nct.sf(critical, degrees, centre) >= POWER)

    n = 2 + bisect_left(range(2, MAX_SEEDS + 1), True, key=is_enough)
    return n if n <= MAX_SEEDS else None
