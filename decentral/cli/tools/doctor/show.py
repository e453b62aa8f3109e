"""The output of `decentral doctor`."""

from collections import Counter
from dataclasses import asdict
from typing import Any

from rich import box
from rich.table import Table
from rich.text import Text

from decentral.cli.tools.doctor.findings import Finding, gbps
from decentral.cli.tools.doctor.probes import Pair, ProbeResults

MAX_LINKS = 12


def as_json(observed: ProbeResults, findings: list[Finding]) -> dict[str, Any]:
    """Return the findings, nodes and links in JSON types."""
    clocks = {address: asdict(clock) for address, clock in observed.clocks.items()}
    return {
        "well": not any(finding.wrong for finding in findings),
        "findings": [asdict(finding) for finding in findings],
        "nodes": {a: asdict(node) | {"clock": clocks.get(a)} for a, node in observed.nodes.items()},
        "links": [_link_as_json(observed, pair) for pair in observed.links],
    }


def _link_as_json(observed: ProbeResults, pair: Pair) -> dict[str, Any]:
    """Return the measurements of the link between two nodes as a JSON-serializable dict."""
    latency_s, bandwidth = observed.links[pair]
    link = {"nodes": pair, "latency_ms": latency_s * 1e3, "bandwidth_gbps": bandwidth * 8 / 1e9}
    if pair in observed.far:
        link["round_trip_ms"] = observed.distances[pair] * 1e3
        link["connection_gbps"] = observed.far[pair] * 8 / 1e9
    return link


def tables(observed: ProbeResults) -> list[Table]:
    """Build a table of the nodes, and a table of the slowest links if any were measured."""
    columns = ("node", "host", "interface", "python", "torch", "ray", "GPUs", "clock\nahead, s")
    nodes = Table(*columns, title="nodes", box=box.SIMPLE_HEAD, pad_edge=False)
    for address, node in observed.nodes.items():
        versions = (node.versions.get(name) or "-" for name in ("python", "torch", "ray"))
        gpus = ", ".join(f"{count} {name}" for name, count in Counter(node.gpus).items()) or "-"
        clock = f"{observed.clocks[address].ahead_s:+.2f}" if address in observed.clocks else "-"
        nodes.add_row(address, node.host, node.interface or "-", *versions, gpus, clock)
    if not observed.links:
        return [nodes]
    title = f"{len(observed.links)} links, both directions at the same time"
    links = Table("between", "latency, ms", "Gbit/s", title=title, box=box.SIMPLE_HEAD)
    if observed.far:
        links.add_column("round trip, ms")
        links.add_column("one connection\ncarries, Gbit/s")
    if len(observed.links) > MAX_LINKS:
        links.caption = f"the {MAX_LINKS} slowest; --json shows all"
    slowest = sorted(observed.links.items(), key=lambda link: link[1][1])[:MAX_LINKS]
    for pair, (latency_s, bandwidth) in slowest:
        far = (
            [f"{observed.distances[pair] * 1e3:.3g}", gbps(observed.far[pair])]
            if pair in observed.far
            else []
        )
        links.add_row(", ".join(pair), f"{latency_s * 1e3:.3g}", gbps(bandwidth), *far)
    return [nodes, links]


def text(findings: list[Finding]) -> Text:
    """Format each finding with its remedy, followed by a summary line."""
    lines = Text()
    for finding in findings:
        kind = ("problem", "red") if finding.wrong else ("note", "dim")
        lines.append_text(Text.assemble(kind, " ", (finding.where, "bold"), f" {finding.what}\n"))
        lines.append(f"    {finding.remedy}\n")
    if problems := sum(finding.wrong for finding in findings):
        return lines.append(f"problems: {problems}", "red")
    return lines.append("all is well: workers can run on all of these nodes", "green")
