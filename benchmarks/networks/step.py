"""What does a step of Gossip-PGA cost beside DDP's, if the network is free?

    python -m benchmarks.networks.step --out benchmarks/results/networks/step.json

Two workers on this machine train a transformer with AdamW and clipping. `deep` has many tiny
tensors, so it shows the work of the host. `wide` has large ones and a small batch, so it shows the
passes over memory. A step is the mean time between two calls of the loss, with default records.
"""

import os
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Annotated, NamedTuple

import torch
import torch.distributed as dist
import typer
from torch import Tensor, nn

import decentral
from benchmarks.common import machine
from benchmarks.common.driver import Out, console
from benchmarks.common.timing import median_ratio

WORKERS, BATCH_SIZE, SAMPLES, LENGTH = 2, 4, 512, 16
LR, CLIP_NORM, PERIOD, WARM_UP = 1e-4, 1.0, 8, 8


class Size(NamedTuple):
    width: int
    layers: int
    timed_steps: int  # whole periods

    @property
    def steps(self) -> int:
        return WARM_UP + self.timed_steps + 1


SIZES = {"deep": Size(32, 12, 160), "wide": Size(512, 4, 40)}


def logged_loss(output: Tensor, target: Tensor, folder: str) -> Tensor:
    if output.requires_grad:
        with Path(folder, f"{os.getpid()}.times").open("a") as file:
            print(time.perf_counter(), file=file)
    return nn.functional.mse_loss(output, target)


def model_and_data(size: Size) -> tuple[nn.Module, tuple[Tensor, Tensor]]:
    torch.manual_seed(0)
    width = size.width
    block = partial(nn.TransformerEncoderLayer, width, 4, 4 * width, 0.0, batch_first=True)
    blocks = [block() for _ in range(size.layers)]
    x = torch.randn(SAMPLES, LENGTH, width)
    return nn.Sequential(nn.Linear(width, width), *blocks, nn.Linear(width, width)), (x, x.flip(1))


def task(workers: int, seed: int, size: str, folder: str) -> decentral.Task:
    model, data = model_and_data(SIZES[size])
    return decentral.Task(model, partial(logged_loss, folder=folder), data)


def gossip_pga(size: str, folder: str) -> None:
    name = "benchmarks.networks.step:task"
    config = {
        "engine": "ray",
        "workers": WORKERS,
        "steps": SIZES[size].steps,
        "task": {"name": name, "size": size, "folder": folder, "batch_size": BATCH_SIZE},
        "optimizer": {"name": "adamw", "lr": LR},
        "gradient": {"clip_norm": CLIP_NORM},
        "algorithm": {"name": "gossip_pga", "period": PERIOD},
        "topology": "ring",
    }
    decentral.run(config, out=f"{folder}/run")


def ddp(size: str, folder: str) -> None:
    torch.multiprocessing.spawn(ddp_process, (SIZES[size], folder), WORKERS)


def ddp_process(rank: int, size: Size, folder: str) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=WORKERS)
    module, (x, y) = model_and_data(size)
    model = nn.parallel.DistributedDataParallel(module, gradient_as_bucket_view=True)
    optimizer = torch.optim.AdamW(model.parameters(), LR, fused=True)
    for batches in torch.randint(SAMPLES, (size.steps, WORKERS, BATCH_SIZE)):
        optimizer.zero_grad()
        logged_loss(model(x[batches[rank]]), y[batches[rank]], folder).backward()
        nn.utils.clip_grad_norm_(model.parameters(), CLIP_NORM, foreach=True)
        optimizer.step()
    dist.destroy_process_group()


def step_seconds(train: Callable[[str, str], None], size: str) -> float:
    """Call `train`, and return the mean duration of a step after the warm-up."""
    with tempfile.TemporaryDirectory() as folder:
        train(size, folder)
        times = max((file.read_text().split() for file in Path(folder).glob("*.times")), key=len)
    steps = SIZES[size].timed_steps
    return (float(times[-1]) - float(times[-1 - steps])) / steps


def main(
    model: Annotated[list[str] | None, typer.Option(help="deep or wide; can be repeated.")] = None,
    pairs: Annotated[int, typer.Option(help="Runs of each method, which take turns.")] = 3,
    out: Out = None,
) -> None:
    """Time the steps of Gossip-PGA and of DDP, with real computing."""
    load, rows = os.getloadavg()[0], []
    for size in model or SIZES:
        methods = [gossip_pga, ddp]
        seconds: dict[str, list[float]] = {"gossip_pga": [], "ddp": []}
        for _ in range(pairs):
            for train in methods:
                seconds[train.__name__].append(step_seconds(train, size))
            methods.reverse()
        ratio = median_ratio(seconds["gossip_pga"], seconds["ddp"])
        rows.append({"model": size, "step_s": seconds, "over_ddp": ratio})
        console.print(f"{size}: a step of Gossip-PGA takes {ratio:.2f} times as long as DDP's")
    if out is not None:
        result = {"benchmark": "step", "settings": {"pairs": pairs}, "runs": rows}
        machine.write(result | {"machine": machine.describe(load)}, out)


if __name__ == "__main__":
    typer.run(main)
