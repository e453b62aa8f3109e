"""Do several hosts reach the test loss of one machine sooner, from the command to the saved model?

    python -m benchmarks.networks.whole_job --books books.jsonl \
        --out benchmarks/results/networks/whole_job.json

Two hosts fine-tune MiniLM to tell eight novels apart; common/books.py builds the
file. Hosts are network namespaces on which Ray is already running, so this needs root and iproute2.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import cache, cached_property, partial
from itertools import islice
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import numpy as np
import torch
import typer

from benchmarks.common import machine, ranks
from benchmarks.common.driver import Out, console
from benchmarks.common.ranks import hosts
from benchmarks.networks.whole_job_programs import train

ONE, EXACT = "one machine", "parallel_sgd"
BOTH = {"bits": 2, "overlap": True}
METHODS = {
    "gossip_pga": {"name": "gossip_pga", "period": 8, **BOTH},
    "local_sgd": {"name": "local_sgd", "period": 2, **BOTH},
    "parallel_sgd, 2 bits": {"name": "parallel_sgd", "bits": 2},
    EXACT: {"name": "parallel_sgd"},
}
BATCH = 32  # of one machine
RATE_FACTOR = 1.5
MAX_RATES = 8
LENGTHS = (0.8, 1, 1.25, 1.5, 2, 2.25, 2.5, 3)  # in samples, relative to one machine
FEW_STEPS = 5  # of EXACT, whose whole job would take many times as long as that of one machine
CURVE_POINTS = 10


class Job(NamedTuple):
    """The settings of a job. `steps` and `lr` are one machine's, and `batch_size` is a host's."""

    hosts: int
    mbit: float
    batch_size: int
    steps: int
    lr: float


FINE_TUNING = Job(hosts=2, mbit=100, batch_size=16, steps=100, lr=2e-4)
MINILM = "sentence-transformers/all-MiniLM-L6-v2"


def prepare_books(file: Path, folder: Path, samples: int, name: str) -> None:
    """Save a model, and passages of 96 tokens from eight long novels, with 16% more to test."""
    from transformers import AutoModelForSequenceClassification, AutoTokenizer

    characters = 400_000
    tokenizer, passages = AutoTokenizer.from_pretrained(name), []
    with file.open(encoding="utf-8") as lines:
        texts = (text for line in lines if len(text := json.loads(line)["text"]) > characters)
        for text in islice(texts, 8):
            tokens = torch.tensor(tokenizer(text[:characters], verbose=False).input_ids)
            passages.append(torch.stack(tokens.split(96)[:-1]))
    x = torch.cat(passages)
    y = torch.repeat_interleave(torch.tensor([*map(len, passages)]))
    torch.manual_seed(0)
    held = samples * 16 // 100
    test, rest = torch.randperm(len(x))[: held + samples].tensor_split([held])
    AutoModelForSequenceClassification.from_pretrained(name, num_labels=8).save_pretrained(folder)
    torch.save([(x[rest], y[rest]), (x[test], y[test])], folder / "data.pt")


class Runs:
    """Runs the training script, and keeps each result in `folder`."""

    def __init__(self, job: Job, folder: Path, cleanup: ExitStack):
        self._job = job
        self._folder = folder
        self._cleanup = cleanup

    def loss(self, method: str, steps: int, lr: float) -> float:
        """Return the test loss of a run."""
        return self.result(method, steps, lr)["loss"]

    def result(self, method: str, steps: int, lr: float) -> dict[str, Any]:
        """Return the result of a run, from the folder if it is there."""
        file = self._folder / f"timed {method} {steps} {lr:.3g}.json"
        if not file.exists():
            row = {"method": method, "steps": steps, "lr": lr}
            row |= self._run(method, steps, lr)
            console.print(f"{file.stem}: loss {row['loss']:.4f} in {row['seconds']:.0f} s")
            file.write_text(json.dumps(row))
        return json.loads(file.read_text())

    def _run(self, method: str, steps: int, lr: float) -> dict[str, Any]:
        job, keys = self._job, None
        if method != ONE:
            keys = {"workers": job.hosts, "algorithm": METHODS[method]}
            keys |= {"topology": "one_peer_exponential"} if method == "gossip_pga" else {}
            keys |= {"engine": "ray", "ray": {"address": "auto"}}
        arguments = {"keys": keys, "lr": lr, "steps": steps, "folder": str(self._folder)}
        arguments["batch_size"] = BATCH if method == ONE else job.batch_size
        run = self._on_hosts if method != ONE else _on_one_core
        called = time.time()
        done = run(sys.executable, "-m", train.MODULE, json.dumps(arguments))
        result = json.loads(done.stdout.splitlines()[-1])
        seconds, parts = time.time() - called, result["parts_s"]
        parts["start"] = result.pop("began") - called
        parts["end"] = seconds - sum(parts.values())
        spans = [s for s in np.array_split(result["curve"], CURVE_POINTS) if len(s)]
        curve = [[parts["start"] + span[-1, 0], span[:, 1].mean()] for span in spans]
        return result | {"seconds": seconds, "curve": curve}

    @cached_property
    def _on_hosts(self) -> Callable[..., Any]:
        """A function that runs a command on the head of a Ray cluster."""
        job = self._job
        made, environment = self._cleanup.enter_context(hosts.ray_hosts(job.hosts))
        made.set_rate(job.mbit)
        return partial(made.run, 0, timeout_s=3600, environment=environment)


def _on_one_core(*command: str) -> Any:
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=True)


def best_rate(loss: Callable[[float], float], lr: float, target: float = 0.0) -> float:
    """Return a rate that is better than both of its neighbours, or that reaches `target`."""
    loss = cache(loss)
    for factor in (RATE_FACTOR, 1 / RATE_FACTOR):
        for _ in range(MAX_RATES):
            if loss(lr) <= target or not loss(lr * factor) < loss(lr):
                break
            lr *= factor
    return lr


def race(runs: Runs, job: Job, methods: list[str]) -> list[dict[str, Any]]:
    """Return the best run of one machine, and each method's shortest run that reaches its loss."""
    lr = best_rate(partial(runs.loss, ONE, job.steps), job.lr)
    target = runs.loss(ONE, job.steps, lr)
    lengths = [round(each * job.steps * BATCH / job.hosts / job.batch_size) for each in LENGTHS]
    chosen = [(ONE, job.steps, lr)]
    for name in methods:
        if name == EXACT:
            chosen.append((name, FEW_STEPS, lr))
        elif name != ONE:
            rate = lr
            if runs.loss(name, lengths[0], lr) > target:
                rate = best_rate(partial(runs.loss, name, lengths[1]), lr, target)
            steps = next(
                (n for n in lengths[rate != lr :] if runs.loss(name, n, rate) <= target),
                lengths[-1],
            )
            chosen.append((name, steps, rate))
    return [runs.result(*each) for each in chosen]


