"""How much memory does a Gossip-PGA worker on Ray need, in multiples of its model?

    python -m benchmarks.networks.worker_memory --out benchmarks/results/networks/worker_memory.json

Three workers on a ring train an MLP with AdamW, with a record, an evaluation and checkpoints. The
figure is a worker's peak resident memory, minus that of the same run with a tiny model. The first
worker also returns the final model, so the lowest and the highest peak are given. Linux only.
"""

import os
import re
import tempfile
import threading
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any

import torch
import typer
from torch import nn

import decentral
from benchmarks.common import machine
from benchmarks.common.driver import Out, console

LAYERS = 21
OPTIONS = {
    "exact": {},
    "overlap": {"overlap": True},
    "bits": {"bits": 2},
    "bits and overlap": {"bits": 2, "overlap": True},
}


def mlp(workers: int, seed: int, *, width: int, folder: str) -> decentral.Task:
    """Build the task, and leave the id of this process in `folder`."""
    Path(folder, f"{os.getpid()}.pid").touch()
    torch.manual_seed(seed)
    model = nn.Sequential(*(nn.Linear(width, width) for _ in range(LAYERS)))
    x = torch.randn(4 * workers, width)
    return decentral.Task(model, nn.functional.mse_loss, (x, x), (x, x))


def peaks(width: int, options: dict[str, Any]) -> list[int]:
    """Return each worker's peak memory in bytes, in ascending order."""
    found: dict[str, int] = {}
    has_ended = threading.Event()

    def watch(folder: str) -> None:
        while not has_ended.wait(0.02):
            for pid in {file.stem for file in Path(folder).glob("*.pid")} - {str(os.getpid())}:
                with suppress(OSError):
                    for kb in re.findall(
                        r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text()
                    ):
                        found[pid] = int(kb) * 1024

    with tempfile.TemporaryDirectory() as folder:
        task = {"name": f"{__spec__.name}:mlp", "width": width, "folder": folder, "batch_size": 2}
        config = {
            "workers": 3,
            "steps": 7,
            "engine": "ray",
            "task": task,
            "optimizer": {"name": "adamw", "lr": 1e-4},
            "algorithm": {"name": "gossip_pga", "period": 3, **options},
            "topology": "ring",
            "checkpoint": {"every": 4},
        }
        threading.Thread(target=watch, args=[folder], daemon=True).start()
        decentral.run(config, out=f"{folder}/run")
        has_ended.set()
    return sorted(found.values())


def main(
    width: Annotated[int, typer.Option(help="1024 gives 22 million parameters.")] = 1024,
    case: Annotated[list[str] | None, typer.Option(help="Can be repeated.")] = None,
    out: Out = None,
) -> None:
    """Measure the peak memory of workers, with and without bits and overlap."""
    load, rows = os.getloadavg()[0], []
    parameters = LAYERS * width * (width + 1)
    without_model = peaks(32, OPTIONS["bits"])[0]
    for name in case or OPTIONS:
        models = [(peak - without_model) / (4 * parameters) for peak in peaks(width, OPTIONS[name])]
        rows.append({"case": name, "lowest": models[0], "highest": models[-1]})
        console.print(f"{name}: {models[0]:.1f} to {models[-1]:.1f} models")
    if out is not None:
        result = {
            "benchmark": "worker_memory",
            "settings": {"parameters": parameters},
            "runs": rows,
        }
        machine.write(result | {"machine": machine.describe(load)}, out)


if __name__ == "__main__":
    typer.run(main)
