"""Which family of methods reaches the lowest loss in equal time, on which network?

    python -m benchmarks.methods.race_map --figure map.png \
        --out benchmarks/results/methods/race_map.json

A cell of the map is a network, in steps of computing: the time to send one model over a link, and
a round trip. The simulated clock says how many steps of each entrant fit into the budget, including
the codec, and a last exact average if the workers' models differ at the end. The loss after that
many steps is interpolated between the complete runs of map_runs.py. An entrant that gets fewer
steps than its shortest run is out of the race.
"""

import json
import math
import os
from collections import Counter
from collections.abc import Iterator, Mapping
from functools import cache
from itertools import product
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import numpy as np
import torch
import typer
from scipy.interpolate import PchipInterpolator

import decentral
from benchmarks.common import machine
from benchmarks.common.driver import Out
from benchmarks.methods.map_runs import METHODS, SWEEP, TASKS
from benchmarks.methods.race_figure import draw
from decentral.analysis.results.worth import length_for
from decentral.analysis.sweeps.budget import estimate_steps
from decentral.analysis.sweeps.one_machine import NAME
from decentral.cli.tools.plan.traffic import Traffic
from decentral.config.reading import load
from decentral.engines.clock.backward import early_sending
from decentral.engines.experiment import Experiment, build
from decentral.records.budget import Budget
from decentral.topology.timing.clock import Clock
from decentral.training.model.gradient_buckets import equal_buckets

RUNS = Path(__file__).parents[1] / "results" / "methods" / "map_runs.json"
STEP_MS = 20.0
# In steps of computing:
SENDING = (0.1, 0.3, 1, 3, 10, 30, 100, 300, 1000)  # a model
ROUND_TRIPS = (0.001, 0.01, 0.1, 1, 10, 100)
CODEC = 0.1  # for each average
LONG_CELLS = ((1000, 1), (10, 100))  # sending and round trip
STRAGGLERS = {"probability": 0.05, "slowdown": 5}
TIE = 0.05  # families within this fraction of the best worth share a cell
LARGE_MODEL = 10**8  # bytes; the map's own model is too small to be sent in buckets
PIXELS = 3 * 8 * 8
FAMILIES = {
    "parallel_sgd": "gradients",
    "local_sgd": "Local SGD",
    "diloco": "DiLoCo",
    "gossip_sgd": "gossip",
    "choco_sgd": "gossip",
    "gossip_pga": "Gossip-PGA",
}

Curve = dict[float, float]  # the final loss by the number of steps


class Panel(NamedTuple):
    """The setting of a race, apart from the links."""

    task: str
    workers: int
    data: str = "iid"
    stragglers: bool = False

    @property
    def budget(self) -> int:
        """The number of steps that one machine takes in the time of the race."""
        return TASKS[self.task].batches[-1]

    def runs(self, path: Path) -> list[dict[str, Any]]:
        """Return the runs of the entrants and of one machine, from a result of map_runs.py."""
        settings = self[:3], (self.task, 1, "iid")
        runs = json.loads(path.read_text())["runs"]
        return [run for run in runs if (run["task"], run["workers"], run["data"]) in settings]

    def curves(self, path: Path) -> dict[str, Curve]:
        """Return the losses of those runs, by the name of the entrant."""
        curves: dict[str, Curve] = {}
        for run in self.runs(path):
            curves.setdefault(run["method"], {})[run["steps"]] = run["loss"]
        return curves


PANELS = (
    *(Panel("mlp", n, data) for data in TASKS["mlp"].data for n in TASKS["mlp"].workers),
    Panel("mlp", 8, stragglers=True),
    Panel("gpt", 8),
    Panel("mlp_long", 8),
)


def noise_task(workers: int, seed: int) -> decentral.Task:
    """Return a task with the sweep's model and random images, which is enough for the clock."""
    hidden = SWEEP["task"]["model"]["hidden"][0]
    layers = torch.nn.Linear(PIXELS, hidden), torch.nn.ReLU(), torch.nn.Linear(hidden, 10)
    data = torch.randn(8 * workers, PIXELS), torch.arange(8 * workers) % 10
    return decentral.Task(torch.nn.Sequential(*layers), torch.nn.functional.cross_entropy, data)


@cache
def traced(keys: str, workers: int) -> tuple[Experiment, Traffic]:
    """Return a method's experiment and traffic. `keys` has its overrides as JSON."""
    config = {
        "workers": workers,
        "steps": SWEEP["steps"],
        "task": {"name": noise_task, "batch_size": 4},
        "optimizer": {"name": "sgd", "lr": 0.001},
        "algorithm": {"name": "parallel_sgd"},
    }
    experiment = build(load(config, json.loads(keys)), check=False)
    return experiment, Traffic(experiment, experiment.algorithm.schedule.period or 1)


def model_bytes() -> int:
    return traced("{}", 2)[0].message_size


