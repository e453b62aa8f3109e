"""The tables that `decentral topology` prints, from the facts of `topology.describe`."""

from typing import Any

from rich.table import Table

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
    "c_beta": "steps until workers agree (C_beta)",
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


def methods_table(facts: dict[str, Any]) -> Table:
    """Tabulate each method's communication time per step and its time until linear speed-up.

    `facts` is the result of `topology.describe`.
    """
    n = facts["n"]
    table = Table(
        title="communication of a step, and steps until speed-up",
        caption=f"For a model of {facts['parameters']:,} numbers (--parameters), if every link were"
        f" the slowest one: {facts['latency_ms']:g} ms and {facts['bandwidth_gbps']:g} Gbit/s."
        f" Speed-up: {n} workers learn {n} times as fast as one. This is the order of magnitude,"
        " for workers with similar and with different data.",
    )
    for column in (
        "method",
        "seconds\nper step",
        "steps,\nsimilar\ndata",
        "steps,\ndifferent\ndata",
        "seconds,\nsimilar\ndata",
        "seconds,\ndifferent\ndata",
    ):
        table.add_column(column, justify="left" if column == "method" else "right")
    for method, cost in facts["step_cost_s"].items():
        row = [method, f"{cost:.3g}"]
        for metric in ("transient_steps", "transient_s"):
            stage = (facts[metric] or {}).get(method)
            row += [_order(stage[data]) if stage else "-" for data in ("iid", "non_iid")]
        table.add_row(*row)
    return table


def _order(value: float | None) -> str:
    """Format a number of steps or seconds with two significant digits, and None as `never`."""
    return "never" if value is None else f"{value:.2g}"


def _text(value: Any) -> str:
    """Format a value of `topology.describe` for a table cell."""
    if isinstance(value, dict):
        return ", ".join(f"{_text(item)} ({key.replace('_', ' ')})" for key, item in value.items())
    if value is None:
        return "infinite"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return f"{value:.6g}" if isinstance(value, float) else str(value)
