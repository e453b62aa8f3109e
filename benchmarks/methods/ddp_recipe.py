"""How much of the gap to DDP does `algorithm.ddp_recipe` remove, in equal steps?

    python -m benchmarks.methods.ddp_recipe --books books.jsonl --cifar cifar10.npz \
        --out benchmarks/results/methods/ddp_recipe.json

All runs of a row have DDP's settings, total batch and steps. Nothing is tuned for the other
methods. Runs that are already in the file are not repeated.
"""

import tempfile
from functools import cache
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Annotated, Any, NamedTuple

import typer

import decentral
from benchmarks.common import machine
from benchmarks.common.driver import Out
from benchmarks.methods import recipe_jobs
from benchmarks.methods.recipe_jobs import DIGITS, FINE_TUNING, RESNET, RESNET_SGD, TRANSFORMER, Job
from benchmarks.networks.ray_train_tuning import DDP, PGA, RECORD
from benchmarks.networks.whole_job_programs.jobs import JOBS

LOCAL = {"name": "local_sgd", "period": 8}
RULE = "Gossip-PGA, sqrt(n) rule"
METHODS = {
    DDP: {"name": "parallel_sgd"},
    "Gossip-PGA": PGA,
    RULE: PGA,
    "Gossip-PGA, ddp_recipe": PGA | {"ddp_recipe": True},
    "Local SGD": LOCAL,
    "Local SGD, ddp_recipe": LOCAL | {"ddp_recipe": True},
}


class Row(NamedTuple):
    """A job with a number of workers. `has_rule` adds the method `RULE`."""

    job: Job
    workers: int = 8
    has_rule: bool = False
    partition: dict[str, Any] | None = None
    period: int = 8
    seeds: int = 3


SHORT_MEMORY = TRANSFORMER.optimizer | {"betas": [0.6, 0.95]}
ROWS = {
    "transformer": Row(TRANSFORMER, has_rule=True),
    "transformer, 4 workers": Row(TRANSFORMER, workers=4, has_rule=True, seeds=1),
    "transformer, beta2 = 0.95": Row(TRANSFORMER._replace(optimizer=SHORT_MEMORY), seeds=1),
    "MiniLM": Row(FINE_TUNING, has_rule=True, seeds=1),
    "MiniLM, non-iid": Row(FINE_TUNING, partition={"kind": "dirichlet", "alpha": 0.3}, seeds=1),
    "ResNet, AdamW": Row(RESNET, has_rule=True),
    "ResNet, AdamW, 4 times the steps": Row(RESNET._replace(steps=4 * RESNET.steps), seeds=1),
    "ResNet, SGD": Row(RESNET_SGD),
    "digits, period 32": Row(DIGITS, period=32),
    "digits, 32 workers": Row(DIGITS, workers=32),
    "digits, 32 workers, period 32": Row(DIGITS, workers=32, period=32),
}


def with_rule(row: Row) -> Row:
    """Multiply AdamW's rates by sqrt(workers), and divide its weight decay by that."""
    optimizer, factor = row.job.optimizer, row.workers**0.5
    scaled = {"lr": optimizer["lr"] * factor, "weight_decay": optimizer["weight_decay"] / factor}
    if groups := optimizer.get("param_groups"):
        scaled["param_groups"] = {k: g | {"lr": g["lr"] * factor} for k, g in groups.items()}
    return row._replace(job=row.job._replace(optimizer=optimizer | scaled))


