"""Estimates for the training of a language model on machines with slow links between them.

Each host is a worker. Its GPUs share one model, as with FSDP, and a method connects the hosts. The
simulated clock gives the time of a step, and `quality` what the literature reports on the loss.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any

import numpy as np
import torch

from decentral.algorithms import COMPRESSORS, PRESETS
from decentral.algorithms.quantization import Bits, Quantizer
from decentral.clock.clock import Clock
from decentral.clock.links import bytes_per_second
from decentral.experiment import DTYPES
from decentral.tools.plan.candidates import CODECS, Candidate
from decentral.tools.plan.cluster import Cluster
from decentral.tools.plan.estimate import events_of, mean_step_s
from decentral.tools.plan.options import PlanOptions
from decentral.tools.plan.quality import Reported, reported
from decentral.tools.plan.worth import NEARLY, Range, extra_steps

# Data parallel training sends gradients during the backward pass, which takes two thirds of a step.
BACKWARD = 2 / 3


@dataclass(frozen=True)
class HostEstimate:
    """What a candidate costs.

    step_s         mean seconds of a step
    seconds        of the whole training
    computing      share of the time in which the GPUs compute
    bytes_per_gpu  memory for the copies of the model on each GPU, without activations
    reported       what is known about the loss; None if nothing is
    seconds_to_loss  until it has the loss with which data parallel training ends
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
    """What a candidate costs for a number of steps. The links between all hosts are equal."""
    parameters, dtype = options.parameters, options.dtype
    assert parameters is not None
    # `wrap`, which connects hosts that shard their model, sends after the backward pass.
    clock = clock_of_hosts(cluster, overlap=BACKWARD * candidate.is_ddp, delay=candidate.delay)
    if candidate.bits is None:
        size, codec_s = round(parameters) * bytes_of_number(sent_as(candidate, dtype)), 0.0
    else:
        size, codec_s = parameters * quantized_bytes(candidate.bits), options.codec_ms * 1e-3
    step_s = seconds_of_step(candidate, clock, size) + codec_s
    model_bytes = model_copies(candidate) * parameters * DTYPES[dtype].itemsize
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
    """A clock for hosts with equal links; `options`: of `Clock`."""
    return Clock(
        np.full(cluster.workers, cluster.compute_s),
        cluster.network["latency_ms"] * 1e-3,
        bytes_per_second(cluster.network["bandwidth_gbps"]),
        **options,
    )


def rank_for_hosts(estimates: Sequence[HostEstimate]) -> list[HostEstimate]:
    """Sort the estimates, the best first.

    Of those that take at most 10% longer to the same loss than the fastest, the first is the one
    that is most like data parallel training: it averages most often, then with the least delay and
    the most bits. The others follow by their time. A method comes later if nothing is known about
    its loss.
    """
    limit = (1 + NEARLY) * min(e.seconds_to_loss.typical for e in estimates)

    def key(estimate: HostEstimate) -> tuple[float, ...]:
        candidate, seconds = estimate.candidate, estimate.seconds_to_loss.typical
        is_unknown = candidate.method != "parallel_sgd" and estimate.reported is None
        coarseness = CODECS.index(candidate.code), -(candidate.bits or math.inf)
        likeness = candidate.period or 1, candidate.delay, *coarseness
        if seconds <= limit:
            return 0, is_unknown, *likeness, seconds
        return 1, seconds, is_unknown, *likeness

    return sorted(estimates, key=key)


def seconds_of_step(candidate: Candidate, clock: Clock, size: float) -> float:
    """Mean seconds of a step on the clock, once exchanges follow each other at a common pace.

    size: bytes of the model as it is sent.
    """
    hosts, every, delay = len(clock.now), candidate.every, candidate.delay
    lap = every * math.ceil((2 * delay + 1) / every)
    first = 2 * lap if delay else 0  # without a delay, all laps are equal
    return mean_step_s(clock, lambda step: events_of(candidate, step, hosts, size), first, lap)


def sent_as(candidate: Candidate, dtype: str) -> str:
    """The type or codec of the numbers that are sent, if the parameters have this type."""
    if candidate.method != "parallel_sgd" and dtype == "bfloat16":
        dtype = "float32"  # decentral adds up models in float32
    return candidate.precision or candidate.code or dtype


@cache
def bytes_of_number(sent: str) -> float:
    """Bytes of a number that is sent as this type or codec, with its share of the scales."""
    if sent in DTYPES:
        return DTYPES[sent].itemsize
    numbers = torch.zeros(1024)  # a whole number of blocks
    return COMPRESSORS[sent]().size(numbers) / 1024


def quantized_bytes(bits: Bits) -> float:
    """Return the bytes of one number of a quantized gradient, for matrices with long rows."""
    return Quantizer.for_rows(bits, 1024).row_bytes(1024) / 1024


def model_copies(candidate: Candidate) -> float:
    """Copies of the model in memory: the parameters, gradients and AdamW's two moments, and what
    the method needs. Data parallel training is that of torch, which needs no more."""
    if candidate.is_ddp:
        return 4
    algorithm = PRESETS[candidate.method](**candidate.options)
    remembered = len(algorithm.rule.remembers) + 2 * (algorithm.outer is not None)
    # `decentral.wrap` keeps a flat copy of the parameters, and one of what is on its way.
    return 4 + 1 + remembered + 1 / candidate.fragments