def main(
    books: Annotated[Path, typer.Option(help="A JSON file with a book on each line.")],
    model: Annotated[str, typer.Option(help="The name or folder of the model.")] = MINILM,
    method: Annotated[list[str] | None, typer.Option(help="Can be repeated.")] = None,
    workers: Annotated[int | None, typer.Option(min=2, help="Number of hosts.")] = None,
    steps: Annotated[int | None, typer.Option(min=10, help="Steps of one machine.")] = None,
    folder: Annotated[Path | None, typer.Option(help="Keeps finished runs, to continue.")] = None,
    out: Out = None,
) -> None:
    """Time whole jobs on hosts against a tuned plain loop on one machine."""
    ranks.check_hosts()
    job, load = FINE_TUNING, os.getloadavg()[0]
    job = job._replace(hosts=workers or job.hosts, steps=steps or job.steps)
    with ExitStack() as cleanup:
        folder = (folder or Path(cleanup.enter_context(tempfile.TemporaryDirectory()))).absolute()
        folder.mkdir(exist_ok=True)
        if not (folder / "data.pt").exists():
            prepare_books(books, folder, job.steps * BATCH, model)
        rows = race(Runs(job, folder, cleanup), job, method or [*METHODS])
        tried = {f.stem: json.loads(f.read_text()) for f in sorted(folder.glob("timed *.json"))}
    for row in rows:
        parts = ", ".join(f"{name} {seconds:.0f}" for name, seconds in row["parts_s"].items())
        console.print(
            f"{row['method']}: loss {row['loss']:.3f} after {row['steps']} steps at"
            f" {row['lr']:.3g}, in {row['seconds']:.0f} s ({parts})"
        )
    if out is not None:
        search = [{"run": n, "loss": r["loss"], "seconds": r["seconds"]} for n, r in tried.items()]
        result = {"benchmark": "whole_job", "settings": job._asdict(), "runs": rows}
        machine.write(result | {"search": search, "machine": machine.describe(load)}, out)


if __name__ == "__main__":
    typer.run(main)
