"""How much work does a job with default settings lose if its driver is killed?

Four workers on two hosts run Gossip-PGA on the model of long_job.py, whose steps take 5 s. After
25 minutes the driver gets SIGKILL, and the same command continues with --auto-resume. Exits with 1
if the job loses more than 11 minutes, or would have lost more at another moment. Needs root and
iproute2.

    python -m benchmarks.faults killed_driver --out benchmarks/results/faults/killed_driver.json
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from itertools import pairwise
from pathlib import Path
from typing import Annotated

import typer

from benchmarks.common import ranks
from benchmarks.common.driver import Report, console
from benchmarks.common.ranks import hosts
from benchmarks.faults import long_job_program as program
from decentral.records import run_directory

WORKERS, HOSTS = 4, 2
MAX_LOSS_S = 11 * 60
TIMEOUT_S = 1800  # for the rest of the job


def run(
    minutes: Annotated[float, typer.Option(min=0, help="Training time until the kill.")] = 25,
    scale: Annotated[float, typer.Option(min=0, help="Multiplies the durations of steps.")] = 1.0,
) -> Report:
    """Kill the driver of a job with default settings, and measure the work that it repeats."""
    ranks.check_hosts()
    with (
        tempfile.TemporaryDirectory(prefix="killed") as name,
        hosts.ray_hosts(HOSTS, cpus=WORKERS // HOSTS) as (made, environment),
    ):
        folder = Path(name)
        steps = round(minutes * 60 / (program.STEP_S * scale)) + 1
        prepare(folder, steps, scale)

        def start() -> subprocess.Popen[bytes]:
            on_head = "ip", "netns", "exec", made.names[0]
            command = "run", "config.yaml", "--out", "run", "--auto-resume"
            return subprocess.Popen(
                [*on_head, sys.executable, "-m", "decentral", *command],
                cwd=folder,
                env=os.environ | environment,
            )

        driver = start()
        began, saved_at = watch(driver, folder, minutes * 60)
        driver.kill()
        killed = time.time()
        driver.wait()
        records = run_directory.read(folder / "run" / "metrics.jsonl")
        exit_code = start().wait(TIMEOUT_S)
        after = run_directory.read(folder / "run" / "metrics.jsonl")
    saved_step = max(saved_at, default=0)
    kept = [record for record in records if record["step"] <= saved_step]
    gaps_s = [b - a for a, b in pairwise([began, *saved_at.values(), killed])]
    result = {
        "checkpoints_after_s": {step: moment - began for step, moment in saved_at.items()},
        "lost_s": gaps_s[-1],
        "longest_gap_s": max(gaps_s),
        # A repeated record would have another time.
        "has_resumed": after[: len(kept)] == kept,
        "has_finished": exit_code == 0
        and [record["step"] for record in after] == [*range(10, steps, 10), steps],
    }
    console.print(result)
    passed = result["has_resumed"] and result["has_finished"] and max(gaps_s) <= MAX_LOSS_S
    return Report({"settings": {"minutes": minutes, "scale": scale}, "jobs": [result]}, passed)


def prepare(folder: Path, steps: int, scale: float) -> None:
    """Write the job's program and config, which has no key for checkpoints, records or timeouts."""
    (folder / "steps").mkdir()
    shutil.copy(program.__file__, folder / "program.py")
    task = {"name": "program:task", "batch_size": program.BATCH_SIZE}
    config = {
        "workers": WORKERS,
        "steps": steps,
        "engine": "ray",
        "ray": {"address": "auto"},
        "task": task | {"folder": str(folder), "scale": scale},
        "optimizer": {"name": "sgd", "lr": 0.01},
        "algorithm": {"name": "gossip_pga", "period": 6},
        "topology": "ring",
    }
    (folder / "config.yaml").write_text(json.dumps(config))


def watch(
    driver: subprocess.Popen[bytes], folder: Path, seconds: float
) -> tuple[float, dict[int, float]]:
    """Let the job train for `seconds`. Return when it began, and when it saved each step."""
    began = None
    saved_at: dict[int, float] = {}
    while began is None or time.time() < began + seconds:
        if driver.poll() is not None:
            raise RuntimeError(f"the job has ended with exit code {driver.returncode}")
        if began is None and (folder / "run" / run_directory.INITIAL).exists():
            began = time.time()
        for file in folder.glob("run/checkpoints/*/checksums.json"):
            saved_at.setdefault(int(file.parent.name.removeprefix("step-")), time.time())
        time.sleep(0.5)
    return began, saved_at
