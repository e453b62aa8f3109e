"""Tunes the rate and the length of each run of beside_ray_train.py, in one process.

    python -m benchmarks.networks.ray_train_tuning --cifar cifar10.npz \
        --out benchmarks/results/networks/ray_train_tuning.json
    python -m benchmarks.networks.ray_train_tuning --books books.jsonl --seeds 1 \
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

import torch.distributed as dist
import typer

import decentral
from benchmarks.common import machine
from benchmarks.common.driver import Out, console
from benchmarks.networks.whole_job import best_rate
from benchmarks.networks.whole_job_programs import ddp, jobs
from benchmarks.networks.whole_job_programs.jobs import Method

DDP, FP16 = "DDP", "DDP, fp16 hook"
PGA = {"name": "gossip_pga", "period": 8}
METHODS = {
    DDP: Method(),
    "DDP, one machine": Method(hosts=1),
    FP16: Method(fp16=True),
    **{f"{FP16}, {count} batches": Method(fp16=True, accumulate=count) for count in (2, 4)},
    **{f"DDP, PowerSGD rank {rank}": Method(powersgd=rank) for rank in (4, 8, 16)},
    "gossip_pga": Method(PGA),
    "gossip_pga, 4 bits": Method(PGA | {"bits": 4}),
    "gossip_pga, 4 bits, period 4": Method(PGA | {"bits": 4, "period": 4}),
    "gossip_pga, 4 bits, period 32": Method(PGA | {"bits": 4, "period": 32}),
    "gossip_pga, 4 bits, overlap": Method(PGA | {"bits": 4, "overlap": True}),
    "local_sgd": Method({"name": "local_sgd", "period": 8}),
    "local_sgd, 4 bits": Method({"name": "local_sgd", "period": 4, "bits": 4}),
    "parallel_sgd, 4 bits": Method({"name": "parallel_sgd", "bits": 4}),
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
        first_rates: The learning rates at which searches begin. Others begin at DDP's best.
        lengths: The lengths to choose from, relative to `steps`.
        methods: For each method but DDP, the length at which its rate is tuned, and tried first.
        rate_of: For methods whose rate is not tuned, the earlier method whose rate they take.
        variants: For methods that run only once, the method whose rate and first length they take.
    """

    steps: int
    first_rates: dict[str, float]
    lengths: tuple[float, ...]
    methods: dict[str, float]
    rate_of: dict[str, str]
    variants: dict[str, str]


SEARCHES = {
    "resnet": Search(
        steps=120,
        first_rates={DDP: 0.1},
        lengths=(1, 1.1, 1.2, 1.4, 1.6, 2),
        methods=dict.fromkeys(
            ("gossip_pga", "gossip_pga, 4 bits", "local_sgd", "parallel_sgd, 4 bits"), 1
        ),
        rate_of={},
        variants={},
    ),
    "transformer": Search(
        steps=600,
        first_rates={
            DDP: 0.0045,
            "DDP, one machine": 0.002,
            "DDP, PowerSGD rank 8": 0.0045,
            "gossip_pga, 4 bits": 0.0045,
        },
        lengths=tuple(percent / 100 for percent in (*range(25, 200, 5), *range(200, 401, 10))),
        methods={
            "DDP, one machine": 3.5,
            f"{FP16}, 2 batches": 0.6,
            "DDP, PowerSGD rank 8": 1.15,
            "DDP, PowerSGD rank 16": 1.05,
            "gossip_pga, 4 bits": 1.25,
            "gossip_pga, 4 bits, overlap": 1.35,
            "local_sgd, 4 bits": 1.3,
            "parallel_sgd, 4 bits": 1,
        },
        rate_of={
            "DDP, PowerSGD rank 16": "DDP, PowerSGD rank 8",
            "gossip_pga, 4 bits, overlap": "gossip_pga, 4 bits",
            "local_sgd, 4 bits": "gossip_pga, 4 bits",
            "parallel_sgd, 4 bits": DDP,
        },
        variants={
            "DDP, PowerSGD rank 4": "DDP, PowerSGD rank 8",
            "gossip_pga, 4 bits, period 4": "gossip_pga, 4 bits",
            "gossip_pga, 4 bits, period 32": "gossip_pga, 4 bits",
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


def held_out_loss(job: str, folder: str, method: Method, steps: int, lr: float, seed: int) -> float:
    """Train in this process, and return the held-out loss."""
    config = jobs.config(job, method, lr, steps, folder=folder, step_s=0.0) | {"seed": seed}
    if not method.powersgd:
        config |= {"record": RECORD, "network": {"compute_ms": 1}}
        return decentral.run(config).summary["final"]["eval_loss"]
    # PowerSGD is linear in the gradients, so one process with the whole batch takes the same steps.
    ddp.save_batches(config)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        return ddp.train(config, bucket_mb=25, powersgd=method.powersgd, fp16=False)[1]["loss"]
    finally:
        dist.destroy_process_group()


def mean_loss(
    done: machine.FinishedRuns, job: str, folder: str, method: str, steps: int, lr: float
) -> float:
    """Return the mean held-out loss over the seeds. Simulate the runs unless `done` has them."""
    key = {"method": method, "steps": steps, "lr": float(f"{lr:.3g}")}
    for run in done.runs:
        if key.items() <= run.items():
            return run["loss"]
    losses = [
        held_out_loss(job, folder, METHODS[method], steps, key["lr"], seed)
        for seed in range(done.settings["seeds"])
    ]
    loss = round(fmean(losses), 3)  # as in the file
    done.add(key | {"loss": loss, "losses": losses})
    return loss


def tune(loss: Callable[[str, int, float], float], search: Search) -> None:
    """Find each method's best rate, and then its shortest run that has DDP's loss."""
    rates = {DDP: best_rate(partial(loss, DDP, search.steps), search.first_rates[DDP])}
    target = loss(DDP, search.steps, rates[DDP])
    for method, first in search.methods.items():
        steps = round(first * search.steps)
        if method in search.rate_of:
            lr = rates[search.rate_of[method]]
        else:
            first_rate = search.first_rates.get(method, rates[DDP])
            lr = rates[method] = best_rate(partial(loss, method, steps), first_rate)
        for variant in (each for each, of in search.variants.items() if of == method):
            loss(variant, steps, lr)
        is_too_long = loss(method, steps, lr) <= target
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
    for method in (DDP, *search.methods):
        run = shortest_run(done.runs, method)
        console.print(f"{method}: loss {run['loss']} after {run['steps']} steps at {run['lr']}")


if __name__ == "__main__":
    typer.run(main)
