"""What do ten times the workers, and ten times the parameters, cost in a simulated bucket?

DiLoCo with a round every 10 steps, on digits, with and without `over`, each run in a process of its
own. Seconds are those of the processor, and memory is the peak of the process.

    python -m benchmarks.buckets.simulated_sites \
        --out benchmarks/results/buckets/simulated_sites.json
"""

import os
import resource
import time
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Annotated, Any

import typer
from rich import box
from rich.console import Console
from rich.table import Table

import decentral
from benchmarks.common import machine


def train(workers: int, width: int, over: dict[str, float] | None, steps: int) -> dict[str, Any]:
    run, began = decentral.run, time.process_time()
    summary = run(
        {
            "workers": workers,
            "steps": steps,
            "task": {"name": "digits", "model": {"name": "mlp", "hidden": [width]}},
            "optimizer": {"name": "sgd", "lr": 0.1},
            "algorithm": {"name": "diloco", "period": 10},
            "network": {"compute_ms": 100, "bandwidth_gbps": 1},
            "over": over,
            "sim": {"threads": 1},
        }
    ).summary
    return {
        "workers": workers,
        "parameters": summary["parameters"],
        "bucket": over is not None,
        "seconds": time.process_time() - began,
        "memory_mb": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1e3,
    }


def main(
    workers: Annotated[int, typer.Option(min=1, help="And ten times as many.")] = 20,
    width: Annotated[int, typer.Option(min=1, help="Hidden units, and ten times as many.")] = 256,
    steps: Annotated[int, typer.Option(min=10)] = 100,
    out: Annotated[Path | None, typer.Option(help="Write the figures there, as JSON.")] = None,
) -> None:
    """Train, and print seconds and memory."""
    load, console, rows = os.getloadavg()[0], Console(), list[dict[str, Any]]()
    table = Table(box=box.SIMPLE_HEAD)
    for column in ("workers", "parameters", "bucket", "seconds", "memory"):
        table.add_column(column, justify="right")
    for n, hidden in ((workers, width), (10 * workers, width), (workers, 10 * width)):
        for over in (None, {"grace_s": 0.2}):
            # A process for each run, because a peak of memory never falls.
            with ProcessPoolExecutor(1, get_context("spawn")) as pool:
                row = pool.submit(train, n, hidden, over, steps).result()
            rows.append(row)
            figures = f"{row['seconds']:.1f}", f"{row['memory_mb']:,.0f} MB"
            table.add_row(str(n), f"{row['parameters']:,}", "yes" if over else "no", *figures)
    console.print(table)
    if out is not None:
        result = {
            "benchmark": "simulated_sites",
            "settings": {"steps": steps},
            "runs": rows,
            "machine": machine.describe(load),
        }
        machine.write(result, out)
        console.print(f"written to {out}")


if __name__ == "__main__":
    typer.run(main)
