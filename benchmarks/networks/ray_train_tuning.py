"""Tunes the rate and the length of each run of beside_ray_train.py in the simulator.

    python -m benchmarks.networks.ray_train_tuning --cifar cifar10.npz \
        --out benchmarks/results/networks/ray_train_tuning.json
    python -m benchmarks.networks.ray_train_tuning --books books.jsonl \
        --out benchmarks/results/networks/ray_train_tuning_transformer.json

The data option selects the job: the ResNet or the transformer.
Runs that are already in the file are not repeated.
"""

import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Annotated, Any, NamedTuple

import typer

import decentral
from benchmarks.common import machine
from benchmarks.common.driver import Out, console
from benchmarks.networks.whole_job import best_rate
from benchmarks.networks.whole_job_programs import jobs

DDP = "DDP"
METHODS = {
    DDP: {"name": "parallel_sgd"},
    "gossip_pga": {"name": "gossip_pga", "period": 8},
    "gossip_pga, 4 bits": {"name": "gossip_pga", "period": 8, "bits": 4},
    "local_sgd": {"name": "local_sgd", "period": 8},
    "local_sgd, 4 bits": {"name": "local_sgd", "period": 4, "bits": 4},
    "parallel_sgd, 4 bits": {"name": "parallel_sgd", "bits": 4},
}
# Tuning needs only the held-out loss of the averaged model.
RECORD = {"worker_test_samples": 1, "train_samples": 1, "batch_size": 250}
Cifar = Annotated[Path | None, typer.Option(help="For the ResNet: CIFAR-10 as an .npz file.")]
Books = Annotated[
    Path | None, typer.Option(help="For the transformer: a JSON file with a book on each line.")
]


class Search(NamedTuple):
    """What is tuned for a job.

    Attributes:
        steps: The length of DDP's run.
        first_rate: The learning rate at which DDP's search begins.
        lengths: The lengths to choose from, relative to `steps`.
        methods: For each method, the length at which its search begins.
    """

    steps: int
    first_rate: float
    lengths: tuple[float, ...]
    methods: dict[str, float]


SEARCHES = {
    "resnet": Search(
        steps=120,
        first_rate=0.1,
        lengths=(1, 1.1, 1.2, 1.4, 1.6, 2),
        methods=dict.fromkeys(
            (DDP, "gossip_pga", "gossip_pga, 4 bits", "local_sgd", "parallel_sgd, 4 bits"), 1
        ),
    ),
    "transformer": Search(
        steps=200,
        first_rate=0.006,
        lengths=(1, 1.05, 1.1, 1.2, 1.3, 1.4, 1.5, 1.6, 1.7, 1.8, 1.9, 2),
        methods={
            DDP: 1,
            "gossip_pga, 4 bits": 1.2,
            "local_sgd, 4 bits": 1.3,
            "parallel_sgd, 4 bits": 1,
        },
    ),
}


def choose_job(cifar: Path | None, books: Path | None) -> tuple[str, Path]:
    """Return the name of the job whose data were given, and its data file."""
    given = [(job, file) for job, file in (("resnet", cifar), ("transformer", books)) if file]
    if len(given) != 1:
        raise typer.BadParameter(
            "give either --cifar for the ResNet, or --books for the transformer"
        )
    return given[0]


def shortest_run(runs: list[dict[str, Any]], method: str) -> dict[str, Any]:
    """Return a method's shortest run that reaches DDP's best mean loss, or else its best run."""
    target = min(run["loss"] for run in runs if run["method"] == DDP)
    own = [run for run in runs if run["method"] == method]
    return min(own, key=lambda run: (max(run["loss"], target), run["steps"], run["loss"]))


def mean_loss(
    done: machine.FinishedRuns, job: str, folder: str, method: str, steps: int, lr: float
) -> float:
    """Return the mean held-out loss over the seeds. Simulate the runs unless `done` has them."""
    key = {"method": method, "steps": steps, "lr": float(f"{lr:.3g}")}
    for run in done.runs:
        if key.items() <= run.items():
            return run["loss"]
    config = jobs.config(job, METHODS[method], key["lr"], steps, folder=folder, step_s=0.0)
    config |= {"record": RECORD, "network": {"compute_ms": 1}}
    losses = [
        decentral.run(config | {"seed": seed}).summary["final"]["eval_loss"]
        for seed in range(done.settings["seeds"])
    ]
    loss = round(fmean(losses), 3)  # as in the file
    done.add(key | {"loss": loss, "losses": losses})
    return loss


def tune(loss: Callable[[str, int, float], float], search: Search) -> None:
    """Find each method's best rate at DDP's length, then its shortest run that has DDP's loss."""
    ddp_lr = best_rate(partial(loss, DDP, search.steps), search.first_rate)
    target = loss(DDP, search.steps, ddp_lr)
    for method, first in search.methods.items():
        lr = best_rate(partial(loss, method, search.steps), ddp_lr)
        is_too_long = loss(method, round(first * search.steps), lr) <= target
        index = search.lengths.index(first)
        for length in search.lengths[index :: -1 if is_too_long else 1]:
            if (loss(method, round(length * search.steps), lr) <= target) != is_too_long:
                break


def main(
    cifar: Cifar = None,
    books: Books = None,
    steps: Annotated[int | None, typer.Option(min=1, help="Replaces DDP's steps.")] = None,
    seeds: Annotated[int, typer.Option(min=1)] = 3,
    out: Out = None,
) -> None:
    """Find the rate and the number of steps with which each method reaches DDP's loss."""
    job, file = choose_job(cifar, books)
    search = SEARCHES[job]._replace(steps=steps or SEARCHES[job].steps)
    settings = {"job": job, "steps": search.steps, "seeds": seeds}
    done = machine.FinishedRuns("ray_train_tuning", settings, out)
    with tempfile.TemporaryDirectory() as folder:
        jobs.JOBS[job].prepare_tuning(file, Path(folder))
        tune(partial(mean_loss, done, job, folder), search)
    for method in search.methods:
        run = shortest_run(done.runs, method)
        console.print(f"{method}: loss {run['loss']} after {run['steps']} steps at {run['lr']}")


if __name__ == "__main__":
    typer.run(main)
