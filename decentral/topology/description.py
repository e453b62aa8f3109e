"""Collects the metrics and times of a topology."""

import math
from typing import Any

from decentral.core.topology import Topology
from decentral.topology.facts import GAMMAS, PARAMETER_BYTES, degrees_of, warn_of_unknown_columns
from decentral.topology.theory import (
    Transient,
    beta,
    beta_random,
    better_rate,
    c_beta,
    d_beta,
    effective_neighbours,
    transient_steps,
)
from decentral.topology.timing.step_times import communication_s


def describe(
    topology: Topology,
    period: int | None = None,
    parameters: int = 25_557_032,
    latency_ms: float = 0.1,
    bandwidth_gbps: float = 10.0,
) -> dict[str, Any]:
    """Compute the metrics of a topology, as a dictionary that can be written as JSON.

    Args:
        topology: the topology to analyse.
        period: H, the steps between global averages that the theory assumes; None for never.
        parameters: the number of float32 parameters of the model; by default that of ResNet-50.
        latency_ms: the latency of links that do not specify one.
        bandwidth_gbps: the bandwidth of links that do not specify one.

    Returns:
        The metrics, with None for infinite values. If W is not doubly stochastic, `spectral_gap`
        and the metrics derived from it are None too. The keys include:

        - `graphs`: the number of graphs in the sequence, 1 for a static topology.
        - `edges`: the number of links that are used at least once in the sequence.
        - `degree`: the minimum, mean and maximum number of messages that a worker receives in a
          step.
        - `beta_random` (only if graphs > 1): the mixing rate for matrices drawn at random from the
          sequence. `c_beta`, `d_beta` and `transient_steps` then use the better of two rates:
          beta^graphs per period, which suits a designed sequence, or beta_random per step in
          expectation, which suits a long random sequence.
        - `transient_steps`: a worst-case bound on the steps before linear speed-up, without its
          constant factor. It compares methods, and is no prediction.
        - `step_cost_s`: the seconds that each method's communication adds to a step on the
          simulated clock, if workers compute for 100 ms and then send.
        - `tcp_limited`: the methods whose time is limited by TCP's window, and not by the links.
        - `latency_ms`, `bandwidth_gbps`: the highest latency and the lowest bandwidth of a link.
        - `transient_s`: the product of `transient_steps` and `step_cost_s`.
    """
    size = PARAMETER_BYTES * parameters
    cost, tcp_limited = communication_s(topology, period, size, latency_ms, bandwidth_gbps)
    degrees = degrees_of(topology)
    links = {
        (u, v) if graph.is_directed() else (min(u, v), max(u, v))
        for graph in topology.graphs
        for u, v in graph.edges()
    }
    doubly = topology.is_doubly_stochastic
    norm = min(beta(topology), 1.0) if doubly else beta(topology)  # round-off may lift it above 1
    metrics: dict[str, Any] = {
        "name": topology.name,
        "n": topology.n,
        "directed": topology.is_directed,
        "graphs": topology.period,
        "edges": len(links),
        "degree": {
            "min": int(degrees.min()),
            "mean": float(degrees.mean()),
            "max": int(degrees.max()),
        },
        "weights": topology.weights,
        "doubly_stochastic": doubly,
        "beta": norm,
    }
    if topology.period > 1:
        metrics["beta_random"] = min(beta_random(topology), 1.0) if doubly else None
    warn_of_unknown_columns(topology)
    edges = [data for graph in topology.graphs for *_, data in graph.edges(data=True)]
    latency_ms = max((e.get("latency_ms", latency_ms) for e in edges), default=latency_ms)
    rates = (e.get("bandwidth_gbps", bandwidth_gbps) for e in edges)
    bandwidth_gbps = min(rates, default=bandwidth_gbps)
    metrics |= {
        "parameters": parameters,
        "latency_ms": latency_ms,
        "bandwidth_gbps": bandwidth_gbps,
        "period": period,
        "step_cost_s": cost,
        "tcp_limited": tcp_limited,
    }
    if not doubly:
        theory = "spectral_gap effective_neighbours c_beta d_beta transient_steps transient_s"
        return metrics | dict.fromkeys(theory.split())
    rate, graphs = better_rate(topology, norm, metrics.get("beta_random"))
    steps = transient_steps(rate, topology.n, period, graphs)
    return metrics | {
        "spectral_gap": 1 - norm,
        "effective_neighbours": {
            f"gamma_{gamma:g}": effective_neighbours(topology, gamma) for gamma in GAMMAS
        },
        "c_beta": _finite(c_beta(rate, period, graphs)),
        "d_beta": _finite(d_beta(rate, period, graphs)),
        "transient_steps": {method: _scaled(order, 1) for method, order in steps.items()},
        "transient_s": {method: _scaled(order, cost[method]) for method, order in steps.items()},
    }


def _scaled(order: Transient, factor: float) -> dict[str, float | None]:
    """Multiply the IID and non-IID step counts in `order` by `factor`; infinity becomes None."""
    return {"iid": _finite(order.iid * factor), "non_iid": _finite(order.non_iid * factor)}


def _finite(value: float) -> float | None:
    return value if math.isfinite(value) else None
