"""Commands that train one model: run and launch."""

import sys
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.table import Table
from typer import Argument, Option

from decentral.cli.commands.shared import (
    Words,
    console,
    expanded,
    find_user_code,
    fitted,
    given_options,
    parse,
)
from decentral.errors import RunError, UserError
from decentral.records.progress import (
    Terminal,
    Watcher,
    print_line,
    summary_title,
)
from decentral.records.signals import Interruptible, ignoring_closed_output
from decentral.utils.imports import without_garbage_collection
from decentral.utils.quoting import shell_words

if TYPE_CHECKING:
    from decentral.engines.runner import Result

app = typer.Typer()

Out = Annotated[
    Path | None, Option(callback=expanded, help="New run directory; default: runs/NAME-TIME.")
]


@app.command(epilog="Example: decentral run quickstart algorithm.period=4 engine=sim")
@ignoring_closed_output()
def run(
    words: Words = None,
    out: Out = None,
    resume: Annotated[
        Path | None, Option(callback=expanded, help="Directory of a run to continue.")
    ] = None,
    auto_resume: Annotated[
        bool,
        Option("--auto-resume", help="Continue --out if it has a checkpoint, or else start it."),
    ] = False,
) -> None:
    """Run one experiment and record it."""
    with Interruptible(Terminal(console)) as watcher:
        result = _run(words or [], out, resume, auto_resume, watcher)
        console.print(*fitted(_summary_table(result), console))
        print_line(console, f"written to {result.directory}")
        if result.summary["status"] == "stopped":
            if "checkpoint_error" not in result.summary:
                from decentral.engines.checkpoints.resume_command import resume_command

                assert result.directory is not None, "the command always writes one"
                command = resume_command(result.directory, result.config)
                print_line(console, f"continue with: {command}")
            raise typer.Exit(130)


def _run(
    words: list[str], out: Path | None, resume: Path | None, auto_resume: bool, watcher: Watcher
) -> Result:
    """Start or resume a run for the command `decentral run`, and return its result.

    `words` holds the config path and KEY=VALUE overrides. `out` is the directory of a new run, and
    `resume` that of a run to continue. `watcher` displays the progress.
    """
    config, changes = parse(words)
    if auto_resume and out is None:
        raise UserError("requires the run's directory; add --out DIR", "--auto-resume")
    if resume is not None:
        if config is not None or out is not None:
            raise UserError("already identifies the run; remove CONFIG and --out", "--resume")
        with without_garbage_collection():
            from decentral.engines.runner import continue_run

        return continue_run(resume, changes, watcher)
    if config is None:
        raise UserError("name a config, for example: decentral run quickstart")
    with without_garbage_collection():
        from decentral.config.reading import with_expanded_path
        from decentral.engines.choice_of_engine import load_run

    checked, warnings = load_run(config, changes, out if auto_resume else None)
    checked = with_expanded_path(checked, config, changes)
    if checked.engine == "ray" and checked.ray.address is None:
        from decentral.engines.cluster.processes.fork_server import start_early

        start_early()
    with without_garbage_collection():
        from decentral.engines.runner import execute

    out = out or Path("runs") / f"{checked.name}-{datetime.now():%Y%m%d-%H%M%S-%f}"
    return execute(checked, out, watcher, auto_resume=auto_resume, warnings=warnings)


def _summary_table(result: Result) -> Table:
    """Format the summary of a finished run as a table for the terminal."""
    from decentral.engines.runner import result_rows

    table = Table(title=summary_title(result.summary), show_header=False)
    for row in result_rows(result):
        table.add_row(*row)
    return table


