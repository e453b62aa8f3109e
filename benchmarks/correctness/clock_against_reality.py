"""Does the simulated clock predict real runs? Four hosts with slow network cards, six methods.

Hosts are network namespaces on this machine, each a node of one Ray cluster, whose cards a token
bucket holds to a nominal rate. A run there is measured, record by record, and the clock predicts
it from the nominal rate, the protocol's overhead and the measured time of a local step. Nothing is
fitted. Needs root and iproute2.

    python -m benchmarks.correctness.clock_against_reality \
        --out benchmarks/results/correctness/clock_against_reality.json

Recording takes an all-reduce of its own, which is no part of the method and not on the clock: it
is added to the prediction, except where the record falls on a global average and costs nothing.
"""

import itertools
import json
import os
import statistics
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any

import numpy as np
import typer
from rich import box
from rich.console import Console
from rich.table import Table

from benchmarks.common import machine, ranks
from benchmarks.common.ranks import hosts

HOSTS = 4
EVERY = 8  # steps a record, and the period
LOCAL = 40  # steps, to measure the time of one
OVERHEAD = 0.068  # see network.overhead
METHODS: dict[str, tuple[dict[str, Any], str | None]] = {
    "parallel_sgd": ({"name": "parallel_sgd"}, None),
    "local_sgd": ({"name": "local_sgd", "period": EVERY}, None),
    "gossip, ring": ({"name": "gossip_sgd"}, "ring"),
    "gossip, one peer": ({"name": "gossip_sgd"}, "one_peer_exponential"),
    "gossip_pga, ring": ({"name": "gossip_pga", "period": EVERY}, "ring"),
    "streaming_diloco": (
        {
            "name": "streaming_diloco",
            "period": 10 * EVERY,
            "fragments": 2,
            "delay": 5,
            "wire": {"name": "int4"},
        },
        None,
    ),
}


def main(
    rate: Annotated[list[float] | None, typer.Option(help="Mbit/s; may be repeated.")] = None,
    records: Annotated[int, typer.Option(min=2, help="Measured, after one to warm up.")] = 3,
    hidden: Annotated[int, typer.Option(min=1, help="Width of the two hidden layers.")] = 1024,
    method: Annotated[list[str] | None, typer.Option(help="Some of them; repeatable.")] = None,
    out: Annotated[Path | None, typer.Option(help="Write the figures there, as JSON.")] = None,
    inside: Annotated[bool, typer.Option(hidden=True)] = False,
) -> None:
    """Compare the clock's step times with those of runs on bandwidth-limited hosts."""
    rates = rate or [50.0, 200.0]
    if inside:
        print(json.dumps(measure(rates[0], records, hidden, method or [*METHODS])))
        return
    ranks.check_hosts()
    load, start = os.getloadavg()[0], time.perf_counter()
    console = Console()
    rows = []
    with hosts.ray_hosts(HOSTS, rates[0]) as (made, environment):
        for mbit in rates:
            made.set_rate(mbit)
            command = (sys.executable, "-m", __spec__.name, "--inside", f"--rate={mbit}")
            options = [f"--records={records}", f"--hidden={hidden}"]
            options += [f"--method={name}" for name in method or ()]
            done = made.run(0, *command, *options, timeout_s=1800, environment=environment)
            rows += json.loads(done.stdout.splitlines()[-1])
            console.print(table([row for row in rows if row["mbit"] == mbit], mbit))
    worst = max(rows, key=lambda row: abs(row["ratio"] - 1))
    console.print(f"farthest from 1: {worst['ratio']:.2f}, {worst['method']}, {worst['mbit']:g}")
    if out is not None:
        result = {
            "benchmark": "clock_against_reality",
            "settings": {
                "hosts": HOSTS,
                "records": records,
                "hidden": hidden,
                "period": EVERY,
                "overhead": OVERHEAD,
            },
            "runs": rows,
            "seconds": time.perf_counter() - start,
            "machine": machine.describe(load),
        }
        machine.write(result, out)
        console.print(f"written to {out}")


def measure(mbit: float, records: int, hidden: int, methods: Sequence[str]) -> list[dict[str, Any]]:
    """On host 0: the methods at one rate; a row each."""
    import ray

    ray.init(address=f"10.77.0.1:{hosts.RAY_PORT}", log_to_driver=False)
    rows = []
    for name in methods:
        algorithm, topology = METHODS[name]
        # Each time, because the speed of the machine changes within minutes.
        local = options(METHODS["local_sgd"][0], None, mbit, 1, hidden)
        compute_ms = local_step_ms(local)
        measured = run(options(algorithm, topology, mbit, records, hidden), compute_ms)
        rows.append(row(name, mbit, measured))
    return rows


