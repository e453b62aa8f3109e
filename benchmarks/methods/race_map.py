"""Which method reaches the lowest loss in equal time, on which network?

    decentral compare configs/compare/map.yaml --out runs/map --no-figures
    python -m benchmarks.methods.race_map runs/map --figure map.png \
        --out benchmarks/results/methods/race_map.json

Without a directory, this uses the losses in the committed result.

A cell of the map is a network, in steps of computing: the time to send one model over a link, and
a round trip. Each method has the time in which one machine takes 1,024 steps. The simulated clock
says how many steps fit, including a last average if the workers' models differ at the end. The
network changes nothing else, so all cells share the runs of the sweep: the loss after that many
steps is interpolated between whole runs of three lengths, each with its best learning rate. A
method that gets fewer steps than its shortest run is out of the race. The clock does not count the
time of a codec.
"""

import json
import math
import os
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import numpy as np
import pandas as pd
import torch
import typer
from scipy.interpolate import PchipInterpolator

import decentral
from benchmarks.common import machine
from decentral.config.reading import load, read
from decentral.config.schema import Config
from decentral.experiment import Experiment, build
from decentral.network.comm import Event
from decentral.records.budget import Budget
from decentral.runs.coordinator import Coordinator, clock_of
from decentral.simulator.engine import Simulator
from decentral.tools.compare.budget import estimate_steps
from decentral.tools.compare.one_machine import NAME
from decentral.tools.compare.worth import length_for
from decentral.tools.plan.candidates import Candidate
from decentral.tools.plan.options import checked_options
from decentral.tools.plan.planning import Plan, plan
from decentral.tools.plan.show_plan import prefers_one_machine
from decentral.training.segment import Report, Segment

RESULT = Path(__file__).parents[1] / "results" / "methods" / "race_map.json"
SWEEP = Path(__file__).parents[2] / "configs" / "compare" / "map.yaml"
STEP_MS = 20.0
BUDGET_STEPS = 1024
SENDING = (0.1, 0.3, 1, 3, 10, 30, 100, 300, 1000)  # a model, in steps of computing
ROUND_TRIPS = (0.001, 0.01, 0.1, 1, 10, 100)  # in steps of computing
TIE = 0.03  # of the methods within this share of the best worth, the first in the sweep wins
PLAN_TOLERANCE = 0.05
SHAPE = (3, 8, 8)  # of an image
# The methods of the sweep that `decentral plan` can choose.
PLANNED = {
    Candidate("parallel_sgd"): "Parallel-SGD",
    # Eight bits were not run. They count with the loss of four.
    Candidate("parallel_sgd", bits=8): "8-bits",
    Candidate("parallel_sgd", bits=4): "4-bits",
    Candidate("parallel_sgd", bits=2): "2-bits",
    Candidate("parallel_sgd", bits=1): "1-bit",
    Candidate("local_sgd", period=8): "Local-SGD-8",
    Candidate("local_sgd", period=32): "Local-SGD-32",
    Candidate("diloco", period=32): "DiLoCo-32",
    Candidate("diloco", period=128): "DiLoCo-128",
    Candidate("choco_sgd", "ring", bits=2): "Gossip-2-bits",
    Candidate("gossip_sgd", "ring"): "Gossip-ring",
    Candidate("gossip_sgd", "one_peer_exponential"): "Gossip-one-peer",
    Candidate("gossip_pga", "one_peer_exponential", 32): "Gossip-PGA",
}


class Trace(NamedTuple):
    """A method with some number of workers, and the events of its first steps."""

    experiment: Experiment
    steps: list[list[Event]]


class TracingSimulator(Simulator):
    """A simulator that keeps the events of each segment."""

    def __init__(self, experiment: Experiment):
        super().__init__(experiment)
        self.events: list[list[Event]] = []

    def run(self, segment: Segment, ahead: Sequence[Segment] = ()) -> Report:
        report = super().run(segment, ahead)
        self.events.append(report.events)
        return report


