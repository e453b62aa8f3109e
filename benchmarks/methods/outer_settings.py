"""Which outer learning rate and momentum suit DiLoCo, by the number of rounds and of workers?

    python -m benchmarks.methods.outer_settings --text tinyshakespeare.txt --books books.jsonl \
        --out benchmarks/results/methods/outer_settings.json

sweep  tries a grid of settings on the two tasks of outer_tasks.py. The rule in
       decentral/algorithms/outer_advice.py was made from it.
check  compares the rule with the paper's settings, on the model and the books of
       language_models.py, with other periods and three seeds.

All runs of a task and a length train on the same number of tokens, with AdamW, a warm-up and a
cosine. They have the learning rate that is best for parallel_sgd: whoever comes from DDP keeps it.

Each run is saved when it ends, and the same command trains those that are missing.
"""

import itertools
import statistics
import time
from collections.abc import Iterator
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import typer
from rich import box
from rich.console import Console
from rich.table import Table

import decentral
from benchmarks.common import machine
from benchmarks.methods import language_models, outer_tasks
from decentral.algorithms.outer_advice import OuterSettings, outer_settings

PAPER = OuterSettings(0.7, 0.9)
# Up to how many rounds each setting is tried on each task: bad ones are not worth long runs.
GRID = {
    PAPER: {"characters": 300, "lora": 300},
    OuterSettings(0.7, 0.8): {"characters": 300, "lora": 300},
    OuterSettings(0.7, 0.7): {"characters": 300, "lora": 100},
    OuterSettings(0.7, 0.5): {"characters": 300, "lora": 300},
    OuterSettings(1.0, 0.7): {"characters": 100, "lora": 30},
    OuterSettings(1.0, 0.5): {"characters": 100, "lora": 30},
    OuterSettings(1.0, 0.0): {"characters": 100, "lora": 30},
}
WORKERS = (2, 8)
BETAS = [0.9, 0.99]
FIRST_RATE = 0.008  # the search for a learning rate doubles or halves it
SWEEP = ((10, 50), (30, 30), (100, 20), (300, 10))  # rounds and period
CHECK = ((20, 32), (75, 16))
BATCH = {"characters": 32, "lora": 16, "books": language_models.BATCH}  # of all workers together


class Part(StrEnum):
    sweep = "sweep"
    check = "check"


class Run(NamedTuple):
    """A training. `outer` is None for parallel_sgd, and `lr` until the best rate is known."""

    task: str
    rounds: int
    period: int
    workers: int
    outer: OuterSettings | None = None
    seed: int = 0
    lr: float | None = None

    @property
    def name(self) -> str:
        method = "parallel_sgd"
        if self.outer is not None:
            method = f"diloco {self.outer.lr:g} {self.outer.momentum:g}"
        return (
            f"{self.task}, {self.rounds} x {self.period} steps, {self.workers} workers, {method},"
            f" lr {self.lr}, seed {self.seed}"
        )

    @property
    def with_rule(self) -> Run:
        return self._replace(outer=outer_settings(self.rounds, self.workers))


def cells(tasks: tuple[str, ...], lengths: tuple[tuple[int, int], ...]) -> list[Run]:
    """The runs of parallel_sgd, with which the others are compared."""
    return [Run(task, *length, n) for task in tasks for length in lengths for n in WORKERS]


def planned(part: Part) -> Iterator[Run]:
    if part == "check":
        for cell, seed in itertools.product(cells(("books",), CHECK), range(3)):
            for run in (cell, cell._replace(outer=PAPER), cell.with_rule):
                yield run._replace(seed=seed)
        return
    for cell in cells(("characters", "lora"), SWEEP):
        tried = [outer for outer, most in GRID.items() if cell.rounds <= most[cell.task]]
        yield from (cell._replace(outer=outer) for outer in (None, *tried))