def final_loss(row: Row, algorithm: dict[str, Any], seed: int, steps: int, folder: str) -> float:
    """Simulate one run, and return its test loss."""
    job = row.job
    if "period" in algorithm:
        algorithm = algorithm | {"period": row.period}
    task = {"name": recipe_jobs.task, "model": job.model, "folder": folder}
    config = {
        "workers": row.workers,
        "steps": steps,
        "seed": seed,
        "task": task | {"batch_size": job.batch_size // row.workers, "partition": row.partition},
        "algorithm": algorithm,
        "topology": "one_peer_exponential" if algorithm["name"] == "gossip_pga" else None,
        "optimizer": job.optimizer,
        "gradient": {"clip_norm": job.clip_norm},
        "lr_schedule": {"name": "linear_to_zero", "warmup": steps // 10},
        "record": RECORD,
        "network": {"compute_ms": 1},
    }
    return decentral.run(config).summary["final"]["eval_loss"]


def gap_cell(losses: dict[int, float], ddp: dict[int, float]) -> str:
    """Return the mean difference between `losses` and those of `ddp`, which are keyed by seed."""
    if not losses:
        return ""
    gap = f"{fmean(loss - ddp[seed] for seed, loss in losses.items()):+.3f}"
    return gap if len(losses) == len(ddp) else f"{gap} ({len(losses)})"


def print_table(runs: list[dict[str, Any]]) -> None:
    """Print DDP's mean test loss in Markdown, and how much higher that of each other method is.

    A method with fewer seeds than DDP is compared on those seeds, and their number is in brackets.
    """
    others = [method for method in METHODS if method != DDP]
    print("| job | seeds | DDP |", " | ".join(others), "|")
    print("|---" * (3 + len(others)) + "|")
    for name in (name for name in ROWS if any(run["row"] == name for run in runs)):
        losses: dict[str, dict[int, float]] = {method: {} for method in METHODS}
        for run in runs:
            if run["row"] == name:
                losses[run["method"]][run["seed"]] = run["loss"]
        ddp = losses[DDP]
        gaps = [gap_cell(losses[method], ddp) for method in others]
        print(f"| {name} | {len(ddp)} | {fmean(ddp.values()):.3f} |", " | ".join(gaps), "|")


def main(
    books: Annotated[Path, typer.Option(help="A JSON file with a book on each line.")],
    cifar: Annotated[Path, typer.Option(help="CIFAR-10 as an .npz file.")],
    row: Annotated[list[str] | None, typer.Option(help="Can be repeated.")] = None,
    steps: Annotated[int | None, typer.Option(min=1, help="Replaces the jobs' steps.")] = None,
    seeds: Annotated[int, typer.Option(min=1, help="The maximum for each row.")] = 3,
    model: Annotated[str, typer.Option(help="The model to fine-tune.")] = recipe_jobs.MINILM,
    out: Out = None,
) -> None:
    """Compare Gossip-PGA and Local SGD with DDP, with and without `ddp_recipe`."""
    if unknown := {*(row or ())} - {*ROWS}:
        raise typer.BadParameter(f"--row must be one of {[*ROWS]}; got {sorted(unknown)}")
    done = machine.FinishedRuns("ddp_recipe", {"steps": steps}, out)
    with tempfile.TemporaryDirectory() as root:

        @cache
        def data_of(name: str) -> str:
            folder = Path(root, name)
            folder.mkdir()
            if name == "minilm":
                recipe_jobs.prepare_fine_tuning(books, folder, model)
            elif name != "digits":
                JOBS[name].prepare(cifar if name == "resnet" else books, folder)
            return str(folder)

        # The recipes were chosen with the seed 0.
        for seed, name, method in product(range(1, seeds + 1), row or ROWS, METHODS):
            key, chosen = {"row": name, "method": method, "seed": seed}, ROWS[name]
            is_done = any(key.items() <= run.items() for run in done.runs)
            is_wanted = seed <= chosen.seeds and (chosen.has_rule or method != RULE)
            if is_wanted and not is_done:
                folder = data_of(chosen.job.model)
                chosen = with_rule(chosen) if method == RULE else chosen
                loss = final_loss(chosen, METHODS[method], seed, steps or chosen.job.steps, folder)
                done.add(key | {"loss": loss})
    print_table(done.runs)


if __name__ == "__main__":
    typer.run(main)
