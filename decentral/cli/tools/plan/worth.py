"""Converts the time of a step into the time to reach the same loss.

The *worth* of training on several machines is the number of steps that one machine needs to reach
the same held-out loss, divided by their number of steps. DDP on n machines is worth less than n,
because a larger batch gains less than more steps do. Quantization keeps a fraction of DDP's gain,
and models that drift apart lose some more:

    worth = (1 + kept * gain) / (1 + drift * gain),    gain = worth of DDP - 1

So with a drift of 1, further machines are useless. `decentral plan` and `decentral profile` both
use this model. It is fitted to small models: see benchmarks/methods/README.md.
"""

import math
from collections.abc import Mapping
from typing import NamedTuple

from decentral.cli.tools.plan.candidates import GOSSIP_PERIOD, Candidate

TIME_TOLERANCE = 0.1  # times that differ by at most this fraction count as equal
# The method whose updates are closest to DDP's is preferred if it is slower by at most this
# fraction. That is less than TIME_TOLERANCE, because a second machine may gain only 20% in all.
MAX_SLOWDOWN = 0.05
STEPS_RESOLUTION = 0.025  # of headline.json; fewer bits must save more than this fraction


class Range(NamedTuple):
    """The lowest and the highest value to expect."""

    low: float
    high: float

    @property
    def typical(self) -> float:
        """The geometric mean of the two ends."""
        return math.sqrt(self.low * self.high)

    def times(self, factor: float) -> Range:
        """Multiply both ends by `factor`."""
        return Range(self.low * factor, self.high * factor)

    def __str__(self) -> str:
        """Format both values as percentages with two significant digits."""
        low, high = (f"{float(f'{100 * value:.2g}'):,g}" for value in self)
        return f"{high}%" if low == high else f"{low} to {high}%"


WORTH_OF_TWO = Range(1.4, 1.9)  # of DDP on two machines
MEASURED_WORKERS = (2, 8)
# The fraction of DDP's gain that quantization kept, by bits, in equal_steps.json and headline.json.
KEPT = {8: Range(1.0, 1.0), 4: Range(0.93, 1.0), 2: Range(0.9, 1.0), 1: Range(0.59, 0.8)}
# The drift of each local step: of the MLP in map_runs.json, and of Local SGD in headline.json.
LOCAL_DRIFT = Range(0.0065, 0.0145)
# Drifts of that MLP: for the square root of DiLoCo's period, and for late corrections.
DILOCO_DRIFT, OVERLAP_DRIFT = 0.028, 0.025
# Gossip quantizes the change since the last global average, so its error grows with the period.
# With 2 bits, period 32 needed about 4% more steps than period 8, in one run of the headline's job.
ANCHOR_DRIFT = 0.0004  # for each step beyond GOSSIP_PERIOD
NON_IID_FACTOR = {"periodic": 3.0, "gossip": 6.0, "overlap": 8.0}
DRIFT_RANGE = Range(0.25, 4.0)  # DiLoCo's drift for the models of equal_steps.json, over the MLP's


def drift(candidate: Candidate, workers: int, data: str = "iid", memory: float = 1.0) -> float:
    """Return the typical drift of a synchronous method, which is 0 for DDP.

    Args:
        candidate: The method and its options.
        workers: The number of workers.
        data: `iid` or `non_iid`.
        memory: For gossip, the number of steps for which a disagreement between workers persists
            (`topology.theory.c_beta`).
    """
    factors = NON_IID_FACTOR if data == "non_iid" else dict.fromkeys(NON_IID_FACTOR, 1.0)
    late = OVERLAP_DRIFT * candidate.overlap * factors["overlap"]
    period = candidate.period or 1
    if candidate.topology is not None:
        error = ANCHOR_DRIFT * max(0, period - GOSSIP_PERIOD) if candidate.bits == 2 else 0.0
        return late + error + LOCAL_DRIFT.typical * (math.sqrt(memory) - 1) * factors["gossip"]
    local = LOCAL_DRIFT.typical * (period - 1)
    if candidate.method in ("diloco", "streaming_diloco"):
        local = DILOCO_DRIFT * math.sqrt(period)
    return late + local * max(1.0, factors["periodic"] * (workers - 1) / workers)


def ddp_worth(workers: int) -> Range:
    """Return DDP's speed-up in steps over one machine, for the same loss.

    It is extrapolated from two machines, assuming that the steps to a loss are proportional to
    1 + critical batch size / batch size (McCandlish et al. 2018, arXiv 1812.06162).
    """
    ratios = ((2 - worth) / (2 * worth - 2) for worth in WORTH_OF_TWO)  # batch / critical batch
    return Range(*(workers * (1 + ratio) / (1 + workers * ratio) for ratio in ratios))


def nearest_measured(workers: int) -> int:
    """Return the benchmarked number of workers that is nearest to `workers`, on a log scale."""
    return min(MEASURED_WORKERS, key=lambda measured: abs(math.log2(measured) - math.log2(workers)))


def kept(candidate: Candidate) -> Range:
    """Return the fraction of DDP's gain over one machine that the candidate's `bits` keep."""
    return Range(1, 1) if candidate.bits in (None, 16) else KEPT[candidate.bits]


def extra_steps(
    candidate: Candidate, workers: int, data: str = "iid", memory: float = 1.0
) -> Range:
    """Return a candidate's number of steps to reach a loss, divided by that of DDP. See `drift`."""
    low, high = ddp_worth(workers)
    parts = kept(candidate), drift(candidate, workers, data, memory)
    return Range(low / worth(low, *parts).high, high / worth(high, *parts).low)


def steps_over_one_machine(candidate: Candidate, workers: int) -> Range:
    """Return the steps to reach a loss, divided by those of one machine, without gossip."""
    low, high = ddp_worth(workers)
    parts = kept(candidate), drift(candidate, workers)
    return Range(1 / worth(high, *parts).high, 1 / worth(low, *parts).low)


def worth(of_ddp: float, share: Range, typical_drift: float) -> Range:
    """Evaluate this module's model, given the worth of DDP, the `kept` share and the `drift`."""
    gain = of_ddp - 1
    low, high = (min(1.0, each) for each in DRIFT_RANGE.times(typical_drift))
    return Range(
        (1 + share.low * gain) / (1 + high * gain), (1 + share.high * gain) / (1 + low * gain)
    )


def mildest[T](seconds: Mapping[T, float], tolerance: float = MAX_SLOWDOWN) -> T:
    """Return the first key whose time exceeds the shortest by at most the fraction `tolerance`."""
    limit = (1 + tolerance) * min(seconds.values())
    return next(key for key, value in seconds.items() if value <= limit)


def one_machine_is_as_good(time_over_one_machine: Range) -> bool:
    """Return whether several machines are likely to save less than 10% of one machine's time."""
    return time_over_one_machine.typical * (1 + TIME_TOLERANCE) > 1
