"""How much sooner than one machine do two machines on a slow network reach the same loss?

Two hosts with one core each train a GPT on the bytes of a text, with the script in
two_machines_programs/. Hosts are network namespaces on this machine. Needs root and iproute2.

    python -m benchmarks.networks.two_machines --text novels.txt \
        --out benchmarks/results/networks/two_machines.json

1. tune: On a fast link, each method gets its best learning rate for the samples of `--steps` steps.
   So does one machine, for several lengths. The target is the held-out loss of DDP.
2. race: On the slow link, each method trains for the steps that it should need for the target, with
   a whole schedule. Its speed-up is the time that one machine needs for the loss that the method
   has reached, over the method's own time. Set-up times, which include compiling the codec, are
   listed separately.
3. profile: `decentral profile` measures the script with DDP, for a comparison with its advice.

Only the last two parts need an idle machine. The same command runs what is missing.
"""

import json
import math
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from typing import Annotated, Any

import typer
from rich import box
from rich.console import Console
from rich.table import Table

from benchmarks.common import machine, ranks
from benchmarks.common.ranks import hosts
from decentral.analysis.results.worth import length_for

FOLDER = Path(__file__).with_name("two_machines_programs")
ALONE = "one machine"
FREE = "DDP without a limit"
# For each method, the options of the script for each of its variants.
METHODS = {
    FREE: [FREE],
    "DDP": [""],
    "accumulation": ["--accumulate=2"],
    "fp16 hook": ["--fp16"],
    "PowerSGD hook": ["--powersgd=16 --bucket-mb=100"],  # with several buckets, gloo aborts
    "DiLoCo": ["--diloco=30"],
    "compress_gradients": ["--bits=2", "--bits=2 --bucket-mb=0.5"],
    "overlapped Local SGD": ["--overlapped=2"],
}
# Variants that compute the same as another, apart from rounding, share its tuning.
TUNED_AS = {FREE: "", "--fp16": "", "--bits=2 --bucket-mb=0.5": "--bits=2"}
PAIRED = (FREE, "compress_gradients", "overlapped Local SGD", ALONE)  # repeated, in turns
LENGTHS = (1, 1.5, 2.25)  # of one machine, in multiples of the steps
FIRST_RATE = 0.004
FAST_MBIT = 10_000
BURST = 3100  # bytes: two packets. The default would let a whole quantized gradient pass at once.
PORTS = count(29500)


def best_rate(loss_at: Callable[[float], float], first: float) -> float:
    """Double or halve the learning rate from `first` until both neighbours give a higher loss."""
    losses: dict[float, float] = {}
    best = first
    while missing := [rate for rate in (best, best * 2, best / 2) if rate not in losses]:
        loss = loss_at(missing[0])
        losses[missing[0]] = loss if math.isfinite(loss) else math.inf
        best = min(losses, key=losses.__getitem__)
    return best


class Race:
    """Runs the script on the hosts, unless `finished` already has the result."""

    def __init__(self, finished: machine.FinishedRuns, made: hosts.Hosts, folder: Path, text: Path):
        self._finished = finished
        self._hosts = made
        self._folder = folder
        self._text = text
        self._steps: int = finished.settings["steps"]

    def tuned(self, variant: str, length: float = 1) -> dict[str, Any]:
        """Return the run with the best learning rate, on a fast link."""
        steps = round(length * self._steps / batches_in_step(variant))

        def run(rate: float) -> dict[str, Any]:
            return self._train("tune", TUNED_AS.get(variant, variant), steps, rate)

        return run(best_rate(lambda rate: run(rate)["loss"], FIRST_RATE))

    def worth(self, loss: float) -> float | None:
        """Return the steps that one machine needs for `loss`, in multiples of `--steps`."""
        return length_for(loss, {length: self.tuned(ALONE, length)["loss"] for length in LENGTHS})

    def timed(self, variant: str, repeat: int = 0) -> dict[str, Any]:
        """Train on the slow link for the steps that the target should need."""
        target = self.worth(self.tuned("")["loss"]) or 1
        if variant == ALONE:
            tuned = self.tuned(ALONE, min(LENGTHS, key=lambda length: abs(length - target)))
            steps = target * self._steps
        else:
            tuned = self.tuned(variant)
            steps = tuned["steps"] * target / (self.worth(tuned["loss"]) or 1)
        return self._train("race", variant, round(steps), tuned["rate"], repeat)

    def progress(self, run: dict[str, Any]) -> float:
        """Return the steps that one machine needs for a run's loss, per second of that run."""
        if run["variant"] == ALONE:
            return run["steps"] / run["seconds"]
        return (self.worth(run["loss"]) or math.nan) * self._steps / run["seconds"]

    def profile(self) -> dict[str, Any]:
        def measure() -> dict[str, Any]:
            command = "-m", "decentral", "profile", "--out=profile.json", f"--steps={self._steps}"
            print(self._torchrun(2, *command, *self._script(self._steps, FIRST_RATE)))
            return {"profile": json.loads((self._folder / "profile.json").read_text())}

        return self._result({"part": "profile"}, measure)["profile"]

    def _train(
        self, part: str, variant: str, steps: int, rate: float, repeat: int = 0
    ) -> dict[str, Any]:
        def measure() -> dict[str, Any]:
            machines = 1 if variant == ALONE else 2
            option = [] if variant in (ALONE, FREE) else variant.split()
            printed = self._torchrun(machines, *self._script(steps, rate), *option)
            return json.loads(printed.splitlines()[-1])

        key = {"part": part, "variant": variant, "repeat": repeat}
        settings = {"steps": steps, "rate": rate}
        # The steps of a race follow from losses, which the file rounds.
        return self._result(key | settings if part == "tune" else key, lambda: settings | measure())

    def _result(self, key: dict[str, Any], measure: Any) -> dict[str, Any]:
        runs = self._finished.runs
        if not any(key.items() <= run.items() for run in runs):
            slow = self._finished.settings["mbit"], BURST
            is_fast = key["part"] == "tune" or key.get("variant") == FREE
            self._hosts.set_rate(*((FAST_MBIT,) if is_fast else slow))
            self._finished.add(key | measure())
            print(runs[-1], flush=True)
        return next(run for run in runs if key.items() <= run.items())

    def _script(self, steps: int, rate: float) -> list[object]:
        width = self._finished.settings["width"]
        return ["plain_loop.py", self._text, f"--steps={steps}", f"--lr={rate}", f"--width={width}"]

    def _torchrun(self, machines: int, *words: object) -> str:
        """Run a command on the first hosts, each on its own core. Return the first one's output."""
        cores, port, made = sorted(os.sched_getaffinity(0)), next(PORTS), self._hosts

        def on(host: int) -> subprocess.CompletedProcess[str]:
            return made.run(
                host,
                *("env", "-C", str(self._folder), "taskset", "-c", str(cores[host % len(cores)])),
                *(sys.executable, "-m", "torch.distributed.run", f"--nnodes={machines}"),
                *(f"--node_rank={host}", f"--master_addr={made.addresses[0]}"),
                f"--master_port={port}",
                *map(str, words),
                timeout_s=1800,
                environment={"GLOO_SOCKET_IFNAME": "eth0", "OMP_NUM_THREADS": "1"},
            )

        with ThreadPoolExecutor() as threads:
            first, *_ = threads.map(on, range(machines))
        return first.stdout


