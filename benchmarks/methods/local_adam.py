"""Does Gossip-PGA with AdamW want sqrt(n) times DDP's learning rate, and less weight decay?

    python -m benchmarks.methods.local_adam --books books.jsonl \
        --out benchmarks/results/methods/local_adam.json

A worker's gradient has n times the variance of DDP's, so Adam's mean step is up to sqrt(n) times
shorter. The rule raises the rate by that factor, and divides the weight decay by it, because AdamW
multiplies the two. The job is the transformer of networks/ray_train_tuning.py, with seeds and
test passages that its tuning did not see. Runs that are already in the file are not repeated.
"""

import tempfile
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Annotated, Any, NamedTuple

import typer

from benchmarks.common import machine
from benchmarks.common.driver import Out
from benchmarks.networks.ray_train_tuning import DDP, PGA, held_out_loss
from benchmarks.networks.whole_job_programs.jobs import JOBS, Method, Recipe

TUNED_DDP = Recipe(lr=0.006, beta1=0.6, weight_decay=0.04, embedding_ratio=5, clip_norm=1.0)
UNCHANGED = "Gossip-PGA, DDP's recipe"
RULE = "Gossip-PGA, the rule"
VARIANTS = DDP, UNCHANGED, RULE


class Setting(NamedTuple):
    """A setting in which the variants are compared. `length` is a multiple of the tuned run's."""

    workers: int
    length: int
    beta1: float


SEEDS = {
    Setting(workers=4, length=1, beta1=0.6): (1, 2, 3),
    Setting(workers=8, length=1, beta1=0.6): (1, 2, 3),
    Setting(workers=4, length=4, beta1=0.6): (1,),
    Setting(workers=4, length=4, beta1=0.9): (1,),
}


def final_loss(variant: str, setting: Setting, seed: int, steps: int, folder: str) -> float:
    """Simulate one run, and return its test loss."""
    recipe = TUNED_DDP._replace(beta1=setting.beta1)
    if variant == RULE:
        recipe = recipe.for_local_adam(setting.workers)
    method = Method(None if variant == DDP else PGA, hosts=setting.workers)
    return held_out_loss("transformer", folder, method, setting.length * steps, recipe, seed)


def losses(runs: list[dict[str, Any]], variant: str, setting: Setting) -> dict[int, float]:
    """Return the loss of each finished seed in one cell of the table."""
    key = {"method": variant, **setting._asdict()}
    return {run["seed"]: run["loss"] for run in runs if key.items() <= run.items()}


def main(
    books: Annotated[Path, typer.Option(help="A JSON file with a book on each line.")],
    steps: Annotated[int, typer.Option(min=1, help="The length of the short runs.")] = 600,
    out: Out = None,
) -> None:
    """Compare Gossip-PGA with and without the rule, and print the mean test losses in Markdown."""
    done = machine.FinishedRuns("local_adam", {"steps": steps, "ddp": TUNED_DDP.stored()}, out)
    with tempfile.TemporaryDirectory() as folder:
        JOBS["transformer"].prepare(books, Path(folder))
        for setting, seeds in SEEDS.items():
            for seed, variant in product(seeds, VARIANTS):
                if seed not in losses(done.runs, variant, setting):
                    loss = final_loss(variant, setting, seed, steps, folder)
                    done.add({"method": variant, **setting._asdict(), "seed": seed, "loss": loss})
    print("| workers | steps | beta1 | seeds |", " | ".join(VARIANTS), "|")
    print("|---" * (4 + len(VARIANTS)) + "|")
    for setting, seeds in SEEDS.items():
        cells = [setting.workers, setting.length * steps, setting.beta1, len(seeds)]
        cells += [
            f"{fmean(losses(done.runs, variant, setting).values()):.3f}" for variant in VARIANTS
        ]
        print("|", " | ".join(map(str, cells)), "|")


if __name__ == "__main__":
    typer.run(main)
