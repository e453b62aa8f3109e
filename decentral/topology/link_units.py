"""Converts the latencies and bandwidths of a user's graph to `latency_ms` and `bandwidth_gbps`."""

import re
from numbers import Real

import networkx as nx

LINK_COLUMNS = ("latency_ms", "bandwidth_gbps")
UNITS = {  # the attribute that the clock reads, and the factor that converts to its unit
    "latency_s": ("latency_ms", 1000),
    "latency_ms": ("latency_ms", 1),
    "latency_us": ("latency_ms", 1e-3),
    "bandwidth_gbps": ("bandwidth_gbps", 1),
    "bandwidth_mbps": ("bandwidth_gbps", 1e-3),
}


def column_name(field: str) -> str:
    """Convert a name such as `Latency (ms)` to `latency_ms`."""
    field = field.replace("Bps", "B/s")  # bytes must not become bits
    return re.sub(r"\W+", "_", field.lower()).strip("_")


def convert_units(graph: nx.Graph) -> None:
    """Give each link the LINK_COLUMNS that it has in other UNITS, in place.

    The graph attribute `unknown_columns` lists latencies and bandwidths without a known unit.
    """
    given = {name for *_, data in graph.edges(data=True) for name in data if isinstance(name, str)}
    names = {name: column_name(name) for name in sorted(given - {*LINK_COLUMNS})}
    for name, column in names.items():
        if column in UNITS:
            attribute, factor = UNITS[column]
            for *_, data in graph.edges(data=True):
                if isinstance(data.get(name), Real):
                    data.setdefault(attribute, data[name] * factor)
    unknown = [
        name
        for name, column in names.items()
        for attribute in LINK_COLUMNS
        if column.startswith(attribute.partition("_")[0])
        and any(name in data and attribute not in data for *_, data in graph.edges(data=True))
    ]
    if unknown:
        graph.graph["unknown_columns"] = unknown
