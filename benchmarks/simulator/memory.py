"""How much memory does the simulator take? Peak resident memory, in buffers of all workers' models.

An MLP of a million parameters on digits, batch 1, gossip SGD with momentum on a ring, float32: some
steps, a record among them. A buffer is n x D floats; parameters, gradient and momentum are one
each, whatever else is at a time comes on top.

    python -m benchmarks.simulator memory --out benchmarks/results/simulator/memory.json

Linux, where a process' peak can be asked for.
"""

import resource
from functools import partial
from typing import Annotated, Any

import psutil
import torch
import typer

from benchmarks.common.driver import Report, console
from benchmarks.common.timing import timed
from decentral.config.reading import load
from decentral.experiment import build
from decentral.simulator.engine import Simulator
from decentral.training.segment import Averaging, Segment

HIDDEN = 964


def run(
    workers: Annotated[int, typer.Option(min=2, help="Number of workers.")] = 1024,
    hidden: Annotated[int, typer.Option(min=1, help="Width of the two hidden layers.")] = HIDDEN,
    steps: Annotated[int, typer.Option(min=1, help="Number of steps.")] = 3,
    dtype: Annotated[str, typer.Option(help="float32 or bfloat16.")] = "float32",
) -> Report:
    """Measure the peak memory of a few simulated steps."""
    config: dict[str, Any] = {
        "workers": workers,
        "steps": steps,
        "dtype": dtype,
        "task": {
            "name": "digits",
            "batch_size": 1,
            "model": {"name": "mlp", "hidden": [hidden, hidden]},
        },
        "optimizer": {"name": "sgd", "lr": 0.01, "momentum": 0.9},
        "algorithm": {"name": "gossip_sgd"},
        "topology": {"name": "ring"},
    }
    experiment = build(load(config))
    before = psutil.Process().memory_info().rss
    simulator = Simulator(experiment)
    times = []
    for step in range(steps):
        segment = Segment(step, step + 1, Averaging.NEIGHBOURS, False, record=step % 2 == 1)
        times.append(timed(partial(simulator.run, segment)).wall_s)
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    parameters = sum(p.numel() for p in experiment.task.model.parameters())
    buffer = workers * parameters * experiment.dtype.itemsize
    result = {
        "settings": config,
        "parameters": parameters,
        "buffer_gib": buffer / 2**30,
        "peak_gib": peak / 2**30,
        "buffers": (peak - before) / buffer,
        "step_s": min(times),
    }
    console.print(
        f"{workers} workers x {parameters:,} parameters in {dtype}: peak {peak / 2**30:.2f} GiB,"
        f" {result['buffers']:.2f} buffers of {buffer / 2**30:.2f} GiB beside the process itself;"
        f" a step {min(times):.2f} s; threads: {torch.get_num_threads()}"
    )
    return Report(result)
