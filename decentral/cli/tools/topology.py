"""The list of all topologies, and the tables that `decentral topology` prints."""

from typing import Any

import numpy as np
from rich.table import Table

from decentral.core.events import all_reduce_bytes
from decentral.errors import UserError
from decentral.topology import GENERATORS, Topology, beta, build, effective_neighbours
from decentral.topology.facts import GAMMAS, PARAMETER_BYTES, degrees_of
from decentral.topology.timing.step_times import COMPUTE_S, communication_s
from decentral.utils.units import written

ABOUT_TIME = (
    f"The time is what sending adds on the simulated clock, after {COMPUTE_S * 1e3:g} ms of"
    " computing; `decentral plan` takes your own step time."
)
TCP_NOTE = "* Limited by TCP's window at this latency, and not by the link's bandwidth.\n"
LABELS = {
    "n": "workers",
    "directed": "directed",
    "graphs": "graphs used in turn",
    "edges": "links",
    "degree": "neighbours per worker",
    "weights": "mixing weights",
    "doubly_stochastic": "doubly stochastic weights",
    "beta": "disagreement left after a step (beta)",
    "beta_random": "beta for graphs in random order",
    "period": "steps between global averages (H)",
    "spectral_gap": "spectral gap (1 - beta)",
    "effective_neighbours": "effective neighbours",
    "c_beta": "steps that a difference lasts (C_beta)",
    "d_beta": "upper bound of C_beta (D_beta)",
}


def overview(
    n: int, weights: str | None, period: int | None, parameters: int, **link: float
) -> dict[str, Any]:
    """Compute the mixing and the cost of each built-in topology with default options, for JSON.

    `link` has `latency_ms` and `bandwidth_gbps`. Raises UserError if no topology can be built.
    """
    size = PARAMETER_BYTES * parameters
    rows, errors = [], {}
    all_reduce = {}
    for name in GENERATORS:
        try:
            topology = build(n, name, weights=weights)
        except UserError as error:
            errors[name] = error
            continue
        seconds, tcp_limited = communication_s(topology, period, size, **link)
        gossip, all_reduce = (
            {
                "step_bytes": _step_bytes(topology, every, size),
                "step_s": seconds[method],
                "tcp_limited": method in tcp_limited,
            }
            for method, every in (("gossip_pga", period), ("parallel_sgd", 1))
        )
        doubly = topology.is_doubly_stochastic
        row = {
            "name": name,
            "graphs": topology.period,
            "neighbours": int(degrees_of(topology).max()),
            "spectral_gap": 1 - min(beta(topology), 1.0) if doubly else None,
            "effective_neighbours": effective_neighbours(topology, GAMMAS[0]) if doubly else None,
        }
        rows.append(row | gossip)
    if not rows:
        raise next(iter(errors.values()))
    rows.sort(key=lambda row: (row["neighbours"], -(row["spectral_gap"] or 0), row["graphs"]))
    given = {"n": n, "period": period, "parameters": parameters, **link}
    unavailable = {name: str(error) for name, error in errors.items()}
    return given | {"topologies": rows, "all_reduce": all_reduce, "unavailable": unavailable}


def _step_bytes(topology: Topology, period: int | None, size: int) -> float:
    """Return the mean bytes that the busiest worker sends in a step."""
    n, graphs = topology.n, topology.period
    sent = np.array([np.bincount(W.indices) - 1.0 for W in topology.matrices]) * size  # [graphs, n]
    mean = sent.mean(axis=0)
    if period is not None:  # a global average replaces the last gossip step of each period
        replaced = sent[[(k * period - 1) % graphs for k in range(graphs)]].mean(axis=0)
        mean += (all_reduce_bytes(size, n) / n - replaced) / period
    return float(mean.max())


def facts_table(facts: dict[str, Any]) -> Table:
    """Build the table of a topology's graph, weights and speed of consensus."""
    table = Table(title=facts["name"], show_header=False)
    for name, label in LABELS.items():
        if name not in facts:
            continue
        value = facts[name]
        if name == "period" and value is None:
            shown = "no global averages"
        elif value is None and not facts["doubly_stochastic"]:
            shown = "needs doubly stochastic weights"
        else:
            shown = _text(value)
        if name == "beta" and facts["graphs"] > 1:
            shown += " (mean over the cycle)"
        table.add_row(label, shown)
    return table


