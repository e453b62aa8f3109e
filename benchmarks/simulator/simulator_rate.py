"""How fast is the simulator, compared with training one model on the same samples?

The method is Gossip-PGA with period 8 on a ring, with momentum, in float32. The models are an MLP
and a CNN on digits, batch 32, and the small GPT on random text, batch 8. Each is compared with

- a plain torch step of ONE model on the samples of all workers,
- the simulator with its workers one by one,
- the simulator with half and with twice as many workers in a pass.

All take turns, and a ratio is the median over rounds, so other programs on the machine disturb them
little. On a very busy machine use the ratios of processor time.

    python -m benchmarks.simulator simulator_rate \
        --out benchmarks/results/simulator/simulator_rate.json

It also times the parts of a simulated step.
"""

import math
import random
import statistics
import string
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any

import torch
import typer
from rich import box
from rich.table import Table
from torch import Tensor

from benchmarks.common.driver import Models, Report, Rounds, Threads, Workers, console
from benchmarks.common.segments import scheduled
from benchmarks.common.timing import in_turns, median_ratio
from benchmarks.simulator.baseline import single_model
from decentral.config.reading import load
from decentral.engines.experiment import Experiment, build
from decentral.engines.simulator.engine import Simulator
from decentral.engines.simulator.fast.recorded_pass import CALLS_BEFORE
from decentral.engines.simulator.stacked_gradient import StackedGradient
from decentral.tasks import Sampler, fetch
from decentral.training.synchronous import SynchronousReplica

PERIOD = 8
SGD: dict[str, Any] = {"lr": 0.05, "momentum": 0.9}
CONFIG: dict[str, Any] = {
    "steps": 1,  # the benchmark drives the engine itself
    "dtype": "float32",
    "optimizer": {"name": "sgd"} | SGD,
    "algorithm": {"name": "gossip_pga", "period": PERIOD},
    "topology": {"name": "ring"},
}
TASKS: dict[str, dict[str, Any]] = {
    "mlp": {"name": "digits", "batch_size": 32, "model": {"name": "mlp", "hidden": [256]}},
    "cnn": {"name": "digits", "batch_size": 32, "model": {"name": "cnn"}},
    "gpt": {"name": "text", "batch_size": 8},
}
WORKER_STEPS = {"mlp": 2048, "cnn": 256, "gpt": 64}  # of each part of a round, at most 8 steps
CHARACTERS = 512  # of random text, for each worker of the largest size


def run(
    workers: Workers = None,
    models: Models = None,
    rounds: Rounds = 15,
    seconds: Annotated[
        float, typer.Option(min=0, help="Time for each case. At least one round runs.")
    ] = 12,
    threads: Threads = 1,
) -> Report:
    """Compare a simulated step with a step of one model on the same samples.

    The defaults are the models mlp, cnn and gpt, with 8, 64 and 256 workers.
    """
    workers = workers or [8, 64, 256]
    models = models or list(TASKS)
    torch.set_num_threads(threads)
    with tempfile.TemporaryDirectory() as folder:
        text = random_text(Path(folder), CHARACTERS * max(workers))
        with console.status("timing"):
            rows = [measure(m, n, text, rounds, seconds) for m in models for n in workers]
    console.print(table(rows, threads))
    settings = {"repeats": rounds, "seconds": seconds, "tasks": TASKS} | CONFIG
    return Report({"settings": settings, "sizes": rows})


def random_text(folder: Path, characters: int) -> str:
    """A file of random letters; its path."""
    drawn = random.Random(0).choices(string.ascii_letters + string.punctuation, k=characters)
    file = folder / "text.txt"
    file.write_text("".join(drawn), encoding="utf-8")
    return str(file)


