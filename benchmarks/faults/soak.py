"""How soon do runs on Ray recover when workers die, hang or lose packets?

Trains on digits with several methods and numbers of workers, and with both policies. Faults come at
random moments: one alone, two at once, or one while the workers recover from another. A fault kills
a process (SIGKILL), stops it (SIGSTOP), or drops its packets to another worker. Each run is
compared to the same run in the simulator without faults. Exits with 1 if a run does not finish,
lacks a record, or is clearly worse.

Dropping packets needs root and nftables. Without them, there are only the other faults.

    python -m benchmarks.faults soak --faults 50 --out benchmarks/results/faults/soak.json
"""

import json
import os
import random
import re
import shutil
import signal
import statistics
import subprocess
import tempfile
import threading
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import psutil
import torch
import typer
from rich.table import Table

import decentral
from benchmarks.common.driver import (
    Report,
    Seed,
    console,
    summary_table,
)
from decentral.records import run_directory as records
from decentral.records.progress import Watcher

CONFIG: dict[str, Any] = {
    "engine": "ray",
    "task": {
        "name": "digits",
        "batch_size": 32,
        "model": {"name": "mlp", "hidden": [256]},
        "partition": {"kind": "dirichlet", "alpha": 1.0},
    },
    "optimizer": {"name": "sgd", "lr": 0.05, "momentum": 0.9},
    "network": {"compute_ms": 2},
    "record": {"every": 10, "evaluate_every": 20},
    "checkpoint": {"every": 20, "keep": 1},
}
METHODS: dict[str, dict[str, Any]] = {
    "gossip_pga": {"algorithm": {"period": 8}, "topology": {"name": "ring"}},
    "gossip_sgd": {"algorithm": {}, "topology": {"name": "ring"}},
    "local_sgd": {"algorithm": {"period": 8}},
    "parallel_sgd": {"algorithm": {}},
}
WORKERS = (4, 5, 6)
POLICIES = ("replace", "shrink")
SEEDS = 3
KINDS = {"kill": 0.6, "hang": 0.2, "loss": 0.2}  # of faults, and their shares
FAULTS_A_RUN = 5
STAY = 2  # workers that a fault leaves at least
PAUSE_S = (2.0, 5.0)  # between faults
WAYS = {"alone": 0.5, "two at once": 0.25, "one after another": 0.25}  # and their shares
SEEN_S = 2.0  # before a record, a fault that it may not show yet
AFTER_S = 2.0  # at most, from the first to the second of two, one after another
WORSE = 0.03  # accuracy that a method may lose in the mean; a worker's data goes with it


def run(
    faults: Annotated[int, typer.Option(min=1, help="Number of faults over all runs.")] = 50,
    kinds: Annotated[
        list[str] | None, typer.Option(help="kill, hang or loss. The default is all three.")
    ] = None,
    steps: Annotated[int, typer.Option(min=20, help="Steps of each run.")] = 2500,
    seed: Seed = 0,
) -> Report:
    """Make Ray workers fail at random times, and measure how soon the run recovers."""
    torch.set_num_threads(1)  # as in the workers; more threads would take their cores
    shares = {kind: KINDS[kind] for kind in kinds or KINDS}
    if "loss" in shares and (os.geteuid() != 0 or shutil.which("nft") is None):
        console.print("no packets are lost: that needs root and nftables")
        del shares["loss"]
    rng = random.Random(seed)
    runs: list[Run] = []
    while (done := sum(len(each.faults) for each in runs)) < faults:
        runs.append(Run.numbered(len(runs), steps))
        runs[-1].go(min(FAULTS_A_RUN, faults - done), shares, rng)
        if not runs[-1].faults:
            raise typer.BadParameter(
                f"a run of {steps} was over before a fault; take more", param_hint="--steps"
            )
    summary = summarised(runs)
    console.print(table(summary))
    settings = CONFIG | {"methods": METHODS, "steps": steps, "seed_of_moments": seed}
    results = {"settings": settings, **summary, "each": [each.row() for each in runs]}
    return Report(results, passed=summary["holds"], packages=["ray"])


class Fault(NamedTuple):
    """One of KINDS, the processes that it concerns, and its moment."""

    kind: str
    pids: tuple[int, ...]
    moment: float