def overview_table(listed: dict[str, Any]) -> Table:
    caption = (
        "Neighbours and bytes are those of the busiest worker, for"
        f" {listed['parameters']:,} parameters (--parameters) on links of"
        f" {listed['latency_ms']:g} ms and {listed['bandwidth_gbps']:g} Gbit/s"
    )
    if listed["period"] is not None:
        caption += f", with a global average every {listed['period']} steps"
    caption += (
        f". {ABOUT_TIME} Effective neighbours are the workers whose gradient noise a worker"
        " averages out over about ten steps. The spectral gap is the share of the workers'"
        " disagreement that a gossip step removes in the worst case. If graphs take turns, it is a"
        " mean over their cycle, and 1 means an exact average after each cycle."
    )
    if listed["unavailable"]:
        caption += f" Not available with default options: {', '.join(listed['unavailable'])}."
    if any(row["tcp_limited"] for row in (*listed["topologies"], listed["all_reduce"])):
        caption = TCP_NOTE + caption
    title = f"topologies for {listed['n']} workers"
    table = Table("topology", title=title, caption=caption, caption_justify="left")
    mixing = "neighbours\n(effective)", "graphs\nin turn", "spectral\ngap"
    for column in (*mixing, "sent\nper step", "time\nper step"):
        table.add_column(column, justify="right")
    for row in listed["topologies"]:
        graphs = str(row["graphs"]) if row["graphs"] > 1 else ""
        neighbours, gap = str(row["neighbours"]), "-"
        if row["spectral_gap"] is not None:
            neighbours += f" ({row['effective_neighbours']:.1f})".rjust(7)
            gap = f"{row['spectral_gap']:.2g}"
        table.add_row(row["name"], neighbours, graphs, gap, *_cost_cells(row))
    table.add_section()
    everyone = f"({listed['n']:.1f})"
    table.add_row("all-reduce, as DDP", everyone, "", "1", *_cost_cells(listed["all_reduce"]))
    return table


def _cost_cells(row: dict[str, Any]) -> list[str]:
    mark = "*" if row["tcp_limited"] else ""
    return [written(row["step_bytes"], "bytes", 3), mark + written(row["step_s"], "seconds", 3)]


def methods_table(facts: dict[str, Any]) -> Table:
    """Tabulate each method's communication time and worst-case bounds, from `describe`."""
    note = TCP_NOTE if facts["tcp_limited"] else ""
    table = Table(
        title="communication of a step, and relative worst-case bounds",
        caption=f"{note}For a model of {facts['parameters']:,} numbers (--parameters), on links of"
        f" at worst {facts['latency_ms']:g} ms and {facts['bandwidth_gbps']:g} Gbit/s. {ABOUT_TIME}"
        f" Theory bounds the steps and the communication time until {facts['n']} workers learn"
        f" {facts['n']} times as fast as one, for similar and for different data. Each column shows"
        " multiples of its smallest bound. Bounds are no predictions, and real differences are"
        " usually far smaller. To measure them, use `decentral compare`.",
        caption_justify="left",
    )
    table.add_column("method")
    table.add_column("seconds\nper step", justify="right")
    columns = []
    for metric, quantity in (("transient_steps", "steps"), ("transient_s", "time")):
        for key, data in (("iid", "similar"), ("non_iid", "different")):
            table.add_column(f"bound on\n{quantity},\n{data}\ndata", justify="right")
            bounds = {method: both[key] for method, both in (facts[metric] or {}).items()}
            columns.append(_relative_bounds(bounds))
    for method, cost in facts["step_cost_s"].items():
        mark = "*" if method in facts["tcp_limited"] else ""
        table.add_row(method, f"{mark}{cost:.3g}", *(column.get(method, "-") for column in columns))
    return table


def _relative_bounds(bounds: dict[str, float | None]) -> dict[str, str]:
    """Format the methods' `bounds` as multiples of the smallest positive one. None is infinite."""
    smallest = min(filter(None, bounds.values()), default=1.0)
    cells = {}
    for method, bound in bounds.items():
        if bound is None:
            cells[method] = "unbounded"
        else:
            multiple = float(f"{bound / smallest:.2g}")
            cells[method] = f"{multiple:,.10g} x"
    return cells


def _text(value: Any) -> str:
    if isinstance(value, dict):
        return ", ".join(f"{_text(item)} ({key.replace('_', ' ')})" for key, item in value.items())
    if value is None:
        return "infinite"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return f"{value:.6g}" if isinstance(value, float) else str(value)
