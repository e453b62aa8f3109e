"""The command line. Exit codes: 0 success, 1 failure, 2 wrong input, 130 stopped by the user.

Commands import what they need when they run, because importing torch takes seconds.
"""

import atexit
import gc
import logging
import sys

import typer
from rich.markup import escape

from decentral.commands import advice, buckets, results, running, sweeps
from decentral.commands.shared import errors
from decentral.compat import programs
from decentral.errors import RunError, UserError

app = typer.Typer(
    add_completion=False,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode="rich",
    help="Decentralised and local SGD on PyTorch and Ray: simulate, run, compare.",
    epilog="Example: decentral run configs/quickstart.yaml engine=sim",
)
for part in running, sweeps, results, buckets, advice:  # the order in --help
    app.add_typer(part.app)


def main(arguments: list[str] | None = None) -> None:
    """Run the command line. Errors that the user can fix are shown without a traceback."""
    atexit.register(gc.freeze)  # saves half a second of garbage collection in torch at exit
    logging.basicConfig(level=logging.WARNING, format="%(message)s", stream=sys.stderr)
    try:
        # Typer handles usage errors and Ctrl-C itself, and then exits.
        app(programs.arguments(sys.argv[1:] if arguments is None else arguments))
    except (UserError, RunError) as error:
        text = f"[red]error:[/red] {escape(str(error))}"
        errors.print(text, highlight=False, markup=True, soft_wrap=True)
        sys.exit(2 if isinstance(error, UserError) else 1)
