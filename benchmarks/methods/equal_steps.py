"""How much of DDP's gain over one machine do quantized gradients and DiLoCo keep, in equal steps?

    python -m benchmarks.methods.equal_steps --books books.jsonl \
        --out benchmarks/results/methods/equal_steps.json

`decentral plan` is fitted to these runs: see decentral/cli/tools/plan/worth.py. Each method, and
each length of one machine's run, has its best learning rate for the first seed. The same command
runs what is missing.
"""

import json
import multiprocessing
import tempfile
from collections import defaultdict
from collections.abc import Sequence
from functools import cache, partial
from pathlib import Path
from statistics import fmean
from typing import Annotated, Any, NamedTuple

import torch
import typer

import decentral
from benchmarks.common import machine
from benchmarks.common.driver import Out
from benchmarks.common.rates import best_rate
from decentral.analysis.results.worth import length_for

SEEDS = 3
ALONE = "one machine"
NOVELS = "Barchester Towers", "Doctor Thorne", "Framley Parsonage", "Orley Farm", "The Warden"
GPT = {"name": "benchmarks.methods.language_models:characters"}
CNN = {"name": "images", "model": {"name": "cnn", "channels": [16, 32]}}
ADAMW = {"name": "adamw"}
SGD = {"name": "sgd", "momentum": 0.9}


class Job(NamedTuple):
    """A column of the table.

    Attributes:
        lr: The learning rate at which the search starts.
        alone: The lengths of one machine's runs, in multiples of `steps`.
    """

    task: dict[str, Any]
    optimizer: dict[str, Any]
    lr: float
    workers: int
    steps: int
    bits: tuple[int, ...]
    alone: tuple[float, ...]


JOBS = {
    "gpt_2": Job(GPT | {"batch_size": 2}, ADAMW, 0.008, 2, 1200, (8, 4, 2, 1), (1, 1.5, 2.25)),
    "gpt_2_short": Job(GPT | {"batch_size": 8}, ADAMW, 0.016, 2, 300, (2, 1), (1, 1.5, 2.25)),
    "gpt_8": Job(GPT | {"batch_size": 2}, ADAMW, 0.016, 8, 600, (8, 4, 2, 1), (1, 2, 4, 8)),
    "cnn": Job(CNN | {"batch_size": 4}, SGD, 0.004, 2, 1500, (2, 1), (1, 1.5, 2.25)),
}


class Entry(NamedTuple):
    """A method of a job. `length` is a multiple of the job's steps."""

    task: str
    method: str
    length: float = 1


def algorithms(job: Job) -> dict[str, dict[str, Any]]:
    """Return the methods of `job` with several workers, by name."""
    exact = {"name": "parallel_sgd"}
    quantized = {f"{bits} bit{'s' * (bits > 1)}": exact | {"bits": bits} for bits in job.bits}
    return {"ddp": exact, **quantized, "diloco": {"name": "diloco", "period": 30}}


def entries(name: str) -> list[Entry]:
    methods = [Entry(name, method) for method in algorithms(JOBS[name])]
    return methods + [Entry(name, ALONE, length) for length in JOBS[name].alone]


def train(entry: Entry, cifar: Path | None, novels: Path, shorten: int) -> list[dict[str, Any]]:
    """Return a row for each seed of the best learning rate."""
    torch.set_num_threads(1)
    job = JOBS[entry.task]
    steps = max(2, round(entry.length * job.steps / shorten))
    images = {"file": str(cifar)} if cifar else {"data": "cifar10"}
    config = {
        "engine": "sim",
        "workers": 1 if entry.method == ALONE else job.workers,
        "steps": steps,
        "task": job.task | (images if job.task["name"] == "images" else {"file": str(novels)}),
        "algorithm": algorithms(job).get(entry.method, "parallel_sgd"),
        "lr_schedule": {"name": "linear_to_zero", "warmup": steps // 10},
        "record": {"every": steps},
    }

    @cache
    def loss(seed: int, rate: float) -> float:
        keys = {"seed": seed, "optimizer": job.optimizer | {"lr": rate}}
        result = decentral.run(config | keys, watcher=decentral.Watcher())
        return float(result.metrics.eval_loss.fillna(torch.inf).iloc[-1])

    rate = best_rate(partial(loss, 0), job.lr, factor=2)
    row = entry._asdict() | {"rate": rate}
    return [row | {"seed": seed, "loss": loss(seed, rate)} for seed in range(SEEDS)]


def losses_and_worths(
    runs: Sequence[dict[str, Any]], task: str
) -> dict[str, tuple[float, float | None]]:
    """Return each method's mean loss, and the length of one machine's run with that loss."""
    losses = defaultdict(list)
    for run in runs:
        if run["task"] == task:
            losses[run["method"], run["length"]].append(run["loss"])
    means = {key: fmean(seeds) for key, seeds in losses.items()}
    alone = {length: loss for (method, length), loss in means.items() if method == ALONE}
    return {
        method: (loss, length_for(loss, alone))
        for (method, length), loss in means.items()
        if length == 1
    }


def main(
    books: Annotated[Path, typer.Option(help="The novels.")] = Path("books.jsonl"),
    cifar: Annotated[Path | None, typer.Option(help="CIFAR-10 as .npz; else downloaded.")] = None,
    job: Annotated[list[str] | None, typer.Option(help=f"Some of {', '.join(JOBS)}.")] = None,
    shorten: Annotated[int, typer.Option(min=1, help="Divides all lengths.")] = 1,
    out: Out = None,
) -> None:
    """Train on all cores, and print each method's loss and worth."""
    finished = machine.FinishedRuns("equal_steps", {"seeds": SEEDS, "shorten": shorten}, out)
    done = {Entry(*(run[key] for key in Entry._fields)) for run in finished.runs}
    missing = [entry for name in job or JOBS for entry in entries(name) if entry not in done]
    with books.open(encoding="utf-8") as lines:
        texts = [book["text"] for book in map(json.loads, lines) if book["title"] in NOVELS]
    with tempfile.TemporaryDirectory() as folder:
        novels = Path(folder, "novels.txt")
        novels.write_text("".join(texts), encoding="utf-8")
        work = partial(train, cifar=cifar, novels=novels, shorten=shorten)
        with multiprocessing.get_context("spawn").Pool() as pool:
            for rows in pool.imap_unordered(work, missing):
                for row in rows:
                    finished.add(row)
                print(rows[-1], flush=True)
    for name in job or JOBS:
        for method, (loss, worth) in losses_and_worths(finished.runs, name).items():
            print(f"{name}, {method}: loss {loss:.3f}, worth {worth and round(worth, 2)}")


if __name__ == "__main__":
    typer.run(main)