@dataclass
class Run:
    """One run, and what became of it."""

    method: str
    policy: str
    workers: int
    seed: int
    steps: int
    faults: list[Fault] = field(default_factory=list)
    segments: list[tuple[int, float]] = field(default_factory=list)  # its end and the moment
    failures: list[dict[str, Any]] = field(default_factory=list)
    came: int = 0  # in the place of others
    error: str | None = None
    whole: bool = False
    left: int = 0  # processes of workers, after the end
    accuracy: float = 0.0
    undisturbed: float = 0.0

    @classmethod
    def numbered(cls, number: int, steps: int) -> "Run":
        """Methods in turn, and with each of their runs another seed, policy and size."""
        turn, place = divmod(number, len(METHODS))
        return cls(
            method=list(METHODS)[place],
            policy=POLICIES[(place + turn) % len(POLICIES)],
            workers=WORKERS[(place + turn) % len(WORKERS)],
            seed=turn % SEEDS,
            steps=steps,
        )

    def go(self, faults: int, shares: dict[str, float], rng: random.Random) -> None:
        name = f"{self.method}, {self.policy}, {self.workers} workers"

        def say(line: str) -> None:
            console.print(f"{name}: {line}", markup=False, soft_wrap=True)

        config = self.config()
        undisturbed = decentral.run(config, engine="sim")
        self.undisturbed = undisturbed.summary["final"]["eval_accuracy"]
        with tempfile.TemporaryDirectory() as folder:
            out = Path(folder) / "run"
            saboteur = Saboteur(self, faults, shares, rng, say)
            try:
                decentral.run(config, out=out, watcher=saboteur, checkpoint=CONFIG["checkpoint"])
            except decentral.WorkerError as error:
                self.error = str(error)
                say(f"failed: {error}")
            finally:
                saboteur.stop()
            rows = records.read(out / "metrics.jsonl")
            summary = json.loads((out / "summary.json").read_text())
        self.failures = summary["failures"]
        self.whole = has_every_record([row["step"] for row in rows], self.steps)
        self.accuracy = rows[-1].get("eval_accuracy") or 0.0
        self.left = len(actors())
        say(
            f"accuracy {self.accuracy:.3f}, undisturbed {self.undisturbed:.3f};"
            f" {len(self.faults)} faults, {self.came} replaced"
        )

    def config(self) -> dict[str, Any]:
        parts = METHODS[self.method]
        return (
            {key: value for key, value in CONFIG.items() if key != "checkpoint"}
            | parts
            | {
                "algorithm": {"name": self.method} | parts["algorithm"],
                "workers": self.workers,
                "seed": self.seed,
                "steps": self.steps,
                "on_worker_failure": self.policy,
            }
        )

    def recoveries_s(self, kind: str) -> list[float]:
        """From each fault of a worker that took part to the end of the first segment after it."""
        times = []
        for failure in self.failures:
            told = {int(pid) for pid in re.findall(r"process (\d+)", failure["what"])}
            after = [moment for step, moment in self.segments if step > failure["step"]]
            if after:
                found = [f for f in self.faults if f.kind == kind and told & {*f.pids}]
                times += [after[0] - fault.moment for fault in found if fault.moment < after[0]]
        return times

    def row(self) -> dict[str, Any]:
        return {
            "method": self.method,
            "policy": self.policy,
            "workers": self.workers,
            "seed": self.seed,
            "faults": counted(self.faults),
            "recoveries": len(self.failures),
            "replaced": self.came,
            "recovery_s": [
                {"kind": kind, "seconds": seconds}
                for kind in KINDS
                for seconds in self.recoveries_s(kind)
            ],
            "accuracy": self.accuracy,
            "undisturbed": self.undisturbed,
            "error": self.error,
            "whole": self.whole,
            "left": self.left,
        }


class Saboteur(Watcher):
    """Looks on while a run goes, and has its workers fail, from a thread of its own."""

    def __init__(
        self, run: Run, faults: int, shares: dict[str, float], rng: random.Random, say: Any
    ):
        self._run, self._faults, self._shares = run, faults, shares
        self._rng, self._print = rng, say
        self._workers, self._recorded = run.workers, 0.0  # by the last record, and its moment
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._go)

    def begin(self, steps: int, step: int) -> None:
        self._began = time.time()
        self._thread.start()

    def say(self, line: str) -> None:
        self._print(line)
        if joined := re.match(r"worker (.*) joined at step", line):
            self._run.came += len(joined[1].split(" and "))

    def advance(self, step: int, record: Any) -> None:
        self._run.segments.append((step, time.time()))
        if record is not None:
            self._workers, self._recorded = record["workers"], time.time()

    def stop(self) -> None:
        self._over.set()
        if self._thread.is_alive():
            self._thread.join()
        let_through()

    def _go(self) -> None:
        ways, shares = list(WAYS), list(WAYS.values())
        while len(self._run.faults) < self._faults:
            if self._over.wait(self._rng.uniform(*PAUSE_S)):
                return
            (way,) = self._rng.choices(ways, shares)
            self._strike()
            if way != "alone" and len(self._run.faults) < self._faults:
                pause_s = self._rng.uniform(0, AFTER_S) if way == "one after another" else 0.0
                if self._over.wait(pause_s):
                    return
                self._strike()

    def _strike(self) -> None:
        """Have one of the workers' processes fail, also one that is only starting."""
        now = time.time()
        unseen = [fault for fault in self._run.faults if fault.moment > self._recorded - SEEN_S]
        if self._workers - len(unseen) <= STAY:
            return
        (kind,) = self._rng.choices(list(self._shares), list(self._shares.values()))
        pid = self._rng.choice(actors())
        pids: tuple[int, ...] = (pid,)
        if kind == "loss":
            peer = lose_packets(pid, self._rng)
            if peer is None:  # it has no connections at this moment
                return
            pids = pid, peer
        else:
            os.kill(pid, signal.SIGKILL if kind == "kill" else signal.SIGSTOP)
        self._run.faults.append(Fault(kind, pids, now))
        told = " to ".join(map(str, pids))
        self._print(f"{kind}: process {told}, {now - self._began:.1f} s after the start")


