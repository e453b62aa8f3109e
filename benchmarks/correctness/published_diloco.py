"""Does decentral's DiLoCo train as the one that Google has published?

The notebook of github.com/google-deepmind/asyncdiloco (Apache 2.0; Liu et al. 2024, arXiv
2401.09135) prints the loss after each outer step of a small training, under "Sanity Check". Here
four processes do the same training with `decentral.wrap`, and both losses are printed.

    python -m benchmarks.correctness.published_diloco \
        --out benchmarks/results/correctness/published_diloco.json

Data, initial weights and batches are drawn as the notebook draws them. So all digits should agree.
It takes 6 GB of memory.
"""

import math
import os
import random
import time
from pathlib import Path
from typing import Annotated, NamedTuple

import numpy as np
import torch
import typer
from rich import box
from rich.console import Console
from rich.table import Table
from torch import nn

import decentral
from benchmarks.common import machine
from tests.helpers.processes import run_on_ranks

# After 0, 80, 160, ... steps of all workers together.
PUBLISHED = ["1.391600", "1.357046", "1.325124", "1.307899", "1.300403", "1.298819"]
WORKERS, BATCH, PERIOD, SEED = 4, 32, 20, 42
STEPS = PERIOD * (len(PUBLISHED) - 1)
CLASSES, CLUSTERS, CLUSTER_SIZE, DIMENSIONS = 4, 32, 4000, 512
TESTED = 10_000
HIGHEST_LR, LOWEST_LR = 2e-4, 1e-6


class Samples(NamedTuple):
    """Points, float32 [samples, DIMENSIONS], and their classes, int64 [samples]."""

    points: np.ndarray
    classes: np.ndarray


def draw() -> tuple[list[Samples], Samples]:
    """What each worker trains on, batch after batch, and what the model is tested on."""
    normal = np.random.RandomState(SEED).randn
    centres = normal(CLUSTERS, DIMENSIONS)
    centres /= np.linalg.norm(centres, axis=1, keepdims=True)
    clusters = [(0.5 * normal(CLUSTER_SIZE, DIMENSIONS) + c).astype(np.float32) for c in centres]
    points = np.concatenate(clusters)
    classes = np.arange(len(points)) // (len(points) // CLASSES)

    draws = random.Random(SEED)
    shuffled = [*range(len(points))]
    draws.shuffle(shuffled)
    tested = draws.sample(range(len(points)), TESTED)
    draws = random.Random(SEED)  # the notebook sets the seed again before it trains
    trained = []
    for shard in np.split(np.array(shuffled), WORKERS):
        order = [*range(len(shard))]
        draws.shuffle(order)
        trained.append(shard[order[: STEPS * BATCH]])
    return [Samples(points[own], classes[own]) for own in trained], Samples(
        points[tested], classes[tested]
    )


def train(rank: int, shards: list[Samples], tested: Samples, width: int) -> list[float]:
    """On one of the workers: the loss before the training and after each outer step, on this
    worker's part of the test samples."""
    torch.manual_seed(SEED)
    model = nn.Sequential(nn.Linear(DIMENSIONS, width), nn.ReLU(), nn.Linear(width, CLASSES))
    adamw = torch.optim.AdamW(model.parameters(), weight_decay=1e-3)
    optimizer = decentral.wrap(model, adamw, "diloco", period=PERIOD, lr=0.5, momentum=0.0)
    points, classes = map(torch.from_numpy, shards[rank])
    own = Samples(*(part[rank::WORKERS] for part in tested))
    losses = [loss_on(own, model)]
    for step in range(STEPS):
        progress = step / STEPS
        if step % PERIOD == 0:  # the notebook makes a new AdamW, whose first step has the full rate
            adamw.state.clear()
            progress = 0.0
        cosine = (1 + math.cos(math.pi * progress)) / 2
        adamw.param_groups[0]["lr"] = LOWEST_LR + (HIGHEST_LR - LOWEST_LR) * cosine
        batch = slice(step * BATCH, (step + 1) * BATCH)
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(points[batch]), classes[batch]).backward()
        optimizer.step()
        if (step + 1) % PERIOD == 0:  # all workers have the same model now
            losses.append(loss_on(own, model))
    return losses


@torch.no_grad()
def loss_on(samples: Samples, model: nn.Module) -> float:
    """The mean loss."""
    parts = zip(*(torch.from_numpy(part).split(250) for part in samples), strict=True)
    losses = [nn.functional.cross_entropy(model(x), y, reduction="sum").item() for x, y in parts]
    return math.fsum(losses) / len(samples.points)


def main(
    width: Annotated[int, typer.Option(min=1, help="Hidden units; Google's model has 65000.")] = (
        65_000
    ),
    out: Annotated[Path | None, typer.Option(help="Write the figures there, as JSON.")] = None,
) -> None:
    """Train, and print decentral's losses beside the published ones."""
    load, start = os.getloadavg()[0], time.perf_counter()
    console = Console()
    found = run_on_ranks(WORKERS, train, *draw(), width, timeout_s=3600)
    losses = [f"{math.fsum(of_all) / WORKERS:.6f}" for of_all in zip(*found, strict=True)]
    table = Table(title=f"DiLoCo with {WORKERS} workers", box=box.SIMPLE_HEAD)
    for column in ("steps of all", "Google's loss", "decentral's"):
        table.add_column(column, justify="right")
    for number, pair in enumerate(zip(PUBLISHED, losses, strict=True)):
        table.add_row(str(number * PERIOD * WORKERS), *pair)
    console.print(table)
    if out is not None:
        result = {
            "benchmark": "published_diloco",
            "settings": {"width": width},
            "published": PUBLISHED,
            "losses": losses,
            "equal": losses == PUBLISHED,
            "seconds": time.perf_counter() - start,
            "machine": machine.describe(load),
        }
        machine.write(result, out)
        console.print(f"written to {out}")


if __name__ == "__main__":
    typer.run(main)
