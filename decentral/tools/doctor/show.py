"""What `decentral doctor` prints."""

from collections import Counter
from dataclasses import asdict
from typing import Any

from rich import box
from rich.table import Table
from rich.text import Text

from decentral.tools.doctor.findings import Finding, gbps
from decentral.tools.doctor.probes import Pair, Seen

MAX_LINKS = 12


def as_json(seen: Seen, found: list[Finding]) -> dict[str, Any]:
    """Everything that was found, in plain types."""
    clocks = {address: asdict(clock) for address, clock in seen.clocks.items()}
    return {
        "well": not any(finding.wrong for finding in found),
        "findings": [asdict(finding) for finding in found],
        "nodes": {a: asdict(node) | {"clock": clocks.get(a)} for a, node in seen.nodes.items()},
        "links": [_link_as_json(seen, pair) for pair in seen.links],
    }


def _link_as_json(seen: Seen, pair: Pair) -> dict[str, Any]:
    latency_s, bandwidth = seen.links[pair]
    link = {"nodes": pair, "latency_ms": latency_s * 1e3, "bandwidth_gbps": bandwidth * 8 / 1e9}
    if pair in seen.far:
        link["round_trip_ms"] = seen.distances[pair] * 1e3
        link["connection_gbps"] = seen.far[pair] * 8 / 1e9
    return link


def tables(seen: Seen) -> list[Table]:
    """The nodes, and the slowest links."""
    columns = ("node", "host", "interface", "python", "torch", "ray", "GPUs", "clock\nahead, s")
    nodes = Table(*columns, title="nodes", box=box.SIMPLE_HEAD, pad_edge=False)
    for address, node in seen.nodes.items():
        versions = (node.versions.get(name) or "-" for name in ("python", "torch", "ray"))
        gpus = ", ".join(f"{count} {name}" for name, count in Counter(node.gpus).items()) or "-"
        clock = f"{seen.clocks[address].ahead_s:+.2f}" if address in seen.clocks else "-"
        nodes.add_row(address, node.host, node.interface or "-", *versions, gpus, clock)
    if not seen.links:
        return [nodes]
    title = f"{len(seen.links)} links, both directions at the same time"
    links = Table("between", "latency, ms", "Gbit/s", title=title, box=box.SIMPLE_HEAD)
    if seen.far:
        links.add_column("round trip, ms")
        links.add_column("one connection\ncarries, Gbit/s")
    if len(seen.links) > MAX_LINKS:
        links.caption = f"the {MAX_LINKS} slowest; --json shows all"
    slowest = sorted(seen.links.items(), key=lambda link: link[1][1])[:MAX_LINKS]
    for pair, (latency_s, bandwidth) in slowest:
        far = (
            [f"{seen.distances[pair] * 1e3:.3g}", gbps(seen.far[pair])] if pair in seen.far else []
        )
        links.add_row(", ".join(pair), f"{latency_s * 1e3:.3g}", gbps(bandwidth), *far)
    return [nodes, links]


def text(found: list[Finding]) -> Text:
    """Each finding with its remedy, and whether all is well."""
    lines = Text()
    for finding in found:
        kind = ("problem", "red") if finding.wrong else ("note", "dim")
        lines.append_text(Text.assemble(kind, " ", (finding.where, "bold"), f" {finding.what}\n"))
        lines.append(f"    {finding.remedy}\n")
    if problems := sum(finding.wrong for finding in found):
        return lines.append(f"problems: {problems}", "red")
    return lines.append("all is well: workers can run on all of these nodes", "green")
