"""How soon does each method reach DDP's test loss on a slow link, with DDP's recipe?

    python -m benchmarks.networks.headline --books books.jsonl \
        --out benchmarks/results/networks/headline.json

Simulated runs find the number of steps. Short runs on hosts measure the time of a step, and one
whole job checks their product. Runs that are already in the file are not repeated. Hosts are
network namespaces, so the last two parts need root and iproute2.
"""

import tempfile
from collections.abc import Callable
from enum import Enum
from functools import partial
from itertools import product
from pathlib import Path
from statistics import fmean, median
from typing import Annotated, Any

import typer

from benchmarks.common import machine, ranks
from benchmarks.common.driver import Out
from benchmarks.common.ranks import hosts
from benchmarks.networks.beside_ray_train import link_mbit, time_job
from benchmarks.networks.ray_train_tuning import FP16, PGA, held_out_loss
from benchmarks.networks.whole_job_programs import jobs
from benchmarks.networks.whole_job_programs.jobs import FIRST_STEPS, Method, Recipe
from decentral.algorithms.algorithm import DDP_WARMUP

JOB = "transformer"
RECIPE = Recipe(lr=0.006, beta1=0.6, weight_decay=0.04, embedding_ratio=5, clip_norm=1.0)
CONVERTED = {"bits": 4, "ddp_recipe": True}
GRADIENTS, GOSSIP = "parallel_sgd, 4 bits", "gossip_pga, 4 bits"
METHODS = {
    FP16: Method(fp16=True),
    "DDP, PowerSGD rank 8": Method(powersgd=8),
    GRADIENTS: Method({"name": "parallel_sgd", "bits": 4}),
    GOSSIP: Method(PGA | CONVERTED),
    "local_sgd, 4 bits": Method({"name": "local_sgd", "period": 4} | CONVERTED),
}
# The lengths to try, in percent of DDP's. Each search begins at the method's first length.
PERCENTS = range(100, 201, 5)
FIRST_PERCENT = dict(zip(METHODS, (100, 115, 100, 105, 120), strict=True))
SLOWDOWNS = 1, 4  # of the link
TIMED_STEPS = 16  # after `FIRST_STEPS`; whole periods

Runs = list[dict[str, Any]]


class Part(str, Enum):
    STEPS = "steps"
    TIMES = "times"
    WHOLE = "whole"


def select(runs: Runs, **keys: Any) -> Runs:
    return [run for run in runs if keys.items() <= run.items()]


def mean_losses(runs: Runs, method: str) -> dict[int, float]:
    """Return the mean test loss of the simulated runs of `method`, by their number of steps."""
    own = select(runs, part=Part.STEPS, method=method)
    lengths = sorted({run["steps"] for run in own})
    return {steps: fmean(run["loss"] for run in select(own, steps=steps)) for steps in lengths}


def needed_steps(runs: Runs, method: str) -> int:
    """Return the shortest tried length with DDP's mean loss, or else the longest."""
    (target,), losses = mean_losses(runs, FP16).values(), mean_losses(runs, method)
    return min((steps for steps, loss in losses.items() if loss <= target), default=max(losses))


def search_steps(loss: Callable[[str, int], float], method: str) -> None:
    """Try lengths, in percent, until one reaches DDP's `loss` and the next shorter does not."""
    target, first = loss(FP16, 100), FIRST_PERCENT[method]
    is_long_enough = loss(method, first) <= target
    for percent in PERCENTS[PERCENTS.index(first) :: -1 if is_long_enough else 1]:
        if (loss(method, percent) <= target) != is_long_enough:
            return


def simulated_loss(done: machine.FinishedRuns, folder: str, method: str, percent: int) -> float:
    """Return the mean test loss of a length. Simulate the seeds that `done` lacks."""
    steps = round(done.settings["steps"] * percent / 100)
    for seed in range(1, done.settings["seeds"] + 1):  # DDP's recipe was tuned with the seed 0
        key = {"part": Part.STEPS, "method": method, "steps": steps, "seed": seed}
        if not select(done.runs, **key):
            loss = held_out_loss(JOB, folder, METHODS[method], steps, RECIPE, seed)
            done.add(key | {"loss": round(loss, 3)})  # as in the file
    return mean_losses(done.runs, method)[steps]


def has_warmup(method: str) -> bool:
    return "ddp_recipe" in (METHODS[method].algorithm or {})


def without_warmup(method: str) -> Method:
    chosen = METHODS[method]
    if not has_warmup(method):
        return chosen
    return chosen._replace(algorithm=chosen.algorithm | {"ddp_warmup": 0})


def measured(runs: Runs, method: str, slowdown: int, name: str) -> float:
    """Return the median of the time `name` over the short runs."""
    own = select(runs, part=Part.TIMES, method=method, slowdown=slowdown)
    return median(run[name] for run in own)


