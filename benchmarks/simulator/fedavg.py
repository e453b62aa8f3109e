"""How long does a whole job of FedAvg take, beside a plain loop and Flower's simulation?

100 clients have 500 images of CIFAR-10 each. In each round, 10 of them train LeNet for one epoch.
A time runs from the command to the last test accuracy. fedavg_programs/ has the three programs,
which take turns. Flower needs an environment of its own, with torch and `flwr[simulation]`.

    python -m benchmarks.simulator fedavg --cifar cifar10.npz --flower flower/bin/python
"""

import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Annotated

import typer

from benchmarks.common.driver import Report, console

PROGRAMS = Path(__file__).with_name("fedavg_programs")
OFFLINE = {
    "FLWR_TELEMETRY_ENABLED": "0",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_USAGE_STATS_REPORT_URL": "none",
}


def run(
    cifar: Annotated[Path, typer.Option(help="CIFAR-10 as an .npz file.")],
    flower: Annotated[Path | None, typer.Option(help="A Python that has Flower.")] = None,
    rounds: Annotated[int, typer.Option(min=1, help="Number of rounds of FedAvg.")] = 50,
    seeds: Annotated[int, typer.Option(min=1, help="Number of runs of each program.")] = 3,
) -> Report:
    """Time FedAvg with sampled clients on CIFAR-10, from the command to the last accuracy."""
    pythons = {"simulator": sys.executable, "plain": sys.executable}
    pythons |= {} if flower is None else {"with_flower": str(flower.absolute())}
    rows = []
    for seed in range(seeds):
        job = {"CIFAR": cifar.absolute(), "ROUNDS": rounds, "SEED": seed}
        for name, python in pythons.items():
            seconds, accuracy = measure(python, name, {f"FEDAVG_{k}": str(job[k]) for k in job})
            rows.append({"program": name, "seed": seed, "seconds": seconds, "accuracy": accuracy})
            console.print(f"seed {seed}, {name:12} {seconds:6.1f} s, accuracy {accuracy:.3f}")
    for name in pythons:
        median_s = statistics.median(row["seconds"] for row in rows if row["program"] == name)
        console.print(f"{name:12} median {median_s:6.1f} s")
    return Report({"settings": {"rounds": rounds, "seeds": seeds}, "runs": rows})


def measure(python: str, name: str, variables: dict[str, str]) -> tuple[float, float]:
    """Run a program. Return the seconds until it prints its last accuracy, and that accuracy."""
    with tempfile.TemporaryDirectory() as home:
        # Without this file, the head of Flower's Ray asks the metadata addresses of three clouds.
        Path(home, "ray_bootstrap_config.yaml").write_text("{}\n")
        environment = os.environ | OFFLINE | variables | {"HOME": home}
        command = [python, "-u", str(PROGRAMS / f"{name}.py")]
        began = time.perf_counter()
        with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as job:
            results = [
                (time.perf_counter() - began, float(line.split()[1]))
                for line in job.stdout or ()
                if line.startswith("accuracy ")
            ]
    if job.returncode:
        raise subprocess.CalledProcessError(job.returncode, command)
    return results[-1]
