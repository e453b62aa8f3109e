"""Converts the time of a step into the time to the same loss.

The *worth* of a training on several machines is how many times as many steps one machine needs for
the same held-out loss. DDP on n machines is worth less than n, because a larger batch gains less
than more steps do. A remedy for a slow network keeps a share of DDP's gain:

    worth = 1 + kept * (worth of DDP - 1)

The ranges here are those of benchmarks/results/equal_steps.json, whose models are small.
"""

import math
from collections.abc import Mapping
from typing import NamedTuple, TypeVar

from decentral.tools.plan.candidates import Candidate

T = TypeVar("T")

NEARLY = 0.1  # a time that is longer by this share counts as equal
# How much slower than the fastest a milder remedy may be. 10% could be half of what a second
# machine gains.
MILDER = 0.05


class Range(NamedTuple):
    """The lowest and the highest value to expect."""

    low: float
    high: float

    @property
    def typical(self) -> float:
        return math.sqrt(self.low * self.high)

    def times(self, factor: float) -> "Range":
        return Range(self.low * factor, self.high * factor)

    def __str__(self) -> str:
        """Format both values as percentages with two significant digits."""
        low, high = (f"{float(f'{100 * value:.2g}'):,g}" for value in self)
        return f"{high}%" if low == high else f"{low} to {high}%"


WORTH_OF_TWO = Range(1.4, 1.9)  # of DDP on two machines
# The share of DDP's gain that each number of bits and DiLoCo have kept, with up to 2 or 8 workers.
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


# The extra steps that each further worker causes by drifting apart, fitted to the runs of
# configs/compare/map.yaml. They grow with Local SGD's period, and with the square root of DiLoCo's.
LOCAL_DRIFT, DILOCO_DRIFT = 0.0065, 0.028
NON_IID_FACTOR = {"periodic": 3.0, "gossip": 6.0}


def drift_steps(candidate: Candidate, workers: int, data: str, memory: float = 1.0) -> float:
    """Return how many times as many steps as DDP a candidate needs because its models differ.

        1 + (workers - 1) * drift

    Args:
        candidate: A synchronous method.
        workers: The number of workers.
        data: `iid` or `non_iid`.
        memory: For gossip, the steps that a disagreement lasts: `topology.theory.c_beta`.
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
    """Return the worth of DDP if sending took no time.

    It follows from the worth of two machines, if the steps to a loss are proportional to
    1 + critical batch size / batch size (McCandlish et al. 2018, arXiv 1812.06162).
    """
    ratios = ((2 - worth) / (2 * worth - 2) for worth in WORTH_OF_TWO)  # batch / critical batch
    return Range(*(workers * (1 + ratio) / (1 + workers * ratio) for ratio in ratios))


def nearest_measured(workers: int) -> int:
    """Return the number of workers in the measurements that is most like `workers`."""
    return min(KEPT, key=lambda measured: abs(math.log2(measured) - math.log2(workers)))


def kept(candidate: Candidate, workers: int) -> Range:
    """Return the share of DDP's gain that a candidate keeps. All local steps count as DiLoCo."""
    shares = KEPT[nearest_measured(workers)]
    if candidate.method != "parallel_sgd":
        return shares["diloco"]
    return Range(1, 1) if candidate.bits is None else shares[candidate.bits]


def extra_steps(candidate: Candidate, workers: int) -> Range:
    """Return how many times as many steps as DDP a candidate needs for the same loss."""
    ddp, share = ddp_worth(workers), kept(candidate, workers)
    return Range(ddp.low / _worth(ddp.low, share.high), ddp.high / _worth(ddp.high, share.low))


def steps_over_one_machine(candidate: Candidate, workers: int) -> Range:
    """Return the steps that a candidate needs for a loss, divided by those of one machine."""
    ddp, share = ddp_worth(workers), kept(candidate, workers)
    return Range(1 / _worth(ddp.high, share.high), 1 / _worth(ddp.low, share.low))


def mildest(seconds: Mapping[T, float]) -> T:
    """Return the first key whose time is at most 5% longer than the shortest."""
    limit = (1 + MILDER) * min(seconds.values())
    return next(key for key, value in seconds.items() if value <= limit)


def one_machine_is_as_good(time_over_one_machine: Range) -> bool:
    """Return whether several machines are likely to save less than 10% of one machine's time."""
    return time_over_one_machine.typical * (1 + NEARLY) > 1


def _worth(of_ddp: float, share: float) -> float:
    return 1 + share * (of_ddp - 1)
