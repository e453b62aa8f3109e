"""How does the simulator scale to ten thousand workers, and what do its records cost?

Scale: gossip SGD on the paper's logistic regression, dimension 10, batch 32, plain SGD, float32, on
a ring and an exponential graph. Beside it one plain torch step of ONE model on the same n x 32
samples, drawn by the same sampler; and, drawn beforehand, that step alone. All three take turns.

Records: steps through the coordinator, with a record every 10 (the default), written to a run
directory, and lines of progress, beside the same steps of the bare engine. The evaluation, which a
run has at its end, is timed apart.

    python -m benchmarks.simulator scale --out benchmarks/results/simulator/scale.json

Ratios are medians over rounds, of processor time, which other programs on the machine touch little.
"""

import io
import statistics
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any

import torch
import typer
from rich.console import Console
from rich.table import Table

from benchmarks.common import segments
from benchmarks.common.driver import Report, Rounds, Threads, Workers, console
from benchmarks.common.timing import in_turns, median_ratio
from benchmarks.simulator.baseline import single_model
from decentral.config.reading import load
from decentral.experiment import build
from decentral.records.progress import Terminal
from decentral.records.run_directory import RunDirectory
from decentral.runs.coordinator import Coordinator
from decentral.simulator.engine import Simulator
from decentral.training.segment import Averaging

TOPOLOGIES = ("ring", "exponential")
SGD: dict[str, Any] = {"lr": 0.01}
LOGISTIC: dict[str, Any] = {
    "steps": 1,  # the benchmark drives the engine itself
    "task": {"name": "logistic", "samples_per_worker": 320, "batch_size": 32},
    "optimizer": {"name": "sgd"} | SGD,
    "algorithm": {"name": "gossip_sgd"},
}
EPOCH = 10  # steps in which a worker has drawn each of its samples once
TURN = 40  # steps, of four records and, on digits, five global averages
RECORDED: dict[str, dict[str, Any]] = {
    "digits": {
        "task": {"name": "digits", "batch_size": 32, "model": {"name": "mlp", "hidden": [256]}},
        "optimizer": {"name": "sgd", "lr": 0.05, "momentum": 0.9},
        "algorithm": {"name": "gossip_pga", "period": 8},
        "topology": {"name": "ring"},
    },
    "logistic": LOGISTIC | {"topology": {"name": "ring"}},
}


def run(
    workers: Workers = None,
    rounds: Rounds = 7,
    recorded: Annotated[
        int, typer.Option(min=1, help=f"Steps with records, rounded down to a multiple of {TURN}.")
    ] = 2000,
    digits: Annotated[int, typer.Option(help="Workers of the recorded run on digits.")] = 64,
    logistic: Annotated[int, typer.Option(help="Workers of the recorded logistic run.")] = 1000,
    threads: Threads = 1,
) -> Report:
    """Measure a step with many workers, and the cost of records.

    The defaults are 256, 1,024 and 10,000 workers.
    """
    torch.set_num_threads(threads)
    with console.status("timing"):
        rows = [
            scaled(n, topology, rounds)
            for n in workers or [256, 1024, 10_000]
            for topology in TOPOLOGIES
        ]
        records = [
            overhead(name, n, recorded, rounds)
            for name, n in (("digits", digits), ("logistic", logistic))
        ]
    console.print(table("a step; single: one model on as many samples", rows))
    console.print(table("records, of the bare engine's time", records))
    settings = {"rounds": rounds, "config": LOGISTIC, "recorded": RECORDED}
    return Report({"settings": settings, "scale": rows, "records": records})


class Unevaluated(Simulator):
    """An engine whose models nobody looks at."""

    def evaluate(self) -> tuple[dict[str, float], dict[str, list[float]]]:
        return {}, {}


def scaled(n: int, topology: str, rounds: int) -> dict[str, Any]:
    """Times of an epoch of steps, by step."""
    experiment = build(load(LOGISTIC | {"workers": n, "topology": {"name": topology}}))
    acts = {
        "step": segments.in_a_row(Simulator(experiment).run, EPOCH, Averaging.NEIGHBOURS),
        "single": single_model(experiment, EPOCH, SGD),
        "single_without_drawing": single_model(experiment, EPOCH, SGD, draw_batches=False),
    }
    taken = cpu_seconds(acts, rounds)
    medians = {name: statistics.median(times) / EPOCH for name, times in taken.items()}
    return {
        "workers": n,
        "topology": topology,
        **{f"{name}_ms": seconds * 1e3 for name, seconds in medians.items()},
        "us_per_worker_step": medians["step"] / n * 1e6,
        "ratio": median_ratio(taken["step"], taken["single"]),
        "ratio_without_drawing": median_ratio(taken["step"], taken["single_without_drawing"]),
    }


def overhead(name: str, n: int, steps: int, rounds: int) -> dict[str, Any]:
    """Of steps with records to bare ones: the time beyond them. And an evaluation.

    The two take turns of a few steps, for no machine is as fast a second later.
    """
    steps = max(2, steps // TURN) * TURN
    config = load(RECORDED[name] | {"workers": n, "steps": steps, "network": {"compute_ms": 1.0}})
    experiment = build(config)
    simulator, evaluated = Simulator(experiment), Simulator(experiment)
    bare = segments.scheduled(simulator.run, experiment.algorithm, TURN)
    coordinator = Coordinator(experiment, Unevaluated(experiment))
    records = coordinator.run()
    watcher = Terminal(Console(file=io.StringIO()))

    def recorded() -> None:
        last = coordinator.step + TURN
        while coordinator.step < last:
            record = next(records)
            if record is not None:
                directory.append(record)
            watcher.advance(coordinator.step, record)

    def evaluate() -> None:
        evaluated.evaluate()

    with tempfile.TemporaryDirectory() as folder:
        directory = RunDirectory(Path(folder))
        directory.start(config, 0, experiment.shards)
        watcher.begin(config.steps, 0)
        taken = cpu_seconds({"bare": bare, "recorded": recorded}, steps // TURN - 1)
        watcher.end()
        directory.finish({})
    # By itself: what comes after it is the faster for the memory that it leaves.
    evaluation_s = statistics.median(cpu_seconds({"evaluation": evaluate}, rounds)["evaluation"])
    step_s = statistics.median(taken["bare"]) / TURN
    return {
        "task": name,
        "workers": n,
        "steps": steps,
        "step_ms": step_s * 1e3,
        "records": median_ratio(taken["recorded"], taken["bare"]) - 1,
        "evaluation_ms": evaluation_s * 1e3,
        "evaluation_in_steps": evaluation_s / step_s,
    }


def cpu_seconds(functions: dict[str, Callable[[], None]], rounds: int) -> dict[str, list[float]]:
    """Return the processor seconds of each function in each round, after a round of warm-up."""
    cpu_s = in_turns(functions, rounds + 1, shuffle=True).cpu_s
    return {name: times[1:] for name, times in cpu_s.items()}


def table(title: str, rows: list[dict[str, Any]]) -> Table:
    grid = Table(title=title)
    for name in rows[0]:
        grid.add_column(name.replace("_", " "), justify="right")
    for row in rows:
        grid.add_row(*(f"{v:.3g}" if isinstance(v, float) else str(v) for v in row.values()))
    return grid