def measure(model: str, n: int, text: str, rounds: int, seconds: float) -> dict[str, Any]:
    task = TASKS[model] | ({"file": text} if model == "gpt" else {})
    experiment = build(load(CONFIG | {"workers": n, "task": task}))
    steps = max(1, min(PERIOD, WORKER_STEPS[model] // n))
    chunk = gradient_of(Simulator(experiment)).chunk
    chunks = {"simulated": chunk, "one by one": 1}
    chunks |= {"half": math.ceil(chunk / 2), "twice": min(n, 2 * chunk)}
    variants = {"single": single_model(experiment, steps, SGD)}
    for name, at_once in chunks.items():
        simulator = Simulator(experiment)
        gradient_of(simulator).chunk = at_once
        variants[name] = warmed_up(simulator, experiment, steps)
    variants["single"]()
    wall_s, cpu_s = in_turns(variants, rounds, max_seconds=seconds)
    step_s = statistics.median(wall_s["simulated"]) / steps
    return {
        "model": model,
        "workers": n,
        "at_once": chunk,
        "parameters": sum(p.numel() for p in experiment.task.model.parameters()),
        "rounds": len(wall_s["simulated"]),
        "step_ms": step_s * 1e3,
        "step_cpu_ms": statistics.median(cpu_s["simulated"]) / steps * 1e3,
        "worker_steps_per_s": n / step_s,
        "single_model_ms": statistics.median(wall_s["single"]) / steps * 1e3,
        "ratio": median_ratio(wall_s["simulated"], wall_s["single"]),
        "cpu_ratio": median_ratio(cpu_s["simulated"], cpu_s["single"]),
        "one_by_one_ratio": median_ratio(wall_s["one by one"], wall_s["single"]),
        "one_by_one_cpu_ratio": median_ratio(cpu_s["one by one"], cpu_s["single"]),
        **{
            f"{name}_{of}ratio": median_ratio(times[name], times["simulated"])
            for name in ("half", "twice")
            for of, times in (("", wall_s), ("cpu_", cpu_s))
        },
        "parts_ms": parts(experiment, max(3, min(40, int(seconds / step_s / 4)))),
    }


def warmed_up(simulator: Simulator, experiment: Experiment, steps: int) -> Callable[[], None]:
    """A function that runs `steps` steps. The simulator has recorded its passes, if it does so."""
    train = scheduled(simulator.run, experiment.algorithm, steps)
    gradient = gradient_of(simulator)
    passes = math.ceil(experiment.config.workers / gradient.chunk)  # in a step
    calls = 0 if gradient._recorded is None else CALLS_BEFORE
    for _ in range(0, calls // passes + 1, steps):
        train()
    return train


def gradient_of(simulator: Simulator) -> StackedGradient:
    assert isinstance(simulator.replica, SynchronousReplica), "the methods measured here have steps"
    gradient = simulator.replica.passes.gradient
    assert isinstance(gradient, StackedGradient)
    return gradient


def parts(experiment: Experiment, steps: int) -> dict[str, float]:
    """Median milliseconds of each part of a simulated step; the global average's by its share."""
    simulator = Simulator(experiment)
    warmed_up(simulator, experiment, steps=1)
    replica = simulator.replica
    sampler = experiment.data.sampler(list(range(experiment.config.workers)))
    times: dict[str, list[float]] = {}

    def clock(name: str, part: Callable[[], Any]) -> Any:
        start = time.perf_counter()
        value = part()
        times.setdefault(name, []).append(time.perf_counter() - start)
        return value

    assert isinstance(replica, SynchronousReplica), "the methods measured here have steps"
    with torch.no_grad():
        for step in range(steps):
            replica.step = step
            clock("draw", lambda: draw(experiment, sampler, replica.step))
            gradient = clock("draw and gradient", replica.gradient)
            clock("optimizer", lambda: replica.descend(gradient))  # noqa: B023
            clock("neighbours", lambda: replica.comm.start_mix_(replica.x, replica.step)(replica.x))
            clock("everyone", lambda: replica.mean_(replica.x))
            replica.comm.events.clear()
    ms = {name: statistics.median(values) * 1e3 for name, values in times.items()}
    return {
        "draw": ms["draw"],
        "gradient": ms["draw and gradient"] - ms["draw"],
        "optimizer": ms["optimizer"],
        "mix": (ms["neighbours"] * (PERIOD - 1) + ms["everyone"]) / PERIOD,
    }


def draw(experiment: Experiment, sampler: Sampler, step: int) -> tuple[Tensor, ...]:
    """The batches of all workers, [n, batch, ...]."""
    return fetch(experiment.task.train, sampler.indices(step))


def table(rows: list[dict[str, Any]], threads: int) -> Table:
    grid = Table(
        title=f"gossip_pga, period {PERIOD}, ring; threads: {threads}",
        caption="once: workers that a pass takes at once. step: ms of a simulated step; cpu: its "
        "processor time; rate: worker-steps/s. single: ms of a plain training step of one model on "
        "the samples of all workers; ratio: step / single, median of rounds; loop: the same with "
        "workers one by one; half, twice: a step with so many at once / with as many as it takes "
        "by itself; in brackets those of processor time. Then ms of each part, timed "
        f"alone: draw, gradient, optimizer, mix (1/{PERIOD} of it a global average).",
        box=box.SIMPLE_HEAD,
    )
    names = ("model", "n", "once", "step", "cpu", "rate", "single", "ratio", "loop")
    names += ("half", "twice")
    for name in (*names, "draw", "grad", "optim", "mix"):
        grid.add_column(name, justify="right", no_wrap=True)
    for row in rows:
        grid.add_row(
            row["model"],
            str(row["workers"]),
            str(row["at_once"]),
            f"{row['step_ms']:.2f}",
            f"{row['step_cpu_ms']:.2f}",
            f"{row['worker_steps_per_s']:,.0f}",
            f"{row['single_model_ms']:.2f}",
            f"{row['ratio']:.2f} ({row['cpu_ratio']:.2f})",
            f"{row['one_by_one_ratio']:.2f} ({row['one_by_one_cpu_ratio']:.2f})",
            f"{row['half_ratio']:.2f} ({row['half_cpu_ratio']:.2f})",
            f"{row['twice_ratio']:.2f} ({row['twice_cpu_ratio']:.2f})",
            *(f"{ms:.2f}" for ms in row["parts_ms"].values()),
        )
    return grid
