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


class MethodSearch(NamedTuple):
    """How one method is tuned.

    Attributes:
        length: The length at which its rate is tuned, and which is tried first. DDP's is 1.
        first_rate: The learning rate at which the search begins. Defaults to DDP's best.
        rate_of: An earlier method whose rate it takes, instead of tuning its own.
        variants: Methods that run only once, with the rate and `length` of this one.
    """

    length: float = 1
    first_rate: float | None = None
    rate_of: str | None = None
    variants: tuple[str, ...] = ()


class Search(NamedTuple):
    """What is tuned for a job.

    Attributes:
        steps: The length of DDP's run.
        first_rate: The learning rate at which DDP's search begins.
        lengths: The lengths to choose from, relative to `steps`.
        methods: The other methods.
    """

    steps: int
    first_rate: float
    lengths: tuple[float, ...]
    methods: dict[str, MethodSearch]


SEARCHES = {
    "resnet": Search(
        steps=120,
        first_rate=0.1,
        lengths=(1, 1.1, 1.2, 1.4, 1.6, 2),
        methods=dict.fromkeys(
            ("gossip_pga", "gossip_pga, 4 bits", "local_sgd", "parallel_sgd, 4 bits"),
            MethodSearch(),
        ),
    ),
    "transformer": Search(
        steps=600,
        first_rate=0.0045,
        lengths=tuple(percent / 100 for percent in (*range(25, 200, 5), *range(200, 401, 10))),
        methods={
            "DDP, one machine": MethodSearch(3.5, 0.002),
            f"{FP16}, 2 batches": MethodSearch(0.6),
            "DDP, PowerSGD rank 8": MethodSearch(1.15, 0.0045, variants=("DDP, PowerSGD rank 4",)),
            "DDP, PowerSGD rank 16": MethodSearch(1.05, rate_of="DDP, PowerSGD rank 8"),
            "gossip_pga, 4 bits": MethodSearch(
                1.25,
                0.0045,
                variants=("gossip_pga, 4 bits, period 4", "gossip_pga, 4 bits, period 32"),
            ),
            "gossip_pga, 4 bits, overlap": MethodSearch(1.35, rate_of="gossip_pga, 4 bits"),
            "local_sgd, 4 bits": MethodSearch(1.3, rate_of="gossip_pga, 4 bits"),
            "parallel_sgd, 4 bits": MethodSearch(rate_of=DDP),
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
    rates = {DDP: best_rate(partial(loss, DDP, search.steps), search.first_rate)}
    target = loss(DDP, search.steps, rates[DDP])
    for method, how in search.methods.items():
        steps = round(how.length * search.steps)
        if how.rate_of:
            lr = rates[how.rate_of]
        else:
            first_rate = how.first_rate or rates[DDP]
            lr = rates[method] = best_rate(partial(loss, method, steps), first_rate)
        for variant in how.variants:
            loss(variant, steps, lr)
        is_too_long = loss(method, steps, lr) <= target
        index = search.lengths.index(how.length)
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
