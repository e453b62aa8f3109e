"""Estimates the step times of alternatives to DDP, from a measured step and a measured link."""

from typing import NamedTuple

from decentral.cli.tools.plan.candidates import Candidate
from decentral.cli.tools.plan.cluster import Cluster
from decentral.cli.tools.plan.language_models import clock_of_hosts, seconds_of_step
from decentral.cli.tools.plan.worth import TIME_TOLERANCE
from decentral.network.codecs.quantization import Bits

PERIODS = (10, 20, 30, 50, 100, 200, 500)
MIN_ROUNDS = 10  # the outer optimizer's settings were not measured with fewer rounds
DDP_BUCKET_BYTES = 25 * 2**20  # DDP's default


class Advice(NamedTuple):
    """A candidate and its estimated step time.

    Attributes:
        candidate: Its `method` and `options` are arguments of `decentral.wrap`.
        step_s: The mean duration of a step.
    """

    candidate: Candidate
    step_s: float


class Codec(NamedTuple):
    """The cost of quantizing a model's gradient.

    Attributes:
        bits: The number of bits per value.
        size: The size of the quantized gradient, in bytes.
        seconds: The time that one machine spends on encoding and decoding, per average.
    """

    bits: Bits
    size: int
    seconds: float


def advise_bits(
    cluster: Cluster, size: float, codec: Codec, hidden_s: float, averages: float
) -> Advice:
    """Estimate the step time of DDP with gradients quantized by `compress_gradients`.

    Args:
        cluster: The workers, with `latency_ms` and `bandwidth_gbps` in its `network`.
        size: The size of the unquantized gradient, in bytes.
        codec: The bits, the quantized size and the encoding and decoding time.
        hidden_s: The seconds per step in which backward passes can overlap communication.
        averages: The number of gradient averages per step.
    """
    candidate = Candidate("parallel_sgd", bits=codec.bits)

    def sending_s(size: float) -> float:
        step_s = seconds_of_step(candidate, clock_of_hosts(cluster), size)
        return averages * (step_s - cluster.compute_s)

    # The last bucket is complete only when the backward pass has ended.
    last_bucket_s = sending_s(codec.size * min(1.0, DDP_BUCKET_BYTES / size))
    waiting_s = max(sending_s(codec.size) - hidden_s, last_bucket_s)
    return Advice(candidate, cluster.compute_s + averages * codec.seconds + waiting_s)


def advise_diloco(cluster: Cluster, size: float, steps: float | None) -> Advice:
    """Recommend a period for DiLoCo, and estimate the resulting step time.

    This is the shortest period at which communication adds at most 10% to the step time. If there
    is none, it is the longest period that still leaves the training ten rounds.

    Args:
        cluster: The workers, with `latency_ms` and `bandwidth_gbps` in its `network`.
        size: The size of the data that is averaged in each round, in bytes.
        steps: The length of the whole training, or None if it is not known.
    """
    periods = [p for p in PERIODS if steps is None or p * MIN_ROUNDS <= steps] or PERIODS[:1]
    candidates = [Candidate("diloco", None, p).tuned(steps, cluster.workers) for p in periods]
    step_s = {each: seconds_of_step(each, clock_of_hosts(cluster), size) for each in candidates}
    limit_s = (1 + TIME_TOLERANCE) * cluster.compute_s
    best = next((each for each in candidates if step_s[each] <= limit_s), candidates[-1])
    return Advice(best, step_s[best])
