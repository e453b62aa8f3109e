"""Do `decentral run` and `decentral launch` get through a bad day on a cluster of three hosts?

Five workers train a model that takes 20 s to build, while one fault follows the other: see `Day`.
The run must end, with every record once and right, and no healthy worker taken for failed. Exits
with 1 if not. For each fault, it measures the longest time in which no worker took a step. Needs
root and iproute2, and for the faults `outage` and `crash` an S3 server: see tests/helpers/s3.py.

    python -m benchmarks.faults bad_days --command run --out benchmarks/results/faults/bad_days.json
"""

import json
import os
import random
import re
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import cycle, pairwise
from pathlib import Path
from typing import Annotated, Any

import typer
from rich import box
from rich.table import Table

from benchmarks.common import ranks
from benchmarks.common.bucket import URL, Server
from benchmarks.common.driver import (
    Report,
    Seed,
    console,
)
from benchmarks.common.ranks import hosts
from benchmarks.faults import bad_days_program as program
from decentral.records import run_directory
from tests.helpers import s3

WORKERS, CPUS = 5, 2  # CPUS: of a host, which has room for so many workers
KINDS = ("vanish", "cut", "bad_start", "kill", "bad_step", "rival")
ONCE = ("stall", "stop", "hang")  # these take minutes
WITH_BUCKET = ("outage", "crash")  # only for `run`, which then saves its checkpoints to a bucket
STALL_S, BAD_S, OUTAGE_S, PATIENCE_S = 120, 35, 180, 900
CHECKPOINT_EVERY = 100
LIST_CHECKPOINTS = f"import s3fs; print(*s3fs.S3FileSystem().glob('{URL}/*/checksums.json'))"


