"""Methods for unequal data on CIFAR-10: a small version of the benchmark that papers share.

    python -m benchmarks.methods.unequal_data --images cifar10.npz \
        --out benchmarks/results/methods/unequal_data.json

16 workers on a ring, whose classes are split by Dirichlet 0.1 and 0.01, as in configs/benchmark/.
To run on a processor, the images have 16x16 pixels, the network has two convolutions, and there are
few steps. Each method has the learning rate that is best for it on held-out images.

There are 80 runs, of a minute each on one core. The script writes each to `--out` when it has
finished. Start it again to go on. First come all methods with one seed, then the other seeds.
"""

import copy
import functools
import hashlib
import itertools
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import numpy as np
import torch
import typer
from rich import box
from rich.console import Console
from rich.table import Table
from torch import Tensor
from torch.nn import functional

import decentral
from benchmarks.common import machine
from decentral.config.reading import load
from decentral.config.schema import Config
from decentral.runs.coordinator import Coordinator
from decentral.runs.preflight import prepare
from decentral.simulator.engine import Simulator
from decentral.tasks.images import Scaled
from decentral.tasks.models import build_model
from decentral.training.flat_model import FlatModel

WORKERS, BATCH = 16, 8
ALPHAS = (0.1, 0.01)
HELD_OUT = 5000  # training images, for choosing the learning rate
PARTS = 20  # a worker is tested on every 20th image, each on others
MODEL = {"name": "cnn"}
RATES = {
    "gossip_sgd": (0.03, 0.1, 0.3),
    "gradient_tracking": (0.03, 0.1, 0.3),
    "qg_dsgdm": (0.003, 0.01, 0.03, 0.1),
    "momentum_tracking": (0.003, 0.01, 0.03, 0.1),
    "qg_gutm": (0.003, 0.01, 0.03, 0.1),
    "dpa_1g": (0.01, 0.03, 0.1, 0.3),
    "dpa": (0.01, 0.03, 0.1, 0.3),
}


