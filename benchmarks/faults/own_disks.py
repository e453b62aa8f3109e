"""Does a job keep its work on hosts that share no folder, and what do its checkpoints cost?

Three workers on three hosts with 1 Gbit/s run Gossip-PGA. Only the driver's host has the run
directory. One worker gets SIGKILL after the first checkpoint. Once its replacement has saved, the
driver gets SIGKILL during the next checkpoint, and the same command must finish the job. The
driver's memory is its peak minus that of a short job with a tiny model. Needs root and iproute2.

    python -m benchmarks.faults own_disks --out benchmarks/results/faults/own_disks.json
"""

import json
import math
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Annotated, Any

import typer

from benchmarks.common import ranks
from benchmarks.common.driver import Report, console
from benchmarks.common.ranks import hosts
from benchmarks.faults import own_disks_program as program
from decentral.records import run_directory

HOSTS = 3
CHECKPOINTS = 5
TIMEOUT_S = 1800  # for each wait


def run(
    model_mb: Annotated[float, typer.Option(min=1, help="The size of the model.")] = 128,
    every: Annotated[int, typer.Option(min=6, help="Steps between checkpoints.")] = 12,
) -> Report:
    """Kill a worker and the driver on hosts without shared storage, and finish the job."""
    ranks.check_hosts()
    width = round(math.sqrt(model_mb * 1e6 / 4 / program.LAYERS))
    steps = CHECKPOINTS * every
    with (
        TemporaryDirectory(prefix="disks") as folder,
        hosts.ray_hosts(HOSTS) as (made, environment),
    ):
        tiny = Job(made, environment, Path(folder, "tiny"), width=8, steps=2, every=1)
        tiny.finish()
        (baseline,) = tiny.measured("peak_bytes")
        job = Job(made, environment, Path(folder, "job"), width, steps, every)
        first_peak = job.kill_worker_and_driver()
        saved_step = job.saved_step()
        job.finish()
        peaks = [first_peak, *job.measured("peak_bytes")]
        summary = json.loads((job.out / "summary.json").read_text())
        result = {
            "saved_step": saved_step,
            "has_resumed": job.measured("first_step") == [0, saved_step],
            "has_finished": summary["status"] == "done"
            and [record["step"] for record in job.records()] == [*range(3, steps, 3), steps],
            "workers_lost": sum(len(failure["lost"]) for failure in summary["failures"]),
            "driver_baseline_mb": baseline / 1e6,
            "driver_peak_models": [(peak - baseline) / (model_mb * 1e6) for peak in peaks],
        }
        for name in ("pause_s", "copy_s", "transfer_s"):
            result[name] = {"median": median(job.measured(name)), "all": job.measured(name)}
    console.print(result)
    passed = result["has_resumed"] and result["has_finished"] and result["workers_lost"] == 1
    return Report({"settings": {"model_mb": model_mb, "every": every}, "jobs": [result]}, passed)


class Job:
    """A command whose program and measurements are in `folder`, and whose run is in `out`."""

    def __init__(
        self,
        made: hosts.Hosts,
        environment: Mapping[str, str],
        folder: Path,
        width: int,
        steps: int,
        every: int,
    ):
        self._hosts = made
        self._environment = environment
        self._folder = folder
        self.out = Path(environment["RAY_TMPDIR"], folder.name)  # each host mounts its own there
        folder.mkdir()
        shutil.copy(program.__file__, folder / "program.py")
        config = {
            "engine": "ray",
            "ray": {"address": "auto"},
            "workers": HOSTS,
            "steps": steps,
            "algorithm": {"name": "gossip_pga", "period": 6},
            "topology": {"name": "ring", "weights": "lazy"},  # otherwise three gossip exactly
            "optimizer": {"name": "sgd", "lr": 0.01, "momentum": 0.9},
            "task": {
                "name": "program:task",
                "batch_size": 2,
                "width": width,
                "folder": f"{folder}",
            },
            "record": {"every": 3, "evaluate_every": steps},
            "checkpoint": {"every": every},
        }
        (folder / "config.yaml").write_text(json.dumps(config))

    def finish(self) -> None:
        """Run the command to its end."""
        if exit_code := self._start().wait(TIMEOUT_S):
            raise RuntimeError(f"the job has ended with exit code {exit_code}")

    def kill_worker_and_driver(self) -> int:
        """Run the command through both faults, and return the driver's peak memory in bytes."""
        driver = self._start()
        wait_until(driver, lambda: self.saved_step() > 0)
        (self._folder / "slow").touch()
        for process in self._hosts.processes(HOSTS - 1):
            if (self._folder / f"pid-{process.pid}").exists():
                process.kill()
        wait_until(driver, self._has_replacement)
        (self._folder / "slow").unlink()
        joined_step = self.records()[-1]["step"]
        wait_until(driver, lambda: self.saved_step() >= joined_step)
        saved_step = self.saved_step()
        wait_until(driver, lambda: self._newest_step("worker-2.pt") > saved_step)
        peak = program.peak_bytes(driver.pid)
        driver.kill()
        driver.wait()
        return peak

    def saved_step(self) -> int:
        """Return the step of the newest complete checkpoint, or 0."""
        return self._newest_step("checksums.json")

    def records(self) -> list[dict[str, Any]]:
        return run_directory.read(self.out / "metrics.jsonl")

    def measured(self, name: str) -> list[float]:
        """Return the values that the drivers have logged as `name`."""
        lines = (self._folder / "measurements.jsonl").read_text().splitlines()
        return [row[name] for row in map(json.loads, lines) if name in row]

    def _has_replacement(self) -> bool:
        record = self.records()[-1]
        return record["workers_lost"] > 0 and record["workers"] == HOSTS

    def _newest_step(self, name: str) -> int:
        folders = [path for path in self.out.glob("checkpoints/step-*") if (path / name).exists()]
        return max((int(path.name.removeprefix("step-")) for path in folders), default=0)

    def _start(self) -> subprocess.Popen[bytes]:
        command = ["ip", "netns", "exec", self._hosts.names[0], sys.executable, "program.py"]
        command += ["run", "config.yaml", "--out", str(self.out), "--auto-resume"]
        return subprocess.Popen(command, cwd=self._folder, env={**os.environ, **self._environment})


def wait_until(driver: subprocess.Popen[bytes], condition: Callable[[], bool]) -> None:
    """Wait for `condition`. Raise RuntimeError if the `driver` ends first, or after TIMEOUT_S."""
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if driver.poll() is not None or time.monotonic() > deadline:
            raise RuntimeError(f"the job has not reached its next fault; exit code {driver.poll()}")
        time.sleep(0.1)
