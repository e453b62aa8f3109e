"""Chooses between DDP and its alternatives, as a pure function of the measurements."""

from collections.abc import Iterator
from dataclasses import asdict
from typing import NamedTuple

from decentral.cli.tools.plan.advice import Advice, advise_bits, advise_diloco
from decentral.cli.tools.plan.candidates import Candidate
from decentral.cli.tools.plan.cluster import Cluster
from decentral.cli.tools.plan.language_models import clock_of_hosts
from decentral.cli.tools.plan.worth import Range, extra_steps, mildest, steps_over_one_machine
from decentral.cli.tools.profile.measurements import Link, Measurements
from decentral.engines.clock.backward import BACKWARD
from decentral.topology.timing.tcp import carried, is_far

# The network matters if a step waits for at least this fraction of its computation time.
MIN_WAITING_SHARE = 0.2
# DDP's overhead and the system's scheduler take about this long, even with an instant network.
MIN_WAITING_S = 0.005


class Option(NamedTuple):
    """A way to train, and its time to reach the same loss.

    Attributes:
        candidate: The method and its options.
        step_s: The duration of a step.
        time_over_ddp: The time to the loss, relative to the unchanged script.
        time_over_one: The time to the loss, relative to the fastest machine alone.
    """

    candidate: Candidate
    step_s: float
    time_over_ddp: Range
    time_over_one: Range


class Verdict(NamedTuple):
    """The recommendation for a script.

    Attributes:
        ddp: The unchanged script.
        remedies: The alternatives, ordered from the most to the least similar to DDP.
        advice: The recommended alternative, or None to keep DDP.
        network_is_slow: Whether a step waits for the network long enough to matter.
    """

    ddp: Option
    remedies: list[Option]
    advice: Option | None
    network_is_slow: bool


def decide(measured: Measurements) -> Verdict:
    """Choose the option to recommend, from the estimated times to reach the same loss.

    Among the options within 5% of the fastest, the one that differs least from DDP wins.
    """
    local_s = max(measured.local_s)
    # Workers also wait for each other on a fast link, because their steps vary.
    sending_s = _sending_s(measured, measured.link)
    threshold_s = max(MIN_WAITING_S, MIN_WAITING_SHARE * local_s)
    is_slow = measured.machines > 1 and min(measured.waiting_s, sending_s) >= threshold_s
    unchanged = Advice(Candidate("parallel_sgd"), measured.ddp_s)
    ddp, *remedies = (_option(measured, each) for each in (unchanged, *_remedies(measured)))
    best = mildest({option: option.time_over_ddp.typical for option in (ddp, *remedies)})
    return Verdict(ddp, remedies, best if is_slow and best is not ddp else None, is_slow)


def _remedies(measured: Measurements) -> Iterator[Advice]:
    """Yield the alternatives that the script supports: quantized gradients, then DiLoCo."""
    # Only one process of a machine sends quantized gradients, and it has the whole link.
    latency_ms = measured.link.latency_ms
    gbps = measured.link.bandwidth_gbps * measured.processes
    link = Link(latency_ms, gbps)
    hidden_by_ddp_s = max(0.0, _sending_s(measured, link) - measured.waiting_s)
    hidden_s = min(hidden_by_ddp_s, BACKWARD * max(measured.local_s))
    if is_far(round_trip_s := 2e-3 * latency_ms):
        # The hook has one connection to each machine, and a message waits for a round trip.
        connections_gbps = (measured.workers - 1) * carried(round_trip_s) * 8e-9
        link = Link(2 * latency_ms, min(gbps, connections_gbps))
    cluster = _cluster(measured, link)
    for codec in measured.codecs:
        yield advise_bits(cluster, measured.size, codec, hidden_s, measured.averages)
    if measured.diloco_refusal is None:
        yield advise_diloco(_cluster(measured, measured.link), measured.size, measured.loop.steps)


def _sending_s(measured: Measurements, link: Link) -> float:
    """Return the time that the exact gradient averages of a step take on `link`."""
    return measured.averages * clock_of_hosts(_cluster(measured, link)).all_reduce_s(measured.size)


def _cluster(measured: Measurements, link: Link) -> Cluster:
    """Build the cluster of the measured workers, connected by `link`."""
    return Cluster(measured.workers, max(measured.local_s), asdict(link))


def _option(measured: Measurements, advice: Advice) -> Option:
    """Estimate how long the method in `advice` needs to reach a given loss.

    The result is relative to the times that DDP and a single machine need.
    """
    candidate, step_s = advice
    over_ddp = extra_steps(candidate, measured.workers).times(step_s / measured.ddp_s)
    steps = steps_over_one_machine(candidate, measured.workers)
    return Option(candidate, step_s, over_ddp, steps.times(step_s / min(measured.local_s)))