def network_of(sending: float, round_trip: float, step_ms: float = STEP_MS) -> dict[str, Any]:
    """Return the `network` section of a cell."""
    return {
        "compute_ms": step_ms,
        "codec_ms": CODEC * step_ms,
        "latency_ms": round_trip * step_ms / 2,
        "bandwidth_gbps": 8 * model_bytes() / (sending * step_ms * 1e-3) / 1e9,
    }


def steps_that_fit(
    keys: Mapping[str, Any], panel: Panel, network: Mapping[str, Any], send_early: bool = True
) -> int:
    """Return the steps of a method that fit into the panel's budget, with a last average.

    With `send_early`, messages leave during the backward pass, in the buckets of a large model.
    """
    experiment, traffic = traced(json.dumps(keys), panel.workers)
    algorithm, step_s = experiment.algorithm, network["compute_ms"] * 1e-3
    period = algorithm.schedule.period or 0
    budget_s, replayed = panel.budget * step_s, max(80, 4 * period)
    if panel.stragglers:  # they slow one machine too, and their times never repeat
        network = {"stragglers": STRAGGLERS, **network}
        budget_s *= 1 + STRAGGLERS["probability"] * (STRAGGLERS["slowdown"] - 1)
        replayed = panel.budget
    config = load(experiment.config, {"network": network})
    compute_s = np.full(panel.workers, step_s * config.gradient.accumulate)
    early = early_sending(config, algorithm, equal_buckets(LARGE_MODEL)) if send_early else None
    options = build(config, experiment.topology).clock
    clock, times = Clock(compute_s, topology=experiment.topology, early=early, **options), []
    while len(times) < replayed and clock.time_s <= budget_s:
        for event in traffic.at(len(times)):
            clock.advance(event)
        times.append(clock.time_s)

    def within(seconds: float) -> int:
        if seconds < times[0]:
            return 0
        return estimate_steps(np.array(times), Budget(seconds=seconds)).steps

    if algorithm.rule.averages_gradients:
        return within(budget_s)
    has_equal_models = period > 0 and not algorithm.overlap  # at the end of a period
    whole_periods = within(budget_s) // period * period if has_equal_models else 0
    return max(whole_periods, within(budget_s - clock.all_reduce_s(model_bytes())))


def worth_after(steps: int, runs: Curve, alone: Curve) -> float:
    """Return the worth of a method after `steps`, or 0 if it is below 1 or out of the race."""
    lengths = sorted(runs)
    if steps < lengths[0]:
        return 0.0
    curve = PchipInterpolator(np.log(lengths), [runs[length] for length in lengths])
    loss = max(float(curve(math.log(min(steps, lengths[-1])))), min(alone.values()))
    return (length_for(loss, alone) or 0.0) / min(alone)


def cells(panel: Panel, runs: Path, every: int) -> Iterator[dict[str, Any]]:
    """Yield each cell of a panel, with the best entrant and the families that tie with it."""
    curves = panel.curves(runs)
    alone = curves.pop(NAME)
    links = product(SENDING[::every], ROUND_TRIPS[::every])
    for sending, round_trip in LONG_CELLS if panel.task == "mlp_long" else links:
        network = network_of(sending, round_trip)
        worths = {NAME: 1.0} | {
            name: worth_after(steps_that_fit(METHODS[name], panel, network), curve, alone)
            for name, curve in curves.items()
        }
        ranked = sorted(worths, key=lambda name: -worths[name])
        best = worths[ranked[0]]
        tied = [family_of(name) for name in ranked if worths[name] >= (1 - TIE) * best]
        cell = panel._asdict() | {"sending": sending, "round_trip": round_trip}
        cell |= {"best": ranked[0], "worth": best, "families": [*dict.fromkeys(tied)]}
        yield cell


def family_of(entrant: str) -> str:
    if entrant == NAME:
        return "one machine"
    return FAMILIES[METHODS[entrant].get("algorithm", SWEEP["algorithm"])["name"]]


def main(
    runs: Annotated[Path, typer.Option(help="The result of map_runs.py.")] = RUNS,
    every: Annotated[int, typer.Option(min=1, help="Take every n-th row and column.")] = 1,
    figure: Annotated[Path | None, typer.Option(help="Draw the map into this file.")] = None,
    out: Out = None,
) -> None:
    """Find the winners of each cell."""
    load_average = os.getloadavg()[0]
    found = [cell for panel in PANELS for cell in cells(panel, runs, every)]
    drawn = [cell for cell in found if cell["task"] != "mlp_long"]
    winners = [cell["families"] for cell in drawn]
    print("cells won alone:", dict(Counter(each[0] for each in winners if len(each) == 1)))
    print("cells shared:", dict(Counter(f for each in winners if len(each) > 1 for f in each)))
    for cell in found[len(drawn) :]:
        print(
            "ten times the budget at {sending}, {round_trip}: {best}, worth {worth:.2f}".format(
                **cell
            )
        )
    if out is not None:
        result = {"benchmark": "race_map", "cells": found}
        machine.write(result | {"machine": machine.describe(load_average)}, out)
    if figure is not None:
        draw(drawn, figure)


if __name__ == "__main__":
    typer.run(main)
