"""Commands for the bucket of sites: export, rollback."""

from functools import partial
from pathlib import Path
from typing import Annotated

import typer
from typer import Argument, Option

from decentral.commands.shared import console
from decentral.records.progress import print_line

app = typer.Typer()

Url = Annotated[str, Argument(metavar="URL", help="The bucket of the sites.")]


@app.command(epilog="Example: decentral export s3://bucket/run --out model.safetensors")
def export(
    url: Url,
    out: Annotated[Path, Option(help="The file to write.")] = Path("model.safetensors"),
    number: Annotated[
        int | None, Option("--round", help="The round after which; by default the newest.")
    ] = None,
) -> None:
    """Write the common model of sites, under the names of its parameters."""
    from decentral.tools import bucket_models

    bucket_models.export(url, out, number, partial(print_line, console))


@app.command(epilog="Example: decentral rollback s3://bucket/run --round 40")
def rollback(
    url: Url, number: Annotated[int, Option("--round", help="The round whose model to go on from.")]
) -> None:
    """Take the run of sites back to an earlier round, also while they train."""
    from decentral.tools import bucket_models

    bucket_models.rollback(url, number, partial(print_line, console))
