"""All metrics of a topology at once, ready for JSON: what `decentral topology` prints."""

import logging
import math
from functools import cache
from typing import Any

import numpy as np

from decentral.topology.core import Topology
from decentral.topology.theory import (
    Transient,
    beta,
    beta_random,
    better_rate,
    c_beta,
    d_beta,
    effective_neighbours,
    step_cost_s,
    transient_steps,
)

log = logging.getLogger(__name__)

GAMMAS = (0.9, 0.99)  # for which effective neighbours are given
SCALAR_BITS = 32  # of a float32 parameter


def describe(
    topology: Topology,
    period: int | None = None,
    parameters: int = 25_557_032,
    latency_ms: float = 0.1,
    bandwidth_gbps: float = 10.0,
) -> dict[str, Any]:
    """The metrics of a topology in plain Python types, ready for JSON (infinities are None).

    `graphs` is the number of graphs in a time-varying sequence (1: static), `edges` the links used
    at least once in it; `degree` counts the workers that one hears from in a step, over all workers
    and steps. `period` is the H of global averaging that the theory is for, None for never.

    `beta_random`, if graphs > 1, is for matrices drawn at random from the sequence. Then
    c_beta, d_beta and transient_steps take the better of two rates: beta^graphs a period, or
    beta_random a step, in expectation. The first suits a designed sequence, the second a long
    random one.
    `transient_steps` are orders, up to a constant; `step_cost_s` is the communication of a step,
    for a model of `parameters` float32 numbers (ResNet-50's by default) and the largest degree, if
    all links have the highest latency and the lowest bandwidth; `transient_s` the product of the
    two. `latency_ms` and `bandwidth_gbps` are for links that have none of their own.

    Theory is only for a doubly stochastic W. For others, spectral_gap and all that follows from it
    are None.
    """
    degrees = np.concatenate([np.diff(W.indptr) - 1 for W in topology.matrices])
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
    theta = SCALAR_BITS / (bandwidth_gbps * 1e9)
    cost = step_cost_s(parameters, int(degrees.max()), topology.n, theta, latency_ms * 1e-3, period)
    metrics |= {
        "parameters": parameters,
        "latency_ms": latency_ms,
        "bandwidth_gbps": bandwidth_gbps,
    }
    metrics |= {"period": period, "step_cost_s": cost}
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
        "transient_steps": {method: _times(order, 1) for method, order in steps.items()},
        "transient_s": {method: _times(order, cost[method]) for method, order in steps.items()},
    }


def warn_of_unknown_columns(topology: Topology) -> None:
    """Warn if a table of links has columns, but none with latencies or bandwidths."""
    if columns := topology.graphs[0].graph.get("unknown_columns"):
        _warn_of_columns(topology.name, ", ".join(columns))


@cache
def _warn_of_columns(name: str, columns: str) -> None:
    """Once for each file, because a sweep has many runs with it."""
    log.warning(
        "warning: the simulated clock does not know the columns %s of %s; it takes latencies from"
        " latency_ms, and bandwidths from bandwidth_gbps",
        columns,
        name,
    )


def _times(order: Transient, factor: float) -> dict[str, float | None]:
    return {"iid": _finite(order.iid * factor), "non_iid": _finite(order.non_iid * factor)}


def _finite(value: float) -> float | None:
    return value if math.isfinite(value) else None
