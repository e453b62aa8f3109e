"""Does a job with real durations survive on three hosts, with default timeouts?

Steps take 5 s, and the first step of each process and each evaluation take 2 minutes. One worker is
1.5 times slower. Four workers start on two hosts. Then a third host joins, one worker stalls for
90 s, two workers are killed, and the run gets SIGTERM and is resumed. Exits with 1 if a healthy
worker is lost, or if the passes differ from `epochs`. Needs root and iproute2.

    python -m benchmarks.faults long_job --out benchmarks/results/faults/long_job.json
"""

import json
import math
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Any

import typer

from benchmarks.common import ranks
from benchmarks.common.driver import Report, console
from benchmarks.common.ranks import hosts
from benchmarks.faults import long_job_program as program
from decentral.records import run_directory

WORKERS, WORKERS_PER_HOST = 5, 2
EPOCHS, LAUNCH_STEPS, PERIOD = 2, 100, 6
KILLS = 2
TIMEOUT_S = 1800  # for each event


class Kind(StrEnum):
    GOSSIP_PGA = "gossip_pga"
    LOCAL_SGD = "local_sgd"  # with period 100
    TWO_PROCESSES = "two_processes"  # Gossip-PGA with `ray.processes_per_worker=2`
    LAUNCH = "launch"  # Gossip-PGA in a custom loop, which has no epochs


def run(
    job: Annotated[Kind, typer.Option(help="The job to run.")] = Kind.GOSSIP_PGA,
    scale: Annotated[float, typer.Option(min=0, help="Multiplies all durations.")] = 1.0,
) -> Report:
    """Run a job with real durations through a series of faults, and check its results."""
    ranks.check_hosts()
    with tempfile.TemporaryDirectory(prefix="long") as folder:
        try:
            result = Job(job, Path(folder), scale).run()
        finally:
            for log in Path(folder).glob("run.log"):
                console.print(log.read_text(), markup=False, soft_wrap=True)
    console.print(result)
    settings = {"scale": scale, "epochs": EPOCHS}
    return Report({"settings": settings, "jobs": [result]}, passed=not result["wrong"])


