"""What do averaging and recording cost in the simulator, beside copies of the models' buffer?

The models of n workers are one buffer [n, D]. x <- W x has to read, for each worker, itself and its
neighbours: as much as degree + 1 copies of the buffer. Both alternate, and a ratio is the median
over rounds: of processor time, which other programs on the machine touch little, and beside it the
clock's. A topology that changes from step to step is taken through its sequence, a step after the
other. Beside them the mean over workers and the consensus distance, as times of one copy.

    python -m benchmarks.simulator mixing --out benchmarks/results/simulator/mixing.json
"""

import statistics
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any

import networkx as nx
import torch
import typer
from rich import box
from rich.table import Table
from torch import Tensor

from benchmarks.common.driver import Report, Rounds, Threads, Workers, console
from benchmarks.common.timing import Timings, in_turns, median_ratio, timed
from decentral import topology as topologies
from decentral.network.mixing import Mixing
from decentral.network.stacked import StackedComm
from decentral.topology import Topology
from decentral.training.measurements import squared_distance

NAMED: dict[str, dict[str, Any]] = {
    "ring": {},
    "torus": {},
    "exponential": {},
    "random_regular": {"degree": 4},
    "one_peer_exponential": {},
    "random_matchings": {"graph": "torus"},
}
SHORT = ("ring", "torus", "exp", "4-reg", "1-peer", "match", "file")  # in the table
MIN_S = 2e-3  # minimum duration of a timed turn


def run(
    workers: Workers = None,
    parameters: Annotated[
        list[int] | None, typer.Option(help="Number of parameters. Can be repeated.")
    ] = None,
    rounds: Rounds = 7,
    threads: Threads = 1,
) -> Report:
    """Compare averaging with copying the models of all workers.

    The defaults are 64, 256, 1,024 and 4,096 workers, with 650 and 19,210 parameters in float32.
    """
    workers = workers or [64, 256, 1024, 4096]
    parameters = parameters or [650, 19_210]
    torch.set_num_threads(threads)
    rows, means = [], []
    with console.status("timing"):
        for n in workers:
            graphs = built(n)
            for size in parameters:
                x = torch.randn(n, size)
                rows += [mixing(topology, x, rounds) for topology in graphs]
                means.append(averages(x, rounds))
    console.print(table(rows, means, rounds, threads))
    settings = {"pairs": rounds, "workers": workers, "parameters": parameters}
    return Report({"settings": settings, "mixing": rows, "averages": means})


def built(n: int) -> list[Topology]:
    """The topologies of n workers; of a file, a graph whose degrees are 2 to 2 log2(n) or so."""
    graphs = [topologies.build(n, name, **options) for name, options in NAMED.items()]
    graph = nx.barabasi_albert_graph(n, 2, seed=1)
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "file.gml"
        nx.write_gml(graph, file)
        graphs.append(topologies.build(file=file))
    return graphs


def mixing(topology: Topology, x: Tensor, rounds: int) -> dict[str, Any]:
    """Of a topology; x on a GPU is timed by the clock alone."""
    comm = StackedComm(len(x), Mixing(topology), x.dtype, x.device.type)
    other = torch.zeros_like(x)
    step = 0

    def mix() -> None:
        nonlocal step
        comm.start_mix_(x, step)(x)
        comm.events.clear()
        step += 1

    entries = sum(W.nnz for W in topology.matrices) / len(topology.matrices)
    wall_s, cpu_s = beside_copy(mix, lambda: other.copy_(x), rounds, len(topology.matrices))
    copies = entries / len(x)
    return {
        "topology": topology.name,
        "workers": len(x),
        "parameters": x.shape[1],
        "copies": copies,
        "mix_ms": statistics.median(wall_s["operation"]) * 1e3,
        "copy_ms": statistics.median(wall_s["copy"]) * 1e3,
        "ratio": median_ratio(cpu_s["operation"], cpu_s["copy"]) / copies,
        "clock_ratio": median_ratio(wall_s["operation"], wall_s["copy"]) / copies,
    }


def averages(x: Tensor, rounds: int) -> dict[str, Any]:
    """The mean over workers, and with it each worker's distance from it, in copies."""
    other = torch.zeros_like(x)
    mean = x.mean(dim=0, keepdim=True)
    row: dict[str, Any] = {"workers": len(x), "parameters": x.shape[1]}
    acts: dict[str, Callable[[], object]] = {
        "mean": lambda: x.mean(dim=0, keepdim=True),
        "distance": lambda: squared_distance(x, mean),
    }
    for name, act in acts.items():
        cpu_s = beside_copy(act, lambda: other.copy_(x), rounds, 1).cpu_s
        row[name] = median_ratio(cpu_s["operation"], cpu_s["copy"])
    return row


def beside_copy(
    operation: Callable[[], object], copy: Callable[[], object], rounds: int, multiple_of: int
) -> Timings:
    """Time `operation` and `copy` in turns.

    A turn lasts about `MIN_S`, and its number of calls is a multiple of `multiple_of`.
    """
    functions = {"operation": operation, "copy": copy}
    calls = {
        name: multiple_of * max(1, round(MIN_S / (multiple_of * timed(function, 3).cpu_s)))
        for name, function in functions.items()
    }
    return in_turns(functions, rounds, calls=calls)


def table(
    rows: list[dict[str, Any]], means: list[dict[str, Any]], rounds: int, threads: int
) -> Table:
    grid = Table(
        title=f"times of degree + 1 copies of the buffer: medians of {rounds} rounds; threads: "
        f"{threads}",
        caption="copy: ms of one. mean, dist(ance): times of one copy. All of processor time",
        box=box.SIMPLE_HEAD,
    )
    for name in ("n", "D", "copy", *SHORT, "mean", "dist"):
        grid.add_column(name, justify="right", no_wrap=True)
    for mean in means:
        size = mean["workers"], mean["parameters"]
        own = [row for row in rows if (row["workers"], row["parameters"]) == size]
        grid.add_row(
            *(str(number) for number in size),
            f"{statistics.median(row['copy_ms'] for row in own):.3g}",
            *(f"{row['ratio']:.2f}" for row in own),
            f"{mean['mean']:.2f}",
            f"{mean['distance']:.2f}",
        )
    return grid