@app.command(
    epilog="Example: decentral launch train.py:train --workers 8 --gpus-per-worker 8 --address auto"
)
@ignoring_closed_output()
def launch(
    context: typer.Context,
    words: Annotated[
        list[str] | None,
        Argument(
            metavar="FILE.py:FUNCTION [NAME=VALUE ...]",
            help="A function that takes a worker, followed by its other arguments.",
        ),
    ] = None,
    processes_per_worker: Annotated[
        int | None,
        Option(
            help="Number of processes that train one model together; by default one per GPU, or"
            " one without GPUs."
        ),
    ] = None,
    gpus_per_worker: Annotated[
        float, Option(help="GPUs per worker; with 0.25, four workers share one GPU.")
    ] = 0,
    cpus_per_worker: Annotated[
        float | None,
        Option(help="CPUs that Ray reserves per worker; by default one per process."),
    ] = None,
    resources: Annotated[
        list[str],
        Option(
            help="NAME=AMOUNT of a custom Ray resource that each worker needs, such as a100=1."
            " May be repeated."
        ),
    ] = [],
    env: Annotated[
        list[str],
        Option(help="Name of an environment variable to pass to the workers. May be repeated."),
    ] = [],
    sizes: Annotated[
        list[str],
        Option(
            help="For each worker, a multiplier of its processes, GPUs and CPUs. With 1,2 the"
            " second of two workers is twice as large. May be repeated."
        ),
    ] = [],
    address: Annotated[
        str | None,
        Option(help="Address of a Ray cluster, or auto; by default a new cluster on this machine."),
    ] = None,
    on_worker_failure: Annotated[
        str,
        Option(
            help="If a worker fails, start a replacement (replace), continue without it"
            " (shrink), or stop."
        ),
    ] = "replace",
    min_workers: Annotated[
        int | None,
        Option(
            help="Minimum number of workers. The run starts with as many as fit, and the rest join"
            " when resources become free. It stops if fewer remain."
        ),
    ] = None,
    save_every: Annotated[
        str | None,
        Option(
            help="Steps between checkpoints, a duration such as 5m, or never; by default about 10"
            " minutes. The last step always has one."
        ),
    ] = None,
    record_every: Annotated[int, Option(help="Steps between records.")] = 10,
    seed: Annotated[
        int, Option(help="Seed for the data order and for each worker's random numbers.")
    ] = 0,
    loggers: Annotated[
        list[str],
        Option(help="Additional logger, as in a config, such as tensorboard. May be repeated."),
    ] = [],
    workers: Annotated[
        int | None, Option(help="Number of workers. Each trains its own copy of the model.")
    ] = None,
    out: Out = None,
    resume: Annotated[
        Path | None,
        Option(
            callback=expanded,
            help="Directory of a run to continue. Omit the function to keep its options.",
        ),
    ] = None,
) -> None:
    """Run your own training loop on workers that may fail and be replaced.

    The section "Survive worker failures" of docs/wrapper.md shows how to write the loop.
    """
    given = given_options(context, locals(), "words", "out", "resume")
    if resume is not None and out is not None:
        raise UserError("already identifies the folder; remove --out", "--resume")
    from decentral.config.reading import parse_overrides

    if "resources" in given:
        given["resources"] = parse_overrides(given["resources"])
    if "save_every" in given:
        given |= parse_overrides([f"save_every={given['save_every']}"])
    if "sizes" in given:
        given["sizes"] = parse_overrides([f"sizes=[{','.join(given['sizes'])}]"])["sizes"]
    if "loggers" in given:
        given["loggers"] = [
            parse_overrides([f"loggers={word}"])["loggers"] for word in given["loggers"]
        ]
    find_user_code()
    if address is None:
        from decentral.engines.cluster.processes.fork_server import LAUNCHED, start_early

        start_early(LAUNCHED)
    with without_garbage_collection():
        from decentral.config.user_code import find_function
        from decentral.launcher import launch
        from decentral.launcher.request import loop_of

    if words and "=" not in words[0].partition(":")[0]:
        name, *changes = words
        arguments: dict[str, Any] = {}
    elif resume is not None:
        name, arguments, previous = loop_of(resume)
        given, changes = previous | given, words or []
    else:
        raise UserError("name a function, for example: decentral launch train.py:train --workers 2")
    if "workers" not in given:
        raise UserError("is required; give the number of workers", "--workers")
    # The script may parse its command line, which must not have the options of this command.
    context.call_on_close(partial(setattr, sys, "argv", sys.argv))
    sys.argv = [name.rpartition(":")[0]]
    function = find_function(name, "FILE.py:FUNCTION")
    arguments |= parse_overrides(changes)
    default_folder = Path("runs") / f"{function.__name__}-{datetime.now():%Y%m%d-%H%M%S}"
    folder = resume or out or default_folder
    try:
        launch(partial(function, **arguments), **given, out=folder, resume=resume is not None)
    except KeyboardInterrupt as stop:
        print_line(console, str(stop) or "stopped")
        _show_how_to_continue(folder)
        raise typer.Exit(130) from None
    except RunError:
        _show_how_to_continue(folder)
        raise
    print_line(console, f"written to {folder}")


def _show_how_to_continue(folder: Path) -> None:
    """Print the command that resumes the launched run in `folder`, if it has a checkpoint."""
    if (folder / "checkpoint/checkpoint.json").exists():
        print_line(console, f"to continue: decentral launch --resume {shell_words(folder)}")
