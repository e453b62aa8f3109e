"""Runs the clock without a model, for the step times of `decentral topology` and `plan`."""

import math
from collections.abc import Callable, Iterable
from functools import partial

from decentral.core.events import Event
from decentral.core.topology import Topology
from decentral.topology.timing.clock import Clock
from decentral.topology.timing.links import bytes_per_second, compute_scale

SETTLING_STEPS = 64  # the clock reaches a steady pace after these, or after n if that is fewer
MAX_CYCLE = 1024  # steps; in a longer cycle, gossip and global averages are timed separately
COMPUTE_S = 0.1  # assumed for a step, because TCP slows down after a pause
MIN_TCP_SLOWDOWN = 1.05  # from which a time counts as limited by TCP's window


def mean_step_s(
    clock: Clock, events: Callable[[int], Iterable[Event]], first: int, steps: int
) -> float:
    """Return the mean duration of `steps` steps with `events(step)`, after `first` warm-ups."""
    clock.restart()
    began = 0.0
    for step in range(first + steps):
        if step == first:
            began = clock.time_s
        for event in events(step):
            clock.advance(event)
    return (clock.time_s - began) / steps


def steady_step_s(clock: Clock, events: Callable[[int], Iterable[Event]], cycle: int) -> float:
    """Return the mean duration of a step in a long run whose events repeat after `cycle` steps."""
    steps = cycle * math.ceil(min(len(clock.now), SETTLING_STEPS) / cycle)
    return mean_step_s(clock, events, steps, steps)


def communication_s(
    topology: Topology, period: int | None, size: int, latency_ms: float, bandwidth_gbps: float
) -> tuple[dict[str, float], list[str]]:
    """Return the seconds that each method adds to a step, and the methods that TCP's window limits.

    Workers compute for COMPUTE_S, and then send a model of `size` bytes.
    """
    compute_s = COMPUTE_S * compute_scale(topology.graphs[0], topology.n)
    link = latency_ms * 1e-3, bytes_per_second(bandwidth_gbps)
    make_clock = partial(Clock, compute_s, *link, topology)
    clock = make_clock()
    seconds = unlimited = _of_methods(clock, topology.period, period, size)
    if clock.window_may_limit:
        unlimited = _of_methods(make_clock(has_tcp_window=False), topology.period, period, size)
    return seconds, [name for name in seconds if seconds[name] > MIN_TCP_SLOWDOWN * unlimited[name]]


def _step_s_in_lockstep(
    clock: Clock, events: Callable[[int], Iterable[Event]], cycle: int
) -> float | None:
    """Return the mean duration of a step, if all workers end each of the first cycles together.

    The second cycle then repeats for ever, as on a symmetric graph. Otherwise return None.
    `clock` must have no variation and no delay.
    """
    if 2 * cycle > SETTLING_STEPS:
        return None  # this would save nothing
    clock.restart()
    ends = []
    for step in range(2 * cycle):
        for event in events(step):
            clock.advance(event)
        if (step + 1) % cycle == 0:
            if clock.now.min() < clock.time_s:
                return None
            ends.append(clock.time_s)
    return (ends[1] - ends[0]) / cycle


def _of_methods(clock: Clock, graphs: int, period: int | None, size: int) -> dict[str, float]:
    def added_s(average_every: int | None, cycle: int, local_steps: int = 1) -> float:
        def events(step: int) -> list[Event]:
            is_global = average_every is not None and (step + 1) % average_every == 0
            exchange = Event("everyone" if is_global else "neighbours", step, size)
            return [Event("compute", step, 0, load=local_steps), exchange]

        step_s = _step_s_in_lockstep(clock, events, cycle) or steady_step_s(clock, events, cycle)
        step_s /= local_steps
        return abs(round(step_s - float(clock.usual_s.max()), 14))  # without the round-off

    parallel = added_s(1, 1)
    gossip = pga = added_s(None, graphs)
    local = 0.0
    if period is not None:
        local = added_s(1, 1, local_steps=period)
        cycle = math.lcm(period, graphs)
        pga = gossip + (parallel - gossip) / period if cycle > MAX_CYCLE else added_s(period, cycle)
    return {"parallel_sgd": parallel, "gossip_sgd": gossip, "local_sgd": local, "gossip_pga": pga}
