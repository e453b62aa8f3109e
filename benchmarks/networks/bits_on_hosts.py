"""How long does a step with `bits` and `overlap` take on Ray, between hosts with slow links?

    python -m benchmarks.networks.bits_on_hosts --out benchmarks/results/networks/bits_on_hosts.json

Each worker has a host of its own: a network namespace whose card sends the model in `--sending`
steps. This needs root and iproute2. A gradient mostly sleeps, as a host does beside its GPU, but
the codec runs on the shared cores. Records are the default ones. The time of a step and the bytes
are measured from the first record to the last one before the final evaluation.
"""

import json
import os
import sys
import tempfile
import time
from pathlib import Path
from typing import Annotated, Any

import torch
import typer
from torch import Tensor, nn

import decentral
from benchmarks.common import machine, ranks
from benchmarks.common.driver import Out, console, summary_table
from benchmarks.common.ranks import hosts

WIDTH = 576
BURST = 3200  # bytes that an idle card sends at once: two packets
PGA = {"name": "gossip_pga", "period": 8}
METHODS = {
    "gossip_pga, 2 bits, overlap": PGA | {"bits": 2, "overlap": True},
    "local_sgd, 2 bits, overlap": {"name": "local_sgd", "period": 2, "bits": 2, "overlap": True},
    "gossip_pga": PGA,
}


def sleeping(workers: int, seed: int, *, step_ms: float, log: str) -> decentral.Task:
    """Build a linear regression whose steps sleep, and log the bytes that the host has sent."""

    def loss(output: Tensor, target: Tensor) -> Tensor:
        if torch.is_grad_enabled():
            sent = Path("/sys/class/net/eth0/statistics/tx_bytes").read_text()
            with open(f"{log}/{os.getpid()}", "a") as file:
                file.write(sent)
            time.sleep(step_ms * 1e-3)
        return nn.functional.mse_loss(output, target)

    torch.manual_seed(seed)
    x = torch.randn(64 * workers, WIDTH)
    return decentral.Task(nn.Linear(WIDTH, WIDTH, bias=False), loss, (x, x))


def measure(name: str, workers: int, steps: int, step_ms: float, mbit: float) -> dict[str, Any]:
    """Run one method from the first host, and return its times as multiples of a gradient's."""
    with tempfile.TemporaryDirectory() as log:
        task = {"name": f"{__spec__.name}:sleeping", "step_ms": step_ms, "log": log}
        config = {
            "workers": workers,
            "steps": steps,
            "engine": "ray",
            "ray": {"address": "auto"},
            "task": task | {"batch_size": 2},
            "optimizer": {"name": "sgd", "lr": 0.1},
            "algorithm": METHODS[name],
            "topology": "one_peer_exponential",
            "network": {"compute_ms": step_ms, "bandwidth_gbps": mbit * 1e-3, "latency_ms": 0.1},
        }
        began = time.perf_counter()
        metrics = decentral.run(config).metrics
        whole_s = time.perf_counter() - began
        cards = [[*map(int, file.read_text().split())] for file in Path(log).iterdir()]
    first, last = metrics.iloc[0], metrics.iloc[-2]
    start, stop = int(first.step), int(last.step)
    computing_s = (stop - start) * step_ms * 1e-3
    on_cards = sum(card[stop] - card[start] for card in cards if len(card) == steps)
    return {
        "method": name,
        "steps": steps,
        "step": (last.time_s - first.time_s) / computing_s,
        "simulated_step": (last.sim_time_s - first.sim_time_s) / computing_s,
        "card_bytes_per_counted": on_cards / (last.bytes_sent - first.bytes_sent),
        "training_s": metrics.time_s.iloc[-1],
        "whole_run_s": whole_s,
    }


def main(
    workers: Annotated[int, typer.Option(min=2, help="Number of hosts.")] = 8,
    steps: Annotated[int, typer.Option(min=21, help="Steps of a method with bits.")] = 60,
    step_ms: Annotated[float, typer.Option(help="The time of a gradient.")] = 400.0,
    sending: Annotated[float, typer.Option(help="Steps that sending the model takes.")] = 16.0,
    method: Annotated[list[str] | None, typer.Option(help="Can be repeated.")] = None,
    out: Out = None,
    inside: Annotated[str | None, typer.Option(hidden=True)] = None,
) -> None:
    """Time Gossip-PGA and Local SGD on hosts, with and without bits and overlap."""
    if inside is not None:
        print(json.dumps(measure(*json.loads(inside))))
        return
    ranks.check_hosts()
    load, rows = os.getloadavg()[0], []
    mbit = 32 * WIDTH**2 / (sending * step_ms) * 1e-3
    with hosts.ray_hosts(workers) as (made, environment):
        made.set_rate(mbit, BURST, queue_ms=max(100, 2 * step_ms))
        for name in method or METHODS:
            length = steps if "bits" in METHODS[name] else 21
            arguments = json.dumps([name, workers, length, step_ms, mbit])
            command = sys.executable, "-m", __spec__.name, f"--inside={arguments}"
            done = made.run(0, *command, timeout_s=1800, environment=environment)
            rows.append(row := json.loads(done.stdout.splitlines()[-1]))
            figures = {key: f"{value:.3g}" for key, value in row.items() if key != "method"}
            console.print(summary_table(name, figures))
    if out is not None:
        settings = {"workers": workers, "step_ms": step_ms, "sending": sending, "mbit": mbit}
        result = {"benchmark": "bits_on_hosts", "settings": settings, "runs": rows}
        machine.write(result | {"machine": machine.describe(load)}, out)


if __name__ == "__main__":
    typer.run(main)