class Cell(NamedTuple):
    """A cell of the table."""

    method: str
    alpha: float

    def config(self, steps: int, lr: float, seed: int) -> dict[str, Any]:
        """The keys of the config that differ between runs."""
        algorithm: dict[str, Any] = {"name": self.method}
        schedule = {"name": "step", "milestones": [steps // 2, 3 * steps // 4], "gamma": 0.1}
        if self.method.startswith("dpa"):
            # The paper's values are for 19,600 steps: the average covers the same share of a run.
            # b falls, and the learning rate rises, for longer if data differ more.
            longer = 2 if self.alpha == 0.01 else 1
            algorithm |= {"steps": steps, "b_steps": max(1, round(0.15 * longer * steps))}
            algorithm |= {"a": min(1.0, 98 / steps), "a_last": min(1.0, 1.96 / steps)}
            schedule = {"name": "constant", "factor": 1.0, "warmup": round(0.25 * longer * steps)}
        return {
            "seed": seed,
            "algorithm": algorithm,
            "optimizer": {"name": "sgd", "lr": lr},
            "lr_schedule": schedule,
            "task.partition": {"kind": "dirichlet", "alpha": self.alpha},
        }


@functools.cache
def read(file: str) -> dict[str, tuple[Tensor, Tensor]]:
    """Images of 16x16 pixels, uint8 [N, 3, 16, 16], and their classes, int64 [N]."""

    def part(name: str, taken: slice) -> tuple[Tensor, Tensor]:
        x = torch.from_numpy(arrays[f"{name}_x"][taken]).permute(0, 3, 1, 2)
        small = functional.avg_pool2d(x.float(), x.shape[-1] // 16).round().to(torch.uint8)
        return small, torch.from_numpy(arrays[f"{name}_y"][taken].astype(np.int64))

    with np.load(file) as arrays:
        return {
            "train": part("train", slice(HELD_OUT, None)),
            "validation": part("train", slice(HELD_OUT)),
            "test": part("test", slice(None)),
        }


def images(workers: int, seed: int, *, file: str) -> decentral.Task:
    """The task: classify the images."""
    train = read(file)["train"]
    model = Scaled(build_model(MODEL, train[0].shape[1:], 10, seed), mean=121.0, deviation=62.0)
    return decentral.Task(model=model, loss=functional.cross_entropy, train=train)


@torch.no_grad()
def accuracy(model: FlatModel, x: Tensor, images: Tensor, classes: Tensor) -> float:
    """The mean of the accuracies of several workers' models, x [n, D]."""
    right = []
    for worker, own in enumerate(x):
        part = slice(worker % PARTS, None, PARTS)
        parameters = model.parameters.views(own)
        scores = model(parameters, {}, lambda module, part=part: module(images[part]))
        found = scores.argmax(dim=1)
        right.append((found == classes[part]).double().mean().item())
    return float(np.mean(right))


def train(config: Config, file: str) -> dict[str, float]:
    """Train, and return the accuracy of the workers' own models and of the averaged model."""
    simulator = Simulator(experiment := prepare(config))
    for _ in Coordinator(experiment, simulator).run():
        pass
    x, data = simulator.replica.x, read(file)
    model = FlatModel(copy.deepcopy(experiment.task.model).eval(), torch.float32)
    return {
        "validation": accuracy(model, x, *data["validation"]),
        "test": accuracy(model, x, *data["test"]),
        "test_of_average": accuracy(model, x.mean(dim=0).expand(8, -1), *data["test"]),
    }


class Results(machine.FinishedRuns):
    """The finished runs, and what they say about a cell."""

    def find(self, cell: Cell, lr: float, seed: int) -> dict[str, Any] | None:
        wanted = {**cell._asdict(), "lr": lr, "seed": seed}
        return next((run for run in self.runs if run.items() >= wanted.items()), None)

    def best_rate(self, cell: Cell) -> float | None:
        """The learning rate of a cell, or None before all have been tried."""
        runs = {lr: self.find(cell, lr, 0) for lr in RATES[cell.method]}
        found = {lr: run["validation"] for lr, run in runs.items() if run is not None}
        return max(found, key=lambda lr: found[lr]) if len(found) == len(runs) else None

    def of(self, cell: Cell, seeds: int) -> list[dict[str, Any]]:
        """The finished runs of a cell with its best learning rate."""
        lr = self.best_rate(cell)
        runs = [self.find(cell, lr, seed) for seed in range(seeds)] if lr is not None else []
        return [run for run in runs if run is not None]


def missing(
    results: Results, seeds: int, alphas: Sequence[float]
) -> Iterator[tuple[Cell, float, int]]:
    """The runs that are to be trained: cell, learning rate and seed."""
    for seed in range(seeds):
        for cell in (Cell(method, alpha) for alpha in alphas for method in RATES):
            lr = results.best_rate(cell)
            for rate in RATES[cell.method] if lr is None else [lr]:
                if results.find(cell, rate, seed) is None:
                    yield cell, rate, seed


def table_of(results: Results, seeds: int) -> Table:
    """Mean and deviation over seeds of the workers' own test accuracy."""
    table = Table(title="Accuracy in %, of the workers' own models", box=box.SIMPLE)
    table.add_column("method", no_wrap=True)
    for alpha in ALPHAS:
        table.add_column(f"alpha {alpha:g}  (lr)", justify="right", no_wrap=True)
    for method in RATES:
        texts = []
        for alpha in ALPHAS:
            runs = results.of(Cell(method, alpha), seeds)
            found = [100 * run["test"] for run in runs]
            text = f"{np.mean(found):.1f}" if found else ""
            text += f" ± {np.std(found, ddof=1):.1f}" if len(found) > 1 else ""
            texts.append(f"{text} ({runs[0]['lr']:g})" if runs else "")
        table.add_row(method, *texts)
    return table


def main(
    images: Annotated[Path, typer.Option(help="CIFAR-10 as .npz: see docs/own_task.md.")],
    out: Annotated[Path | None, typer.Option(help="Keep the runs here, as JSON.")] = None,
    minutes: Annotated[float, typer.Option(help="Start no run after so many.")] = float("inf"),
    seeds: Annotated[int, typer.Option(help="Of every method.")] = 3,
    steps: Annotated[int, typer.Option(help="Of every run.")] = 1000,
    runs: Annotated[int | None, typer.Option(help="Train at most so many, for a try.")] = None,
    alpha: Annotated[list[float] | None, typer.Option(help="By default 0.01 and 0.1.")] = None,
) -> None:
    """Train the runs that are missing, and print the table."""
    torch.set_num_threads(1)
    started, file = time.perf_counter(), str(images.resolve())
    train_x, train_y = read(file)["train"]
    settings = {
        "images": hashlib.sha256(train_x.numpy().tobytes()).hexdigest()[:16],
        "samples": len(train_y),
        "workers": WORKERS,
        "batch": BATCH,
        "model": MODEL,
        "steps": steps,
    }
    common = {
        "workers": WORKERS,
        "steps": steps,
        "task": {"name": f"{__name__}:images", "file": file, "batch_size": BATCH},
        "topology": {"name": "ring"},
        "network": {"compute_ms": 1},  # measures no time
        "record": {"every": steps},
    }
    results = Results("unequal_data", settings, out)
    for cell, lr, seed in itertools.islice(missing(results, seeds, alpha or ALPHAS[::-1]), runs):
        if time.perf_counter() - started > 60 * minutes:
            break
        began = time.process_time()
        found = train(load(common, cell.config(steps, lr, seed)), file)
        run = cell._asdict() | {"lr": lr, "seed": seed} | found
        results.add(run | {"seconds": time.process_time() - began})
        print(f"{cell.method}, alpha {cell.alpha:g}, lr {lr:g}, seed {seed}: {found}", flush=True)
    Console(width=100).print(table_of(results, seeds))


if __name__ == "__main__":
    typer.run(main)
