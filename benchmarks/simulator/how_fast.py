"""How fast is the simulator, beside what people use instead?

Workers train on digits, and average with their neighbours in a ring after every step. The benchmark
counts the steps of all workers in a second, with

- the simulator,
- a loop over torch modules, as the scripts of most papers have it,
- a script in JAX (pip install jax), one jitted function for many steps, for the MLP only,
- gossipy (pip install gossipy-dfl), which sends each model to one neighbour,
- Decent-DP (pip install decent-dp), which is made for clusters, and needs a process per worker.

    python -m benchmarks.simulator how_fast --out benchmarks/results/simulator/how_fast.json

All take turns, except Decent-DP, which follows. Rates are medians; that of Decent-DP is a mean.
Packages that are missing are left out.
"""

import copy
import importlib.util
import io
import logging
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, redirect_stdout
from functools import partial
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Annotated, Any

import numpy as np
import torch
import typer
from rich import box
from rich.table import Table
from torch import nn

from benchmarks.common.driver import (
    Models,
    Report,
    Workers,
    console,
)
from benchmarks.common.timing import timed
from benchmarks.simulator.simulator_rate import SGD, TASKS, draw, warmed_up
from decentral.config.reading import load
from decentral.experiment import Experiment, build
from decentral.simulator.engine import Simulator
from decentral.tasks import fetch

PROGRAMS = Path(__file__).parent / "how_fast_programs"
CONFIG: dict[str, Any] = {
    "steps": 1,  # the benchmark drives the engine itself
    "optimizer": {"name": "sgd"} | SGD,
    "algorithm": {"name": "gossip_sgd"},
    "topology": {"name": "ring"},
}
MAX_PROCESSES = 8  # that Decent-DP may start
TURN_S = 0.3

Steps = Callable[[], None]  # trains all workers for so many steps


def run(
    workers: Workers = None,
    models: Models = None,
    seconds: Annotated[float, typer.Option(min=0, help="Time for each cell of the table.")] = 15,
) -> Report:
    """Compare the simulator with a loop over torch modules and with other packages.

    Each system runs on one core and on all cores. The defaults are the models mlp and cnn, with 8,
    64 and 256 workers.
    """
    rows = []
    cores = sorted(os.sched_getaffinity(0))
    for model in models or ["mlp", "cnn"]:
        for n in workers or [8, 64, 256]:
            for used in dict.fromkeys([1, len(cores)]):
                rates = measure(model, n, cores[:used], seconds)
                if n <= MAX_PROCESSES and is_installed("decent_dp"):
                    rates["Decent-DP"] = rate_of_processes(model, n, cores[:used], seconds)
                cell = {"model": model, "workers": n, "cores": used}
                rows += [cell | {"system": of, "steps_per_s": rate} for of, rate in rates.items()]
                print(cell | rates, flush=True)
    console.print(table(rows))
    settings = {"seconds": seconds, "tasks": {name: TASKS[name] for name in ("mlp", "cnn")}}
    return Report({"settings": settings | CONFIG, "rows": rows})


def is_installed(package: str) -> bool:
    return importlib.util.find_spec(package) is not None


