"""Commands that help to choose a setup: topology, measure, doctor, profile, plan, methods."""

import io
import math
import sys
from contextlib import nullcontext, redirect_stdout
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from typer import Argument, Option

from decentral.cli.commands.plan import plan
from decentral.cli.commands.profile import profile
from decentral.cli.commands.shared import (
    AsJson,
    console,
    errors,
    expanded,
    find_user_code,
    print_result,
    print_to_stderr,
    to_stdout,
)
from decentral.errors import UserError
from decentral.records.progress import print_line
from decentral.utils.messages import muted
from decentral.utils.quoting import shell_words

if TYPE_CHECKING:
    from decentral.config.schema import RayConfig

app = typer.Typer()

Seconds = Annotated[float, Option(min=1, help="Approximate time for measuring all links.")]


@app.command(epilog="Example: decentral topology random_regular degree=3 -n 16 --period 8")
def topology(
    words: Annotated[
        list[str] | None,
        Argument(
            metavar="[NAME|FILE [OPTION=VALUE ...]]",
            help="A built-in topology with its options, or a graph file. By default, list all"
            " built-in topologies.",
        ),
    ] = None,
    workers: Annotated[
        int | None,
        Option("--workers", "-n", help="Number of workers. Not needed with a graph file."),
    ] = None,
    period: Annotated[
        int | None, Option(min=1, help="Steps between global averages; by default there are none.")
    ] = None,
    parameters: Annotated[
        float, Option(min=1, help="Number of parameters, such as 25.5e6; by default ResNet-50's.")
    ] = 25_557_032,
    latency_ms: Annotated[
        float, Option(min=0, help="Latency of links for which no graph file gives a value.")
    ] = 0.1,
    bandwidth_gbps: Annotated[
        float, Option(min=1e-9, help="Bandwidth of links for which no graph file gives a value.")
    ] = 10.0,
    weights: Annotated[str | None, Option(help="Rule for the mixing weights.")] = None,
    as_json: AsJson = False,
    plot: Annotated[
        Path | None,
        Option(callback=expanded, help="Draw the topology into this PNG, SVG or PDF file."),
    ] = None,
) -> None:
    """Compare topologies, or show one's speed of consensus and its cost for each method."""
    from decentral import topology as topologies
    from decentral.cli.tools.topology import facts_table, methods_table, overview, overview_table
    from decentral.config.reading import parse_overrides

    for option, value in ("--parameters", parameters), ("--latency-ms", latency_ms):
        if not math.isfinite(value):
            raise UserError(f"must be a finite number; got {value}", option)
    link = {"latency_ms": latency_ms, "bandwidth_gbps": bandwidth_gbps}
    if not words:
        if workers is None:
            raise UserError("is required to list the topologies; write -n 16, or name one", "-n")
        if plot is not None:
            raise UserError(f"draws one topology; name it, as in ring -n {workers}", "--plot")
        listed = overview(workers, weights, period, round(parameters), **link)
        print_result(as_json, listed, overview_table(listed))
        return
    find_user_code()
    source, *options = words
    given = parse_overrides(options)
    for key, flag in {"n": "-n ", "weights": "--weights ", "name": "", "file": ""}.items():
        if key in given:
            raise UserError(f"is not an option of a topology; write {flag}{given[key]}", key)
    graph = topologies.build(workers, weights=weights, **topologies.name_or_file(source), **given)
    from decentral.topology.description import describe

    facts = describe(graph, period, round(parameters), **link)
    print_result(as_json, facts, facts_table(facts), methods_table(facts))
    if plot is not None:
        topologies.plot(graph, plot)
        print_line(errors if as_json else console, f"drawn to {plot}")


@app.command(epilog="Example: decentral measure quickstart workers=3 --out cluster.gml")
def measure(
    words: Annotated[
        list[str],
        Argument(metavar="CONFIG [KEY=VALUE ...]", help="A YAML file, followed by overrides."),
    ],
    out: Annotated[Path, Option(callback=expanded, help="Graph file to write (.gml).")],
    seconds: Seconds = 60,
    used: Annotated[
        bool, Option("--used", help="Write only the links that the config's topology uses.")
    ] = False,
) -> None:
    """Measure workers and links of a cluster, and write a graph file for the simulated clock."""
    from decentral.config.reading import load, parse_overrides

    config = load(words[0], parse_overrides(words[1:]))
    find_user_code()
    from decentral.cli.tools import measure as tool  # its workers inherit the import path

    with to_stdout():
        cluster = tool.measure_command(config, out, seconds, used)
    console.print(tool.cluster_table(cluster))
    print_line(console, f"written to {out}; to use it in a run, add")
    print_line(console, shell_words(*tool.overrides(cluster, out)))