def training_s(runs: Runs, method: str, slowdown: int) -> float:
    """Return the seconds of the needed steps. Those of a warm-up are the steps of `GRADIENTS`."""
    steps = needed_steps(runs, method)
    first = GRADIENTS if has_warmup(method) else method
    later = steps - max(FIRST_STEPS, int(DDP_WARMUP * steps) if has_warmup(method) else 0)
    return (
        measured(runs, first, slowdown, "first_s")
        + measured(runs, first, slowdown, "step_s") * (steps - later - FIRST_STEPS)
        + measured(runs, method, slowdown, "step_s") * later
    )


def print_table(runs: Runs, methods: list[str]) -> None:
    """Print the rows in Markdown, with the times on each link that has been measured."""
    links = [each for each in SLOWDOWNS if select(runs, part=Part.TIMES, slowdown=each)]
    print("| method | steps | test loss |" + " ms per step | seconds | speed-up |" * len(links))
    print("|---" * (3 + 3 * len(links)) + "|")
    for method in methods:
        steps = needed_steps(runs, method)
        cells = [method, steps, f"{mean_losses(runs, method)[steps]:.3f}"]
        for link in links:
            seconds, step_s = training_s(runs, method, link), measured(runs, method, link, "step_s")
            speedup = training_s(runs, FP16, link) / seconds
            cells += [round(1000 * step_s), round(seconds), f"{speedup:.2f}"]
        print("|", " | ".join(map(str, cells)), "|")
    for run in select(runs, part=Part.WHOLE):
        print(
            f"A whole job of {run['method']}: loss {run['loss']:.3f} in {run['training_s']:.0f} s"
        )


def time_on_hosts(
    done: machine.FinishedRuns, folder: str, parts: list[Part], methods: list[str], turns: int
) -> None:
    """Take the short runs in turns, and then the whole job, as far as they are among `parts`."""
    with hosts.ray_hosts(jobs.HOSTS) as (made, environment):
        on_head = partial(made.run, 0, timeout_s=3600, environment=environment)

        def run(key: dict[str, Any], method: Method, steps: int, **changes: Any) -> None:
            if not select(done.runs, **key):
                made.set_rate(link_mbit(JOB) / key["slowdown"])
                result = time_job(on_head, JOB, folder, method, RECIPE, steps, 1, changes)
                if key["part"] is Part.WHOLE:  # its default records do not show the first steps
                    del result["first_s"], result["step_s"]
                done.add(key | {"steps": steps} | result)

        if Part.TIMES in parts:
            for slowdown, turn, name in product(SLOWDOWNS, range(turns), methods):
                key = {"part": Part.TIMES, "method": name, "slowdown": slowdown, "turn": turn}
                steps = FIRST_STEPS + TIMED_STEPS
                run(key, without_warmup(name), steps, record={"every": FIRST_STEPS})
        if Part.WHOLE in parts:
            key = {"part": Part.WHOLE, "method": GOSSIP, "slowdown": 1}
            run(key, METHODS[GOSSIP], needed_steps(done.runs, GOSSIP), seed=1)


def main(
    books: Annotated[Path, typer.Option(help="A JSON file with a book on each line.")],
    part: Annotated[list[Part] | None, typer.Option(help="Can be repeated.")] = None,
    method: Annotated[list[str] | None, typer.Option(help="Can be repeated.")] = None,
    steps: Annotated[int, typer.Option(min=1, help="The steps of DDP.")] = 600,
    seeds: Annotated[int, typer.Option(min=1)] = 3,
    turns: Annotated[int, typer.Option(min=1, help="Short runs for each time.")] = 3,
    out: Out = None,
) -> None:
    """Compare methods with DDP's fp16 hook on four hosts, without tuning any of them."""
    if unknown := {*(method or ())} - {*METHODS}:
        raise typer.BadParameter(f"--method must be one of {[*METHODS]}; got {sorted(unknown)}")
    parts = part or [*Part]
    chosen = {FP16, *(method or METHODS)}  # the reference
    chosen |= {GRADIENTS} if any(map(has_warmup, chosen)) and Part.TIMES in parts else set()
    methods = [name for name in METHODS if name in chosen]
    needs_hosts = parts != [Part.STEPS]
    if needs_hosts:
        ranks.check_hosts()
    done = machine.FinishedRuns("headline", {"steps": steps, "seeds": seeds}, out)
    with tempfile.TemporaryDirectory() as folder:
        jobs.JOBS[JOB].prepare(books, Path(folder))
        for name in methods:  # the other parts need the steps too
            search_steps(partial(simulated_loss, done, folder), name)
        if needs_hosts:
            time_on_hosts(done, folder, parts, methods, turns)
    print_table(done.runs, methods)


if __name__ == "__main__":
    typer.run(main)