TABLE = "decentral_soak"  # of nftables


def lose_packets(pid: int, rng: random.Random) -> int | None:
    """Drop all that a worker's process sends to one of the others from now on; the other."""
    ends = {}
    for other in actors():
        try:
            connections = psutil.Process(other).net_connections("tcp4")
        except psutil.Error:
            continue
        ends |= {(c.laddr.port, c.raddr.port): other for c in connections if c.raddr}
    peers = sorted(
        {
            ends[there, here]
            for (here, there), of in ends.items()
            if of == pid and (there, here) in ends
        }
        - {pid}
    )
    if not peers:
        return None
    peer = rng.choice(peers)
    rules = [f"add table ip {TABLE}"]
    rules.append(f"add chain ip {TABLE} out {{ type filter hook output priority 0; }}")
    for (here, there), of in ends.items():
        if of == pid and ends.get((there, here)) == peer:
            rules.append(f"add rule ip {TABLE} out tcp sport {here} tcp dport {there} drop")
    subprocess.run(["nft", "-f", "-"], input="\n".join(rules), text=True, check=True)
    return peer


def let_through() -> None:
    """Take back what `lose_packets` did."""
    if shutil.which("nft") is not None:
        subprocess.run(["nft", "delete", "table", "ip", TABLE], capture_output=True, check=False)


def has_every_record(told: list[int], steps: int) -> bool:
    """One for each ten steps, and the last: a death that cuts an average short may delay one."""
    ends = [*range(10, steps, 10), steps]
    return len(told) == len(ends) and all(
        end <= step <= min(end + 9, steps) for end, step in zip(ends, told, strict=True)
    )


def actors() -> list[int]:
    """The processes of workers that descend from this one."""
    found = []
    for process in psutil.Process().children(recursive=True):
        try:
            if process.cmdline()[:1] and process.cmdline()[0].startswith("ray::Process"):
                found.append(process.pid)
        except psutil.Error:
            continue
    return sorted(found)


def summarised(runs: list[Run]) -> dict[str, Any]:
    recoveries_s = {kind: [s for run in runs for s in run.recoveries_s(kind)] for kind in KINDS}
    methods = []
    for method in METHODS:
        own = [run for run in runs if run.method == method]
        if own:
            methods.append(
                {
                    "method": method,
                    "accuracy": spread([run.accuracy for run in own]),
                    "undisturbed": spread([run.undisturbed for run in own]),
                    "difference": spread([run.accuracy - run.undisturbed for run in own]),
                }
            )
    ended = sum(run.error is None for run in runs)
    whole = sum(run.whole for run in runs)
    left = sum(run.left for run in runs)
    good = all(row["difference"]["mean"] > -WORSE for row in methods)
    return {
        "faults": counted([fault for run in runs for fault in run.faults]),
        "runs": len(runs),
        "runs_that_ended": ended,
        "runs_whole": whole,  # every record is there, in order, once
        "recoveries": sum(len(run.failures) for run in runs),
        "replaced": sum(run.came for run in runs),
        "processes_left": left,
        "seconds_from_fault_to_next_segment_done": {
            kind: {
                "measured": len(seconds),
                "median": statistics.median(seconds) if seconds else None,
                "worst": max(seconds, default=None),
            }
            for kind, seconds in recoveries_s.items()
        },
        "methods": methods,
        "holds": ended == whole == len(runs) and not left and good,
    }


def counted(faults: list[Fault]) -> dict[str, int]:
    """How many there are of each kind."""
    return {kind: sum(fault.kind == kind for fault in faults) for kind in KINDS}


def spread(values: list[float]) -> dict[str, float]:
    """Mean, and standard deviation over the runs."""
    return {"mean": statistics.fmean(values), "deviation": statistics.pstdev(values)}


def table(summary: dict[str, Any]) -> Table:
    title = ", ".join(f"{kind} {count}" for kind, count in summary["faults"].items())
    figures = {
        "runs brought to their end": f"{summary['runs_that_ended']} of {summary['runs']}",
        "every record there, once": f"{summary['runs_whole']} of {summary['runs']}",
        "recoveries": f"{summary['recoveries']}",
        "workers that came in place of others": f"{summary['replaced']}",
        "processes left": f"{summary['processes_left']}",
    }
    for kind, seconds in summary["seconds_from_fault_to_next_segment_done"].items():
        if seconds["measured"]:
            figures[f"from a {kind} to the end of the next segment"] = (
                f"{seconds['median']:.1f} s, at most {seconds['worst']:.1f} s"
            )
    for row in summary["methods"]:
        figures[f"accuracy, {row['method']}"] = (
            f"{row['accuracy']['mean']:.3f} ± {row['accuracy']['deviation']:.3f}, undisturbed"
            f" {row['undisturbed']['mean']:.3f} ± {row['undisturbed']['deviation']:.3f}"
        )
    figures["all holds"] = "yes" if summary["holds"] else "NO"
    return summary_table(f"faults: {title}", figures)