def run(
    command: Annotated[
        list[str] | None, typer.Option(help="run or launch. The default is both.")
    ] = None,
    faults: Annotated[int, typer.Option(min=1, help="Number of faults for each command.")] = 15,
    build_s: Annotated[float, typer.Option(min=0, help="Seconds to build the model.")] = 20,
    kind: Annotated[
        list[str] | None, typer.Option(help="Inject only this kind of fault. Can be repeated.")
    ] = None,
    seed: Seed = 0,
) -> Report:
    """Inject a series of faults on three hosts, and check the records of the run."""
    ranks.check_hosts()
    usual = cycle(kind or KINDS)
    once = ONCE if not kind and faults >= len(KINDS + ONCE) else ()
    kinds = [next(usual) for _ in range(faults - len(once))]
    for number, rare in enumerate(once, 1):
        kinds.insert(number * faults // (len(once) + 1), rare)
    has_bucket = any(each in WITH_BUCKET for each in kinds)
    if has_bucket and (reason := s3.why_not() if command == ["run"] else "add --command run"):
        raise typer.BadParameter(f"outage and crash require a run with a bucket: {reason}")
    steps = 240 * faults + kinds.count("outage") * round(OUTAGE_S / program.STEP_S)

    def one(name: str) -> dict[str, Any]:
        with (
            tempfile.TemporaryDirectory(prefix="bad") as folder,
            hosts.ray_hosts(3, cpus=CPUS) as (made, environment),
        ):
            bucket = {}
            if has_bucket:  # the server ends with its host
                server = Server(made.names[0], folder)
                bucket = server.environment
            day = Day(name, Path(folder), made, environment, bucket, build_s, steps, seed)
            return day.go(kinds)

    days = [one(name) for name in command or ["run", "launch"]]
    console.print(table(days))
    settings = {"workers": WORKERS, "build_s": build_s, "seed": seed}
    passed = not any(day["wrong"] for day in days)
    return Report({"settings": settings, "runs": days}, passed=passed)


class Day:
    """One run with its faults. Each method that is named in KINDS, ONCE or WITH_BUCKET is one.

    `bucket` has the environment variables of the bucket for checkpoints, if there is one.
    """

    def __init__(
        self,
        command: str,
        folder: Path,
        made: hosts.Hosts,
        environment: dict[str, str],
        bucket: dict[str, str],
        build_s: float,
        steps: int,
        seed: int,
    ):
        self._command, self._folder, self._made = command, folder, made
        self._environment, self._build_s, self._steps = environment, build_s, steps
        self._bucket = bucket
        self._rng = random.Random(seed)
        self._struck: set[int] = set()  # processes that may fail
        shutil.copy(program.__file__, folder / "program.py")
        (folder / "steps").mkdir()
        self._driver = self._start(*self._arguments(), "--out", "run")

    def go(self, kinds: list[str]) -> dict[str, Any]:
        """Returns what happened. `wrong` lists what must not."""
        faults, wrong = [], []
        try:
            for kind in kinds:
                self._wait_for(WORKERS - 1)
                time.sleep(self._rng.uniform(1, 5))
                began = time.time()
                found = getattr(self, kind)() or {}
                self._wait_for(1)
                faults.append({"kind": kind, "pause_s": self._pause_s(began)} | found)
                console.print(f"{self._command}: {len(faults)}, {faults[-1]}", markup=False)
            (self._folder / "over").touch()
            if code := self._driver.wait(PATIENCE_S):
                wrong.append(f"exit code {code}")
            wrong += wrong_records(self._folder / "run", self._steps) + self._false_alarms()
        except (TimeoutError, subprocess.TimeoutExpired) as error:
            wrong.append(str(error))
        lines = (self._folder / "run.log").read_text().splitlines()
        told = [line for line in lines if not line.startswith("step")]
        console.print(*told[-200:], *wrong, sep="\n", markup=False, soft_wrap=True)
        return {"command": self._command, "faults": faults, "wrong": wrong}

    def kill(self) -> None:
        """A worker's process dies."""
        os.kill(self._victim()[0], signal.SIGKILL)

    def hang(self) -> None:
        """A worker's process stands still."""
        os.kill(self._victim()[0], signal.SIGSTOP)

    def bad_start(self) -> None:
        """A worker dies, and for a while all new ones on its host die at their start."""
        self._spoil("dies at start")

    def bad_step(self) -> None:
        """The same, but they die in their first step."""
        self._spoil("dies in first step")

    def vanish(self) -> None:
        """A host loses its power: no connection is closed. It comes back as a new node."""
        host = self._victim(spares_head=True)[1]
        self._made.unplug(host)
        self._wait_for(1)
        self._strike(host)
        hosts.restart(self._made, host, self._environment, CPUS)

    def cut(self) -> None:
        """The two hosts beside the head cannot reach each other, until the run goes on."""
        self._wait_for(WORKERS)  # so both hosts have some
        self._made.part(1, 2)
        self._made.part(2, 1)
        self._wait_for(1)
        self._strike(1, 2)
        self._made.reconnect(1, 2)
        self._made.reconnect(2, 1)

    def rival(self) -> None:
        """Another run asks for room while a worker is replaced, and is given up."""
        own = ["checkpoint.path=null"] if self._bucket else []
        out = f"rival{self._rng.random()}"
        other = self._start(*self._arguments(), *own, "--out", out, log="rival")
        self.kill()
        time.sleep(BAD_S / 2)
        other.terminate()
        other.wait(PATIENCE_S)

    def stall(self) -> None:
        """The file server stalls for all workers."""
        with self._flag("stalls"):
            time.sleep(STALL_S)

    def stop(self) -> None:
        """SIGTERM, and --resume."""
        self._driver.terminate()
        self._driver.wait(PATIENCE_S)
        where = "ray.address=auto" if self._command == "run" else "--address=auto"
        self._driver = self._start("--resume", "run", where)

    def outage(self) -> dict[str, float]:
        """The bucket answers no request. A checkpoint must follow once it is back."""
        (server,) = (each for each in self._made.processes(0) if each.name() == "weed")
        server.suspend()
        time.sleep(OUTAGE_S)
        step, back = self._recorded_step(), time.time()
        server.resume()
        while self._saved_step() < step:
            if time.time() > back + PATIENCE_S:
                raise TimeoutError("no checkpoint has followed the outage")
            time.sleep(2)
        return {"checkpoint_after_s": time.time() - back}

    def crash(self) -> dict[str, float]:
        """The driver dies and loses its disk. The same command continues from the bucket."""
        self._driver.kill()
        self._driver.wait()
        step, saved = self._recorded_step(), self._saved_step()
        shutil.rmtree(self._folder / "run")
        self._driver = self._start(*self._arguments(), "--out", "run", "--auto-resume")
        self._wait_for(1)
        if self._recorded_step() < saved:
            raise TimeoutError(f"the run has not continued from step {saved}")
        return {"repeated_steps": step - saved}

    def _recorded_step(self) -> int:
        return run_directory.read(self._folder / "run" / "metrics.jsonl")[-1]["step"]

    def _saved_step(self) -> int:
        """Return the step of the newest complete checkpoint in the bucket."""
        done = self._made.run(0, sys.executable, "-c", LIST_CHECKPOINTS, environment=self._bucket)
        return max(map(int, re.findall(r"step-(\d+)", done.stdout)), default=0)

    def _spoil(self, how: str) -> None:
        pid, host = self._victim(spares_head=True)
        with self._flag(f"{how} {self._made.addresses[host]}"):
            os.kill(pid, signal.SIGKILL)
            time.sleep(BAD_S)

    @contextmanager
    def _flag(self, name: str) -> Iterator[None]:
        (self._folder / name).touch()
        yield
        (self._folder / name).unlink()

    def _arguments(self) -> list[str]:
        own = {"folder": str(self._folder), "build_s": self._build_s}
        if self._command == "launch":
            options = [f"{key}={value}" for key, value in (own | {"steps": self._steps}).items()]
            return ["program.py:train", f"--workers={WORKERS}", "--address=auto", *options]
        config = {
            "workers": WORKERS,
            "steps": self._steps,
            "engine": "ray",
            "ray": {"address": "auto", "timeout_s": program.TIMEOUT_S},
            "task": {"name": "program:task", "batch_size": 8} | own,
            "optimizer": {"name": "sgd", "lr": 0.01},
            "algorithm": {"name": "gossip_pga", "period": program.PERIOD},
            "topology": {"name": "complete"},
            "record": {"every": program.PERIOD},
        }
        if self._bucket:
            config["ray"]["env"] = [*self._bucket]
            config["checkpoint"] = {"every": CHECKPOINT_EVERY, "path": URL}
        (self._folder / "config.yaml").write_text(json.dumps(config))
        return ["config.yaml"]

    def _start(self, *arguments: str, log: str = "run") -> subprocess.Popen[bytes]:
        there = "ip", "netns", "exec", self._made.names[0]
        with (self._folder / f"{log}.log").open("a") as file:
            return subprocess.Popen(
                [*there, sys.executable, "-m", "decentral", self._command, *arguments],
                cwd=self._folder,
                env=os.environ | self._environment | self._bucket | {"PYTHONUNBUFFERED": "1"},
                stdout=file,
                stderr=file,
            )

    def _moments(self, since: float) -> dict[str, list[float]]:
        """When each process has taken steps, by its name: process@host."""
        found = {}
        for file in (self._folder / "steps").iterdir():
            if file.stat().st_mtime > since:
                found[file.name] = [t for t in map(float, file.read_text().split()) if t > since]
        return found

    def _wait_for(self, workers: int) -> list[str]:
        """Wait until so many workers have got past a global average. Returns their names."""
        began = time.time()
        while time.time() < began + PATIENCE_S and self._driver.poll() is None:
            recent = self._moments(max(began, time.time() - 30)).items()
            training = [name for name, times in recent if len(times) > program.PERIOD + 2]
            if len(training) >= workers:
                return training
            time.sleep(0.5)
        raise TimeoutError(f"{workers} workers do not train; exit code {self._driver.poll()}")

    def _victim(self, spares_head: bool = False) -> tuple[int, int]:
        """The process and the host of a worker that trains."""
        named = [name.split("@") for name in sorted(self._wait_for(WORKERS - 1))]
        found = [(int(pid), self._made.addresses.index(address)) for pid, address in named]
        pid, host = self._rng.choice([each for each in found if each[1] or not spares_head])
        self._struck.add(pid)
        return pid, host

    def _strike(self, *places: int) -> None:
        """All processes that these hosts have had may fail."""
        for host in places:
            files = self._folder.glob(f"steps/*@{self._made.addresses[host]}")
            self._struck |= {int(file.name.partition("@")[0]) for file in files}

    def _false_alarms(self) -> list[str]:
        """The failures of workers that have trained, and to which nothing was done."""
        failures = json.loads((self._folder / "run" / "summary.json").read_text())["failures"]
        return [
            f"false alarm: {failure['what']}"
            for failure in failures
            for pid in re.findall(r"process (\d+)", failure["what"] if failure["lost"] else "")
            if int(pid) not in self._struck and any(self._folder.glob(f"steps/{pid}@*"))
        ]

    def _pause_s(self, since: float) -> float:
        moments = sorted(moment for times in self._moments(since).values() for moment in times)
        return max(after - before for before, after in pairwise([since, *moments]))


def wrong_records(folder: Path, steps: int) -> list[str]:
    """What is wrong with the records. Their numbers of workers must explain their bytes."""
    rows, period = run_directory.read(folder / "metrics.jsonl"), program.PERIOD
    failures = json.loads((folder / "summary.json").read_text())["failures"]
    wrong = []
    # A failure may delay a record by some steps.
    if [row["step"] // period for row in rows] != [*range(1, steps // period + 1)]:
        wrong.append(f"{len(rows)} records for {steps} steps")
    if rows[-1]["workers_lost"] != sum(len(failure["lost"]) for failure in failures):
        wrong.append("the last record and the summary count different failures")
    if not rows[-1]["loss"] < 1e-3 * rows[0]["loss"]:
        wrong.append(f"the loss has gone from {rows[0]['loss']} to {rows[-1]['loss']}")

    def sent_by(n: int) -> int:
        return ((period - 1) * n * (n - 1) + 2 * (n - 1)) * program.MODEL_BYTES

    for before, row, after in zip(rows[:-1], rows[1:], [*rows[2:], rows[-1]], strict=True):
        sent = row["bytes_sent"] - before["bytes_sent"]
        # What a worker has sent in its last seconds is lost with it.
        near = range(before["step"] - period, row["step"] + 3 * period)
        has_failure = any(failure["step"] in near for failure in failures)
        # A worker that joins at the step of a record takes part in its last average.
        is_calm = before["workers"] == row["workers"] == after["workers"] and not has_failure
        if sent != sent_by(row["workers"]) if is_calm else not 0 <= sent < 2 * sent_by(WORKERS):
            wrong.append(f"step {row['step']}: {row['workers']} workers have sent {sent} bytes")
    return wrong


def table(days: list[dict[str, Any]]) -> Table:
    grid = Table("fault", title="seconds without a step: median, longest", box=box.SIMPLE_HEAD)
    for day in days:
        grid.add_column(day["command"], justify="right")
    for kind in dict.fromkeys(fault["kind"] for day in days for fault in day["faults"]):
        pauses = [[f["pause_s"] for f in day["faults"] if f["kind"] == kind] for day in days]
        cells = [f"{statistics.median(s):.1f}, {max(s):.1f}" if s else "" for s in pauses]
        grid.add_row(kind, *cells)
    grid.add_row("all holds", *("NO" if day["wrong"] else "yes" for day in days))
    return grid