def options(
    algorithm: dict[str, Any], topology: str | None, mbit: float, records: int, hidden: int
) -> dict[str, Any]:
    """The config of a run."""
    every = algorithm.get("period", EVERY)
    return {
        "workers": HOSTS,
        "steps": every * (records + 1),
        "engine": "ray",
        # A batch of 2: computing is short beside sending, for the cores may be busy.
        "task": {
            "name": "digits",
            "batch_size": 2,
            "model": {"name": "mlp", "hidden": [hidden, hidden]},
        },
        "optimizer": {"name": "sgd", "lr": 0.01},
        "algorithm": algorithm,
        "topology": {"name": topology} if topology else None,
        "network": {"latency_ms": 0.1, "bandwidth_gbps": mbit * 1e-3, "overhead": OVERHEAD},
        "record": {"every": every, "exact_consensus": True},
    }


def local_step_ms(config: dict[str, Any]) -> float:
    """Milliseconds of a step while all workers compute and nobody sends.

    A run measures a few steps at its start. Here the workers share cores, so it takes more.
    """
    from decentral.config.reading import load
    from decentral.core.segment import Averaging, Segment
    from decentral.engines.cluster.engine import RayEngine
    from decentral.engines.experiment import build

    engine, seconds = RayEngine(build(load(config))), []
    try:
        for start in range(0, 5 * LOCAL, LOCAL):
            alone = Segment(start, start + LOCAL, Averaging.NOBODY, False, record=False)
            began = time.perf_counter()
            engine.train(alone)
            seconds.append(time.perf_counter() - began)
    finally:
        engine.close()
    return statistics.median(seconds[1:]) / LOCAL * 1e3


def run(config: dict[str, Any], compute_ms: float) -> dict[str, Any]:
    """Seconds a step as measured and as predicted, a list over records; and what they hold."""
    from decentral.config.reading import load
    from decentral.engines.cluster.engine import RayEngine
    from decentral.engines.coordinator.run_coordinator import RunCoordinator
    from decentral.engines.experiment import build
    from decentral.topology.timing.clock import Clock

    experiment = build(load(config, {"network.compute_ms": compute_ms}))
    engine = RayEngine(experiment)
    try:
        rows: list[dict[str, Any]] = [
            r for r in RunCoordinator(engine.experiment, engine).records() if r
        ]
    finally:
        engine.close()
    every, compute_s = config["record"]["every"], compute_ms * 1e-3
    size = 4 * sum(p.numel() for p in experiment.task.model.parameters())
    all_reduce_s = Clock(np.full(HOSTS, compute_s), **experiment.clock).all_reduce_s(size)
    recording_s = 0.0 if experiment.algorithm.schedule.averages else all_reduce_s
    pairs = list(itertools.pairwise(rows))
    return {
        "megabytes": size / 1e6,
        "compute_s": compute_s,
        "measured_s": [(b["time_s"] - a["time_s"]) / every for a, b in pairs],
        "predicted_s": [
            (b["sim_time_s"] - a["sim_time_s"] + recording_s) / every for a, b in pairs
        ],
    }


def row(method: str, mbit: float, figures: dict[str, Any]) -> dict[str, Any]:
    measured = statistics.median(figures["measured_s"])
    predicted = statistics.median(figures["predicted_s"])
    return {
        "method": method,
        "mbit": mbit,
        "megabytes_a_message": figures["megabytes"],
        "compute_ms": figures["compute_s"] * 1e3,
        "measured_ms": measured * 1e3,
        "measured_ms_of_each": [seconds * 1e3 for seconds in figures["measured_s"]],
        "predicted_ms": predicted * 1e3,
        "ratio": measured / predicted,
    }


def table(rows: list[dict[str, Any]], mbit: float) -> Table:
    grid = Table(
        title=f"{HOSTS} hosts at {mbit:g} Mbit/s, {rows[0]['megabytes_a_message']:.1f} MB a message"
        f", {rows[0]['compute_ms']:.0f} ms of compute: milliseconds a step",
        box=box.SIMPLE_HEAD,
    )
    for name in ("method", "measured", "from", "to", "predicted", "ratio"):
        grid.add_column(name, justify="left" if name == "method" else "right", no_wrap=True)
    for r in rows:
        each = r["measured_ms_of_each"]
        cells = [r["measured_ms"], min(each), max(each), r["predicted_ms"]]
        grid.add_row(r["method"], *(f"{cell:.0f}" for cell in cells), f"{r['ratio']:.2f}")
    return grid


if __name__ == "__main__":
    typer.run(main)
