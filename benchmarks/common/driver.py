"""Run related benchmarks as the subcommands of one command.

A benchmark is a module with a function `run`, which takes its options, prints its tables and
returns a `Report`. The driver adds `--out`, describes the machine, writes the JSON file and sets
the exit code.
"""

import inspect
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import Annotated, Any

import typer
from rich.console import Console

from benchmarks.common import machine

# Options that several benchmarks have. Each benchmark sets its own default.
Workers = Annotated[list[int] | None, typer.Option(help="Number of workers. Can be repeated.")]
Models = Annotated[list[str] | None, typer.Option(help="Model to measure. Can be repeated.")]
Rounds = Annotated[int, typer.Option(min=1, help="Maximum number of timed rounds for each case.")]
Seed = Annotated[int, typer.Option(help="Seed for the times and the targets of the faults.")]
Out = Annotated[Path | None, typer.Option(help="Write the results to this JSON file.")]

console = Console(width=150)


@dataclass(frozen=True)
class Report:
    """The outcome of a benchmark.

    Attributes:
        results: The settings and measurements to write as JSON.
        passed: Whether all checks passed. If not, the command exits with code 1.
        device: The name of the GPU, for the description of the machine.
        packages: Further packages whose versions belong in the description of the machine.
    """

    results: dict[str, Any]
    passed: bool = True
    device: str | None = None
    packages: Sequence[str] = ()


def build_app(description: str | None, benchmarks: Sequence[ModuleType]) -> typer.Typer:
    """Build a command with one subcommand for each benchmark, named after its module."""
    app = typer.Typer(help=description, add_completion=False, no_args_is_help=True)
    app.callback()(lambda: None)  # otherwise Typer drops the name of a single subcommand
    for module in benchmarks:
        name = module.__name__.rpartition(".")[2]
        app.command(name, help=module.run.__doc__)(_subcommand(name, module.run))
    return app


def _subcommand(name: str, run: Callable[..., Report]) -> Callable[..., None]:
    """Wrap `run` in a function that has the same options, and `--out`."""

    def command(out: Path | None, **options: Any) -> None:
        load_at_start = os.getloadavg()[0]
        report = run(**options)
        if out is not None:
            description = machine.describe(load_at_start, report.packages)
            if report.device is not None:
                description["device"] = report.device
            machine.write({"benchmark": name, **report.results, "machine": description}, out)
            console.print(f"written to {out}")
        if not report.passed:
            raise typer.Exit(1)

    # Typer reads the options from the signature and the annotations.
    out = inspect.Parameter("out", inspect.Parameter.KEYWORD_ONLY, default=None, annotation=Out)
    parameters = [*inspect.signature(run).parameters.values(), out]
    command.__signature__ = inspect.Signature(parameters)  # pyright: ignore
    command.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
    return command
