"""Estimates for hosts that train a language model through a bucket, and not through connections.

Hosts do not wait for each other there, so the time of a training does not depend on their links.
But if a round takes longer than the period, there are fewer rounds.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from decentral.clock.clock import Clock
from decentral.sites.closing import merges
from decentral.sites.costs import dollars_for_requests
from decentral.tools.plan.candidates import DELAYS, Candidate

REQUESTS = 14  # of a round, one after the other, beside its transfers


@dataclass(frozen=True)
class BucketEstimate:
    """What a candidate costs through a bucket.

    every: steps between two rounds of the same fragment of the model, as they really happen.
    rounds: of each fragment, in the whole training.
    gigabytes: that all hosts write and read, in the whole training.
    price: of what they read, in dollars. requests: the price of their requests.
    """

    candidate: Candidate
    every: float
    rounds: float
    seconds: float
    gigabytes: float
    price: float
    requests: float


def for_buckets(candidates: Sequence[Candidate]) -> list[Candidate]:
    """The candidates that are compared: with int4, or not quantized. A bucket needs no delay."""
    return [
        each
        for each in candidates
        if each.method == "diloco" or (each.code == "int4" and each.delay == DELAYS[0])
    ]


def distinct(estimates: Sequence[BucketEstimate]) -> list[BucketEstimate]:
    """Without those whose period is too short for the links, if a longer one is as good, and
    without those that end before their first round."""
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
    """What a candidate costs for a number of steps.

    clock: of hosts with equal speed and equal links. size: bytes of the model as it is sent.
    price_per_gb: of what leaves the bucket. itemsize: bytes of a parameter that is not quantized.
    """
    n, step_s, parts = len(clock.now), float(clock.usual_s[0]), candidate.fragments
    assert candidate.period is not None
    message, mean = round(size / parts), round(parameters * itemsize / parts)
    write_s, read_s = clock.bucket_s(0, message), clock.bucket_s(0, (n - 1) * message)
    written, read = n * message, n * (n - 1) * message
    link_s = round_s = write_s + read_s
    if has_merger := merges(n, message, mean):
        link_s, round_s = round_s + clock.bucket_s(0, mean), round_s + 2 * clock.bucket_s(0, mean)
        written, read = written + mean, (n - 1) * (message + mean)
    # All fragments share the link of a host, and each must be written before it can be read.
    round_s = max(parts * link_s, round_s + REQUESTS * clock.bucket_s(0, 0) + step_s)
    every = max(candidate.period, round_s / step_s)
    rounds, seconds = steps / every, steps * step_s
    written, read = (each * parts * rounds * 1e-9 for each in (written, read))
    requests = dollars_for_requests(n, seconds, parts * rounds, parameters / parts, has_merger)
    price = read * price_per_gb
    return BucketEstimate(candidate, every, rounds, seconds, written + read, price, requests)