@app.command(epilog="Example: decentral doctor quickstart")
def doctor(
    words: Annotated[
        list[str] | None,
        Argument(
            metavar="[CONFIG [KEY=VALUE ...]]",
            help="Check the cluster at this config's ray.address; by default a new cluster on this"
            " machine.",
        ),
    ] = None,
    address: Annotated[str | None, Option(help="Address of the cluster, or auto.")] = None,
    seconds: Seconds = 20,
    timeout: Annotated[
        float, Option(min=1, help="Seconds to wait for a node, or for a check of --gpus.")
    ] = 60,
    gpus: Annotated[
        bool,
        Option(
            "--gpus",
            help="Instead, simulate and train on the GPUs, kill a worker, and time a step.",
        ),
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Check a cluster's versions, network, GPUs and clocks, and explain how to fix problems.

    The exit code is 0 if there are no problems, and 1 otherwise.
    """
    from decentral.cli.tools.doctor import findings, probes, show
    from decentral.config.reading import load, parse_overrides
    from decentral.config.schema import RayConfig

    cluster = load(words[0], parse_overrides(words[1:])).ray if words else RayConfig()
    if address is not None:
        cluster = cluster.model_copy(update={"address": address})
    if gpus:
        raise typer.Exit(0 if _check_gpus(cluster, timeout, as_json, bool(words)) else 1)
    with redirect_stdout(sys.stderr):  # Ray prints there when a node dies, which spoils --json
        observations = probes.diagnose(cluster, seconds, timeout)
    diagnosis = findings.findings(observations)
    print_result(
        as_json,
        show.as_json(observations, diagnosis),
        *show.tables(observations),
        show.text(diagnosis),
    )
    if any(finding.wrong for finding in diagnosis):
        raise typer.Exit(1)


def _check_gpus(cluster: RayConfig, timeout_s: float, as_json: bool, has_config: bool) -> bool:
    """Run the checks of `doctor --gpus`, print the report, and return whether none has failed."""
    from decentral.cli.tools.doctor.gpus import GpuChecks
    from decentral.engines.cluster.processes.ray_cluster import connect

    rows = []
    # Name the cluster only if a file has chosen it. Ray prints addresses when a worker is killed.
    with (
        redirect_stdout(io.StringIO()),
        nullcontext() if has_config else muted(),
        connect(cluster, 1, logs=False),
    ):
        checks = GpuChecks(cluster)
        for name in checks.checks:
            print_to_stderr(f"checking: {name}")
            rows.append(checks.run(name, timeout_s))
    about, is_well = checks.describe(), all(row.status != "failed" for row in rows)
    if as_json:
        print_result(True, about | {"well": is_well, "checks": [row._asdict() for row in rows]})
        return is_well
    print("", *(f"- {name}: {value}" for name, value in about.items()), "", sep="\n")
    for cells in rows[0]._fields, ["---"] * 4, *rows:
        print("|", " | ".join(map(str, cells)), "|")
    return is_well


app.command(
    epilog="Example: decentral profile --steps 5000 train.py --lr 3e-4",
    context_settings={"allow_interspersed_args": False},  # later options are the script's
)(profile)

app.command(
    epilog="Example: decentral plan --workers 16 --bandwidth-gbps 1 --latency-ms 0.5"
    " --parameters 25.5e6 --compute-ms 146"
)(plan)


@app.command(epilog="Example: decentral methods gossip_pga d2")
def methods(
    names: Annotated[
        list[str] | None, Argument(metavar="[NAME ...]", help="Methods; by default all.")
    ] = None,
    as_markdown: Annotated[bool, Option("--markdown", help="Print a Markdown page.")] = False,
) -> None:
    """List the methods with their equations, sources, communication and required topologies."""
    from rich.markdown import Markdown

    from decentral.algorithms import PRESETS, describe
    from decentral.algorithms.other_names import refuse_other_name
    from decentral.cli.tools.methods import markdown, page
    from decentral.config.options import choose

    for name in names or []:
        refuse_other_name(name, "NAME")
        choose(PRESETS, name, "NAME", "method")
    rows = [row for row in describe() if not names or row["name"] in names]
    if as_markdown:
        print(page(rows))
    else:
        console.print(Markdown(markdown(rows)))
