"""Estimates for hosts that train a language model through a bucket instead of direct connections.

With a bucket, hosts do not wait for each other, so the training time does not depend on their
links. But if a round takes longer than the period, there are fewer rounds.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from decentral.cli.tools.plan.candidates import DELAYS, Candidate
from decentral.sites.closing import merges
from decentral.sites.costs import dollars_for_requests
from decentral.topology.timing.clock import Clock

REQUESTS_PER_ROUND = 14  # sequential requests in a round, in addition to its transfers


@dataclass(frozen=True)
class BucketEstimate:
    """The cost of training with a candidate through a bucket.

    Attributes:
        candidate: The method and its options.
        every: The actual number of steps between two rounds of the same fragment.
        rounds: The number of rounds per fragment in the whole training.
        seconds: The duration of the whole training.
        gigabytes: The data that all hosts write and read in the whole training.
        price: The price of the data that the hosts read, in dollars.
        requests: The price of the hosts' requests, in dollars.
    """

    candidate: Candidate
    every: float
    rounds: float
    seconds: float
    gigabytes: float
    price: float
    requests: float


def for_buckets(candidates: Sequence[Candidate]) -> list[Candidate]:
    """Select the candidates to estimate for training through a storage bucket.

    These are DiLoCo, and Streaming DiLoCo with int4. The latter is kept only with its shortest
    communication delay, because the delay does not affect the estimate.
    """
    return [
        each
        for each in candidates
        if each.method == "diloco" or (each.code == "int4" and each.delay == DELAYS[0])
    ]


def distinct(estimates: Sequence[BucketEstimate]) -> list[BucketEstimate]:
    """Drop the estimates that are redundant, or whose training ends before the first round.

    Slow links can stretch the interval between rounds beyond the configured period. An estimate is
    redundant if a longer period of the same method gives an interval that is less than 10% longer.
    """
    return [
        e
        for e in estimates
        if e.rounds >= 1
        and not any(
            other.candidate.method == e.candidate.method
            and (other.candidate.period or 0) > (e.candidate.period or 0)
            and other.every < 1.1 * e.every
            for other in estimates
        )
    ]


def estimate_for_bucket(
    candidate: Candidate,
    clock: Clock,
    size: float,
    steps: float,
    price_per_gb: float,
    parameters: float,
    itemsize: float,
) -> BucketEstimate:
    """Estimate the duration, traffic and price of training through a bucket.

    Args:
        candidate: The method and its options.
        clock: The clock of hosts with equal speeds and equal links.
        size: The size of the model as it is sent, in bytes.
        steps: The number of training steps.
        price_per_gb: The price of data that leaves the bucket, in dollars.
        parameters: The number of the model's parameters.
        itemsize: The size of an unquantized parameter, in bytes.
    """
    n = len(clock.now)
    step_s = float(clock.usual_s[0])
    parts = candidate.fragments
    assert candidate.period is not None
    message, mean = round(size / parts), round(parameters * itemsize / parts)
    write_s, read_s = clock.bucket_s(0, message), clock.bucket_s(0, (n - 1) * message)
    written, read = n * message, n * (n - 1) * message
    link_s = round_s = write_s + read_s
    if has_merger := merges(n, message, mean):
        link_s, round_s = round_s + clock.bucket_s(0, mean), round_s + 2 * clock.bucket_s(0, mean)
        written, read = written + mean, (n - 1) * (message + mean)
    # All fragments share the link of a host, and each must be written before it can be read.
    round_s = max(parts * link_s, round_s + REQUESTS_PER_ROUND * clock.bucket_s(0, 0) + step_s)
    every = max(candidate.period, round_s / step_s)
    rounds = steps / every
    seconds = steps * step_s
    written, read = (each * parts * rounds * 1e-9 for each in (written, read))
    requests = dollars_for_requests(n, seconds, parts * rounds, parameters / parts, has_merger)
    price = read * price_per_gb
    return BucketEstimate(candidate, every, rounds, seconds, written + read, price, requests)
