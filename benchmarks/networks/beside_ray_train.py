"""How soon does a ResNet reach the test loss of Ray Train's DDP, on an ordinary cluster?

    python -m benchmarks.networks.beside_ray_train --cifar cifar10.npz \
        --out benchmarks/results/networks/beside_ray_train.json

Recipes and lengths come from ray_train_tuning.py. Rows that are in the file are not repeated.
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

import typer

from benchmarks.common import machine, ranks
from benchmarks.common.driver import Out, console
from benchmarks.common.ranks import hosts
from benchmarks.networks.ray_train_tuning import BFLOAT16, DDP, FP16, METHODS, shortest_run
from benchmarks.networks.whole_job_programs import ddp, jobs, on_ray
from decentral.training.model.gradient_buckets import bucket_bytes

JOB = "resnet"
ROUNDED = FP16, BFLOAT16  # rows that take the rate and the length of DDP
STEP_S = 0.4
TUNING = Path(__file__).parents[1] / "results/networks/ray_train_tuning.json"


def model_bytes(job: str) -> int:
    return sum(parameter.nbytes for parameter in jobs.JOBS[job].model(0, 0).parameters())


def link_mbit(job: str) -> float:
    """Return the rate at which sending the model takes the job's number of steps."""
    return round(8e-6 * model_bytes(job) / (jobs.JOBS[job].sending * STEP_S), 1)


def time_job(
    on_head: Callable[..., Any],
    job: str,
    folder: str,
    method: jobs.Method,
    recipe: jobs.Recipe,
    steps: int,
    processes: int,
    changes: dict[str, Any] | None = None,
    bucket_mb: float | None = None,
) -> dict[str, Any]:
    """Run one command with `processes` on each host, and return its test loss and its times.

    `changes` replace keys of the config. `step_s` in the result omits the first steps.
    """
    padded_s = STEP_S * jobs.HOSTS / method.hosts  # fewer hosts have larger batches
    config = jobs.config(job, method, recipe, steps, folder=folder, step_s=padded_s)
    config |= changes or {}
    options = None
    if method.algorithm is None:
        # DDP gets the batches and the buckets of the other rows. Its default bucket would hold
        # most of this small model, which it could then not send during the backward pass.
        ddp.save_batches(config)
        bucket_mb = bucket_mb or bucket_bytes(model_bytes(job)) / 2**20
        options = {"bucket_mb": bucket_mb, "fp16": method.fp16, "powersgd": method.powersgd}
    out = tempfile.mkdtemp(dir=folder)
    arguments = {"config": config, "out": out, "processes": processes, "options": options}
    called = time.time()
    on_head(sys.executable, "-m", on_ray.__name__, json.dumps(arguments))
    seconds = time.time() - called
    result = json.loads(Path(out, "result.json").read_text())
    start_s, later_s = result.pop("began") - called, result.pop("last_s") - result["first_s"]
    step_s = later_s / max(1, steps - jobs.FIRST_STEPS)
    return result | {"seconds": seconds, "start_s": start_s, "step_s": step_s}


def row_of(name: str, recipe: jobs.Recipe, steps: int, result: dict[str, Any]) -> dict[str, Any]:
    """Return the stored form of a `result` of `time_job`."""
    parts = {"start": result["start_s"], "training": result["training_s"]}
    parts["end"] = result["seconds"] - sum(parts.values())
    row = {"method": name, **recipe.stored(), "steps": steps, "loss": result["loss"]}
    return row | {"seconds": result["seconds"], "parts_s": parts}


def print_table(runs: list[dict[str, Any]]) -> None:
    """Print the rows in Markdown, with the speed-up of the training over the fp16 hook.

    Rows are marked if they miss DDP's loss: that of the plain DDP row, or else of the fp16 row.
    """
    rows = {run["method"]: run for run in runs}
    fp16, ddp = rows.get(FP16), rows.get(DDP, rows.get(FP16))
    print("| method | rate | steps | test loss | ms per step | seconds | speed-up |")
    print("|---" * 7 + "|")
    for method, run in rows.items():
        misses = ddp and round(run["loss"], 3) > round(ddp["loss"], 3)
        seconds, steps = run["parts_s"]["training"], run["steps"]
        cells = [method, run["lr"], steps, f"{run['loss']:.3f}{' (missed)' if misses else ''}"]
        cells += [round(1000 * seconds / steps), round(seconds)]
        cells += [f"{fp16['parts_s']['training'] / seconds:.2f}" if fp16 else ""]
        print("|", " | ".join(map(str, cells)), "|")


def main(
    cifar: Annotated[Path, typer.Option(help="CIFAR-10 as an .npz file.")],
    method: Annotated[list[str] | None, typer.Option(help="Can be repeated.")] = None,
    steps: Annotated[int | None, typer.Option(min=1, help="Replaces the tuned lengths.")] = None,
    bucket_mb: Annotated[float | None, typer.Option(help="Replaces DDP's bucket size.")] = None,
    tuning: Annotated[
        Path | None, typer.Option(help="A result of ray_train_tuning; by default the stored one.")
    ] = None,
    out: Out = None,
) -> None:
    """Time whole jobs of Ray Train and of decentral on four hosts with two processes each."""
    tried = json.loads((tuning or TUNING).read_text())
    if tried["settings"]["job"] != JOB:
        raise typer.BadParameter(f"--tuning is for the {tried['settings']['job']}, not the {JOB}")
    known = sorted({*ROUNDED, *(run["method"] for run in tried["runs"])})
    if unknown := {*(method or ())} - {*known}:
        raise typer.BadParameter(f"--method must be one of {known}; got {sorted(unknown)}")
    ranks.check_hosts()
    mbit = link_mbit(JOB)
    settings = {"job": JOB, "step_s": STEP_S, "mbit": mbit, "steps": steps, "bucket_mb": bucket_mb}
    done = machine.FinishedRuns("beside_ray_train", settings, out)
    with (
        tempfile.TemporaryDirectory() as folder,
        hosts.ray_hosts(jobs.HOSTS, cpus=jobs.PROCESSES) as (made, environment),
    ):
        jobs.JOBS[JOB].prepare(cifar, Path(folder))
        made.set_rate(mbit)
        on_head = partial(made.run, 0, timeout_s=1800, environment=environment)
        for name in method or METHODS:
            if all(run["method"] != name for run in done.runs):
                console.print(f"running {name}")
                tuned = shortest_run(tried["runs"], DDP if name in ROUNDED else name)
                recipe, length = jobs.Recipe.of(tuned), steps or tuned["steps"]
                settings = METHODS[name], recipe, length, jobs.PROCESSES
                result = time_job(on_head, JOB, folder, *settings, bucket_mb=bucket_mb)
                done.add(row_of(name, recipe, length, result))
    print_table(done.runs)


if __name__ == "__main__":
    typer.run(main)
