"""Commands for finished runs: connectivity, report, figure."""

from pathlib import Path
from typing import Annotated

import typer
from typer import Argument, Option

from decentral.commands.shared import AsJson, console, find_user_code, print_result, print_to_stderr
from decentral.records.progress import print_line

app = typer.Typer()

Runs = Annotated[
    list[str],
    Argument(
        metavar="DIR ...", help="Run directories, folders with some, or the URL of sites' bucket."
    ),
]


@app.command(epilog="Example: decentral connectivity runs/local --workers 0 7 --match")
def connectivity(
    directories: Annotated[
        list[Path],
        Argument(
            metavar="DIR [DIR]",
            help="One run with a checkpoint, to compare two of its workers; or two finished runs,"
            " to compare their averaged models.",
        ),
    ],
    workers: Annotated[
        tuple[int, int] | None,
        Option(
            help="Two workers of one run, from its newest checkpoint; by default the first and"
            " the last."
        ),
    ] = None,
    points: Annotated[int, Option(help="Number of models on the line, with both ends.")] = 11,
    match: Annotated[
        bool,
        Option(
            "--match",
            help="First reorder the hidden units of one model, so that they fit those of the"
            " other.",
        ),
    ] = False,
    data: Annotated[
        str | None, Option(help="test or train; by default test if the task has test data.")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Compute the loss along the straight line between two trained models."""
    from decentral.tools import connectivity as tool

    find_user_code()
    line = tool.connectivity(directories, workers=workers, points=points, match=match, data=data)
    print_result(as_json, line.json(), tool.interpolation_table(line))


@app.command(epilog="Example: decentral report runs --baseline parallel_sgd")
def report(
    directories: Runs,
    only: Annotated[
        list[str],
        Option(
            help="Leave out all runs but those with this name or folder, such as ours*. May be"
            " repeated."
        ),
    ] = [],
    where: Annotated[
        list[str],
        Option(
            help="Leave out all runs but those with this KEY=VALUE in their config, such as"
            " algorithm.name=gossip*; of several values of a key, one must fit. May be"
            " repeated."
        ),
    ] = [],
    baseline: Annotated[
        str | None,
        Option(
            help="Group to compare the others with: its label, a unique part of the label, or"
            " the directory of one of its runs; by default the sweep's, or the first with Parallel"
            " SGD, or the first."
        ),
    ] = None,
    x: Annotated[
        str,
        Option(help="The first horizontal axis: step, bytes, rounds, time (simulated), or wall."),
    ] = "step",
    targets: Annotated[
        list[str],
        Option(
            "--target",
            help="COLUMN=NUMBER, such as eval_accuracy=0.95: also report steps, bytes and"
            " simulated time to this value. May be repeated.",
        ),
    ] = [],
    columns: Annotated[
        list[str],
        Option(
            "--column",
            help="Results in table.tex, such as eval_accuracy and bytes; by default the main"
            " result and its costs. May be repeated.",
        ),
    ] = [],
    figures: Annotated[
        bool, Option(help="Also write PNG and SVG files, which takes most of the time.")
    ] = True,
    out: Annotated[Path | None, Option(help="Folder to write to; default: DIR/report.")] = None,
) -> None:
    """Compare runs on one page, with figures and with tables for papers."""
    from decentral.tools.report import write
    from decentral.tools.watch import is_bucket

    is_folder = len(directories) == 1 and not is_bucket(directories[0])
    out = out or Path(directories[0] if is_folder else "") / "report"
    page = write(
        directories,
        out,
        say=print_to_stderr,
        only=only,
        where=where,
        baseline=baseline,
        x=x,
        targets=targets,
        columns=columns,
        figures=figures,
    )
    print_line(console, f"written to {page}")


@app.command(
    epilog="Example: decentral figure runs/small --x bytes --panels topology --out accuracy.pdf"
)
def figure(
    directories: Runs,
    out: Annotated[
        Path, Option(help="File to write: .pdf, .png, .svg or .eps; .tex or .md for a table.")
    ],
    x: Annotated[
        str,
        Option(
            help="Horizontal axis: step, bytes, rounds, time (simulated), wall, or any column of"
            " the records; or a key of the configs, such as workers: then y is the last value of"
            " each run; or worker: then y is the last value of each worker, such as"
            " eval_accuracy."
        ),
    ] = "step",
    y: Annotated[
        str | None,
        Option(
            help="Vertical axis: any column of the records, or bytes, time, wall; by default"
            " eval_accuracy, and loss for the buckets of sites."
        ),
    ] = None,
    group: Annotated[
        list[str],
        Option(
            help="method, or a KEY of the configs: runs with the same value are a curve. By"
            " default runs are a curve if they differ only in their seeds. May be repeated."
        ),
    ] = [],
    panels: Annotated[
        str | None,
        Option(
            help="A KEY of the configs: each value has a panel. Runs without the key are in all"
            " panels."
        ),
    ] = None,
    only: Annotated[
        list[str],
        Option(help="Names of runs, such as ours*, in the order of their curves. May be repeated."),
    ] = [],
    where: Annotated[
        list[str],
        Option(
            help="KEY=VALUE of configs, such as topology.name=ring, in the order of panels or"
            " curves. May be repeated."
        ),
    ] = [],
    target: Annotated[
        str | None,
        Option(
            help="COLUMN=NUMBER, such as eval_accuracy=0.95, with a key as x: then y is the"
            " steps, bytes or time until this value."
        ),
    ] = None,
    labels: Annotated[
        list[str],
        Option(
            "--label",
            help="TEXT=NEW replaces a text in the figure, such as ours=Our method. May be"
            " repeated.",
        ),
    ] = [],
    spread: Annotated[
        str,
        Option(
            help="Around the mean over seeds: their range, their standard deviation sd, or none;"
            " or from the worst to the best of the workers, if y is eval_accuracy_workers."
        ),
    ] = "range",
    log_x: Annotated[
        bool | None,
        Option(
            "--log-x/--linear-x",
            help="Whether the horizontal axis is logarithmic; by default it depends on the values.",
        ),
    ] = None,
    log_y: Annotated[
        bool | None,
        Option(
            "--log-y/--linear-y",
            help="Whether the vertical axis is logarithmic; by default it depends on the values.",
        ),
    ] = None,
    y_limits: Annotated[
        tuple[float, float] | None, Option(help="The ends of the vertical axis.")
    ] = None,
    size: Annotated[
        str | None,
        Option(
            help="Width of a column or a page of a paper, or inches such as 5.5x2; by default a"
            " column, or a page for panels."
        ),
    ] = None,
    style: Annotated[
        str | None, Option(help="Name or file of a matplotlib style; it changes decentral's own.")
    ] = None,
) -> None:
    """Draw a figure for a paper from finished runs, or make a table."""
    from decentral.tools.figure import write

    write(
        directories,
        out,
        say=print_to_stderr,
        x=x,
        y=y,
        group=group,
        panels=panels,
        only=only,
        where=where,
        target=target,
        labels=labels,
        spread=spread,
        log_x=log_x,
        log_y=log_y,
        y_limits=y_limits,
        size=size,
        style=style,
    )
    print_line(console, f"drawn to {out}")
