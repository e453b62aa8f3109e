"""The command line. Exit codes: 0 success, 1 failure, 2 wrong input, 130 stopped by the user.

This module combines the commands. commands/ declares their arguments and help, and tools/
implements those without a Python API, such as `plan` and `doctor`. Commands import what they
need when they run, because importing torch takes seconds.
"""

import atexit
import gc
import inspect
import logging
import re
import sys
from typing import Annotated

import typer
from rich.markup import escape

from decentral.cli.commands import advice, buckets, help_types, results, running, sweeps
from decentral.cli.commands.shared import errors, print_to_stderr
from decentral.errors import RunError, UserError
from decentral.records.progress import wrapped
from decentral.training.freed_memory import keep_freed_memory
from decentral.utils.imports import preload_torch
from decentral.utils.messages import sent_to
from decentral.utils.version import VERSION

app = typer.Typer(
    cls=help_types.Group,
    add_completion=False,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode="rich",
    help="Decentralised and local SGD on PyTorch and Ray: simulate, run, compare.",
    epilog="Example: decentral run quickstart engine=sim",
)
PANELS = {  # the groups of commands in --help, in order
    "Run and compare": ["run", "compare", "watch", "report", "figure", "methods", "topology"],
    "Clusters": ["launch", "doctor", "measure", "plan", "profile"],
    "Sites and further tools": ["export", "rollback", "connectivity"],
}
_COMMANDS = {
    command.callback.__name__: command
    for part in (running, sweeps, results, buckets, advice)
    for command in part.app.registered_commands
    if command.callback
}
for panel, names in PANELS.items():
    for name in names:
        command = _COMMANDS[name]
        # Typer would keep the line breaks of a docstring, and break its long lines once more.
        text = command.help or inspect.getdoc(command.callback) or ""
        command.help = re.sub(r"(?<!\n)\n(?!\n|decentral |torchrun )", " ", text)
        command.cls = help_types.Command
        command.rich_help_panel = panel
        app.registered_commands.append(command)


def _print_version(is_given: bool) -> None:
    if is_given:
        print(f"decentral {VERSION}")
        raise typer.Exit


@app.callback()
def _options(
    context: typer.Context,
    version: Annotated[
        bool, typer.Option("--version", callback=_print_version, help="Print the version and exit.")
    ] = False,
) -> None:
    if context.invoked_subcommand != "profile":  # which measures the user's script as it is
        keep_freed_memory()
        preload_torch()


def _skip_last_collection() -> None:
    """Save the half second in which Python collects torch's objects at exit."""
    if "triton" not in sys.modules:  # it would list its remaining objects as leaks
        gc.freeze()


def main(arguments: list[str] | None = None) -> None:
    """Run the command line. Errors that the user can fix are shown without a traceback."""
    atexit.register(_skip_last_collection)
    if logging.lastResort is not None:  # show what the level of a user's logger lets through
        logging.lastResort.setLevel(logging.NOTSET)
    try:
        # Typer handles usage errors and Ctrl-C itself, and then exits.
        with sent_to(print_to_stderr):
            app(arguments)
    except (UserError, RunError) as error:
        message = wrapped(f"error: {error}", errors).removeprefix("error:")
        text = f"[red]error:[/red]{escape(message)}"
        errors.print(text, highlight=False, markup=True, soft_wrap=True)
        sys.exit(2 if isinstance(error, UserError) else 1)
