"""Estimates a candidate's step time on the simulated clock, and its transient stage from theory.

No model is trained. The clock receives the method's events, with messages of the model's size.
A real run uses the same clock, so it takes the same simulated time.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial

import numpy as np

from decentral import topology as topologies
from decentral.algorithms.algorithm import DDP_WARMUP
from decentral.cli.tools.plan.candidates import Candidate
from decentral.cli.tools.plan.cluster import Cluster
from decentral.cli.tools.plan.options import Work
from decentral.cli.tools.plan.traffic import events_of
from decentral.cli.tools.plan.worth import MAX_SLOWDOWN, extra_steps
from decentral.config.reading import load
from decentral.core.events import Event, all_reduce_bytes
from decentral.engines.clock.backward import early_sending
from decentral.engines.clock.event_queue import EventQueue
from decentral.engines.coordinator.simulated_time import tensor_bytes_of
from decentral.engines.experiment import Experiment, build
from decentral.engines.resolving import DTYPES
from decentral.network.matchings import Matchings, rounds
from decentral.topology import Topology
from decentral.topology.theory import Transient, c_beta
from decentral.topology.timing.clock import Clock
from decentral.topology.timing.step_times import MIN_TCP_SLOWDOWN, steady_step_s
from decentral.training.asynchronous import AsynchronousRule
from decentral.training.model.gradient_buckets import equal_buckets

AGA_MEAN_PERIOD = 11  # 9% of steps global: Chen et al. 2021 on ImageNet, with a first period of 4
# Minimum numbers of gradients and steps over which the time of asynchronous methods is averaged.
PAIR_GRADIENTS, PAIR_STEPS = 1000, 16
UNKNOWN_WORK = Work()
ALL_PARTS = "compute", "latency", "neighbours", "everyone", "direct"

StepTime = Callable[..., float]  # names of the cost terms to include -> mean seconds per step


@dataclass(frozen=True)
class Estimate:
    """The estimated cost of a candidate.

    Attributes:
        candidate: The method and its options.
        step_s: The mean duration of a step, once the workers have reached a steady pace.
        bytes_per_worker_and_step: The mean traffic that a worker sends.
        terms_s: The seconds per step for computation, gossip bandwidth, all-reduce bandwidth and
            latency. They sum to `step_s`, unless communication overlaps computation or workers
            differ in speed.
        beta: The topology's beta; None if the method does not gossip.
        transient_steps: The order of magnitude of the steps before linear speed-up; None if there
            is no theory for the method.
        work: The length of the training and the kind of data.
        extra_steps: The factor by which `bits` and `overlap` increase the number of steps.
        drift_steps: The factor by which drift between the workers' models increases the number of
            steps; None if it was never measured for the method.
        is_tcp_limited: Simulates whether TCP's window, and not the links, limits the step time.
        warmup_step_s: The duration of a step in the warm-up of `ddp_recipe`; None without it.
    """

    candidate: Candidate
    step_s: float
    bytes_per_worker_and_step: float
    terms_s: dict[str, float]
    beta: float | None
    transient_steps: Transient | None
    work: Work
    extra_steps: float = 1.0
    drift_steps: float | None = 1.0
    is_tcp_limited: Callable[[], bool] = field(default=lambda: False, compare=False)
    warmup_step_s: float | None = None

    @property
    def mean_step_s(self) -> float:
        """The mean duration of a step over the whole training, including a warm-up."""
        if self.warmup_step_s is None:
            return self.step_s
        return DDP_WARMUP * self.warmup_step_s + (1 - DDP_WARMUP) * self.step_s

    @property
    def progress_s(self) -> float:
        """The time that the candidate needs to lower the loss as much as one step of DDP."""
        return self.discounted_step_s * (self.drift_steps or 1.0)

    @property
    def seconds_to_loss(self) -> float | None:
        """The estimated time to reach the loss that DDP has after `work.steps` steps.

        If the user gave epochs per method, this is the time for those epochs instead. It is None if
        the number of steps that the method needs is unknown.
        """
        if self.work.epochs or self.seconds is None:
            return self.seconds
        return None if self.drift_steps is None else self.seconds * self.drift_steps

    @property
    def discounted_step_s(self) -> float:
        """The step time, scaled up to account for the extra steps of `bits` and `overlap`."""
        return self.mean_step_s * self.extra_steps

    @property
    def dominated_by(self) -> str:
        """The largest part of the step time: compute, neighbours, all_reduce or latency."""
        return max(self.terms_s, key=lambda term: self.terms_s[term])

    @property
    def seconds(self) -> float | None:
        """The duration of the whole training; None if the number of steps is unknown."""
        work = self.work
        steps: float | None = work.steps
        if work.epochs:
            assert work.samples is not None
            assert work.batch is not None
            epochs = work.epochs.get(self.candidate.method)
            steps = None if epochs is None else epochs * work.samples / work.batch
        return None if steps is None else steps * self.discounted_step_s

    @property
    def transient_stage(self) -> float:
        """The approximate number of steps before linear speed-up; infinite if unknown.

        The value depends on whether the training's data are iid.
        """
        stages = self.transient_steps
        return math.inf if stages is None else getattr(stages, self.work.data)

    @property
    def too_short(self) -> bool:
        """Whether the training may end before the method reaches linear speed-up."""
        return self.work.steps is not None and self.transient_stage > self.work.steps


def rank(estimates: Sequence[Estimate]) -> list[Estimate]:
    """Sort the estimates by their time to reach the same loss, the fastest first.

    Methods for which the user gave a number of epochs come first. Methods whose convergence
    relative to DDP is unknown come last. Times within 5% of the shortest count as a tie, which
    `Candidate.tie_order` decides.
    """
    known_s = [each.progress_s for each in estimates if each.drift_steps is not None]
    limit_s = (1 + MAX_SLOWDOWN) * min(known_s, default=0.0)

    def key(estimate: Estimate) -> tuple[float, ...]:
        if estimate.work.epochs and estimate.seconds is not None:
            return 0, estimate.seconds, estimate.transient_stage
        order = estimate.candidate.tie_order if estimate.progress_s <= limit_s else math.inf
        tier = 2 if estimate.drift_steps is None else 1
        return tier, order, estimate.progress_s, estimate.transient_stage

    return sorted(estimates, key=key)


def estimate(
    candidate: Candidate,
    cluster: Cluster,
    size: int,
    work: Work = UNKNOWN_WORK,
    codec_s: float = 0.0,
    planned: Experiment | int | None = None,
    dtype: str = "float32",
) -> Estimate:
    """Estimate the cost of a candidate on a cluster.

    The period of gossip_aga depends on the loss, so AGA_MEAN_PERIOD is assumed.

    Args:
        candidate: The method and its options.
        cluster: The workers and their links.
        size: The size of the parameters as the candidate sends them, in bytes.
        work: The length of the training and the kind of data.
        codec_s: The codec's time for each average. It applies only if the candidate has `bits`.
        planned: The user's task and settings, with any method. They determine what is sent during
            the backward pass. An integer stands for a model of that many bytes before
            quantization, with equal buckets and default settings. Defaults to `size`.
        dtype: The precision of the model.

    Raises:
        UserError: If the method cannot use the topology.
    """
    n = cluster.workers
    topology = topology_of(candidate.topology, n)
    config = {
        "workers": n,
        "steps": 1,
        "task": {"name": "quadratic", "dim": 1, "samples_per_worker": 1},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "network": cluster.section | {"codec_ms": codec_s * 1e3},
        **candidate.config,
    }
    experiment = build(load(config, candidate.network), topology)
    make_clock = _clock_factory(experiment, cluster, size if planned is None else planned)
    traced = candidate
    if candidate.method == "gossip_aga":
        traced = replace(candidate, method="gossip_pga", period=AGA_MEAN_PERIOD)
    period = traced.period
    itemsize, buffers = DTYPES[dtype].itemsize, 0
    if isinstance(planned, Experiment):
        buffers = planned.message_size // itemsize - planned.parameters
    if isinstance(experiment.algorithm.rule, AsynchronousRule):
        cost_on = partial(_asynchronous, experiment, size=size + buffers * itemsize)
    else:
        events_at = partial(events_of, traced, workers=n, size=size, dtype=dtype, buffers=buffers)
        cost_on = partial(_synchronous, events_at, period, topology)
    step_s, sent = cost_on(make_clock())
    latency_s = step_s("latency")  # with the time of the codec, which each exchange brings
    encoding_s = 0.0
    if codec_s and candidate.bits:
        encoding_s = latency_s - estimate(candidate, cluster, size, work).terms_s["latency"]
    terms = {
        "compute": step_s("compute") + encoding_s,
        "neighbours": step_s("latency", "neighbours") - latency_s,
        "all_reduce": step_s("latency", "everyone", "direct") - latency_s,
        "latency": latency_s - encoding_s,
    }
    beta, norm, graphs = (None, 0.0, 1) if topology is None else _mixing(topology)
    if candidate.method == "parallel_sgd":
        transient = Transient(0.0, 0.0)
    else:
        transient = topologies.transient_steps(norm, n, period, graphs).get(traced.method)
    total_s = step_s(*ALL_PARTS)

    @cache
    def is_limited() -> bool:
        unlimited_s, _ = cost_on(make_clock(has_tcp_window=False))
        return total_s > MIN_TCP_SLOWDOWN * unlimited_s(*ALL_PARTS)

    extra, drift = 1.0, None
    if not experiment.algorithm.rule.asynchronous:
        drift, total = (
            extra_steps(each, n, work.data, c_beta(norm, period, graphs)).typical
            for each in (replace(candidate, bits=None, overlap=False), candidate)
        )
        extra = total / drift
    return Estimate(
        candidate, total_s, sent, terms, beta, transient, work, extra, drift, is_limited
    )


def _clock_factory(
    experiment: Experiment, cluster: Cluster, planned: Experiment | int
) -> Callable[..., Clock]:
    """Prepare the clock of a candidate's `experiment`, with the buckets of the planned model."""
    if isinstance(planned, int):
        config, tensor_bytes = experiment.config, equal_buckets(planned)
    else:
        config = planned.config.model_copy(update={"network": experiment.config.network})
        tensor_bytes = tensor_bytes_of(planned)
    early = (
        early_sending(config, experiment.algorithm, tensor_bytes) if cluster.send_early else None
    )
    compute_s = np.full(cluster.workers, cluster.compute_s)
    return partial(Clock, compute_s, topology=experiment.topology, early=early, **experiment.clock)


