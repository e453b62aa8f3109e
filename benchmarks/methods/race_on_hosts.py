"""Do two cells of the map come out the same on real hosts?

    python -m benchmarks.methods.race_on_hosts --out benchmarks/results/methods/race_on_hosts.json

Each worker is a process with `decentral.wrap`, on a host of its own: a network namespace with the
bandwidth and the round trip of the cell. This needs root and iproute2. A method takes the steps
that fit by the simulated clock, with the learning rate of its nearest run in the map. Each gradient
is padded to `--step-ms`. The time includes the last average.
"""

import json
import math
import os
import time
from pathlib import Path
from typing import Annotated, Any

import torch
import torch.distributed as dist
import typer
from rich import box
from rich.console import Console
from rich.table import Table

import decentral
from benchmarks.common import machine, ranks
from benchmarks.common.ranks import distance
from benchmarks.methods import race_map
from benchmarks.methods.map_runs import METHODS, Entry
from decentral.config.reading import load
from decentral.config.schema import Config
from decentral.engines.experiment import build
from decentral.tasks import fetch, length

CELLS = (("non_iid", 3, 0.1), ("iid", 100, 0.1))  # data; sending a model and a round trip, in steps
WORKERS = 2
TCP_OVERHEAD = 0.068
ENTRANTS = ("2-bits", "DiLoCo-H32-2-bits", "Gossip-PGA-H8-2-bits-overlap")


def config_of(
    method: str, panel: race_map.Panel, network: dict[str, Any], cifar: Path | None
) -> Config:
    """Return the config of a method in a cell, with the steps that fit."""
    # `wrap` sends its messages after the backward pass.
    steps = race_map.steps_that_fit(METHODS[method], panel, network, send_early=False)
    runs = [run for run in panel.runs(race_map.RUNS) if run["method"] == method]
    nearest = min(runs, key=lambda run: abs(math.log(run["steps"] / steps)))
    config = Entry(panel.task, method, panel.workers, panel.data).config(cifar, Path())
    return load(config, {"optimizer.lr": nearest["lr"], "steps": steps, "network": network})


def train(config: Config, rank: int) -> dict[str, float]:
    """Train on this host, and return the seconds and the test loss of the mean model."""
    experiment = build(config)
    task, sampler = experiment.task, experiment.data.sampler([rank])
    assert task.test is not None
    assert config.network.compute_ms is not None
    sgd = torch.optim.SGD(task.model.parameters(), **config.optimizer.options)
    topology = {"topology": config.topology.name} if config.topology else {}
    method = config.algorithm
    optimizer = decentral.wrap(task.model, sgd, method.name, **method.options, **topology)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / config.steps)
    dist.barrier()
    began = time.perf_counter()
    for step in range(config.steps):
        step_end = time.perf_counter() + config.network.compute_ms * 1e-3
        images, labels = fetch(task.train, sampler.indices(step)[0])
        optimizer.zero_grad()
        task.loss(task.model(images), labels).backward()
        time.sleep(max(0.0, step_end - time.perf_counter()))
        optimizer.step()
        schedule.step()
    seconds = time.perf_counter() - began
    period = None if experiment.algorithm.overlap else experiment.algorithm.schedule.period
    with optimizer.averaged(), torch.no_grad():
        if not period or config.steps % period:  # otherwise the models were equal already
            seconds = time.perf_counter() - began
        images, labels = fetch(task.test, torch.arange(length(task.test)))
        loss = task.loss(task.model(images), labels).item()
    return {"measured_s": seconds, "measured_loss": loss}


def main(
    cifar: Annotated[Path | None, typer.Option(help="CIFAR-10 as .npz; else downloaded.")] = None,
    step_ms: Annotated[float, typer.Option(help="The time of a gradient.")] = 40.0,
    out: Annotated[Path | None, typer.Option(help="Write the figures there, as JSON.")] = None,
    rank: Annotated[int | None, typer.Option(hidden=True)] = None,
    configs: Annotated[str, typer.Option(hidden=True)] = "[]",
) -> None:
    """Race three methods on hosts, and compare their times and losses with the simulator's."""
    if rank is not None:
        ranks.join(rank, WORKERS)
        print(json.dumps([train(load(config), rank) for config in json.loads(configs)]))
        return
    ranks.check_hosts()
    load_average, rows = os.getloadavg()[0], []
    for data, sending, round_trip in CELLS:
        network = race_map.network_of(sending, round_trip, step_ms) | {"overhead": TCP_OVERHEAD}
        panel = race_map.Panel("mlp", WORKERS, data)
        these = [config_of(method, panel, network, cifar) for method in ENTRANTS]
        option = f"--configs={json.dumps([c.known() for c in these])}"
        link = 2 * network["latency_ms"], network["bandwidth_gbps"] * 1e3
        with distance.far_hosts(WORKERS, *link) as made:
            made.configure("net.ipv4.tcp_congestion_control=reno")  # every kernel has it
            measured = ranks.on_hosts(made, __spec__.name, option)
        for method, config, figures in zip(ENTRANTS, these, measured, strict=True):
            row: dict[str, Any] = {"data": data, "sending": sending, "round_trip": round_trip}
            row |= {
                "method": method,
                "steps": config.steps,
                "budget_s": panel.budget * step_ms * 1e-3,
            }
            simulated = decentral.run(config).metrics.eval_loss.iloc[-1]
            rows.append(row | figures | {"simulated_loss": float(simulated)})
    table = Table(*rows[0], box=box.SIMPLE_HEAD)
    for row in rows:
        table.add_row(*(f"{v:.4g}" if isinstance(v, float) else str(v) for v in row.values()))
    Console(width=120).print(table)
    if out is not None:
        settings = {"workers": WORKERS, "step_ms": step_ms}
        result = {"benchmark": "race_on_hosts", "settings": settings, "runs": rows}
        machine.write(result | {"machine": machine.describe(load_average)}, out)


if __name__ == "__main__":
    typer.run(main)
