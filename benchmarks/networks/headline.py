"""How soon does each method reach DDP's test loss on a slow link, with DDP's settings?

    python -m benchmarks.networks.headline --books books.jsonl \
        --out benchmarks/results/networks/headline.json

Simulated runs find the number of steps. Short runs on hosts measure the time of a step, and two
whole jobs check their product. For each link, the seed 0 chooses between 2 and 4 bits, and the
other seeds give the result. Runs that are already in the file are not repeated. Hosts are network
namespaces, so the last two parts need root and iproute2.
"""

import tempfile
from collections.abc import Callable
from enum import StrEnum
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
from benchmarks.networks.ray_train_tuning import DDP, FP16, PGA, held_out_loss
from benchmarks.networks.whole_job_programs import jobs
from benchmarks.networks.whole_job_programs.jobs import FIRST_STEPS, Method, Recipe
from decentral.algorithms.algorithm import DDP_WARMUP

JOB = "transformer"
RECIPE = Recipe(lr=0.006, beta1=0.6, weight_decay=0.04, embedding_ratio=5, clip_norm=1.0)
GRADIENTS, GOSSIP, LOCAL = "parallel_sgd", "gossip_pga", "local_sgd"
ALGORITHMS = {
    GRADIENTS: {"name": GRADIENTS},
    GOSSIP: PGA | {"ddp_recipe": True},
    LOCAL: {"name": LOCAL, "period": 4, "ddp_recipe": True},
}
BITS = 4, 2
METHODS = {FP16: Method(fp16=True), "DDP, PowerSGD rank 8": Method(powersgd=8)} | {
    f"{name}, {bits} bits": Method(ALGORITHMS[name] | {"bits": bits})
    for name, bits in product(ALGORITHMS, BITS)
}
# The lengths to try, in percent of DDP's. Each search begins at the method's first length.
PERCENTS = [100 + 2.5 * index for index in range(41)]
FIRST_PERCENT = dict(zip(METHODS, (100, 115, 105, 107.5, 110, 110, 125, 130), strict=True))
FAST_MBIT = 10_000  # of the unlimited link
SLOWDOWNS = 1, 4  # of the link
UNLIMITED = 0  # stands for a link too fast to matter, on which plain DDP gives the bound
ONE_MACHINE = "one machine"  # with the batches of all hosts
WITHOUT_LINK = {DDP: Method(), ONE_MACHINE: Method(hosts=1)}
TIMED_STEPS = 16  # after `FIRST_STEPS`; whole periods

Runs = list[dict[str, Any]]


class Part(StrEnum):
    STEPS = "steps"
    CHOICE = "choice"  # the steps of the seed that chooses the bits; they run with `STEPS`
    TIMES = "times"
    WHOLE = "whole"


def select(runs: Runs, **keys: Any) -> Runs:
    return [run for run in runs if keys.items() <= run.items()]


def mean_losses(runs: Runs, method: str, part: Part = Part.STEPS) -> dict[int, float]:
    """Return the mean test loss of the simulated runs of `method`, by their number of steps.

    Plain DDP and one machine share the runs of the fp16 hook, whose rounding is not simulated.
    """
    own = select(runs, part=part, method=FP16 if method in WITHOUT_LINK else method)
    lengths = sorted({run["steps"] for run in own})
    losses = {steps: [run["loss"] for run in select(own, steps=steps)] for steps in lengths}
    # Rounding keeps floating-point errors from deciding between equal means.
    return {steps: round(fmean(values), 4) for steps, values in losses.items()}


def needed_steps(runs: Runs, method: str, part: Part = Part.STEPS) -> int:
    """Return the shortest tried length with DDP's mean loss, or else the longest."""
    (target,), losses = mean_losses(runs, FP16, part).values(), mean_losses(runs, method, part)
    return min((steps for steps, loss in losses.items() if loss <= target), default=max(losses))


def search_steps(loss: Callable[[str, float], float], method: str) -> None:
    """Try lengths, in percent, until one reaches DDP's `loss` and the next shorter does not."""
    target, first = loss(FP16, 100), FIRST_PERCENT[method]
    is_long_enough = loss(method, first) <= target
    for percent in PERCENTS[PERCENTS.index(first) :: -1 if is_long_enough else 1]:
        if (loss(method, percent) <= target) != is_long_enough:
            return


def simulated_loss(
    done: machine.FinishedRuns, folder: str, part: Part, method: str, percent: float
) -> float:
    """Return the mean test loss of a length. Simulate the seeds that `done` lacks."""
    steps = round(done.settings["steps"] * percent / 100)
    # DDP's settings were tuned with the seed 0 too.
    seeds = [0] if part is Part.CHOICE else range(1, done.settings["seeds"] + 1)
    for seed in seeds:
        key = {"part": part, "method": method, "steps": steps, "seed": seed}
        if not select(done.runs, **key):
            loss = held_out_loss(JOB, folder, METHODS[method], steps, RECIPE, seed)
            done.add(key | {"loss": round(loss, 3)})  # as in the file
    return mean_losses(done.runs, method, part)[steps]


def warmup_method(method: str) -> str | None:
    """Return the method whose steps the warm-up of `method` takes, or None if it has none."""
    name, _, bits = method.partition(",")
    return f"{GRADIENTS},{bits}" if name in (GOSSIP, LOCAL) else None


def without_warmup(method: str) -> Method:
    chosen = METHODS[method]
    if not warmup_method(method):
        return chosen
    return chosen._replace(algorithm=chosen.algorithm | {"ddp_warmup": 0})