def batches_in_step(variant: str) -> int:
    return int(variant.partition("=")[2]) if variant.startswith("--accumulate") else 1


def fastest_variant(race: Race, method: str) -> str:
    """Race the variants of a method, and return the fastest."""
    # A variant that learns less in a step than one machine does cannot win.
    useful = [each for each in METHODS[method] if race.worth(race.tuned(each)["loss"])]
    runs = [race.timed(each) for each in useful or METHODS[method]]
    return max(runs, key=race.progress)["variant"]


def table(race: Race, methods: list[str], pairs: int) -> Table:
    """Race the methods, and return their results."""
    variants = {method: fastest_variant(race, method) for method in methods} | {ALONE: ALONE}
    runs = {method: [race.timed(variant)] for method, variant in variants.items()}
    for repeat in range(1, pairs):
        for method in [each for each in runs if each in PAIRED]:
            runs[method].append(race.timed(variants[method], repeat))
    alone = [race.progress(run) for run in runs[ALONE]]
    grid = Table(box=box.SIMPLE_HEAD)
    for column in (
        "method",
        "option",
        "rate",
        "steps",
        "set-up",
        "seconds",
        "loss",
        "speed-up",
        "in pairs",
    ):
        grid.add_column(column, justify="left" if column in ("method", "option") else "right")
    for method, repeats in runs.items():
        beside = alone if method in PAIRED else [statistics.median(alone)]
        ratios = [race.progress(run) / one for run, one in zip(repeats, beside, strict=True)]
        grid.add_row(
            method,
            variants[method].removeprefix(method),
            f"{repeats[0]['rate']:g}",
            str(repeats[0]["steps"]),
            f"{statistics.median(run['setup_s'] for run in repeats):.1f}",
            f"{statistics.median(run['seconds'] for run in repeats):.1f}",
            f"{repeats[0]['loss']:.3f}",
            f"{statistics.median(ratios):.2f}",
            " ".join(f"{ratio:.2f}" for ratio in ratios) * (len(ratios) > 1),
        )
    return grid


def main(
    text: Annotated[Path, typer.Option(exists=True, dir_okay=False, help="To train on.")],
    method: Annotated[list[str] | None, typer.Option(help="Only this one.")] = None,
    part: Annotated[str, typer.Option(help="Stop after this part.")] = "profile",
    rate: Annotated[float, typer.Option(min=1, help="Mbit/s of each host.")] = 120,
    steps: Annotated[int, typer.Option(min=20, help="Of DDP on two hosts.")] = 300,
    width: Annotated[int, typer.Option(min=8, help="Of the model.")] = 192,
    pairs: Annotated[int, typer.Option(min=1, help="Runs of the leading methods.")] = 3,
    out: Annotated[Path | None, typer.Option(help="Keep the runs here, as JSON.")] = None,
) -> None:
    """Tune the methods, race them, and profile the script."""
    parts = ("tune", "race", "profile")
    choices = ("method", method, METHODS), ("part", [part], parts)
    for name, given, known in choices:
        if unknown := {*(given or ())} - {*known}:
            raise typer.BadParameter(f"--{name} is one of {', '.join(known)}; got {unknown}")
    ranks.check_hosts()
    settings = {"mbit": rate, "steps": steps, "width": width, "text_bytes": text.stat().st_size}
    finished, methods = machine.FinishedRuns("two_machines", settings, out), method or [*METHODS]
    with hosts.hosts(2) as made, tempfile.TemporaryDirectory() as folder:
        shutil.copytree(FOLDER, folder, dirs_exist_ok=True)
        race = Race(finished, made, Path(folder), text.absolute())
        for variant in (variant for name in methods for variant in METHODS[name]):
            worth = race.worth(race.tuned(variant)["loss"])
            print(f"worth of {variant or 'DDP'} if sending took no time: {worth}", flush=True)
        if part != "tune":
            Console(width=140).print(table(race, methods, pairs))
        if part == "profile":
            print(f"advice of profile: {race.profile()['advice']}")


if __name__ == "__main__":
    typer.run(main)
