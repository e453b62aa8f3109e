"""How soon does a whole job reach the test loss of Ray Train's DDP, on an ordinary cluster?

    python -m benchmarks.networks.beside_ray_train --cifar cifar10.npz \
        --out benchmarks/results/networks/beside_ray_train.json

Rates and lengths come from ray_train_tuning.py. Rows that are already in the file are not repeated.
Hosts are network namespaces on which Ray is already running, so this needs root and iproute2.
"""

import json
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import torch
import typer

from benchmarks.common import machine, ranks
from benchmarks.common.driver import Out, console
from benchmarks.common.ranks import hosts
from benchmarks.networks.ray_train_tuning import DDP, METHODS, Cifar, shortest_run
from benchmarks.networks.whole_job_programs import resnet, resnet_on_ray
from decentral.config.reading import load
from decentral.experiment import build
from decentral.training.gradient_buckets import bucket_bytes

FP16 = "DDP, fp16 hook"
ROWS = [DDP, FP16, *(name for name in METHODS if name != DDP)]
STEP_S = 0.4
SENDING = 0.82  # steps to send the model, as for ResNet-50 with 0.1 s a step at 10 Gbit/s
TUNING = Path(__file__).parents[1] / "results/networks/ray_train_tuning.json"


def model_bytes() -> int:
    return sum(parameter.nbytes for parameter in resnet.resnet(0).parameters())


def time_job(
    on_head: Callable[..., Any], folder: str, method: str, tuned: dict[str, Any]
) -> dict[str, Any]:
    """Run the command of one row, and return its test loss and its times."""
    lr, steps, ddp = tuned["lr"], tuned["steps"], None
    config = resnet.config(METHODS[tuned["method"]], lr, steps, folder=folder, step_s=STEP_S)
    if tuned["method"] == DDP:
        # DDP gets the batches and the buckets of the other rows. Its default bucket would hold
        # most of this small model, which it could then not send during the backward pass.
        sampler = build(load(config)).sampler([*range(resnet.HOSTS)])
        torch.save(torch.stack([*map(sampler.indices, range(steps))]), f"{folder}/batches.pt")
        ddp = {"bucket_mb": bucket_bytes(model_bytes()) / 2**20, "fp16": method == FP16}
    out = tempfile.mkdtemp(dir=folder)
    argument = json.dumps({"config": config, "out": out, "ddp": ddp})
    called = time.time()
    on_head(sys.executable, "-m", resnet_on_ray.__name__, argument)
    seconds = time.time() - called
    result = json.loads(Path(out, "result.json").read_text())
    parts = {"start": result["began"] - called, "training": result["training_s"]}
    parts["end"] = seconds - sum(parts.values())
    row = {"method": method, "lr": lr, "steps": steps, "loss": result["loss"]}
    return row | {"seconds": seconds, "parts_s": parts}


def print_table(runs: list[dict[str, Any]]) -> None:
    """Print the rows in Markdown, and mark those that miss DDP's loss."""
    ddp = next((run for run in runs if run["method"] == DDP), None)
    print("| method | steps | test loss | seconds | start | training | end | speed-up |")
    print("|---" * 8 + "|")
    for run in runs:
        misses = ddp and round(run["loss"], 3) > round(ddp["loss"], 3)
        cells = [run["method"], run["steps"], f"{run['loss']:.3f}{' (missed)' if misses else ''}"]
        cells += [round(seconds) for seconds in (run["seconds"], *run["parts_s"].values())]
        cells.append(f"{ddp['seconds'] / run['seconds']:.2f}" if ddp else "")
        print("|", " | ".join(map(str, cells)), "|")


def main(
    cifar: Cifar,
    method: Annotated[list[str] | None, typer.Option(help="Can be repeated.")] = None,
    steps: Annotated[int | None, typer.Option(min=1, help="Replaces the tuned lengths.")] = None,
    tuning: Annotated[Path, typer.Option(help="The result of ray_train_tuning.")] = TUNING,
    out: Out = None,
) -> None:
    """Time whole jobs of Ray Train and of decentral on four hosts with two processes each."""
    if unknown := {*(method or ())} - {*ROWS}:
        raise typer.BadParameter(f"--method must be one of {ROWS}; got {sorted(unknown)}")
    ranks.check_hosts()
    tried = json.loads(tuning.read_text())["runs"]
    mbit = round(8e-6 * model_bytes() / (SENDING * STEP_S), 1)
    settings = {"step_s": STEP_S, "mbit": mbit, "steps": steps}
    done = machine.FinishedRuns("beside_ray_train", settings, out)
    with (
        tempfile.TemporaryDirectory() as folder,
        hosts.ray_hosts(resnet.HOSTS, cpus=resnet.PROCESSES) as (made, environment),
    ):
        resnet.prepare_images(cifar, Path(folder))
        made.set_rate(mbit)
        on_head = partial(made.run, 0, timeout_s=900, environment=environment)
        for name in method or ROWS:
            if all(run["method"] != name for run in done.runs):
                console.print(f"running {name}")
                tuned = shortest_run(tried, DDP if name == FP16 else name)
                tuned = tuned | {"steps": steps or tuned["steps"]}
                done.add(time_job(on_head, folder, name, tuned))
    print_table(done.runs)


if __name__ == "__main__":
    typer.run(main)