def measure(model: str, n: int, cores: list[int], seconds: float) -> dict[str, float]:
    """Steps of all workers in a second, for each system that takes turns."""
    torch.set_num_threads(len(cores))
    os.sched_setaffinity(0, cores)  # the same for all systems: cores may differ in speed
    experiment = build(load(CONFIG | {"workers": n, "task": TASKS[model]}))
    count = max(8, 512 // n)  # several steps, so that caches are warm
    systems = {
        "decentral": warmed_up(Simulator(experiment), experiment, count),
        "loop": loop(experiment, count),
    }
    if is_installed("gossipy"):
        systems["gossipy"] = with_gossipy(experiment, count)
    with ExitStack() as processes:
        if model == "mlp" and is_installed("jax"):
            script = start([PROGRAMS / "with_jax.py", str(n), str(count)], cores)
            systems["JAX script"] = partial(ask, processes.enter_context(script))
        times = in_time_slices(systems, seconds)
    return {name: n * count / statistics.median(taken) for name, taken in times.items()}


def in_time_slices(systems: dict[str, Steps], seconds: float) -> dict[str, list[float]]:
    """Run the systems in turns of `TURN_S` seconds, and return the duration of every call."""
    times: dict[str, list[float]] = {name: [] for name in systems}
    for train in systems.values():  # to warm up
        train()
    end = time.monotonic() + seconds
    while not times["decentral"] or time.monotonic() < end:
        for name, train in systems.items():
            train()  # not timed: it replaces what the other systems have left in the caches
            turn = time.monotonic() + TURN_S
            while not times[name] or time.monotonic() < min(turn, end):
                times[name].append(timed(train).wall_s)
    return times


def loop(experiment: Experiment, count: int) -> Steps:
    """A plain script: a module and an optimizer for each worker."""
    n, loss = experiment.config.workers, experiment.task.loss
    models = [copy.deepcopy(experiment.task.model) for _ in range(n)]
    optimizers = [torch.optim.SGD(model.parameters(), **SGD) for model in models]
    sampler, step = experiment.sampler(list(range(n))), 0

    def train() -> None:
        nonlocal step
        for _ in range(count):
            batches = zip(*draw(experiment, sampler, step), strict=True)
            for model, optimizer, batch in zip(models, optimizers, batches, strict=True):
                optimizer.zero_grad()
                loss(model(batch[0]), batch[1]).backward()
                optimizer.step()
            with torch.no_grad():
                for same in zip(*(model.parameters() for model in models), strict=True):
                    old = [parameter.clone() for parameter in same]
                    for i, parameter in enumerate(same):
                        parameter.copy_((old[i - 1] + old[i] + old[(i + 1) % n]) / 3)
            step += 1

    return train


def with_gossipy(experiment: Experiment, count: int) -> Steps:
    """Each worker sends its model to a neighbour, and takes a step from the mean of both."""
    # It needs this package to download images only.
    sys.modules.setdefault("torchvision", ModuleType("torchvision"))
    from gossipy.core import AntiEntropyProtocol, StaticP2PNetwork  # pyright: ignore
    from gossipy.model import TorchModel  # pyright: ignore
    from gossipy.model.handler import TorchModelHandler  # pyright: ignore
    from gossipy.node import GossipNode  # pyright: ignore
    from gossipy.simul import GossipSimulator  # pyright: ignore

    logging.getLogger().setLevel(logging.WARNING)  # it has set INFO

    class Net(TorchModel):
        def __init__(self, module: nn.Module):
            super().__init__()
            self.module = module

        def init_weights(self) -> None:
            """All workers start from the same weights."""

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            return self.module(x)

    n, batch = experiment.config.workers, TASKS["mlp"]["batch_size"]
    ring = np.roll(np.eye(n), 1, axis=0) + np.roll(np.eye(n), -1, axis=0)
    net, loss = Net(experiment.task.model), experiment.task.loss
    nodes = {}
    for worker, shard in enumerate(experiment.shards):
        own = tuple(fetch(experiment.task.train, shard))
        handler = TorchModelHandler(net, torch.optim.SGD, SGD, loss, 0, batch)
        nodes[worker] = GossipNode(worker, (own, None), 1, handler, StaticP2PNetwork(n, ring))
    untested = SimpleNamespace(has_test=lambda: False)
    simulator = GossipSimulator(nodes, untested, 1, AntiEntropyProtocol.PUSH)
    simulator.init_nodes()

    def train() -> None:
        with redirect_stdout(io.StringIO()):  # a progress bar
            simulator.start(count)

    return train


def rate_of_processes(model: str, n: int, cores: list[int], seconds: float) -> float:
    """Steps of all workers in a second with Decent-DP."""
    launcher = ["-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={n}"]
    with start([*launcher, PROGRAMS / "with_decent_dp.py", model, str(seconds)], cores) as process:
        return n * float(process.communicate()[0].split()[-1])


def start(command: list[str | Path], cores: list[int]) -> "subprocess.Popen[str]":
    """Start a Python program on these cores."""
    return subprocess.Popen(
        ["taskset", "-c", ",".join(map(str, cores)), sys.executable, *command],
        env={**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": os.pathsep.join(sys.path)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


def ask(process: "subprocess.Popen[str]") -> None:
    """Send a line to a program, and wait for its answer."""
    assert process.stdin is not None
    assert process.stdout is not None
    print(file=process.stdin, flush=True)
    if not process.stdout.readline():
        raise SystemExit(f"{process.args} has ended")


def table(rows: list[dict[str, Any]]) -> Table:
    cells: dict[tuple[str, int, int], dict[str, str]] = {}
    for row in rows:
        cell = cells.setdefault((row["model"], row["workers"], row["cores"]), {})
        cell[row["system"]] = f"{row['steps_per_s']:,.0f}"
    names = list(dict.fromkeys(row["system"] for row in rows))
    grid = Table(title="Steps of all workers in a second", box=box.SIMPLE)
    for column in ("model", "workers", "cores", *names):
        grid.add_column(column, justify="right")
    for place, rates in cells.items():
        grid.add_row(*map(str, place), *(rates.get(name, "") for name in names))
    return grid
