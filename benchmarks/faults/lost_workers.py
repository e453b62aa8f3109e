"""What happens when processes are killed while a small Llama trains with DiLoCo?

    python -m benchmarks.faults.lost_workers --out benchmarks/results/faults/lost_workers.json

The script trains three workers of two processes with `decentral.launch`, and kills 20 times: single
processes, two at once, in exchanges and in checkpoints. It measures how long the others pause. With
--hosts, each worker is on a host of its own, with 200 Mbit/s (needs root).
"""

import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from typing import Annotated, NamedTuple

import psutil
import typer

from benchmarks.common import machine
from benchmarks.common.ranks import hosts
from tests.helpers.offline_ray import offline_environment

PROGRAMS = Path(__file__).parent / "lost_workers_programs"
WORKERS, PERIOD, SAVE_EVERY = 3, 20, 100
LOSS_AT = 2000  # the step at which losses with and without kills are compared, at most
MOMENTS = ("any", "any", "two at once", "exchange", "checkpoint")

Out = Annotated[Path | None, typer.Option(help="Write the figures there, as JSON.")]


class Step(NamedTuple):
    """What a process notes after a step; `number` is that of its batch."""

    time: float
    step: int
    number: int
    loss: float


class Notes:
    """The notes of all processes, by worker, process and process id."""

    def __init__(self, folder: Path):
        self._folder = folder

    def all(self) -> dict[tuple[int, int, int], list[Step]]:
        notes = {}
        for file in self._folder.glob("*-*-*.txt"):
            lines = [line.split() for line in file.read_text().splitlines()]
            steps = [Step(float(a), int(b), int(c), float(d)) for a, b, c, d in lines]
            worker, process, pid = map(int, file.stem.split("-"))
            notes[worker, process, pid] = steps
        return notes

    def living(self) -> dict[tuple[int, int], int]:
        """The process ids of those that train, by worker and process."""
        return {
            (worker, process): pid
            for (worker, process, pid), steps in self.all().items()
            if steps and is_running(pid)
        }

    def last(self, worker: int, process: int, pid: int) -> int:
        with open(self._folder / f"{worker}-{process}-{pid}.txt", "rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - 200))
            return int(file.read().splitlines()[-1].split()[1])


def is_running(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


class Kill(NamedTuple):
    """When which processes were killed."""

    time: float
    moment: str
    pids: list[int]
    workers: list[int]


def kill(notes: Notes, moment: str, draws: random.Random) -> Kill:
    """Kill a process at such a moment. All workers train now."""
    living = notes.living()
    victims = draws.sample(range(WORKERS), 2 if moment == "two at once" else 1)
    chosen = [draws.choice([place for place in living if place[0] == w]) for w in victims]
    pids = [living[place] for place in chosen]
    every = {"exchange": PERIOD, "checkpoint": SAVE_EVERY}.get(moment)
    while every is not None and (notes.last(*chosen[0], pids[0]) + 2) % every:
        time.sleep(0.001)  # the next step ends with an exchange, or with a checkpoint
    if every is not None:
        time.sleep(draws.uniform(0, 0.05))
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    killed = time.time()
    while any(map(is_running, pids)):
        time.sleep(0.001)
    return Kill(killed, moment, pids, victims)


def wait_for_all(notes: Notes, processes: int, timeout_s: float = 120) -> None:
    """Wait until all workers train."""
    end = time.time() + timeout_s
    while len(notes.living()) < WORKERS * processes:
        if time.time() > end:
            raise SystemExit(f"after {timeout_s:g} s, not all workers train")
        time.sleep(0.05)


@contextmanager
def running(
    command: Sequence[str], folder: Path, more: Mapping[str, str], prefix: Sequence[str]
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a program, and end all its processes when the context exits."""
    environment = os.environ | {
        **offline_environment(folder),
        "LOST_WORKERS": str(folder),
        "OMP_NUM_THREADS": "1",
        "PYTHONPATH": f"{PROGRAMS}:{PROGRAMS.parents[2]}:{os.environ.get('PYTHONPATH', '')}",
    }
    with open(folder / "output.txt", "wb") as output:
        program = subprocess.Popen(
            [*prefix, *command], env={**environment, **more}, stdout=output, stderr=output
        )
        try:
            yield program
        except BaseException:
            said = (folder / "output.txt").read_text().splitlines()
            print(*(line for line in said if "raylet" not in line), sep="\n", file=sys.stderr)
            raise
        finally:
            with suppress(psutil.Error):
                own = psutil.Process(program.pid)
                for process in [*own.children(recursive=True), own]:
                    with suppress(psutil.Error):
                        process.kill()
            program.wait()


def main(
    count: Annotated[int, typer.Option(help="Of kills.")] = 20,
    on_hosts: Annotated[bool, typer.Option("--hosts", help="Each worker on its own host.")] = False,
    out: Out = None,
) -> None:
    """How long do the others pause?"""
    load, draws = os.getloadavg()[0], random.Random(0)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        notes, more, prefix = Notes(folder), {"LOST_WORKERS_PROCESSES": "2"}, []
        if on_hosts:
            made, environment = stack.enter_context(hosts.ray_hosts(WORKERS, 200.0, cpus=2))
            more |= environment | {"RAY_ADDRESS": f"{made.addresses[0]}:{hosts.RAY_PORT}"}
            prefix = ["ip", "netns", "exec", made.names[0]]
        command = [sys.executable, str(PROGRAMS / "with_launch.py")]
        with running(command, folder, more, prefix) as program:
            done = []
            for number in range(count):
                wait_for_all(notes, processes=2)
                time.sleep(draws.uniform(1, 4))
                done.append(kill(notes, MOMENTS[number % len(MOMENTS)], draws))
                print(f"{number + 1}: {done[-1].moment}", flush=True)
            wait_for_all(notes, processes=2)
            time.sleep(5)
            stopped = time.time()
            program.send_signal(signal.SIGTERM)
            program.wait(timeout=60)
        steps = notes.all()
        said = (folder / "output.txt").read_text()
        assert "stopped after step" in said, said[-3000:]
        last = max(step.step for of in steps.values() for step in of) + 1
        undisturbed = folder / "undisturbed"
        undisturbed.mkdir()
        at = min(last, LOSS_AT)
        more["LOST_WORKERS_STEPS"] = str(at)
        with running(command, undisturbed, more, prefix) as program:
            program.wait()
        losses = [loss(Notes(place).all(), at) for place in (folder, undisturbed)]
    numbers = [step.number for of in steps.values() for step in of]
    ends = [*(each.time for each in done[1:]), stopped]
    pauses = [pause(steps, each, until) for each, until in zip(done, ends, strict=True)]
    result = {
        "benchmark": "lost_workers",
        "kills": [
            {"moment": each.moment, "pause_s": s} for each, s in zip(done, pauses, strict=True)
        ],
        "median_s": statistics.median(pauses),
        "worst_s": max(pauses),
        "steps": last,
        "batches": len(numbers),
        "batches_taken_twice": len(numbers) - len({*numbers}),
        "loss_at": at,
        "loss": losses[0],
        "loss_without_kills": losses[1],
        "hosts": on_hosts,
        "machine": machine.describe(load),
    }
    print({key: value for key, value in result.items() if key not in ("kills", "machine")})
    if out is not None:
        machine.write(result, out)


def loss(steps: Mapping[tuple[int, int, int], Sequence[Step]], at: int) -> float:
    """Mean over all processes and the 100 steps before step `at`."""
    found = [step.loss for of in steps.values() for step in of if at - 100 <= step.step < at]
    return statistics.mean(found)


def pause(steps: Mapping[tuple[int, int, int], Sequence[Step]], of: Kill, until: float) -> float:
    """The longest time between two steps of another worker, from a kill to the next one."""
    longest = 0.0
    for (worker, _, _), own in steps.items():
        times = [step.time for step in own]
        if worker in of.workers or not times or times[0] > of.time:
            continue
        near = [of.time, *(t for t in times if of.time < t < until)]
        longest = max([longest, *(b - a for a, b in pairwise(near))])
    return longest


if __name__ == "__main__":
    typer.run(main)