def read_losses(directory: Path) -> list[dict[str, Any]]:
    """Return the mean test loss of each picked config of a finished sweep."""
    picked = {
        name for row in read(directory / "picked.yaml")["picked"] for name in row["directories"]
    }
    table = pd.read_csv(directory / "table.csv")
    table = table[[Path(path).name in picked for path in table.directory]]
    table = table.assign(data=np.where(table["task.partition"] == "iid", "iid", "non_iid"))
    groups = table.groupby(["method", "workers", "data", "steps"], sort=False)
    means = groups.agg(
        lr=("optimizer.lr", "first"), loss=("eval_loss", "mean"), seeds=("seed", "size")
    )
    return means.reset_index().to_dict("records")


def noise_task(workers: int, seed: int) -> decentral.Task:
    """Return a task with the sweep's model and random images, which is enough for the clock."""
    hidden = read(SWEEP)["task"]["model"]["hidden"][0]
    layers = torch.nn.Linear(math.prod(SHAPE), hidden), torch.nn.Linear(hidden, 10)
    images, labels = torch.randn(8 * workers, math.prod(SHAPE)), torch.arange(8 * workers) % 10
    model = torch.nn.Sequential(layers[0], torch.nn.ReLU(), layers[1])
    return decentral.Task(model, torch.nn.functional.cross_entropy, (images, labels))


def methods() -> dict[str, dict[str, Any]]:
    """Return the keys of each method with several workers."""
    found = read(SWEEP)["compare"]["methods"]
    more = {"8-bits": {"algorithm.bits": 8}}
    return {name: keys for name, keys in found.items() if not name.startswith(NAME)} | more


def trace(keys: Mapping[str, Any], workers: int) -> Trace:
    """Train a method for a few periods, and record what it tells the clock at each step."""
    config = {
        "workers": workers,
        "task": {"name": noise_task, "batch_size": 4},
        "optimizer": {"name": "sgd", "lr": 0.001},
        "algorithm": {"name": "parallel_sgd"},
        "network": {"compute_ms": STEP_MS},
        "record": {"every": 1},
    }
    steps = max(80, 4 * keys.get("algorithm", {}).get("period", 0))
    experiment = build(load(config, {**keys, "steps": steps}))
    with closing(TracingSimulator(experiment)) as engine:
        for _ in Coordinator(experiment, engine).run():
            pass
    return Trace(experiment, engine.events)


def network_of(
    sending: float, round_trip: float, size: int, step_ms: float = STEP_MS
) -> dict[str, float]:
    """Return the `network` section of a cell, for a model of `size` bytes."""
    return {
        "compute_ms": step_ms,
        "latency_ms": round_trip * step_ms / 2,
        "bandwidth_gbps": 8 * size / (sending * step_ms * 1e-3) / 1e9,
    }


def steps_that_fit(method: Trace, config: Config) -> int:
    """Return the steps that fit into the time on the config's network, with a last average."""
    experiment = build(config)
    step_s = (config.network.compute_ms or STEP_MS) * 1e-3
    clock = clock_of(experiment, np.full(config.workers, step_s))
    budget_s, times = BUDGET_STEPS * step_s, []
    for events in method.steps:
        for event in events:
            clock.advance(event)
        times.append(clock.time_s)
        if clock.time_s > budget_s:
            break

    def within(seconds: float) -> int:
        if seconds < times[0]:
            return 0
        return estimate_steps(np.array(times), Budget(seconds=seconds)).steps

    algorithm = experiment.algorithm
    if algorithm.rule.averages_gradients:
        return within(budget_s)
    period = algorithm.schedule.period
    whole_periods = within(budget_s) // period * period if period else 0
    return max(whole_periods, within(budget_s - clock.all_reduce_s(experiment.message_size)))


def worth_after(
    steps: int, runs: Mapping[int, float], alone: Mapping[float, float]
) -> float | None:
    """Return the worth of a method after `steps`, or None if it is unknown or below 1."""
    lengths = sorted(runs)
    if not lengths[0] <= steps <= lengths[-1]:
        return None
    curve = PchipInterpolator(np.log(lengths), [runs[length] for length in lengths])
    loss = float(curve(math.log(steps)))
    return max(alone) if loss < min(alone.values()) else length_for(loss, alone)


