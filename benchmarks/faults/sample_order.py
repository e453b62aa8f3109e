"""What does the order of samples cost a worker after another worker has left?

    python -m benchmarks.faults.sample_order --out benchmarks/results/faults/sample_order.json

One worker draws its batches of an epoch: with the plain sampler, after a change in the first step
of that epoch, and in a later epoch. The three take turns, each in a forked process. Times are CPU
seconds, and memory is the growth of the peak resident size, without the shards that all three
hold. Figures are medians over the rounds.
"""

import multiprocessing
import os
import resource
import statistics
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import torch
import typer
from torch import Tensor

from benchmarks.common import machine
from decentral.tasks import Sampler
from decentral.tasks.sampling.data_order import DataOrder, QueueSampler, SampleQueue

CASES = "plain", "interrupted_epoch", "later_epoch"
BATCH = 256


def peak_mb() -> float:
    unit = 1 if sys.platform == "darwin" else 1024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit / 1e6


def measure(case: str, shards: Sequence[Tensor]) -> dict[str, float]:
    """Create worker 0's sampler for `case`, and draw its batches of one epoch."""
    workers = len(shards)
    before_mb = peak_mb()
    began = time.process_time()
    if case == "plain":
        sampler = Sampler(shards, BATCH, 0, "shuffle", [0])
    else:
        order = DataOrder((*range(workers),), workers).changed(1, range(workers - 1))
        sampler = QueueSampler(SampleQueue(shards, BATCH, 0), order, BATCH, 0, [0])
        workers -= 1
    # The last steps are left out, because a sampler draws ahead into the next epoch.
    steps = int(0.95 * sum(map(len, shards)) / (workers * BATCH))
    first = 2 * steps if case == "later_epoch" else 1
    sampler.indices(first)
    first_batch_s = time.process_time() - began
    for step in range(first, first + steps):
        sampler.indices(step)
    epoch_s = time.process_time() - began
    return {"first_batch_s": first_batch_s, "epoch_s": epoch_s, "memory_mb": peak_mb() - before_mb}


def measure_in_fork(case: str, shards: Sequence[Tensor]) -> dict[str, float]:
    """Call `measure` in a new process, whose peak memory starts at the current size."""
    context = multiprocessing.get_context("fork")
    receiver, sender = context.Pipe(duplex=False)
    process = context.Process(target=lambda: sender.send(measure(case, shards)))
    process.start()
    sender.close()
    figures = receiver.recv()
    process.join()
    return figures


def main(
    samples: Annotated[int, typer.Option(min=10**4)] = 10**8,
    workers: Annotated[int, typer.Option(min=2, help="Before the change.")] = 16,
    rounds: Annotated[int, typer.Option(min=1)] = 3,
    out: Annotated[Path | None, typer.Option(help="Write the figures there, as JSON.")] = None,
) -> None:
    """Compare the sampler after a change of the workers with the plain sampler."""
    torch.set_num_threads(1)
    load = os.getloadavg()[0]
    shards = torch.arange(samples).tensor_split(workers)
    measured = [{case: measure_in_fork(case, shards) for case in CASES} for _ in range(rounds)]
    results = {}
    for case in CASES:
        runs = [each[case] for each in measured]
        results[case] = {name: statistics.median(run[name] for run in runs) for name in runs[0]}
        print(case, ", ".join(f"{name} {value:.3g}" for name, value in results[case].items()))
    if out is not None:
        settings = {"samples": samples, "workers": workers, "batch": BATCH, "rounds": rounds}
        figures = {"benchmark": "sample_order", "settings": settings, "samplers": results}
        machine.write(figures | {"machine": machine.describe(load)}, out)


if __name__ == "__main__":
    typer.run(main)
