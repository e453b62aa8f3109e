"""Estimates for the training of a language model on machines with slow links between them.

Each host is a worker whose GPUs share one model, as with FSDP, and a method connects the hosts.
The simulated clock gives the step time, and `quality` gives the losses reported in papers.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any

import numpy as np
import torch

from decentral.algorithms import COMPRESSORS, PRESETS
from decentral.cli.tools.plan.candidates import CODECS, Candidate
from decentral.cli.tools.plan.cluster import Cluster
from decentral.cli.tools.plan.options import PlanOptions
from decentral.cli.tools.plan.quality import Reported, reported
from decentral.cli.tools.plan.traffic import events_of
from decentral.cli.tools.plan.worth import TIME_TOLERANCE, Range, extra_steps
from decentral.engines.clock.backward import BACKWARD
from decentral.engines.resolving import DTYPES
from decentral.network.averaging import error_feedback
from decentral.network.codecs.encoding import count_pieces
from decentral.network.codecs.quantization import Bits, Quantizer, has_feedback
from decentral.topology.timing.clock import Clock
from decentral.topology.timing.links import bytes_per_second
from decentral.topology.timing.step_times import mean_step_s
from decentral.wrapper.peers.in_pieces import PIECES


@dataclass(frozen=True)
class HostEstimate:
    """The estimated cost of a candidate on hosts.

    Attributes:
        candidate: The method and its options.
        step_s: The mean duration of a step.
        seconds: The duration of the whole training.
        computing: The fraction of the time in which the GPUs compute.
        bytes_per_gpu: The memory for copies of the model on each GPU, without activations.
        reported: The most similar published experiment, or None if there is none.
        seconds_to_loss: The time to reach the final loss of data parallel training.
    """

    candidate: Candidate
    step_s: float
    seconds: float
    computing: float
    bytes_per_gpu: float
    reported: Reported | None
    seconds_to_loss: Range


def estimate_for_hosts(
    candidate: Candidate, cluster: Cluster, options: PlanOptions, steps: float
) -> HostEstimate:
    """Estimate a method's time, GPU memory and loss for `steps` steps of a language model.

    All hosts in `cluster` have equal links.
    """
    parameters, dtype = options.parameters, options.dtype
    assert parameters is not None
    # `wrap`, which connects hosts that shard their model, sends after the backward pass.
    clock = clock_of_hosts(cluster, overlap=BACKWARD * candidate.is_ddp, delay=candidate.delay)
    if candidate.bits is None:
        size = round(parameters) * bytes_of_number(sent_as(candidate, dtype))
        codec_s = 0.0
    else:
        assert candidate.bits != 16, "no candidate for hosts has 16 bits"
        size = parameters * quantized_bytes(candidate.bits)
        codec_s = options.codec_s(cluster.compute_s)
    step_s = seconds_of_step(candidate, clock, size) + codec_s
    model_bytes = model_copies(candidate) * parameters * DTYPES[dtype].itemsize
    if candidate.bits is not None and has_feedback(candidate.bits):
        # With several pieces, a host also keeps the error of the piece that it averages.
        pieces = count_pieces(cluster.workers)
        errors = 1 + 1 / pieces if pieces > 1 else 1
        model_bytes += errors * parameters * error_feedback.DTYPE.itemsize
    return HostEstimate(
        candidate,
        step_s,
        steps * step_s,
        cluster.compute_s / step_s,
        model_bytes / options.gpus_per_host,
        reported(candidate.method, parameters, cluster.workers, candidate.period or 1),
        extra_steps(candidate, cluster.workers).times(steps * step_s),
    )


def clock_of_hosts(cluster: Cluster, **options: Any) -> Clock:
    """Build a simulated clock for hosts with equal links. `options` are passed to `Clock`."""
    return Clock(
        np.full(cluster.workers, cluster.compute_s),
        cluster.network["latency_ms"] * 1e-3,
        bytes_per_second(cluster.network["bandwidth_gbps"]),
        **options,
    )


def rank_for_hosts(estimates: Sequence[HostEstimate]) -> list[HostEstimate]:
    """Sort the estimates by their time to reach the same loss, the fastest first.

    Times within 10% of the shortest count as a tie. In a tie, methods without a published loss come
    last, and otherwise the method closest to DDP wins: the shortest period, then the shortest
    communication delay, then the most bits.
    """
    limit = (1 + TIME_TOLERANCE) * min(e.seconds_to_loss.typical for e in estimates)

    def key(estimate: HostEstimate) -> tuple[float, ...]:
        candidate = estimate.candidate
        seconds = estimate.seconds_to_loss.typical
        is_unknown = candidate.method != "parallel_sgd" and estimate.reported is None
        coarseness = CODECS.index(candidate.code), -(candidate.bits or math.inf)
        likeness = candidate.period or 1, candidate.delay, *coarseness
        if seconds <= limit:
            return 0, is_unknown, *likeness, seconds
        return 1, seconds, is_unknown, *likeness

    return sorted(estimates, key=key)


def seconds_of_step(candidate: Candidate, clock: Clock, size: float) -> float:
    """Return a method's mean step time in the steady state, on the simulated `clock`.

    `size` is the size of the model as it is sent, in bytes.
    """
    hosts = len(clock.now)
    every = (candidate.period or 1) // candidate.fragments  # steps between global averages
    delay = candidate.delay
    cycle = every * math.ceil((2 * delay + 1) / every)
    first = 2 * cycle if delay else 0  # without a delay, all cycles are equal
    return mean_step_s(clock, lambda step: events_of(candidate, step, hosts, size), first, cycle)


def sent_as(candidate: Candidate, dtype: str) -> str:
    """Return the name of the dtype or codec in which a candidate sends a model of `dtype`."""
    if candidate.method != "parallel_sgd" and dtype == "bfloat16":
        dtype = "float32"  # decentral adds up models in float32
    return candidate.precision or candidate.code or dtype


@cache
def bytes_of_number(sent: str) -> float:
    """Return the bytes per value of the dtype or codec named `sent`, including scale factors."""
    if sent in DTYPES:
        return DTYPES[sent].itemsize
    numbers = torch.zeros(1024)  # a whole number of blocks
    return COMPRESSORS[sent]().size(numbers) / 1024


def quantized_bytes(bits: Bits) -> float:
    """Return the bytes per value of a gradient quantized to `bits`, for rows of 1024 values."""
    return Quantizer.for_rows(bits, 1024).row_bytes(1024) / 1024


def model_copies(candidate: Candidate) -> float:
    """Return the memory that a candidate needs, in copies of the model.

    This counts the parameters, the gradients, AdamW's two moments and the method's state. Data
    parallel training uses torch alone, and has no further state.
    """
    if candidate.is_ddp:
        return 4
    algorithm = PRESETS[candidate.method](**candidate.options)
    remembered = len(algorithm.rule.keeps.remembers) + 2 * (algorithm.outer is not None)
    if algorithm.rule.plain_average and not (remembered or algorithm.bits or algorithm.overlap):
        return 4 + 2 / PIECES  # one piece to send, and one to receive
    # `decentral.wrap` keeps a flat copy of the parameters, and a copy of the fragment in flight.
    return 4 + 1 + remembered + 1 / candidate.fragments
