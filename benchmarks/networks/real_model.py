"""How soon does each method fine-tune distilgpt2 to DDP's test loss, on hosts that really compute?

    python -m benchmarks.networks.real_model --books books.jsonl \
        --out benchmarks/results/networks/real_model.json

Only the link is emulated. Runs on a free link choose DDP's learning rate, and find each method's
number of steps. Short runs on each link measure the time of a step, and one whole job checks their
product. Runs that are already in the file are not repeated. Hosts are network namespaces, so this
needs root and iproute2.
"""

import json
import math
import tempfile
from enum import StrEnum
from functools import partial
from itertools import islice, product
from pathlib import Path
from statistics import fmean
from typing import Annotated, Any

import torch
import typer

from benchmarks.common import machine, ranks
from benchmarks.common.driver import Out
from benchmarks.common.ranks import hosts
from benchmarks.common.rates import best_rate
from benchmarks.networks import real_model_program as program
from benchmarks.networks.headline import FAST_MBIT, Runs, select
from benchmarks.networks.real_model_program import FP16, METHODS, PERIOD, POWERSGD
from benchmarks.networks.whole_job_programs.ddp import EXACT_STEPS

LINKS_MBIT = 100, 1000
CONTEXT, TEST_PASSAGES = 64, 48
FIRST_RATE, RATE_FACTOR = 1e-4, 2.0
MAX_LENGTH = 2  # times DDP's steps
WHOLE_JOB = "Gossip-PGA"


class Part(StrEnum):
    STEPS = "steps"
    TIMES = "times"
    WHOLE = "whole"


def prepare(books: Path, model: str, folder: Path) -> None:
    """Save the model, and shuffled passages of every eighth book: the hosts have no internet."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    AutoModelForCausalLM.from_pretrained(model).save_pretrained(folder)
    with books.open(encoding="utf-8") as lines:
        texts = [json.loads(line)["text"] for line in islice(lines, 0, None, 8)]
    books_tokens = AutoTokenizer.from_pretrained(model)(texts, verbose=False).input_ids
    rows = torch.cat([torch.tensor(each).unfold(0, CONTEXT, CONTEXT) for each in books_tokens])
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    torch.save((rows[TEST_PASSAGES:].clone(), rows[:TEST_PASSAGES].clone()), folder / program.DATA)


def trained(
    done: machine.FinishedRuns,
    made: hosts.Hosts,
    folder: str,
    part: Part,
    method: str,
    mbit: int,
    lr: float,
    **options: float,
) -> dict[str, Any]:
    """Return the run from `done`, after taking it if it is not there yet."""
    key = {"part": part, "method": method, "mbit": mbit, "lr": float(f"{lr:.4g}")}  # as in the file
    if not select(done.runs, **key):
        made.set_rate(mbit)
        given = options | {"folder": folder, "method": method, "lr": key["lr"]}
        flags = [f"--{name.replace('_', '-')}={value}" for name, value in given.items()]
        result = ranks.on_hosts(made, program.__name__, *flags)
        if part is Part.STEPS:  # a free link has no meaningful times
            del result["step_s"]
        done.add(key | result | {"losses": [round(loss, 3) for loss in result["losses"]]})
    return select(done.runs, **key)[0]


def needed_steps(losses: list[float], target: float) -> int | None:
    """Return the first evaluated step with at most the `target` loss, or None."""
    return next((PERIOD * number for number, x in enumerate(losses, 1) if x <= target), None)


def timed_steps(method: str) -> tuple[int, int]:
    """Return the number of first steps, which differ from later ones, and of the steps to time."""
    if method in program.WRAPPED:
        return PERIOD, PERIOD
    return EXACT_STEPS + 2 if method == POWERSGD else 2, PERIOD // 2


def training_s(runs: Runs, method: str, mbit: int, steps: int) -> float:
    """Return the seconds of `steps`: the first steps as measured, and the mean for later ones."""
    (run,), (first, _) = (
        select(runs, part=Part.TIMES, method=method, mbit=mbit),
        timed_steps(method),
    )
    return sum(run["step_s"][: min(first, steps)]) + max(0, steps - first) * fmean(
        run["step_s"][first:]
    )


def print_table(runs: Runs, needed: dict[str, int | None]) -> None:
    """Print the rows in Markdown, with the times on each measured link."""
    links = [mbit for mbit in LINKS_MBIT if select(runs, part=Part.TIMES, mbit=mbit)]
    print("| method | steps |", *(f"{mbit} Mbit/s: seconds | speed-up |" for mbit in links))
    print("|---" * (2 + 2 * len(links)) + "|")
    for method, steps in needed.items():
        cells = [method, steps or "not reached"]
        for mbit in links:
            seconds = training_s(runs, method, mbit, steps) if steps else math.inf
            reference_s = training_s(runs, FP16, mbit, needed[FP16] or 0)
            cells += [f"{seconds:.0f}", f"{reference_s / seconds:.2f}"]
        print("|", " | ".join(map(str, cells)), "|")
    for run in select(runs, part=Part.WHOLE):
        seconds = sum(run["step_s"])
        print(f"A whole job of {run['method']}: loss {run['losses'][-1]:.3f} in {seconds:.0f} s")


def main(
    books: Annotated[Path, typer.Option(help="A JSON file with a book on each line.")],
    model: Annotated[str, typer.Option(help="A causal language model.")] = "distilbert/distilgpt2",
    part: Annotated[list[Part] | None, typer.Option(help="Can be repeated.")] = None,
    method: Annotated[list[str] | None, typer.Option(help="Can be repeated.")] = None,
    periods: Annotated[int, typer.Option(min=1, help="DDP's length, in periods of 8 steps.")] = 6,
    out: Out = None,
) -> None:
    """Compare the README's lines with DDP's hooks on two hosts, at DDP's learning rate."""
    if unknown := {*(method or ())} - {*METHODS}:
        raise typer.BadParameter(f"--method must be one of {[*METHODS]}; got {sorted(unknown)}")
    methods = [name for name in METHODS if name in {FP16, *(method or METHODS)}]
    ranks.check_hosts()
    parts, steps = part or [*Part], periods * PERIOD
    done = machine.FinishedRuns("real_model", {"model": model, "steps": steps}, out)
    with tempfile.TemporaryDirectory() as folder, hosts.hosts(program.HOSTS) as made:
        prepare(books, model, Path(folder))
        train = partial(trained, done, made, folder)

        def losses(method: str, lr: float, **options: float) -> list[float]:
            return train(Part.STEPS, method, FAST_MBIT, lr, evaluate_every=PERIOD, **options)[
                "losses"
            ]

        lr = best_rate(lambda lr: losses(FP16, lr, steps=steps)[-1], FIRST_RATE, RATE_FACTOR)
        target = losses(FP16, lr)[-1]
        limits = {"steps": MAX_LENGTH * steps, "target": target}
        needed = {name: needed_steps(losses(name, lr, **limits), target) for name in methods}
        if Part.TIMES in parts:
            for mbit, name in product(LINKS_MBIT, methods):
                train(Part.TIMES, name, mbit, lr, steps=sum(timed_steps(name)))
        if Part.WHOLE in parts and (length := needed.get(WHOLE_JOB)):
            train(Part.WHOLE, WHOLE_JOB, LINKS_MBIT[0], lr, steps=length, evaluate_every=length)
    print(f"DDP has the test loss {target:.3f} after {steps} steps, with the rate {lr:g}.")
    print_table(done.runs, needed)


if __name__ == "__main__":
    typer.run(main)
