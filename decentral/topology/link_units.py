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
# The name of a link's latency or bandwidth itself, with or without a unit.
QUANTITY = re.compile(
    r"latency(_?(in_)?([mnuµ]|milli|micro|nano)?(s|secs?|seconds?))?"
    r"|bandwidth(_?(in_)?[kmgt]?i?(b|bits?|bytes?)(ps|_s|_per_s(ec(ond)?)?)?)?"
)


def column_name(field: str) -> str:
    """Convert a name such as `Latency (ms)` to `latency_ms`."""
    field = field.replace("Bps", "B/s")  # bytes must not become bits
    return re.sub(r"\W+", "_", field.lower()).strip("_")


def is_amount(value: object) -> bool:
    """Return whether `value` is a number or a text such as `20 ms`, rather than a label."""
    if isinstance(value, str):
        return re.match(r"\s*\.?\d", value) is not None
    return isinstance(value, Real) and not isinstance(value, bool)


def convert_units(graph: nx.Graph) -> None:
    """Give each link the LINK_COLUMNS that it has in other UNITS, in place.

    Two graph attributes list the amounts on links that still lack the related one of LINK_COLUMNS.
    `unknown_columns` has the latencies and bandwidths without a known unit. `similar_columns` has
    names such as `latency_std` or `bandwidth_max`, which may mean something else.
    """
    links = [data for *_, data in graph.edges(data=True)]
    given = {name for data in links for name in data if isinstance(name, str)}
    names = {name: column_name(name) for name in sorted(given - {*LINK_COLUMNS})}
    for name, column in names.items():
        if column in UNITS:
            attribute, factor = UNITS[column]
            for data in links:
                if isinstance(data.get(name), Real):
                    data.setdefault(attribute, data[name] * factor)
    for name, column in names.items():
        for attribute in LINK_COLUMNS:
            if not column.startswith(attribute.partition("_")[0]):
                continue
            if any(is_amount(data.get(name)) and attribute not in data for data in links):
                kind = "unknown_columns" if QUANTITY.fullmatch(column) else "similar_columns"
                graph.graph[kind] = [*dict.fromkeys([*graph.graph.get(kind, ()), name])]
