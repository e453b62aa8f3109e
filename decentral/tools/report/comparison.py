"""Is one group better than another, or is it chance? Two-sided t tests on values per seed."""

import math
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

LEVEL = 0.05  # two-sided
POWER = 0.8
MAX_SEEDS = 10_000


@dataclass(frozen=True)
class Comparison:
    """How a group's mean differs from the baseline's.

    low, high  the 95% confidence interval of `difference`
    p          the p-value, not corrected for other comparisons
    paired     whether the test is paired by seed; otherwise it is Welch's test
    needed     seeds that each group needs to show this difference, if it is real, in 80 of 100
               experiments; None: more than MAX_SEEDS
    """

    difference: float
    low: float
    high: float
    p: float
    paired: bool
    needed: int | None


def compare(values: Mapping[int, float], baseline: Mapping[int, float]) -> Comparison | None:
    """Compare values by seed with the baseline's. The test is paired if both have the same seeds,
    because runs with the same seed have the same data.

    Returns None if there is nothing to test: fewer than two values, one that is not finite, or no
    spread.
    """
    from scipy import stats  # it takes more than a second

    paired = values.keys() == baseline.keys()
    a = np.array(list(values.values()))
    b = np.array([baseline[seed] for seed in (values if paired else baseline)])
    if min(len(a), len(b)) < 2 or not (np.isfinite(a).all() and np.isfinite(b).all()):
        return None
    difference, round_off = a.mean() - b.mean(), 1e-12 * max(np.abs(a).max(), np.abs(b).max())
    if max(map(np.ptp, [a - b] if paired else [a, b])) <= round_off:
        return None
    if paired:
        test: Any = stats.ttest_rel(a, b)
        needed = seeds_needed(difference / (a - b).std(ddof=1), 1)
    else:
        test = stats.ttest_ind(a, b, equal_var=False)
        u, v = a.var(ddof=1), b.var(ddof=1)
        needed = seeds_needed(difference / math.sqrt(u + v), (u + v) ** 2 / (u**2 + v**2))
    low, high = test.confidence_interval(1 - LEVEL)
    return Comparison(
        float(difference), float(low), float(high), float(test.pvalue), paired, needed
    )


def holm(p: Sequence[float], weights: Sequence[float] | None = None) -> list[float]:
    """Correct p-values for their number, so that chance alone rarely puts any of them below 0.05.
    A p-value with more weight is corrected less.

    Holm 1979, Scandinavian Journal of Statistics 6.
    """
    shares = np.ones(len(p)) if weights is None else np.array(weights)
    order = np.argsort(p / shares)
    corrected = np.empty(len(p))
    left = np.cumsum(shares[order][::-1])[::-1]  # the weight of this p-value and all larger ones
    scaled = left * np.array(p)[order] / shares[order]
    corrected[order] = np.maximum.accumulate(scaled).clip(max=1)
    return corrected.tolist()


def seeds_needed(effect: float, freedom: float) -> int | None:
    """The fewest seeds n with which a test has the power; None if they are more than MAX_SEEDS.

    The t statistic has (n-1) * freedom degrees of freedom, and is centred at effect * sqrt(n).
    """
    from scipy import stats

    def is_enough(n: int) -> bool:
        degrees, centre = (n - 1) * freedom, abs(effect) * math.sqrt(n)
        critical = stats.t.ppf(1 - LEVEL / 2, degrees)
        # scipy's distribution fails for larger centres, where the power is 1.
        return bool(centre > 30 + critical or stats.nct.sf(critical, degrees, centre) >= POWER)

    n = 2 + bisect_left(range(2, MAX_SEEDS + 1), True, key=is_enough)
    return n if n <= MAX_SEEDS else None
