"""Commands for finished runs: connectivity, report, figure."""

from pathlib import Path
from typing import Annotated

import typer
from typer import Argument, Option

from decentral.cli.commands.shared import (
    AsJson,
    console,
    find_user_code,
    print_result,
    print_to_stderr,
)
from decentral.config.paths import expand_home
from decentral.records.progress import print_line

app = typer.Typer()

Runs = Annotated[
    list[str],
    Argument(
        metavar="DIR ...",
        help="Run directories, folders that contain runs, or the bucket URL of a run with sites.",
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
    points: Annotated[
        int, Option(help="Number of models to evaluate on the line, including both ends.")
    ] = 11,
    match: Annotated[
        bool,
        Option(
            "--match",
            help="First permute the hidden units of one model to match those of the other.",
        ),
    ] = False,
    data: Annotated[
        str | None,
        Option(help="Data to evaluate on: test or train; by default test if the task has any."),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Compute the loss along the straight line between two trained models."""
    from decentral.cli.tools import connectivity as tool

    find_user_code()
    paths = [*map(expand_home, directories)]
    line = tool.connectivity(paths, workers=workers, points=points, match=match, data=data)
    print_result(as_json, line.json(), tool.interpolation_table(line))


@app.command(epilog="Example: decentral report runs --baseline parallel_sgd")
def report(
    directories: Runs,
    only: Annotated[
        list[str],
        Option(
            help="Include only runs whose name or folder matches this pattern, such as ours*. May"
            " be repeated."
        ),
    ] = [],
    where: Annotated[
        list[str],
        Option(
            help="Include only runs with this KEY=VALUE in their config, such as"
            " algorithm.name=gossip*. May be repeated; if a key is given several times, any of its"
            " values may match."
        ),
    ] = [],
    baseline: Annotated[
        str | None,
        Option(
            help="Group to compare the others with: its method, a unique part of its label, or"
            " the directory of one of its runs. The default is the sweep's baseline, else the first"
            " group with Parallel SGD, else the first group."
        ),
    ] = None,
    x: Annotated[
        str,
        Option(
            help="The x-axis shown first: step, epoch, bytes, rounds, time (simulated), or wall."
        ),
    ] = "step",
    targets: Annotated[
        list[str],
        Option(
            "--target",
            help="COLUMN=NUMBER, such as eval_accuracy=0.95: also report steps, bytes and"
            " simulated time needed to reach this value. May be repeated.",
        ),
    ] = [],
    columns: Annotated[
        list[str],
        Option(
            "--column",
            help="Columns of table.tex, such as eval_accuracy and bytes; by default the main"
            " result and its costs. May be repeated.",
        ),
    ] = [],
    figures: Annotated[
        bool, Option(help="Also write PNG and SVG files, which takes most of the time.")
    ] = True,
    out: Annotated[Path | None, Option(help="Folder to write to; default: DIR/report.")] = None,
) -> None:
    """Compare runs on one page, with figures and with tables for papers."""
    from decentral.analysis.reports import write
    from decentral.records.run_directory import is_bucket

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
            help="Horizontal axis: step, epoch, bytes, rounds, time (simulated), wall,"
            " or any column of"
            " the records. With a config key such as workers, y is the final value of each run."
            " With worker, y is the final value of each worker, such as eval_accuracy."
        ),
    ] = "step",
    y: Annotated[
        str | None,
        Option(
            help="Vertical axis: any column of the records, or bytes, time, wall; by default"
            " eval_accuracy, or else eval_loss, or else loss."
        ),
    ] = None,
    group: Annotated[
        list[str],
        Option(
            help="method, or a config KEY: runs with the same value form one curve. By default,"
            " runs that differ only in their seeds form one curve. May be repeated."
        ),
    ] = [],
    panels: Annotated[
        str | None,
        Option(
            help="A config KEY: draw one panel per value. Runs without the key appear in all"
            " panels. By default, each condition gets a panel, unless --x or --group is a"
            " condition."
        ),
    ] = None,
    only: Annotated[
        list[str],
        Option(
            help="Include only runs with this name, such as ours*. May be repeated, which sets the"
            " order of the curves."
        ),
    ] = [],
    where: Annotated[
        list[str],
        Option(
            help="Include only runs with this KEY=VALUE in their config, such as"
            " topology.name=ring. May be repeated, which sets the order of panels or curves."
        ),
    ] = [],
    target: Annotated[
        str | None,
        Option(
            help="COLUMN=NUMBER, such as eval_accuracy=0.95: plot the steps, bytes or time needed"
            " to reach this value. Requires a config key as --x."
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
            help="Band around the mean: range or sd (standard deviation) over seeds, or none. If y"
            " is eval_accuracy_workers, workers shows the range from the worst to the best worker."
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
        tuple[float, float] | None, Option(help="Lower and upper limit of the vertical axis.")
    ] = None,
    size: Annotated[
        str | None,
        Option(
            help="column or page (the widths in a paper), or a size in inches such as 5.5x2; by"
            " default column, or page if there are panels or a long legend."
        ),
    ] = None,
    style: Annotated[
        str | None,
        Option(help="Name or file of a matplotlib style, applied on top of decentral's style."),
    ] = None,
) -> None:
    """Draw a figure for a paper from finished runs, or make a table."""
    from decentral.analysis.reports.figure import write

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