class Job:
    """One job on its own hosts, with its files in `folder`."""

    def __init__(self, kind: Kind, folder: Path, scale: float):
        self._kind = kind
        self._folder = folder
        self._scale = scale
        self._processes = 2 if kind is Kind.TWO_PROCESSES else 1
        (folder / "steps").mkdir()
        shutil.copy(program.__file__, folder / "program.py")

    def run(self) -> dict[str, Any]:
        """Inject the faults, and return the measurements. `wrong` lists the failed checks."""
        cpus = WORKERS_PER_HOST * self._processes
        with hosts.ray_hosts(2, cpus=cpus, network=hosts.hosts(3)) as (made, environment):
            self._start(made, environment, *self._arguments(), "--out", "run")
            self._wait_for_steps(WORKERS - 1)
            hosts.restart(made, 2, environment, cpus)
            (self._folder / "stall").touch()
            self._wait_for_steps(WORKERS)
            for kill in range(KILLS):
                os.kill(self._wait_for_steps(WORKERS - kill)[0], signal.SIGKILL)
            self._wait_for_steps(WORKERS)
            checkpoint_s = self._stop()
            address = "--address=auto" if self._kind is Kind.LAUNCH else "ray.address=auto"
            self._start(made, environment, "--resume", "run", address)
            self._driver.wait(TIMEOUT_S)
        return {"job": self._kind.value, "sigterm_to_checkpoint_s": checkpoint_s} | self._check()

    def _arguments(self) -> list[str]:
        options = {"folder": str(self._folder), "scale": self._scale}
        if self._kind is Kind.LAUNCH:
            options |= {"period": PERIOD, "steps": LAUNCH_STEPS}
            flags = [f"--workers={WORKERS}", "--min-workers=2", "--address=auto"]
            return ["program.py:train", *flags, *(f"{k}={v}" for k, v in options.items())]
        config = {
            "workers": {"min": 2, "max": WORKERS},
            "epochs": EPOCHS,
            "engine": "ray",
            "ray": {
                "address": "auto",
                "processes_per_worker": self._processes,
                "cpus_per_worker": self._processes,
            },
            "task": {"name": "program:task", "batch_size": program.BATCH_SIZE} | options,
            "optimizer": {"name": "sgd", "lr": 0.01},
            "algorithm": {"name": "gossip_pga", "period": PERIOD},
            "topology": "ring",
            # The tiny model would otherwise be evaluated in a few huge batches.
            "record": {"evaluate_every": "epoch", "batch_size": 128},
        }
        if self._kind is Kind.LOCAL_SGD:
            config |= {"algorithm": {"name": "local_sgd", "period": 100}, "topology": None}
        (self._folder / "config.yaml").write_text(json.dumps(config))
        return ["config.yaml"]

    def _start(self, made: hosts.Hosts, environment: dict[str, str], *arguments: str) -> None:
        (self._folder / "slow").touch()
        command = "launch" if self._kind is Kind.LAUNCH else "run"
        on_head = "ip", "netns", "exec", made.names[0]
        with (self._folder / "run.log").open("a") as log:
            self._driver = subprocess.Popen(
                [*on_head, sys.executable, "-m", "decentral", command, *arguments],
                cwd=self._folder,
                env=os.environ | environment | {"PYTHONUNBUFFERED": "1"},
                stdout=log,
                stderr=log,
            )

    def _wait_until(self, condition: Callable[[], bool], event: str) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while not condition():
            if self._driver.poll() is not None or time.monotonic() > deadline:
                raise TimeoutError(f"{self._kind.value} has ended or timed out before {event}")
            time.sleep(0.2)

    def _wait_for_steps(self, workers: int) -> list[int]:
        """Wait until `workers` workers have taken three more steps. Return the fast processes."""
        began = time.time()
        speeds: dict[int, str] = {}  # of the processes that train

        def all_train() -> bool:
            for file in (self._folder / "steps").iterdir():
                steps = [line.split() for line in file.read_text().splitlines()]
                if len(steps) >= 3 and float(steps[-3][0]) > began:
                    speeds[int(file.name)] = steps[0][1]
            return len(speeds) >= workers * self._processes

        self._wait_until(all_train, f"{workers} workers trained")
        return sorted((pid for pid, speed in speeds.items() if speed == "fast"), reverse=True)

    def _stop(self) -> float:
        """Send SIGTERM, and return the seconds until the checkpoint was complete."""
        sent = time.time()
        self._driver.terminate()
        self._driver.wait(TIMEOUT_S)
        files = [each for each in self._folder.glob("run/checkpoint*/**/*") if each.is_file()]
        return max(file.stat().st_mtime for file in files) - sent

    def _check(self) -> dict[str, Any]:
        summary = json.loads((self._folder / "run" / "summary.json").read_text())
        steps = [row["step"] for row in run_directory.read(self._folder / "run" / "metrics.jsonl")]
        lost = sum(len(failure["lost"]) for failure in summary["failures"])
        passes = summary.get("passes")
        # An epoch is rounded up to whole steps of the initial workers. The last step can overshoot.
        initial_batch = (WORKERS - 1) * program.BATCH_SIZE
        epoch = math.ceil(program.TRAIN_SAMPLES / initial_batch) * initial_batch
        max_passes = (EPOCHS * epoch + WORKERS * program.BATCH_SIZE) / program.TRAIN_SAMPLES
        wrong = []
        if summary["status"] != "done":
            wrong.append(f"the status is {summary['status']}")
        if lost != KILLS:
            wrong.append(f"{lost} workers were lost after {KILLS} kills")
        if self._kind is not Kind.LAUNCH and not EPOCHS <= passes < max_passes:
            wrong.append(f"{passes} passes for {EPOCHS} epochs")
        if steps != sorted({*steps, *range(10, steps[-1], 10)}):
            wrong.append(f"records are missing or repeated: {steps}")
        return {"steps": steps[-1], "passes": passes, "workers_lost": lost, "wrong": wrong}
