"""Tunes the rate and the length of each run of beside_ray_train.py in the simulator.

    python -m benchmarks.networks.ray_train_tuning --cifar cifar10.npz \
        --out benchmarks/results/networks/ray_train_tuning.json

Runs that are already in the file are not repeated.
"""

import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Annotated, Any

import typer

import decentral
from benchmarks.common import machine
from benchmarks.common.driver import Out, console
from benchmarks.networks.whole_job import best_rate
from benchmarks.networks.whole_job_programs import resnet

DDP = "DDP"
METHODS = {
    DDP: {"name": "parallel_sgd"},
    "gossip_pga": {"name": "gossip_pga", "period": 8},
    "gossip_pga, 4 bits": {"name": "gossip_pga", "period": 8, "bits": 4},
    "local_sgd": {"name": "local_sgd", "period": 8},
    "parallel_sgd, 4 bits": {"name": "parallel_sgd", "bits": 4},
}
FIRST_RATE = 0.1
LENGTHS = (1, 1.1, 1.2, 1.4, 1.6, 2)  # relative to DDP's steps
# Tuning needs only the test loss of the averaged model.
RECORD = {"worker_test_samples": 1, "train_samples": 1, "batch_size": 250}
Cifar = Annotated[Path, typer.Option(help="CIFAR-10 as an .npz file.")]


def shortest_run(runs: list[dict[str, Any]], method: str) -> dict[str, Any]:
    """Return a method's shortest run that reaches DDP's best mean loss, or else its best run."""
    target = min(run["loss"] for run in runs if run["method"] == DDP)
    own = [run for run in runs if run["method"] == method]
    return min(own, key=lambda run: (max(run["loss"], target), run["steps"], run["loss"]))


def mean_loss(done: machine.FinishedRuns, folder: str, method: str, steps: int, lr: float) -> float:
    """Return the mean test loss over the seeds, and simulate the runs unless `done` has them."""
    key = {"method": method, "steps": steps, "lr": float(f"{lr:.3g}")}
    for run in done.runs:
        if key.items() <= run.items():
            return run["loss"]
    config = resnet.config(METHODS[method], key["lr"], steps, folder=folder, step_s=0.0)
    config |= {"record": RECORD, "network": {"compute_ms": 1}}
    losses = [
        decentral.run(config | {"seed": seed}).summary["final"]["eval_loss"]
        for seed in range(done.settings["seeds"])
    ]
    loss = round(fmean(losses), 3)  # as in the file
    done.add(key | {"loss": loss, "losses": losses})
    return loss


def tune(loss: Callable[[str, int, float], float], steps: int) -> None:
    """Find each method's best rate at `steps`, and lengthen its run until it has DDP's loss."""
    ddp_lr = best_rate(partial(loss, DDP, steps), FIRST_RATE)
    for method in METHODS:
        lr = best_rate(partial(loss, method, steps), ddp_lr)
        for length in LENGTHS:
            if loss(method, round(length * steps), lr) <= loss(DDP, steps, ddp_lr):
                break


def main(
    cifar: Cifar,
    steps: Annotated[int, typer.Option(min=1, help="Steps of DDP.")] = 120,
    seeds: Annotated[int, typer.Option(min=1)] = 3,
    out: Out = None,
) -> None:
    """Find the rate and the number of steps with which each method reaches DDP's test loss."""
    done = machine.FinishedRuns("ray_train_tuning", {"steps": steps, "seeds": seeds}, out)
    with tempfile.TemporaryDirectory() as folder:
        resnet.prepare_images(cifar, Path(folder))
        tune(partial(mean_loss, done, folder), steps)
    for method in METHODS:
        run = shortest_run(done.runs, method)
        console.print(f"{method}: loss {run['loss']} after {run['steps']} steps at {run['lr']}")


if __name__ == "__main__":
    typer.run(main)