def choice_of_plan(workers: int, data: str, network: Mapping[str, float], size: int) -> str:
    """Return the method of the sweep that `decentral plan` ranks first."""
    options = checked_options(
        workers=workers,
        parameters=size / 4,
        data=data,
        steps=BUDGET_STEPS,
        method=["parallel_sgd", "local_sgd", "diloco", "gossip_sgd", "gossip_pga", "choco_sgd"],
        topology=["ring", "one_peer_exponential"],
        period=[8, 32, 128],
        **network,
    )
    found = plan(options)
    assert isinstance(found, Plan)
    if prefers_one_machine(found):
        return NAME
    ranked = (replace(each.candidate, outer=None) for each in found.estimates)
    return next(PLANNED[candidate] for candidate in ranked if candidate in PLANNED)


def cells(losses: Sequence[Mapping[str, Any]], every: int) -> Iterator[dict[str, Any]]:
    """Yield each cell of each panel: the steps and the worth of all methods, and the winner."""
    alone = {row["steps"] / BUDGET_STEPS: row["loss"] for row in losses if row["workers"] == 1}
    curves: dict[tuple[str, int, str], dict[int, float]] = {}
    for row in losses:
        curves.setdefault((row["method"], row["workers"], row["data"]), {})[row["steps"]] = row[
            "loss"
        ]
    raced = [*dict.fromkeys(row["method"] for row in losses if row["workers"] > 1)]
    for workers in sorted({row["workers"] for row in losses} - {1}):
        traces = {name: trace(keys, workers) for name, keys in methods().items()}
        size = traces[raced[0]].experiment.message_size
        for sending, round_trip in product(SENDING[::every], ROUND_TRIPS[::every]):
            network = network_of(sending, round_trip, size)
            steps = {
                name: steps_that_fit(each, load(each.experiment.config, {"network": network}))
                for name, each in traces.items()
            }
            for data in ("iid", "non_iid"):
                worth = {NAME: 1.0}
                for name in traces:
                    runs = curves[name if name in raced else "4-bits", workers, data]
                    worth[name] = worth_after(steps[name], runs, alone) or 0.0
                best = max(worth[name] for name in (NAME, *raced))
                winner = next(name for name in (NAME, *raced) if worth[name] >= (1 - TIE) * best)
                chosen = choice_of_plan(workers, data, network, size)
                yield {
                    "workers": workers,
                    "data": data,
                    "sending": sending,
                    "round_trip": round_trip,
                    "winner": winner,
                    "worth": worth[winner],
                    "steps": steps.get(winner),
                    "plan": chosen,
                    "plan_share": worth[chosen] / best,
                }


def main(
    directory: Annotated[Path | None, typer.Argument(help="The finished sweep.")] = None,
    every: Annotated[int, typer.Option(min=1, help="Take every n-th row and column.")] = 1,
    figure: Annotated[Path | None, typer.Option(help="Draw the map into this file.")] = None,
    out: Annotated[Path | None, typer.Option(help="Write the figures there, as JSON.")] = None,
) -> None:
    """Find the winner of each cell, and check the first choice of `decentral plan` against it."""
    load_average = os.getloadavg()[0]
    losses = read_losses(directory) if directory else json.loads(RESULT.read_text())["losses"]
    found = list(cells(losses, every))
    good = sum(cell["plan_share"] >= 1 - PLAN_TOLERANCE for cell in found)
    print("cells won:", dict(Counter(cell["winner"] for cell in found).most_common()))
    print(f"plan is within {PLAN_TOLERANCE:.0%} of the best worth in {good} of {len(found)} cells")
    if out is not None:
        result = {"benchmark": "race_map", "losses": losses, "cells": found}
        machine.write(result | {"machine": machine.describe(load_average)}, out)
    if figure is not None:
        from benchmarks.methods.race_figure import draw

        draw(found, figure)


if __name__ == "__main__":
    typer.run(main)
