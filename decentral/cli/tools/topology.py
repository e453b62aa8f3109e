"""The tables that `decentral topology` prints, from `topology.describe` and `topology.overview`."""

from typing import Any

from rich.table import Table

from decentral.utils.units import written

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
        table.add_row(label, shown)
    return table


def overview_table(listed: dict[str, Any]) -> Table:
    """Tabulate the topologies in `listed`, the result of `overview`."""
    caption = (
        "Neighbours, bytes and time are those of the busiest worker, for"
        f" {listed['parameters']:,} parameters (--parameters) on links of"
        f" {listed['latency_ms']:g} ms and {listed['bandwidth_gbps']:g} Gbit/s"
    )
    if listed["period"] is not None:
        caption += f", with a global average every {listed['period']} steps"
    caption += (
        ". The spectral gap is the share of the workers' disagreement that a gossip step removes"
        " in the worst case. If graphs take turns, it is a mean over their cycle, and 1 means an"
        " exact average after each cycle."
    )
    if listed["unavailable"]:
        caption += f" Not available with default options: {', '.join(listed['unavailable'])}."
    table = Table(
        title=f"topologies for {listed['n']} workers", caption=caption, caption_justify="left"
    )
    table.add_column("topology")
    for column in (
        "neighbours",
        "graphs\nin turn",
        "spectral\ngap",
        "sent\nper step",
        "time\nper step",
    ):
        table.add_column(column, justify="right")
    for row in listed["topologies"]:
        graphs = str(row["graphs"]) if row["graphs"] > 1 else ""
        gap = "-" if row["spectral_gap"] is None else f"{row['spectral_gap']:.2g}"
        table.add_row(row["name"], str(row["neighbours"]), graphs, gap, *_cost_cells(row))
    table.add_section()
    table.add_row("all-reduce, as DDP", "", "", "1", *_cost_cells(listed["all_reduce"]))
    return table


def _cost_cells(row: dict[str, Any]) -> list[str]:
    return [written(row["step_bytes"], "bytes", 3), written(row["step_s"], "seconds", 3)]


def methods_table(facts: dict[str, Any]) -> Table:
    """Tabulate each method's communication time per step, and compare their worst-case bounds.

    `facts` is the result of `topology.describe`.
    """
    table = Table(
        title="communication of a step, and relative worst-case bounds",
        caption=f"For a model of {facts['parameters']:,} numbers (--parameters), if every link were"
        f" the slowest one: {facts['latency_ms']:g} ms and {facts['bandwidth_gbps']:g} Gbit/s."
        f" Theory bounds the steps and the communication time until {facts['n']} workers learn"
        f" {facts['n']} times as fast as one, for similar and for different data. Each column shows"
        " multiples of its smallest bound. These are no predictions, and real differences are"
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
        table.add_row(method, f"{cost:.3g}", *(column.get(method, "-") for column in columns))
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
    """Format a value of `topology.describe` for a table cell."""
    if isinstance(value, dict):
        return ", ".join(f"{_text(item)} ({key.replace('_', ' ')})" for key, item in value.items())
    if value is None:
        return "infinite"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return f"{value:.6g}" if isinstance(value, float) else str(value)
