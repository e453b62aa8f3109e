"""Does `decentral profile` keep its promise?

Two hosts with 200 Mbit/s and one core each train a language model of about a million parameters on
the bytes of a text. two_machines/ has three programs that know nothing of decentral: a plain loop,
the Trainer of transformers, and Lightning. Each is profiled, and then trains three times: as it is,
with the printed lines pasted in, and on one host, which takes twice the steps for as many samples.
Hosts are network namespaces on this machine. Needs root and iproute2.

    python benchmarks/two_machines.py --text novel.txt --out benchmarks/results/two_machines.json

The text is Anthony Trollope's "Barchester Towers". Minutes are those of the whole loop, `train()`
or `fit()`, with the start and the last average. The promise is one for steps, so it is compared
with the time after the first step, and with the whole. The same command runs what is missing.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from typing import Annotated, Any

import machine
import ranks
import typer
from ranks import hosts
from rich import box
from rich.console import Console
from rich.table import Table

FOLDER = Path(__file__).with_suffix("")
# For each place that `profile` names, the start of the line before which a user pastes.
PLACES = {
    "plain_loop": ["for batch in", "seconds ="],
    "with_trainer": ["trainer.train("],
    "with_lightning": ["trainer.fit("],
}
PORTS = count(29500)


def main(
    text: Annotated[Path, typer.Option(exists=True, dir_okay=False, help="To train on.")],
    program: Annotated[list[str] | None, typer.Option(help="Only this one.")] = None,
    rate: Annotated[float, typer.Option(min=1, help="Mbit/s of each host.")] = 200,
    steps: Annotated[int, typer.Option(min=20, help="Of a training on two hosts.")] = 300,
    width: Annotated[int, typer.Option(min=8, help="Of the models.")] = 160,
    out: Annotated[Path | None, typer.Option(help="Write the figures there, as JSON.")] = None,
) -> None:
    """Profile three programs, paste in what profile prints, and compare promise and result."""
    if unknown := {*(program or ())} - {*PLACES}:
        raise typer.BadParameter(f"--program is one of {', '.join(PLACES)}; got {unknown}")
    ranks.check_hosts()
    settings = {"mbit": rate, "steps": steps, "width": width, "text_bytes": text.stat().st_size}
    finished, console = machine.FinishedRuns("two_machines", settings, out), Console()
    for name in program or PLACES:
        if name not in [run["program"] for run in finished.runs]:
            with hosts.hosts(2, rate) as made, tempfile.TemporaryDirectory() as folder:
                shutil.copytree(FOLDER, folder, dirs_exist_ok=True)
                script = Path(folder, f"{name}.py")
                finished.add(measure(made, script, text.absolute(), steps, width))
    console.print(table(finished.runs))


def measure(made: hosts.Hosts, script: Path, text: Path, steps: int, width: int) -> dict[str, Any]:
    """Profile one program, and train with it in three ways."""

    def train(machines: int, script: Path) -> dict[str, float]:
        own = f"--steps={2 * steps // machines}", f"--width={width}"
        printed = torchrun(made, machines, script.parent, script, text, *own)
        return json.loads(printed.splitlines()[-1])

    length = [f"--steps={steps}"] if script.stem == "plain_loop" else []  # trainers know it
    command = "-m", "decentral", "profile", "--out=profile.json", *length, script, text
    printed = torchrun(made, 2, script.parent, *command, f"--steps={steps}", f"--width={width}")
    print(printed, flush=True)
    profile = json.loads(script.with_name("profile.json").read_text())
    if profile["advice"] is None:
        raise SystemExit("profile says that DDP should stay; choose a lower --rate")
    faster = script.with_name("faster.py")
    faster.write_text(pasted(script.read_text(), PLACES[script.stem], printed))
    return {
        "program": script.stem,
        "profile": profile,
        "ddp": train(2, script),
        "advised": train(2, faster),
        "one_machine": train(1, script),
    }


def pasted(source: str, places: list[str], printed: str) -> str:
    """The program with each block of code that `profile` has printed in its place, and the
    imports at the top."""
    paragraphs = printed.strip().split("\n\n")
    blocks = [paragraphs[n + 1] for n, text in enumerate(paragraphs) if text.startswith("Add ")]
    for place, block in zip(places, blocks, strict=True):
        lines = [line.removeprefix("    ") for line in block.splitlines()]
        imports = "".join(f"{line}\n" for line in lines if line.startswith("import "))
        rest = "".join(f"{line}\n" for line in lines if not line.startswith("import "))
        assert source.count(f"\n{place}") == 1, place
        source = imports + source.replace(f"\n{place}", f"\n{rest}{place}")
    return source


def torchrun(made: hosts.Hosts, machines: int, folder: Path, *words: object) -> str:
    """Run a command on the first hosts, each on a core of its own. What the first one prints."""
    cores, port = sorted(os.sched_getaffinity(0)), next(PORTS)

    def on(host: int) -> subprocess.CompletedProcess[str]:
        return made.run(
            host,
            *("env", "-C", str(folder), "taskset", "-c", str(cores[host % len(cores)])),
            *(sys.executable, "-m", "torch.distributed.run", f"--nnodes={machines}"),
            *(f"--node_rank={host}", f"--master_addr={made.addresses[0]}", f"--master_port={port}"),
            *map(str, words),
            timeout_s=1800,
            environment={"GLOO_SOCKET_IFNAME": "eth0", "OMP_NUM_THREADS": "1"},
        )

    with ThreadPoolExecutor() as threads:
        first, *_ = threads.map(on, range(machines))
    return first.stdout


def table(runs: list[dict[str, Any]]) -> Table:
    grid = Table(title="minutes (held-out loss), and the speed-up over DDP", box=box.SIMPLE_HEAD)
    for column in ("program", "one machine", "DDP", "advised", "promised", "steps", "whole"):
        grid.add_column(column, justify="left" if column == "program" else "right")
    for run in runs:
        ways = (run[way] for way in ("one_machine", "ddp", "advised"))
        grid.add_row(
            run["program"],
            *(f"{way['seconds'] / 60:.2f} ({way['loss']:.3f})" for way in ways),
            f"{run['profile']['advice']['speed_up']:.2f}",
            *(f"{run['ddp'][key] / run['advised'][key]:.2f}" for key in ("steps_s", "seconds")),
        )
    return grid


if __name__ == "__main__":
    typer.run(main)
