"""Compares the built-in topologies for one number of workers, for `decentral topology -n N`."""

from collections.abc import Callable
from typing import Any

from decentral.errors import UserError
from decentral.topology.core import Topology
from decentral.topology.describe import SCALAR_BITS, degrees_of, seconds_per_scalar
from decentral.topology.generators import GENERATORS
from decentral.topology.theory import beta, step_cost_s


def overview(
    build: Callable[[str], Topology],
    period: int | None,
    parameters: int,
    latency_ms: float,
    bandwidth_gbps: float,
) -> dict[str, Any]:
    """Compute the mixing and the cost of each generator with its default options, for JSON.

    `build` returns the topology with a given name. The other arguments are those of `describe`.

    Returns:
        The arguments, the number of workers `n`, and:

        - `topologies`: for each, its `name`, the number of `graphs` in its sequence, the maximum
          number of `neighbours`, the `spectral_gap` (None unless W is doubly stochastic), and the
          `step_bytes` and `step_s` of the busiest worker. The cheapest come first.
        - `all_reduce`: the `step_bytes` and `step_s` of an all-reduce in every step.
        - `unavailable`: the reason for each generator that has no graph for these workers.

    Raises:
        UserError: If no topology can be built.
    """
    topologies, errors = [], {}
    for name in GENERATORS:
        try:
            topologies.append(build(name))
        except UserError as error:
            errors[name] = error
    if not topologies:
        raise next(iter(errors.values()))
    n = topologies[0].n

    def cost(method: str, neighbours: int) -> dict[str, float]:
        theta = seconds_per_scalar(bandwidth_gbps)
        seconds = step_cost_s(parameters, neighbours, n, theta, latency_ms * 1e-3, period)
        size = step_cost_s(parameters, neighbours, n, SCALAR_BITS / 8, 0.0, period)
        return {"step_bytes": size[method], "step_s": seconds[method]}

    rows = []
    for topology in topologies:
        neighbours = int(degrees_of(topology).max())
        gap = 1 - min(beta(topology), 1.0) if topology.is_doubly_stochastic else None
        row = {"name": topology.name, "graphs": topology.period, "neighbours": neighbours}
        rows.append(row | {"spectral_gap": gap} | cost("gossip_pga", neighbours))
    rows.sort(key=lambda row: (row["neighbours"], -(row["spectral_gap"] or 0), row["graphs"]))
    return {
        "n": n,
        "period": period,
        "parameters": parameters,
        "latency_ms": latency_ms,
        "bandwidth_gbps": bandwidth_gbps,
        "topologies": rows,
        "all_reduce": cost("parallel_sgd", 0),
        "unavailable": {name: str(error) for name, error in errors.items()},
    }
