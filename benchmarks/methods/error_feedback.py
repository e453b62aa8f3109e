"""What does error feedback change in equal steps, with 2 bits?

    python -m benchmarks.methods.error_feedback --cifar cifar10.npz \
        --out benchmarks/results/methods/error_feedback.json

All runs of a job have DDP's settings. Without feedback, global means use the unbiased codec, as
they do with 4 bits. Runs that are already in the file are not repeated.
"""

import tempfile
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Annotated, Any
from unittest.mock import patch

import typer

from benchmarks.common import machine
from benchmarks.common.driver import Out
from benchmarks.methods.ddp_recipe import Row, final_loss
from benchmarks.methods.recipe_jobs import DIGITS, RESNET_SGD
from benchmarks.networks.headline import ALGORITHMS, select
from benchmarks.networks.whole_job_programs.jobs import JOBS
from decentral.network.codecs import quantization

ROWS = {
    "digits, non-iid": Row(DIGITS, partition={"kind": "dirichlet", "alpha": 0.1}),
    "ResNet": Row(RESNET_SGD._replace(steps=120), workers=4),
}
CODECS = {  # the bits, and whether they have feedback
    "exact": (None, False),
    "2 bits, without": (2, False),
    "2 bits": (2, True),
}


def loss_of(row: str, method: str, codec: str, seed: int, steps: int | None, folder: str) -> float:
    """Simulate one run, and return its test loss."""
    (bits, has_feedback), algorithm = CODECS[codec], ALGORITHMS[method]
    chosen = ROWS[row]._replace(period=algorithm.get("period"))
    steps = steps or chosen.job.steps
    with patch.object(quantization, "FEEDBACK_BITS", bits if has_feedback else 0):
        return final_loss(chosen, algorithm | {"bits": bits}, seed, steps, folder)


def print_table(runs: list[dict[str, Any]]) -> None:
    """Print the mean test losses in Markdown."""
    print("| job | method |", " | ".join(CODECS), "|")
    print("|---" * (2 + len(CODECS)) + "|")
    for row, method in product(ROWS, ALGORITHMS):
        if own := select(runs, row=row, method=method):
            means = [fmean(run["loss"] for run in select(own, codec=codec)) for codec in CODECS]
            print(f"| {row} | {method} |", " | ".join(f"{mean:.3f}" for mean in means), "|")


def main(
    cifar: Annotated[Path, typer.Option(help="CIFAR-10 as an .npz file.")],
    row: Annotated[list[str] | None, typer.Option(help="Can be repeated.")] = None,
    steps: Annotated[int | None, typer.Option(min=1, help="Replaces the jobs' steps.")] = None,
    seeds: Annotated[int, typer.Option(min=1)] = 3,
    out: Out = None,
) -> None:
    """Train with quantized global means, with and without error feedback."""
    if unknown := {*(row or ())} - {*ROWS}:
        raise typer.BadParameter(f"--row must be one of {[*ROWS]}; got {sorted(unknown)}")
    done = machine.FinishedRuns("error_feedback", {"steps": steps}, out)
    with tempfile.TemporaryDirectory() as folder:
        JOBS["resnet"].prepare(cifar, Path(folder))
        for values in product(row or ROWS, ALGORITHMS, CODECS, range(1, seeds + 1)):
            key = dict(zip(("row", "method", "codec", "seed"), values, strict=True))
            if not select(done.runs, **key):
                done.add(key | {"loss": loss_of(*values, steps, folder)})
    print_table(done.runs)


if __name__ == "__main__":
    typer.run(main)
