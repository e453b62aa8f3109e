"""The command compare, which runs a sweep, and watch, which follows runs and sweeps."""

from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.table import Table
from typer import Argument, Option

from decentral.cli.commands.shared import (
    Words,
    console,
    parse,
    print_result,
    print_to_stderr,
    to_stdout,
)
from decentral.config.paths import expand_home
from decentral.errors import UserError
from decentral.records.progress import Watcher, print_line, print_message
from decentral.records.signals import Interruptible, ignoring_closed_output
from decentral.utils.imports import without_garbage_collection
from decentral.utils.messages import muted, receiver, sent_to

if TYPE_CHECKING:
    from decentral.analysis.sweeps.comparison import Comparison

app = typer.Typer()


@app.command(epilog="Example: decentral compare compare/digits steps=100 compare.seeds=2")
@ignoring_closed_output()
def compare(
    words: Words = None,
    out: Annotated[Path | None, Option(help="New directory; default: runs/NAME-TIME.")] = None,
    resume: Annotated[
        Path | None, Option(help="Directory of a sweep to continue or extend. Its runs are kept.")
    ] = None,
    ray: Annotated[
        str | None,
        Option(
            metavar="ADDRESS",
            help="Run on the Ray cluster at this address. auto uses the cluster that this machine"
            " belongs to, and local starts a new cluster on this machine.",
        ),
    ] = None,
    figures: Annotated[bool, Option(help="Also write the figures as PNG and SVG files.")] = True,
) -> None:
    """Run a config with each combination of keys and seeds, and report which was best.

    The exit code is 1 if any run has failed.
    """
    from decentral.config.reading import check_cluster, open_config
    from decentral.config.sweep_keys import override_sweep

    config, changes = parse(words or [])
    if config is None and resume is None:
        raise UserError(
            "name a config, or a sweep to continue: decentral compare"
            " compare/digits, or decentral compare --resume DIR"
        )
    if resume is not None:
        resume = expand_home(resume)
        if out is not None:
            raise UserError("already identifies the directory; remove --out", "--resume")
        if not (resume / "compare.yaml").is_file():
            raise UserError(f"{resume} holds no sweep: it has no compare.yaml", "--resume")
        out = resume
    arguments = words or []
    is_stored = config is None
    if config is None:
        config = f"{resume}/compare.yaml"
        arguments = [config, *arguments]
    if ray is not None:
        changes |= {"compare.on": "ray", "ray.address": None if ray == "local" else ray}
    path = expand_home(config)
    if path.is_file() or not path.exists():  # a pipe can be read only once
        with muted():  # refuse an oversized sweep before the slow imports; `read_sweep` warns
            override_sweep(open_config(config)[0], changes)
    with without_garbage_collection():
        from decentral.analysis.sweeps import driver, show_sweep
        from decentral.analysis.sweeps.follow_up import beside, compare_command
        from decentral.analysis.sweeps.places import ChangedSweepError, OtherSweepError
        from decentral.analysis.sweeps.spec import read_sweep

    sweep = read_sweep(config, changes, out)
    if is_stored and sweep.compare.on == "ray":
        check_cluster(sweep.points[0].config.ray.address, changes)
    resuming = compare_command(sweep, "--resume", sweep.directory, figures=figures)
    try:
        with Interruptible(Watcher()), sent_to(receiver().say, receiver().warn) as received:
            comparison = driver.conduct(sweep, show_sweep.Terminal(console), resume is not None)
    except (OtherSweepError, ChangedSweepError) as error:
        lines = [error.message]
        has_sweep = (sweep.directory / "compare.yaml").is_file()
        if resume is None and has_sweep and isinstance(error, OtherSweepError):
            lines += ["To continue the stored sweep:", resuming]
        candidates = (beside(sweep.directory, str(number)) for number in count(2))
        unused = next(path for path in candidates if not path.exists())
        anew = compare_command(sweep, *arguments, "--out", unused, figures=figures)
        lines += ["To run these settings in a new directory:", anew]
        raise UserError("\n".join(lines)) from None
    except KeyboardInterrupt:
        if (sweep.directory / "compare.yaml").is_file():
            print_line(console, f"stopped; continue with: {resuming.strip()}")
        raise typer.Exit(130) from None
    _report(comparison, figures, received.warnings)
    if len(comparison.failed):
        raise typer.Exit(1)


def _report(comparison: Comparison, figures: bool, warnings: list[str]) -> None:
    """Print the results of a sweep and write its report, without repeating the `warnings`."""
    if len(comparison.failed):
        heading = f"{len(comparison.failed)} runs failed; --resume runs them again"
        table = Table("run", "error", title=heading)
        for place, reason in comparison.failed.error.items():  # it is indexed by point
            table.add_row(comparison.sweep.points[place].label, str(reason))
        print_result(False, None, table)
    for line in comparison.lines(console.width, figures):
        print_message(console, line)
    print_line(console, f"written to {comparison.directory}")
    shown = {f"warning: {warning}" for warning in warnings}

    def say_if_new(line: str) -> None:
        if line not in shown:
            print_to_stderr(line)

    if comparison.results is not None:
        page = comparison.report(figures=figures, say=say_if_new)
        print_line(console, f"report in {page}")


@app.command(epilog="Example: decentral watch runs/quickstart")
def watch(
    directories: Annotated[
        list[str],
        Argument(
            metavar="DIR ...",
            help="Run directories, a sweep, or the bucket URL of a run with sites. For a folder of"
            " runs, they are listed.",
        ),
    ],
) -> None:
    """Follow runs or a sweep from another terminal or machine. Ctrl-C does not stop them."""
    from decentral.cli.tools.watch import runs_in
    from decentral.cli.tools.watch import watch as follow
    from decentral.cli.tools.watch_sweep import watch_sweep
    from decentral.records.run_directory import is_bucket

    try:
        if is_bucket(directories[0]):
            if len(directories) > 1:
                raise UserError("watch shows one bucket at a time; give a single URL", "DIR")
            from decentral.cli.tools.watch_sites import watch_sites  # it imports torch

            with to_stdout():
                watch_sites(directories[0])
        paths = [*map(expand_home, directories)]
        sweeps = [path for path in paths if (path / "compare.yaml").is_file()]
        if sweeps and len(paths) > 1:
            raise UserError(f"{sweeps[0]} is a sweep; watch it without other directories", "DIR")
        if sweeps:
            watch_sweep(paths[0], console)
        elif len(paths) == 1 and (table := runs_in(paths[0])) is not None:
            print_result(False, None, table)
        else:
            follow(paths, console)
    except KeyboardInterrupt:
        raise typer.Exit(130) from None
