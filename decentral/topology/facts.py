"""Facts about a topology's links, for `decentral topology` and the simulated clock."""

import numpy as np

from decentral.core.topology import Topology
from decentral.utils.messages import warn_once

GAMMAS = (0.9, 0.99)  # the values of gamma at which effective neighbours are reported
PARAMETER_BYTES = 4  # float32


def degrees_of(topology: Topology) -> np.ndarray:
    """Return the number of messages that each worker receives in each step of the sequence."""
    return np.concatenate([np.diff(W.indptr) - 1 for W in topology.matrices])


def warn_of_unknown_columns(topology: Topology) -> None:
    """Warn if the topology's links have unused attributes that seem meant for the clock."""
    if columns := topology.graphs[0].graph.get("unknown_columns"):
        warn_once(
            f"the simulated clock does not know the columns {', '.join(columns)} of"
            f" {topology.name}; it takes latencies from latency_ms, and bandwidths from"
            " bandwidth_gbps"
        )