def _synchronous(
    events_at: Callable[[int], Iterator[Event]],
    period: int | None,
    topology: Topology | None,
    clock: Clock,
) -> tuple[StepTime, float]:
    """Return a synchronous method's step time, and the mean bytes per worker and step."""
    n = len(clock.now)
    cycle = math.lcm(period or 1, topology.period if topology else 1)  # events repeat

    def step_s(*parts: str) -> float:
        def events(step: int) -> Iterator[Event]:
            for event in events_at(step):
                if event.kind in parts:
                    yield event
                elif event.kind != "compute" and "latency" in parts:
                    yield event._replace(size=0)

        return steady_step_s(clock, events, cycle)

    sent = 0
    steps = range(2 * cycle, 3 * cycle)  # nothing is in flight when the first cycle begins
    for event in (event for step in steps for event in events_at(step)):
        if event.kind == "everyone":
            sent += all_reduce_bytes(event.size, n)
        elif event.kind == "direct":
            sent += n * (n - 1) * event.size
        elif event.kind == "neighbours":
            assert topology is not None
            W = topology.matrix(event.step)
            sent += (W.nnz - np.count_nonzero(W.diagonal())) * event.size
    return step_s, sent / cycle / n


def _asynchronous(experiment: Experiment, clock: Clock, size: int) -> tuple[StepTime, float]:
    """Return the step time of asynchronous gossip, and the mean bytes per worker and step."""
    rule, topology, n = experiment.algorithm.rule, experiment.topology, experiment.config.workers
    assert isinstance(rule, AsynchronousRule)
    assert topology is not None
    matchings = Matchings(topology.graphs[0], experiment.config.seed)
    matchings.partners = cache(matchings.partners)  # it repeats the same rounds
    steps = max(PAIR_STEPS, math.ceil(PAIR_GRADIENTS / n))
    compute_s_at = cache(lambda m: clock.compute_s_at(m).tolist())
    one_way_s = cache(clock.link_s)

    @cache
    def seconds(*parts: str) -> float:
        bytes_ = size if "neighbours" in parts else 0

        def compute_s(worker: int, step: int) -> float:
            return compute_s_at(step)[worker] if "compute" in parts else 0.0

        @cache
        def link_s(i: int, j: int) -> float:
            if "latency" not in parts:
                return 0.0
            return max(one_way_s(i, j, bytes_), one_way_s(j, i, bytes_))

        queue = EventQueue(
            matchings, rule.exchanges, compute_s, link_s, None, partial(clock.shared_s, size=bytes_)
        )
        ends = []
        for step in range(1, 2 * steps + 1):  # one by one: long lists of events slow Python down
            queue.run(step)
            ends.append(queue.time_s)
        return (ends[-1] - ends[steps - 1]) / steps

    def step_s(*parts: str) -> float:
        # Asynchronous methods have no global averages.
        return seconds(*(part for part in parts if part not in ("everyone", "direct")))

    turns = range(rounds(n * steps, n, rule.exchanges))
    paired = sum(np.count_nonzero(matchings.partners(turn) != np.arange(n)) for turn in turns)
    return step_s, paired * size / steps / n


@cache
def topology_of(topology: str | None, n: int) -> Topology | None:
    if topology is None:
        return None
    return topologies.build(n, **topologies.name_or_file(topology))


@cache
def _mixing(topology: Topology) -> tuple[float, float, int]:
    """Return the topology's beta, followed by the results of `better_rate`."""
    beta = topologies.beta(topology)
    at_random = topologies.beta_random(topology) if topology.period > 1 else None
    return beta, *topologies.better_rate(topology, beta, at_random)
