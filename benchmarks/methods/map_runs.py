"""Train the entrants of the map for several lengths, each at its best learning rate.

    python -m benchmarks.methods.map_runs --text tinyshakespeare.txt \
        --out benchmarks/results/methods/map_runs.json

A network decides only how many steps fit into the time, so all cells of race_map.py share these
runs. The entrants are those of configs/compare/map.yaml. The same command runs what is missing.
"""

import multiprocessing
from collections.abc import Iterator
from functools import partial
from itertools import product
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import torch
import typer

from benchmarks.common import machine
from benchmarks.common.driver import Out
from benchmarks.methods.tuning import images_from, tuned
from decentral.analysis.sweeps.length import with_steps
from decentral.analysis.sweeps.one_machine import NAME
from decentral.config.reading import load, override, read
from decentral.config.schema import Config

SWEEP = read(Path(__file__).parents[2] / "configs" / "compare" / "map.yaml")
METHODS = {m: keys for m, keys in SWEEP["compare"]["methods"].items() if not m.startswith(NAME)}
PARTITIONS = {"iid": {"kind": "iid"}, "non_iid": {"kind": "dirichlet", "alpha": 0.1}}
SEEDS = 2
CHARACTERS = {
    "name": "benchmarks.methods.language_models:characters",
    "batch_size": 2,
    "validation": 0.01,
}


class MapTask(NamedTuple):
    """The runs of one task.

    Attributes:
        changes: Overrides of the sweep's config.
        batches: The lengths of the entrants' runs. The last is the budget, in steps of one machine.
        alone: The lengths of one machine's runs, in budgets.
    """

    changes: dict[str, Any]
    methods: tuple[str, ...]
    batches: tuple[int, ...]
    alone: tuple[float, ...]
    workers: tuple[int, ...] = (8,)
    data: tuple[str, ...] = ("iid",)


TASKS = {
    "mlp": MapTask(
        {}, (*METHODS,), (64, 256, 1024), (1, 2, 4, 8, 16, 32), (2, 8, 32), (*PARTITIONS,)
    ),
    "gpt": MapTask(
        {
            "task": CHARACTERS | {"width": 48},
            "optimizer": {"name": "adamw", "lr": 0.004},
            "scale_lr.reference_batch": 2,
            "lr_schedule.warmup": 102,
        },
        (
            *("Parallel-SGD", "2-bits", "2-bits-4-batches", "DiLoCo-H32-2-bits"),
            *("Local-SGD-H2-2-bits-overlap", "Local-SGD-H8-2-bits-overlap"),
            *("Gossip-2-bits-overlap", "Gossip-PGA-H8-2-bits-overlap"),
        ),
        (160, 480),
        (1, 2.5, 6.5),
    ),
    # For two slow cells. Gossip in every step fits too few steps there.
    "mlp_long": MapTask(
        {"optimizer.lr": 0.003},
        (
            *("2-bits-16-batches", "Local-SGD-H32-2-bits"),
            *("DiLoCo-H32-2-bits", "DiLoCo-H128-2-bits"),
        ),
        (1024, 3072, 10_240),
        (1, 2, 4),
    ),
}


class Entry(NamedTuple):
    """An entrant in one setting."""

    task: str
    method: str
    workers: int
    data: str

    def config(self, cifar: Path | None, text: Path) -> Config:
        raw = override(SWEEP, {"compare": None} | TASKS[self.task].changes)
        keys = {"workers": self.workers, "task.partition": PARTITIONS[self.data]}
        keys |= {"task.file": str(text)} if self.task == "gpt" else images_from(cifar)
        return load(raw, keys | METHODS.get(self.method, {}))


def entries(name: str) -> Iterator[Entry]:
    task = TASKS[name]
    yield Entry(name, NAME, 1, "iid")
    yield from (Entry(name, *each) for each in product(task.methods, task.workers, task.data))


def train(entry: Entry, cifar: Path | None, text: Path, shorten: int) -> list[dict[str, Any]]:
    """Return a row for each length. The search starts at the best rate of the length before."""
    torch.set_num_threads(1)
    task, config, rows = TASKS[entry.task], entry.config(cifar, text), []
    alone = [round(length * task.batches[-1]) for length in task.alone]
    for batches in alone if entry.method == NAME else task.batches:
        steps = max(1, batches // config.gradient.accumulate // shorten)
        best = tuned(with_steps(config, steps), SEEDS)
        rows.append(entry._asdict() | {key: best[key] for key in ("steps", "lr", "loss")})
        config = load(config, {"optimizer.lr": best["lr"]})
    return rows


def main(
    task: Annotated[list[str] | None, typer.Option(help=f"Some of {', '.join(TASKS)}.")] = None,
    cifar: Annotated[Path | None, typer.Option(help="CIFAR-10 as .npz; else downloaded.")] = None,
    text: Annotated[Path, typer.Option(help="The GPT's text.")] = Path("tinyshakespeare.txt"),
    shorten: Annotated[int, typer.Option(min=1, help="Divides all lengths.")] = 1,
    out: Out = None,
) -> None:
    """Train on all cores."""
    finished = machine.FinishedRuns("map_runs", {"seeds": SEEDS, "shorten": shorten}, out)
    done = {Entry(*(run[key] for key in Entry._fields)) for run in finished.runs}
    missing = [entry for name in task or TASKS for entry in entries(name) if entry not in done]
    work = partial(train, cifar=cifar, text=text, shorten=shorten)
    with multiprocessing.get_context("spawn").Pool() as pool:
        for rows in pool.imap_unordered(work, missing):
            for row in rows:
                finished.add(row)
            print(rows[-1], flush=True)


if __name__ == "__main__":
    typer.run(main)
