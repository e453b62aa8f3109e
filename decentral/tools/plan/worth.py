"""Converts the time of a step into the time to reach the same loss.

The *worth* of training on several machines is the number of steps that one machine needs to reach
the same held-out loss, divided by their number of steps. DDP on n machines is worth less than n,
because a larger batch gains less than more steps do. A method that communicates less keeps a
fraction of DDP's gain:

    worth = 1 + kept * (worth of DDP - 1)

The ranges here are from benchmarks/results/methods/equal_steps.json, whose models are small.
"""

import math
from collections.abc import Mapping
from typing import NamedTuple, TypeVar

from decentral.tools.plan.candidates import Candidate

T = TypeVar("T")

TIME_TOLERANCE = 0.1  # times that differ by at most this fraction count as equal
# A method that is closer to DDP is preferred if it is slower by at most this fraction. 10% could
# be half of what a second machine gains.
MAX_SLOWDOWN = 0.05


class Range(NamedTuple):
    """The lowest and the highest value to expect."""

    low: float
    high: float

    @property
    def typical(self) -> float:
        """The geometric mean of the two ends."""
        return math.sqrt(self.low * self.high)

    def times(self, factor: float) -> "Range":
        """Multiply both ends by `factor`."""
        return Range(self.low * factor, self.high * factor)

    def __str__(self) -> str:
        """Format both values as percentages with two significant digits."""
        low, high = (f"{float(f'{100 * value:.2g}'):,g}" for value in self)
        return f"{high}%" if low == high else f"{low} to {high}%"


WORTH_OF_TWO = Range(1.4, 1.9)  # of DDP on two machines
# The fraction of DDP's gain that quantization (by bits) and DiLoCo kept, with up to 2 or 8 workers.
KEPT: dict[int, dict[int | str, Range]] = {
    2: {
        8: Range(1.0, 1.0),
        4: Range(1.0, 1.0),
        2: Range(0.84, 1.0),
        1: Range(0.53, 0.83),
        "diloco": Range(0.28, 0.94),
    },
    8: {
        8: Range(1.0, 1.0),
        4: Range(0.99, 1.0),
        2: Range(0.84, 1.0),
        1: Range(0.53, 0.83),
        "diloco": Range(0.16, 0.94),
    },
}


# The extra steps per additional worker that model drift causes, fitted to the runs of
# configs/compare/map.yaml. They grow with Local SGD's period, and with the square root of DiLoCo's.
LOCAL_DRIFT, DILOCO_DRIFT = 0.0065, 0.028
NON_IID_FACTOR = {"periodic": 3.0, "gossip": 6.0}


def drift_steps(candidate: Candidate, workers: int, data: str, memory: float = 1.0) -> float:
    """Return how many times more steps than DDP a method needs because its models drift apart.

    The factor is `1 + (workers - 1) * drift`, where `drift` is fitted to benchmark runs.

    Args:
        candidate: A synchronous method.
        workers: The number of workers.
        data: `iid` or `non_iid`.
        memory: For gossip, the number of steps for which a disagreement between workers persists
            (`topology.theory.c_beta`).
    """
    if candidate.topology is not None:
        drift, factor = LOCAL_DRIFT * (math.sqrt(memory) - 1), NON_IID_FACTOR["gossip"]
    else:
        period = candidate.period or 1
        drift = LOCAL_DRIFT * (period - 1)
        if candidate.method == "diloco":
            drift = DILOCO_DRIFT * math.sqrt(period)
        factor = NON_IID_FACTOR["periodic"] * (workers - 1) / workers
    return 1 + (workers - 1) * drift * (factor if data == "non_iid" else 1)


def ddp_worth(workers: int) -> Range:
    """Return DDP's speed-up in steps over one machine, for the same loss.

    It is extrapolated from two machines, assuming that the steps to a loss are proportional to
    1 + critical batch size / batch size (McCandlish et al. 2018, arXiv 1812.06162).
    """
    ratios = ((2 - worth) / (2 * worth - 2) for worth in WORTH_OF_TWO)  # batch / critical batch
    return Range(*(workers * (1 + ratio) / (1 + workers * ratio) for ratio in ratios))


def nearest_measured(workers: int) -> int:
    """Return the benchmarked number of workers that is nearest to `workers`, on a log scale."""
    return min(KEPT, key=lambda measured: abs(math.log2(measured) - math.log2(workers)))


def kept(candidate: Candidate, workers: int) -> Range:
    """Return the fraction of DDP's gain over one machine that a method retained in benchmarks.

    The gain is the speed-up in steps, minus 1. Every method other than parallel_sgd gets the value
    measured for DiLoCo.
    """
    shares = KEPT[nearest_measured(workers)]
    if candidate.method != "parallel_sgd":
        return shares["diloco"]
    return Range(1, 1) if candidate.bits is None else shares[candidate.bits]


def extra_steps(candidate: Candidate, workers: int) -> Range:
    """Return a candidate's number of steps to reach a loss, divided by that of DDP."""
    ddp, share = ddp_worth(workers), kept(candidate, workers)
    return Range(ddp.low / _worth(ddp.low, share.high), ddp.high / _worth(ddp.high, share.low))


def steps_over_one_machine(candidate: Candidate, workers: int) -> Range:
    """Return a candidate's number of steps to reach a loss, divided by that of one machine."""
    ddp, share = ddp_worth(workers), kept(candidate, workers)
    return Range(1 / _worth(ddp.high, share.high), 1 / _worth(ddp.low, share.low))


def mildest(seconds: Mapping[T, float]) -> T:
    """Return the first key whose time is at most 5% longer than the shortest."""
    limit = (1 + MAX_SLOWDOWN) * min(seconds.values())
    return next(key for key, value in seconds.items() if value <= limit)


def one_machine_is_as_good(time_over_one_machine: Range) -> bool:
    """Return whether several machines are likely to save less than 10% of one machine's time."""
    return time_over_one_machine.typical * (1 + TIME_TOLERANCE) > 1


def _worth(full_worth: float, share: float) -> float:
    """Return the speed-up of a method that retains `share` of the gain `full_worth - 1` of DDP."""
    return 1 + share * (full_worth - 1)
