"""Tunes the runs of beside_ray_train.py, and DDP's settings for headline.py, in one process.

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
from benchmarks.common.rates import best_rate
from benchmarks.networks.whole_job_programs import ddp, jobs
from benchmarks.networks.whole_job_programs.jobs import Method, Recipe

DDP, FP16, BFLOAT16 = "DDP", "DDP, fp16 hook", "parallel_sgd, 16 bits"
PGA = {"name": "gossip_pga", "period": 8}
METHODS = {
    DDP: Method(),
    FP16: Method(fp16=True),
    "gossip_pga": Method(PGA),
    "gossip_pga, 4 bits": Method(PGA | {"bits": 4}),
    "local_sgd": Method({"name": "local_sgd", "period": 8}),
    "parallel_sgd, 4 bits": Method({"name": "parallel_sgd", "bits": 4}),
    BFLOAT16: Method({"name": "parallel_sgd", "bits": 16}),
}
# Tuning needs only the held-out loss of the averaged model.
RATE_FACTOR = 1.5
RECORD = {"worker_test_samples": 1, "train_samples": 1, "batch_size": 250}
Cifar = Annotated[Path | None, typer.Option(help="For the ResNet: CIFAR-10 as an .npz file.")]
Books = Annotated[
    Path | None, typer.Option(help="For the transformer: a JSON file with a book on each line.")
]


ADAMW_START = Recipe(lr=0.006, beta1=0.6, weight_decay=0.04, embedding_ratio=10)
RecipeLoss = Callable[[Recipe], float]


def tune_sgd(loss: RecipeLoss) -> Recipe:
    """Return a rate that is better than both of its neighbours."""
    return Recipe(best_rate(lambda lr: loss(Recipe(lr)), 0.1, RATE_FACTOR))


def moved(recipe: Recipe, setting: str, sign: int) -> Recipe:
    """Return an AdamW recipe with one setting changed. `sign`, 1 or -1, is the direction."""
    lr, beta1, decay, ratio, _ = recipe
    factor = RATE_FACTOR**sign
    changes = {
        "all rates": {"lr": lr / factor},
        "beta1": {"beta1": beta1 + 0.15 * sign},
        "embedding's rate": {"embedding_ratio": ratio * 2**sign},
        "weight decay": {"weight_decay": decay / 3**sign},
        "other rates": {"lr": lr * factor, "embedding_ratio": ratio / factor},
    }
    return recipe._replace(**changes[setting])


def tune_setting(loss: RecipeLoss, best: Recipe, setting: str) -> Recipe:
    """Try two more values of one setting, and return the recipe with the lowest loss."""
    forward = moved(best, setting, 1)
    has_helped = loss(best) > loss(forward)
    second = moved(forward, setting, 1) if has_helped else moved(best, setting, -1)
    return min(best, forward, second, key=loss)


def tune_adamw(loss: RecipeLoss) -> Recipe:
    """Return the best recipe of 12 trials: the start, two for each setting, and clipping."""
    best = ADAMW_START
    for setting in ("all rates", "beta1", "embedding's rate", "weight decay"):
        best = tune_setting(loss, best, setting)
    best = min(best, best._replace(clip_norm=1.0), key=loss)
    return tune_setting(loss, best, "other rates")


class Search(NamedTuple):
    """What is tuned for a job.

    Attributes:
        steps: The length of DDP's run, at which all recipes are tuned.
        best_recipe: Tunes the recipe of a method.
        lengths: The lengths to choose from, relative to `steps`.
        methods: The other methods, each with the length that is tried first.
    """

    steps: int
    best_recipe: Callable[[RecipeLoss], Recipe]
    lengths: tuple[float, ...]
    methods: dict[str, float]


SEARCHES = {
    "resnet": Search(
        steps=120,
        best_recipe=tune_sgd,
        lengths=(1, 1.1, 1.2, 1.4, 1.6, 2),
        methods={
            "gossip_pga": 1,
            "gossip_pga, 4 bits": 1,
            "local_sgd": 1,
            "parallel_sgd, 4 bits": 1,
        },
    ),
    "transformer": Search(steps=600, best_recipe=tune_adamw, lengths=(), methods={}),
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


def held_out_loss(
    job: str, folder: str, method: Method, steps: int, recipe: Recipe, seed: int
) -> float:
    """Train in this process, and return the held-out loss."""
    config = jobs.config(job, method, recipe, steps, folder=folder, step_s=0.0) | {"seed": seed}
    if not method.powersgd:
        config |= {"record": RECORD, "network": {"compute_ms": 1}, "on_not_finite": "continue"}
        return decentral.run(config).summary["final"]["eval_loss"]
    # PowerSGD is linear in the gradients, so one process with the whole batch takes the same steps.
    ddp.save_batches(config)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        return ddp.train(config, bucket_mb=25, powersgd=method.powersgd, fp16=False)[1]["loss"]
    finally:
        dist.destroy_process_group()


def mean_loss(
    done: machine.FinishedRuns, job: str, folder: str, method: str, steps: int, recipe: Recipe
) -> float:
    """Return the mean held-out loss over the seeds. Simulate the runs unless `done` has them."""
    recipe = Recipe(**recipe.stored())
    for run in done.runs:
        if (run["method"], run["steps"], Recipe.of(run)) == (method, steps, recipe):
            return run["loss"]
    losses = [
        held_out_loss(job, folder, METHODS[method], steps, recipe, seed)
        for seed in range(done.settings["seeds"])
    ]
    loss = round(fmean(losses), 3)  # as in the file
    done.add({"method": method, "steps": steps, **recipe.stored(), "loss": loss, "losses": losses})
    return loss


def tune(loss: Callable[[str, int, Recipe], float], search: Search) -> None:
    """Find each method's best recipe, and then its shortest run that has DDP's loss."""
    recipes = {
        method: search.best_recipe(partial(loss, method, search.steps))
        for method in (DDP, *search.methods)
    }
    target = loss(DDP, search.steps, recipes[DDP])

    def reaches_target(method: str, length: float) -> bool:
        return loss(method, round(length * search.steps), recipes[method]) <= target

    for method, first_length in search.methods.items():
        is_long_enough = reaches_target(method, first_length)
        index = search.lengths.index(first_length)
        for length in search.lengths[index :: -1 if is_long_enough else 1]:
            if reaches_target(method, length) != is_long_enough:
                break


def main(
    cifar: Cifar = None,
    books: Books = None,
    steps: Annotated[int | None, typer.Option(min=1, help="Replaces DDP's steps.")] = None,
    seeds: Annotated[int, typer.Option(min=1)] = 3,
    out: Out = None,
) -> None:
    """Find the recipe and the number of steps with which each method reaches DDP's loss."""
    job, file = choose_job(cifar, books)
    search = SEARCHES[job]._replace(steps=steps or SEARCHES[job].steps)
    settings = {"job": job, "steps": search.steps, "seeds": seeds}
    done = machine.FinishedRuns("ray_train_tuning", settings, out)
    with tempfile.TemporaryDirectory() as folder:
        jobs.JOBS[job].prepare_tuning(file, Path(folder))
        tune(partial(mean_loss, done, job, folder), search)
    for method in (DDP, *search.methods):
        run = shortest_run(done.runs, method)
        recipe = Recipe.of(run).stored()
        console.print(f"{method}: loss {run['loss']} after {run['steps']} steps with {recipe}")


if __name__ == "__main__":
    typer.run(main)
