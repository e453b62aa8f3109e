"""Test whether two groups differ significantly, with two-sided t-tests over seeds."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

LEVEL = 0.05  # two-sided


@dataclass(frozen=True)
class Comparison:
    """A t-test of the difference between the means of two groups.

    `is_significant`, `p_holm` and `interval` always agree. `p`, `low` and `high` are the values
    before the correction for multiple comparisons.

    Attributes:
        difference: The group's mean minus the other group's mean.
        error: The standard error of `difference`.
        freedom: The degrees of freedom.
        p: The p-value before the correction.
        paired: True for a test paired by seed, False for Welch's test.
        seeds: The number of seeds in the test; for Welch's test, those of the smaller group.
        p_holm: The p-value after the correction. See `corrected`.
        level: The level to which the correction has lowered LEVEL for this test.
    """

    difference: float
    error: float
    freedom: float
    p: float
    paired: bool
    seeds: int
    p_holm: float
    level: float = LEVEL

    @property
    def is_significant(self) -> bool:
        """Whether the seeds show a difference, after the correction."""
        return self.p_holm < LEVEL

    @property
    def interval(self) -> tuple[float, float]:
        """The corrected confidence interval. It excludes zero if the test is significant."""
        margin = self._margin(self.level)
        return self.difference - margin, self.difference + margin

    @property
    def low(self) -> float:
        """The lower end of the 95% interval before the correction."""
        return self.difference - self._margin(LEVEL)

    @property
    def high(self) -> float:
        """The upper end of the 95% interval before the correction."""
        return self.difference + self._margin(LEVEL)

    def reversed(self) -> Comparison:
        """Return the same test with the two groups swapped."""
        return replace(self, difference=-self.difference)

    def _margin(self, level: float) -> float:
        from scipy import stats

        return self.error * float(stats.t.isf(level / 2, self.freedom))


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


def compare(values: Mapping[int, float], baseline: Mapping[int, float]) -> Comparison | None:
    """Run a t-test of a group's values against the baseline's. Both map seeds to values.

    The test is paired on the seeds that both share, because runs with the same seed see the same
    data. See `comparable`.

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
        variance = (a - b).var(ddof=1) / len(a)
    else:
        test = stats.ttest_ind(a, b, equal_var=False)
        variance = a.var(ddof=1) / len(a) + b.var(ddof=1) / len(b)
    return Comparison(
        difference=float(difference),
        error=math.sqrt(variance),
        freedom=float(test.df),
        p=float(test.pvalue),
        paired=paired,
        seeds=min(len(a), len(b)),
        p_holm=float(test.pvalue),
    )


def corrected(
    tests: Sequence[Comparison | None], weights: Sequence[float] | None = None
) -> list[Comparison | None]:
    """Correct the p-values and the intervals of a family of tests with Holm's method.

    The method takes the tests from the smallest p-value on, and divides LEVEL among those that
    remain. It stops at the first test that is not significant. Each interval gets the level at
    which its test was decided, so it cannot contradict the corrected p-value.

    Args:
        tests: The tests. None is a pair without a test, which still counts as a comparison.
        weights: See `holm`. By default, all tests have the same weight.
    """
    shares = [1.0] * len(tests) if weights is None else weights
    p = [1.0 if test is None else test.p for test in tests]
    p_holm = holm(p, shares)
    remaining = sum(shares)
    results = [*tests]
    for place in sorted(range(len(tests)), key=lambda place: p[place] / shares[place]):
        if (test := tests[place]) is not None:
            level = LEVEL * shares[place] / remaining
            results[place] = replace(test, p_holm=p_holm[place], level=level)
        if p_holm[place] < LEVEL:
            remaining -= shares[place]
    return results


def holm(p: Sequence[float], weights: Sequence[float]) -> list[float]:
    """Correct p-values for multiple comparisons with the weighted Holm method.

    A p-value with a larger weight is corrected less. See Holm 1979, Scandinavian Journal of
    Statistics 6.
    """
    shares = np.array(weights)
    order = np.argsort(p / shares)
    corrected = np.empty(len(p))
    # The weight of each p-value and all larger ones.
    remaining = np.cumsum(shares[order][::-1])[::-1]
    scaled = remaining * np.array(p)[order] / shares[order]
    corrected[order] = np.maximum.accumulate(scaled).clip(max=1)
    return corrected.tolist()
