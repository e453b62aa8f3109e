"""How much memory does a site need, and how long does its `step` stand still in a round?

Sites take `diloco` rounds with a float32 model through a folder, each in a process of its own. Then
one more joins. Memory is the peak of a process beyond its weights and gradients, in models. A step
sleeps in place of a GPU's work, and all its time but that of the inner optimizer counts as standing
still. Needs Linux.

    python -m benchmarks.buckets.site_size --out benchmarks/results/buckets/site_size.json
"""

import os
import re
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Annotated

import torch
import typer

import decentral
from benchmarks.common import machine

PERIOD, TENSORS = 4, 50


def memory(name: str) -> int:
    """Bytes of this process: VmRSS now, or VmHWM at most."""
    found = re.search(rf"{name}:\s*(\d+) kB", Path("/proc/self/status").read_text())
    assert found is not None
    return 1024 * int(found[1])


def site(url: str, parameters: int, sites: int, rounds: int, step_s: float) -> dict[str, float]:
    torch.set_num_threads(1)
    model = torch.nn.ParameterList(torch.zeros(parameters // TENSORS) for _ in range(TENSORS))
    for parameter in model:
        parameter.grad = torch.rand_like(parameter)
    bare, inner = torch.optim.SGD(model.parameters(), lr=1e-3), list[float]()
    bare.step()
    bare.register_step_pre_hook(lambda *_: inner.append(-time.perf_counter()))
    bare.register_step_post_hook(lambda *_: inner.append(time.perf_counter()))
    wrap, before = decentral.wrap, memory("VmRSS")
    optimizer = wrap(model, bare, "diloco", period=PERIOD, over=decentral.Bucket(url, sites))
    in_step, steps = list[float](), 0
    while steps < PERIOD * rounds and optimizer.bytes_sent <= 4 * parameters * rounds:
        time.sleep(step_s)
        sent, began = optimizer.bytes_sent, time.perf_counter()
        optimizer.step()
        in_step.append(time.perf_counter() - began - sum(inner[-2:]))
        steps += PERIOD * (optimizer.bytes_sent > sent)
    optimizer.close()
    # The first step checks the gradients. The last round is taken in `close`.
    in_round = sum(in_step[1:-1]) / max(1, rounds - 1)
    return {"models": (memory("VmHWM") - before) / (4 * parameters), "still_s": in_round}


def main(
    parameters: Annotated[int, typer.Option(min=TENSORS)] = 100_000_000,
    sites: Annotated[list[int] | None, typer.Option(min=1, help="By default 2 and 4.")] = None,
    rounds: Annotated[int, typer.Option(min=2)] = 4,
    step_ms: Annotated[float, typer.Option(min=0)] = 2000,
    out: Annotated[Path | None, typer.Option(help="Write the figures there, as JSON.")] = None,
) -> None:
    """Train, and print memory and seconds."""
    load, rows = os.getloadavg()[0], []
    for count in sites or (2, 4):
        with tempfile.TemporaryDirectory() as url:
            with ProcessPoolExecutor(count, get_context("spawn")) as pool:
                call = url, parameters, count, rounds, step_ms / 1e3
                found = [each.result() for each in [pool.submit(site, *call) for _ in range(count)]]
            for saved in Path(url).glob("*/part-0/models/*"):  # so that it must read all rounds
                if int(saved.stem):
                    saved.unlink()
            with ProcessPoolExecutor(1, get_context("spawn")) as pool:
                joining = pool.submit(site, url, parameters, count, 0, 0).result()
            largest = max(file.stat().st_size for file in Path(url).rglob("*"))
        row = {
            "sites": count,
            "models": max(each["models"] for each in found),
            "models_to_join": joining["models"],
            "still_s": sum(each["still_s"] for each in found) / count,
            "largest_file_mb": largest / 1e6,
        }
        rows.append(row)
        typer.echo(", ".join(f"{name} {value:.3g}" for name, value in row.items()))
    if out is not None:
        settings = {"parameters": parameters, "rounds": rounds, "step_ms": step_ms}
        result = {"benchmark": "site_size", "settings": settings, "runs": rows}
        machine.write(result | {"machine": machine.describe(load)}, out)


if __name__ == "__main__":
    typer.run(main)
