"""Estimates for hosts that train a language model through a bucket, and not through connections.

Hosts do not wait for each other there, so the time of a training does not depend on their links.
But if a round takes longer than the period, there are fewer rounds.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from decentral.clock.clock import Clock
from decentral.sites import Bucket
from decentral.tools.plan.candidates import DELAYS, Candidate


@dataclass(frozen=True)
class BucketEstimate:
    """What a candidate costs through a bucket.

    every: steps between two rounds of the same fragment of the model, as they really happen.
    rounds: of each fragment, in the whole training.
    gigabytes: that all hosts write and read, in the whole training.
    price: of what they read, in dollars.
    """

    candidate: Candidate
    every: float
    rounds: float
    seconds: float
    gigabytes: float
    price: float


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
    candidate: Candidate, clock: Clock, size: float, steps: float, price_per_gb: float
) -> BucketEstimate:
    """What a candidate costs for a number of steps.

    clock: of hosts with equal speed and equal links. size: bytes of the model as it is sent.
    price_per_gb: of what leaves the bucket.
    """
    n, step_s, over = len(clock.now), float(clock.usual_s[0]), Bucket("")
    assert candidate.period is not None
    fragment = round(size / candidate.fragments)
    write_s, read_s = clock.bucket_s(0, fragment), clock.bucket_s(0, (n - 1) * fragment)
    # All fragments share the link, and each must be written before it can be read.
    round_s = max(candidate.fragments * read_s, write_s + over.grace_s + over.look_s + read_s)
    every = max(candidate.period, round_s / step_s)
    rounds = steps / every
    written = rounds * n * size * 1e-9
    read = (n - 1) * written
    price = read * price_per_gb
    return BucketEstimate(candidate, every, rounds, steps * step_s, written + read, price)
