"""How soon does a job reach the test loss of Ray Train's DDP, on an ordinary cluster?

    python -m benchmarks.networks.beside_ray_train --cifar cifar10.npz \
        --out benchmarks/results/networks/beside_ray_train.json
    python -m benchmarks.networks.beside_ray_train --books books.jsonl \
        --out benchmarks/results/networks/beside_ray_train_transformer.json

The data option selects the job: the ResNet or the transformer.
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
from benchmarks.networks.ray_train_tuning import (
    DDP,
    FP16,
    METHODS,
    SEARCHES,
    Books,
    Cifar,
    choose_job,
    shortest_run,
)
from benchmarks.networks.whole_job_programs import ddp, jobs, on_ray
from decentral.training.model.gradient_buckets import bucket_bytes

ROWS = {
    "resnet": [DDP, FP16, "gossip_pga", "gossip_pga, 4 bits", "local_sgd", "parallel_sgd, 4 bits"],
    "transformer": [FP16, *SEARCHES["transformer"].methods],
}
STEP_S = 0.4
RESULTS = Path(__file__).parents[1] / "results/networks"
TUNINGS = {"resnet": "ray_train_tuning.json", "transformer": "ray_train_tuning_transformer.json"}
# A tuning file of version 0.9 has only the transformer's rates. It assumes these settings.
FIXED_IN_0_9 = {"beta1": 0.9, "weight_decay": 0.1, "embedding_ratio": 10, "clip_norm": 1.0}


def model_bytes(job: str) -> int:
    return sum(parameter.nbytes for parameter in jobs.JOBS[job].model(0, 0).parameters())


def time_job(
    on_head: Callable[..., Any],
    job: str,
    folder: str,
    name: str,
    tuned: dict[str, Any],
    bucket_mb: float | None,
) -> dict[str, Any]:
    """Run the command of one row, and return its test loss and its times."""
    method, recipe, steps, options = METHODS[name], jobs.Recipe.of(tuned), tuned["steps"], None
    config = jobs.config(job, method, recipe, steps, folder=folder, step_s=STEP_S)
    if method.algorithm is None:
        # DDP gets the batches and the buckets of the other rows. Its default bucket would hold
        # most of this small model, which it could then not send during the backward pass.
        ddp.save_batches(config)
        bucket_mb = bucket_mb or bucket_bytes(model_bytes(job)) / 2**20
        options = {"bucket_mb": bucket_mb, "fp16": method.fp16, "powersgd": method.powersgd}
    out = tempfile.mkdtemp(dir=folder)
    argument = json.dumps({"config": config, "out": out, "options": options})
    called = time.time()
    on_head(sys.executable, "-m", on_ray.__name__, argument)
    seconds = time.time() - called
    result = json.loads(Path(out, "result.json").read_text())
    parts = {"start": result["began"] - called, "training": result["training_s"]}
    parts["end"] = seconds - sum(parts.values())
    row = {"method": name, **recipe.stored(), "steps": steps, "loss": result["loss"]}
    return row | {"seconds": seconds, "parts_s": parts}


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


def tuned_run(job: str, runs: list[dict[str, Any]], method: str) -> dict[str, Any]:
    """Return the length and the whole recipe that the tuning `runs` have chosen for `method`."""
    run = shortest_run(runs, DDP if method == FP16 else method)
    if job == "transformer" and "beta1" not in run:
        return FIXED_IN_0_9 | run
    return run


def main(
    cifar: Cifar = None,
    books: Books = None,
    method: Annotated[list[str] | None, typer.Option(help="Can be repeated.")] = None,
    steps: Annotated[int | None, typer.Option(min=1, help="Replaces the tuned lengths.")] = None,
    bucket_mb: Annotated[float | None, typer.Option(help="Replaces DDP's bucket size.")] = None,
    tuning: Annotated[
        Path | None, typer.Option(help="A result of ray_train_tuning; by default the stored one.")
    ] = None,
    out: Out = None,
) -> None:
    """Time whole jobs of Ray Train and of decentral on four hosts with two processes each."""
    job, file = choose_job(cifar, books)
    tried = json.loads((tuning or RESULTS / TUNINGS[job]).read_text())
    if tried["settings"]["job"] != job:
        raise typer.BadParameter(f"--tuning is for the {tried['settings']['job']}, not the {job}")
    known = sorted({FP16, *(run["method"] for run in tried["runs"])})
    if unknown := {*(method or ())} - {*known}:
        raise typer.BadParameter(f"--method must be one of {known}; got {sorted(unknown)}")
    ranks.check_hosts()
    mbit = round(8e-6 * model_bytes(job) / (jobs.JOBS[job].sending * STEP_S), 1)
    settings = {"job": job, "step_s": STEP_S, "mbit": mbit, "steps": steps, "bucket_mb": bucket_mb}
    done = machine.FinishedRuns("beside_ray_train", settings, out)
    with (
        tempfile.TemporaryDirectory() as folder,
        hosts.ray_hosts(jobs.HOSTS, cpus=jobs.PROCESSES) as (made, environment),
    ):
        jobs.JOBS[job].prepare(file, Path(folder))
        made.set_rate(mbit)
        on_head = partial(made.run, 0, timeout_s=1800, environment=environment)
        for name in method or ROWS[job]:
            if all(run["method"] != name for run in done.runs):
                console.print(f"running {name}")
                tuned = tuned_run(job, tried["runs"], name)
                tuned = tuned | {"steps": steps or tuned["steps"]}
                done.add(time_job(on_head, job, folder, name, tuned, bucket_mb))
    print_table(done.runs)


if __name__ == "__main__":
    typer.run(main)
