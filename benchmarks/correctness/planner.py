"""Does `decentral plan` find what the full grid finds, at a fraction of its cost? Three clusters.

On each cluster all candidates (methods, topologies, one period), learning rates and seeds are run
to the target or to the last step: the grid. The plan searches the same candidates. Compared are the
simulated time to the target of the plan's first choice, as the grid measured it, with the best of
the grid, and the worker-steps that each simulated. Both stop a run at the target.

    OMP_NUM_THREADS=1 python -m benchmarks.correctness.planner \
        --out benchmarks/results/correctness/planner.json
"""

import math
import os
import time
from itertools import product
from pathlib import Path
from typing import Annotated, Any

import typer
from rich import box
from rich.console import Console
from rich.table import Table

from benchmarks.common import machine
from decentral.tools.plan.candidates import candidates
from decentral.tools.plan.cluster import Cluster
from decentral.tools.plan.estimate import Estimate, estimate
from decentral.tools.plan.options import ClusterOptions, PlanOptions
from decentral.tools.plan.search import Arm, Found, Search, Target, results

ROOT = Path(__file__).parents[2]
WITHIN = 0.1  # of the best simulated time
SHARE = 0.2  # of the grid's worker-steps


def main(
    cluster: Annotated[
        list[str] | None, typer.Option(help="Of topologies/, without .gml; may be repeated.")
    ] = None,
    target: Annotated[str, typer.Option(help="As `decentral plan` takes it.")] = "accuracy=0.93",
    period: Annotated[list[int] | None, typer.Option(help="H; may be repeated.")] = None,
    lr: Annotated[list[float] | None, typer.Option(help="May be repeated.")] = None,
    compute_ms: Annotated[float, typer.Option(help="Of a local step.")] = 5.0,
    alpha: Annotated[float, typer.Option(help="Dirichlet, of the split.")] = 0.1,
    seeds: Annotated[int, typer.Option(min=1)] = 3,
    steps: Annotated[int, typer.Option(min=1, help="The most of a run.")] = 200,
    every: Annotated[int, typer.Option(min=1, help="Steps between evaluations.")] = 2,
    jobs: Annotated[int | None, typer.Option(min=1, help="Processes; one a core.")] = None,
    out: Annotated[Path | None, typer.Option(help="Write the figures there, as JSON.")] = None,
) -> None:
    """Run the grid and the plan on each cluster, and compare."""
    load, start = os.getloadavg()[0], time.perf_counter()
    console = Console()
    names = cluster or ["homes8", "abilene", "racks16"]
    periods, lrs = period or [8], lr or [0.1, 0.3, 1.0]
    settings = {
        "target": target,
        "periods": periods,
        "lrs": lrs,
        "compute_ms": compute_ms,
        "alpha": alpha,
        "seeds": seeds,
        "steps": steps,
        "every": every,
    }
    run = PlanOptions(lr=lrs, seeds=seeds, max_steps=steps, every=every, jobs=jobs)
    rows = []
    for name in names:
        rows.append(compare(name, Target.parse(target), compute_ms, alpha, periods, run))
        console.print(table(rows[-1:]))
    console.print(table(rows))
    good = all(row["within"] for row in rows) and all(row["cheap"] for row in rows)
    console.print(
        f"The claim {'holds' if good else 'does not hold'} for these figures: first choice within"
        f" {WITHIN:.0%} of the grid's best, at {SHARE:.0%} of its worker-steps or less."
    )
    if out is not None:
        result = {
            "benchmark": "planner",
            "settings": settings,
            "clusters": rows,
            "holds": good,
            "seconds": time.perf_counter() - start,
            "machine": machine.describe(load),
        }
        machine.write(result, out)
        console.print(f"written to {out}")


def compare(
    name: str,
    target: Target,
    compute_ms: float,
    alpha: float,
    periods: list[int],
    run: PlanOptions,
) -> dict[str, Any]:
    """One cluster: the plan's first choice and the grid's."""
    file = ROOT / "topologies" / f"{name}.gml"
    cluster = Cluster.build(ClusterOptions(cluster=file, compute_ms=compute_ms))
    task = {
        "name": "digits",
        "batch_size": 16,
        "model": {"name": "mlp", "hidden": [32]},
        "partition": {"kind": "dirichlet", "alpha": alpha},
    }
    base = {"workers": cluster.workers, "task": task, "network": cluster.section}
    size = 4 * (64 * 32 + 32 + 32 * 10 + 10)  # bytes of that network
    these = candidates(cluster.workers, cluster.file, periods=periods)
    estimates = [estimate(candidate, cluster, size) for candidate in these]
    search = Search(base, target, run)
    found, plan_steps = search.fastest(estimates)
    began = time.perf_counter()
    all_found, grid_steps = run_all(search, estimates)
    print(f"{name}: the grid took {time.perf_counter() - began:.0f} s", flush=True)
    first, best = found[0], all_found[0]
    measured = {row.candidate: row.time_s for row in all_found}
    times = [row.time_s for row in all_found if row.time_s is not None]
    mine = measured[first.candidate]
    ratio = None if mine is None or best.time_s is None else mine / best.time_s
    return {
        "cluster": name,
        "workers": cluster.workers,
        "candidates": len(these),
        "reached": len(times),
        "plan": {**row_of(first), "worker_steps": plan_steps * cluster.workers},
        "grid": {**row_of(best), "worker_steps": grid_steps * cluster.workers},
        "slowest_s": max(times, default=None),
        "ratio": ratio,
        "share": plan_steps / grid_steps,
        "within": ratio is not None and ratio <= 1 + WITHIN,
        "cheap": plan_steps <= SHARE * grid_steps,
    }


def run_all(search: Search, estimates: list[Estimate]) -> tuple[list[Found], int]:
    """Run every candidate with every learning rate and seed."""
    choices = product(estimates, search.options.lr, range(search.options.seeds))
    arms = [Arm(e.candidate, lr, seed, e.step_s) for e, lr, seed in choices]
    with search.runs() as advance:
        return results(dict(zip(arms, advance(arms, math.inf), strict=True)))


def row_of(found: Found) -> dict[str, Any]:
    return {
        "candidate": str(found.candidate),
        "lr": found.lr,
        "time_s": found.time_s,
        "spread_s": found.spread_s,
    }


def table(rows: list[dict[str, Any]]) -> Table:
    made = Table(title="simulated seconds to the target", box=box.SIMPLE_HEAD, padding=0)
    for name in ("cluster", "plan's choice", "s", "grid's best", "s", "ratio", "cost"):
        made.add_column(name, justify="right" if name in ("s", "ratio", "cost") else "left")
    for row in rows:
        ratio = "-" if row["ratio"] is None else f"{row['ratio']:.2f}"
        cells = [row["cluster"]]
        for side in ("plan", "grid"):
            time_s = row[side]["time_s"]
            seconds = "-" if time_s is None else f"{time_s:.3g}"
            cells += [f"{row[side]['candidate']} lr={row[side]['lr']:g}", seconds]
        made.add_row(*cells, ratio, f"{row['share']:.0%}")
    return made


if __name__ == "__main__":
    typer.run(main)