def measured(runs: Runs, method: str, slowdown: int, name: str) -> float:
    """Return the median of the time `name` over the short runs."""
    own = select(runs, part=Part.TIMES, method=method, slowdown=slowdown)
    return median(run[name] for run in own)


def training_s(runs: Runs, method: str, slowdown: int, part: Part = Part.STEPS) -> float:
    """Return the seconds of the needed steps, including those of a warm-up."""
    steps = needed_steps(runs, method, part)
    first = warmup_method(method) or method
    later = steps - max(FIRST_STEPS, int(DDP_WARMUP * steps) if first != method else 0)
    return (
        measured(runs, first, slowdown, "first_s")
        + measured(runs, first, slowdown, "step_s") * (steps - later - FIRST_STEPS)
        + measured(runs, method, slowdown, "step_s") * later
    )


def best_methods(runs: Runs, slowdown: int) -> list[str]:
    """Return the methods timed on a link, each with the bits that are fastest for the seed 0."""
    timed = [m for m in METHODS if select(runs, part=Part.TIMES, method=m, slowdown=slowdown)]
    best = [method for method in timed if METHODS[method].algorithm is None]
    seconds = partial(training_s, runs, slowdown=slowdown, part=Part.CHOICE)
    for name in ALGORITHMS:
        if variants := [method for method in timed if method.startswith(name)]:
            best.append(min(variants, key=seconds))
    return best


def print_table(runs: Runs, methods: list[str]) -> None:
    """Print the rows in Markdown, with the times on each measured link. Chosen rows are bold."""
    links = [each for each in SLOWDOWNS if select(runs, part=Part.TIMES, slowdown=each)]
    print("| method | steps | test loss |" + " ms per step | seconds | speed-up |" * len(links))
    print("|---" * (3 + 3 * len(links)) + "|")
    for method in [*methods, *WITHOUT_LINK] if links else methods:
        steps = needed_steps(runs, method)
        cells = [method, steps, f"{mean_losses(runs, method)[steps]:.3f}"]
        for link in links:
            own = UNLIMITED if method in WITHOUT_LINK else link
            seconds, step_s = training_s(runs, method, own), measured(runs, method, own, "step_s")
            speedup = f"{training_s(runs, FP16, link) / seconds:.2f}"
            if method in best_methods(runs, link) and METHODS[method].algorithm:
                speedup = f"**{speedup}**"
            cells += [round(1000 * step_s), round(seconds), speedup]
        print("|", " | ".join(map(str, cells)), "|")
    for run in select(runs, part=Part.WHOLE):
        print(
            f"A whole job of {run['method']}: loss {run['loss']:.3f} in {run['training_s']:.0f} s"
        )


def time_on_hosts(
    done: machine.FinishedRuns, folder: str, parts: list[Part], methods: list[str], turns: int
) -> None:
    """Take the short runs in turns, and then the whole jobs, as far as they are among `parts`."""
    with hosts.ray_hosts(jobs.HOSTS) as (made, environment):
        on_head = partial(made.run, 0, timeout_s=3600, environment=environment)

        def run(key: dict[str, Any], method: Method, steps: int, **changes: Any) -> None:
            if not select(done.runs, **key):
                slowdown = key["slowdown"]
                made.set_rate(FAST_MBIT if slowdown == UNLIMITED else link_mbit(JOB) / slowdown)
                result = time_job(on_head, JOB, folder, method, RECIPE, steps, 1, changes)
                if key["part"] is Part.WHOLE:  # its default records do not show the first steps
                    del result["first_s"], result["step_s"]
                done.add(key | {"steps": steps} | result)

        if Part.TIMES in parts:
            rows = [(UNLIMITED, *each) for each in WITHOUT_LINK.items()]
            rows += [(link, m, without_warmup(m)) for link, m in product(SLOWDOWNS, methods)]
            for turn, (slowdown, name, method) in product(range(turns), rows):
                key = {"part": Part.TIMES, "method": name, "slowdown": slowdown, "turn": turn}
                run(key, method, FIRST_STEPS + TIMED_STEPS, record={"every": FIRST_STEPS})
        if Part.WHOLE in parts:
            for slowdown, prefix in zip(SLOWDOWNS, (FP16, GOSSIP), strict=True):
                for name in best_methods(done.runs, slowdown):
                    if name.startswith(prefix):
                        key = {"part": Part.WHOLE, "method": name, "slowdown": slowdown}
                        run(key, METHODS[name], needed_steps(done.runs, name), seed=1)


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
    needs_hosts = Part.TIMES in parts or Part.WHOLE in parts
    if needs_hosts:
        chosen |= {*map(warmup_method, chosen)}
    methods = [name for name in METHODS if name in chosen]
    if needs_hosts:
        ranks.check_hosts()
    done = machine.FinishedRuns("headline", {"steps": steps, "seeds": seeds}, out)
    with tempfile.TemporaryDirectory() as folder:
        jobs.JOBS[JOB].prepare(books, Path(folder))
        for name in methods:  # the other parts need the steps too
            search_steps(partial(simulated_loss, done, folder, Part.STEPS), name)
            if METHODS[name].algorithm:
                search_steps(partial(simulated_loss, done, folder, Part.CHOICE), name)
        if needs_hosts:
            time_on_hosts(done, folder, parts, methods, turns)
    print_table(done.runs, methods)


if __name__ == "__main__":
    typer.run(main)
