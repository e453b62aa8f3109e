"""What are `bits` and `overlap` worth on a link where sending the model takes 16 steps?

    python -m benchmarks.methods.slow_link --text tinyshakespeare.txt \
        --out benchmarks/results/methods/slow_link.json

This runs the sweep configs/compare/slow_link.yaml for several models, data and numbers of workers.
To save time, it does not run the whole grid. It doubles or halves each method's learning rate until
the validation loss of the first seed rises on both sides, and runs the other seeds at that rate.
"""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import torch
import typer

from benchmarks.common import machine
from benchmarks.common.driver import Out, console
from benchmarks.methods.tuning import images_from, tuned
from decentral.analysis.results.worth import length_for
from decentral.analysis.sweeps.budget import probe_steps
from decentral.analysis.sweeps.length import with_steps
from decentral.analysis.sweeps.one_machine import method_name, without_other_workers
from decentral.analysis.sweeps.spec import with_step_time
from decentral.config.reading import load, override, read
from decentral.engines.experiment import build
from decentral.records.budget import Budget

SWEEP = Path(__file__).parents[2] / "configs" / "compare" / "slow_link.yaml"
SENDING_STEPS = 16
CHARACTERS = {
    "name": "benchmarks.methods.quantized.tasks:characters",
    "batch_size": 2,
    "validation": 0.01,
}


class Race(NamedTuple):
    """Changes to the sweep, its budget in steps of one machine, and that machine's lengths."""

    changes: dict[str, Any]
    budget: int
    lengths: tuple[float, ...]
    seeds: int = 3


def gpt(width: int, lr: float) -> dict[str, Any]:
    """Return the changes for a GPT with AdamW. The search for the best rate starts at `lr`."""
    optimizer = {"name": "adamw", "lr": lr}
    task = CHARACTERS | {"width": width}
    skipped = {"compare.methods.Gradients-2-bits-4-batches": None}  # two already lose to one
    return {"task": task, "optimizer": optimizer, "scale_lr.reference_batch": 2} | skipped


RACES = {
    "mlp": Race({}, 1024, (1, 2, 4, 9)),
    "mlp_non_iid": Race(
        {"task.partition": {"kind": "dirichlet", "alpha": 0.1}}, 1024, (1, 2, 4, 9)
    ),
    "mlp_32": Race({"workers": 32}, 1024, (1, 2, 4, 9, 24)),
    "gpt": Race(gpt(64, 0.004), 600, (1, 2.5, 6.5)),
    "gpt_million": Race(gpt(208, 0.001), 200, (1, 2.5, 7), seeds=1),
}


def run_race(race: Race, cifar: Path | None, text: Path) -> Iterator[dict[str, Any]]:
    """Yield a row for each length of one machine, and for each method."""
    raw = override(read(SWEEP), race.changes)
    methods = {name: keys for name, keys in raw.pop("compare")["methods"].items() if keys}
    if raw["task"]["name"] != "images":
        raw = override(raw, {"task.file": str(text)})
    else:
        raw = override(raw, images_from(cifar))
    step_s = raw["network"]["compute_ms"] * 1e-3
    gigabits = build(load(raw)).message_size * 8e-9
    raw = override(raw, {"network.bandwidth_gbps": gigabits / (SENDING_STEPS * step_s)})
    alone, curve = load(without_other_workers(raw)), {}
    for length in race.lengths:
        row = tuned(with_steps(alone, round(length * race.budget)), race.seeds)
        alone, curve[length] = load(alone, {"optimizer.lr": row["lr"]}), row["loss"]
        yield {"method": method_name(length), **row, "worth": length}
    for name, keys in methods.items():
        config = load(raw, with_step_time(raw, keys, keys))
        steps = probe_steps(config, Budget(seconds=race.budget * step_s))[1].steps
        row = tuned(with_steps(config, steps), race.seeds)
        yield {"method": name, **row, "worth": length_for(row["loss"], curve)}


def main(
    race: Annotated[list[str] | None, typer.Option(help=f"Some of {', '.join(RACES)}.")] = None,
    cifar: Annotated[Path | None, typer.Option(help="CIFAR-10 as .npz; else downloaded.")] = None,
    text: Annotated[Path, typer.Option(help="The text for the GPTs.")] = Path(
        "tinyshakespeare.txt"
    ),
    budget: Annotated[int | None, typer.Option(help="Replaces each race's budget.")] = None,
    out: Out = None,
) -> None:
    """Race the methods in equal simulated time, and print what each is worth."""
    torch.set_num_threads(1)
    load_average, rows = os.getloadavg()[0], []
    for name in race or RACES:
        for row in run_race(RACES[name]._replace(budget=budget or RACES[name].budget), cifar, text):
            rows.append({"race": name} | row)
            worth = "out of range" if row["worth"] is None else f"{row['worth']:.2f}"
            console.print(
                f"{name}, {row['method']}: {row['steps']} steps at lr {row['lr']:.3g},"
                f" loss {row['loss']:.3f}, worth {worth}"
            )
    if out is not None:
        result = {"benchmark": "slow_link", "runs": rows}
        machine.write(result | {"machine": machine.describe(load_average)}, out)


if __name__ == "__main__":
    typer.run(main)