def train(run: Run, text: str, books: str, most_steps: int) -> float:
    """The held-out loss after a run."""
    steps = min(run.rounds * run.period, most_steps)
    if run.task == "books":
        task = {
            "name": "benchmarks.methods.language_models:books",
            "file": books,
            "width": 48,
            "by_author": False,
        }
        test = language_models.read(books)["test"]
    elif run.task == "characters":
        task, test = (
            {"name": "benchmarks.methods.outer_tasks:characters", "file": text},
            outer_tasks.read(text)["test"],
        )
    else:
        task = {"name": "benchmarks.methods.outer_tasks:adapters", "file": text}
        task["pretraining_steps"], test = min(3000, most_steps), outer_tasks.read(None)["test"]
    algorithm: dict[str, Any] = {"name": "parallel_sgd"}
    if run.outer is not None:
        algorithm = {"name": "diloco", "period": run.period, **run.outer._asdict()}
    decay = 0.0 if run.task == "lora" else 0.1
    config = {
        "workers": run.workers,
        "steps": steps,
        "seed": run.seed,
        "algorithm": algorithm,
        "task": task | {"batch_size": BATCH[run.task] // run.workers},
        "optimizer": {"name": "adamw", "lr": run.lr, "betas": BETAS},
        "lr_schedule": {"name": "cosine", "warmup": steps // 10, "T_max": steps - steps // 10},
        "network": {"compute_ms": 1},  # measures no time
        "record": {"every": steps},
    }
    model = decentral.run(config, **{"optimizer.weight_decay": decay}).model
    return language_models.loss_on(test, model)


class Results(machine.FinishedRuns):
    """The finished runs."""

    def loss(self, run: Run) -> float | None:
        return next((each["loss"] for each in self.runs if each["run"] == run.name), None)

    def search(self, run: Run) -> tuple[float, Run | None]:
        """The best learning rate so far for this task and length, and the run that must be tried
        next. None if half that rate and its double were both worse."""
        trial, best = Run(*run[:3], WORKERS[0]), FIRST_RATE
        while True:
            losses = {}
            for lr in (best, 2 * best, best / 2):
                if (loss := self.loss(trial._replace(lr=lr))) is None:
                    return best, trial._replace(lr=lr)
                losses[lr] = loss
                if loss < losses[best]:
                    break
            else:
                return best, None
            best = lr

    def gap(self, run: Run) -> float | None:
        """How much higher the loss is than that of parallel_sgd, in percent."""
        run = run._replace(lr=self.search(run)[0])
        own, base = self.loss(run), self.loss(run._replace(outer=None))
        return None if own is None or base is None else 100 * (own / base - 1)


def missing(results: Results, parts: list[Part]) -> Iterator[Run]:
    for run in itertools.chain.from_iterable(map(planned, parts)):
        while (found := results.search(run))[1] is not None:
            yield found[1]
        if results.loss(run := run._replace(lr=found[0])) is None:
            yield run


def table_of(results: Results, task: str) -> Table:
    """A column for each length and number of workers. With several seeds: mean and deviation."""
    columns = cells((task,), CHECK if task == "books" else SWEEP)
    table = Table(title=f"{task}: held-out loss above parallel_sgd, in %", box=box.SIMPLE)
    table.add_column("rounds\nworkers")
    for cell in columns:
        table.add_column(f"{cell.rounds}\n{cell.workers}", justify="right")
    rows = {
        "lr {:g}, momentum {:g}".format(*outer): [cell._replace(outer=outer) for cell in columns]
        for outer in GRID
    }
    rows["the rule"] = [cell.with_rule for cell in columns]
    for name, runs in rows.items():
        texts = []
        for run in runs:
            gaps = [results.gap(run._replace(seed=seed)) for seed in range(3)]
            gaps = [gap for gap in gaps if gap is not None]
            spread = f" ± {statistics.stdev(gaps):.1f}" if len(gaps) > 1 else ""
            texts.append(f"{statistics.mean(gaps):.1f}{spread}" if gaps else "")
        if any(texts):
            table.add_row(name, *texts)
    return table


def main(
    text: Annotated[Path, typer.Option(help="A text file in English.")],
    books: Annotated[Path, typer.Option(help="A JSON file with a book on each line.")],
    out: Annotated[Path | None, typer.Option(help="Keep the runs here, as JSON.")] = None,
    part: Annotated[list[Part] | None, typer.Option(help="Train only this part.")] = None,
    minutes: Annotated[float, typer.Option(help="Start no run after so many.")] = float("inf"),
    steps: Annotated[int, typer.Option(min=10, help="End every run there, for a try.")] = 10_000,
    runs: Annotated[int | None, typer.Option(help="Train at most so many, for a try.")] = None,
) -> None:
    """Train the runs that are missing, and print the tables."""
    started, files = time.perf_counter(), (str(text.resolve()), str(books.resolve()))
    settings = {"text": text.name, "books": books.name, "batch": BATCH, "most_steps": steps}
    results = Results("outer_settings", settings, out)
    for run in itertools.islice(missing(results, part or [*Part]), runs):
        if time.perf_counter() - started > 60 * minutes:
            break
        began = time.process_time()
        loss = train(run, *files, steps)
        results.add({"run": run.name, "loss": loss, "seconds": time.process_time() - began})
        print(f"{run.name}: {loss:.3f}", flush=True)
    for task in BATCH:
        Console(width=140).print(table_of(results, task))


if __name__ == "__main__":
    typer.run(main)
