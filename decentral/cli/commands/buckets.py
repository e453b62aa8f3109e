"""Commands that operate on the bucket of a run with sites: export, rollback."""

from pathlib import Path
from typing import Annotated

import typer
from typer import Argument, Option

from decentral.cli.commands.shared import expanded, to_stdout

app = typer.Typer()

Url = Annotated[str, Argument(metavar="URL", help="The bucket through which the sites train.")]


@app.command(epilog="Example: decentral export s3://bucket/run --out model.safetensors")
def export(
    url: Url,
    out: Annotated[Path, Option(callback=expanded, help="The file to write.")] = Path(
        "model.safetensors"
    ),
    number: Annotated[
        int | None,
        Option("--round", help="Export the model after this round; by default the latest."),
    ] = None,
) -> None:
    """Export the shared model of the sites as a safetensors file, keyed by parameter name."""
    from decentral.cli.tools import bucket_models

    with to_stdout():
        bucket_models.export(url, out, number)


@app.command(epilog="Example: decentral rollback s3://bucket/run --round 40")
def rollback(
    url: Url,
    number: Annotated[int, Option("--round", help="Continue from the model after this round.")],
) -> None:
    """Roll a run with sites back to an earlier round. The sites may keep running."""
    from decentral.cli.tools import bucket_models

    with to_stdout():
        bucket_models.rollback(url, number)
