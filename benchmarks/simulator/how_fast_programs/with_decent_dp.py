"""A worker of how_fast.py with Decent-DP. Prints how many steps it takes in a second."""

import sys
import time

import torch
import torch.distributed as dist
from decent_dp.ddp import DecentralizedDataParallel  # pyright: ignore
from decent_dp.utils import initialize_dist  # pyright: ignore

from benchmarks.simulator.simulator_rate import SGD, TASKS, draw
from decentral.config.reading import load
from decentral.experiment import build

model, seconds = sys.argv[1], float(sys.argv[2])
rank, workers = initialize_dist()
config = {"steps": 1, "workers": workers, "optimizer": {"name": "sgd"} | SGD, "task": TASKS[model]}
experiment = build(load(config | {"algorithm": {"name": "parallel_sgd"}}))
trained = DecentralizedDataParallel(
    experiment.task.model,
    optim_fn=lambda named: torch.optim.SGD([tensor for _, tensor in named], **SGD),
    topology="ring",
)
sampler, steps, began = experiment.sampler([rank]), 0, 0.0
ends = torch.zeros(1)
while not ends:
    if steps == 20:  # warm
        began = time.perf_counter()
    x, target = (part[0] for part in draw(experiment, sampler, steps))
    trained.zero_grad()
    experiment.task.loss(trained(x), target).backward()  # this takes the step too
    steps += 1
    if steps > 20 and steps % 20 == 0:  # all end together
        ends += time.perf_counter() - began > seconds
        dist.all_reduce(ends)
if rank == 0:
    print((steps - 20) / (time.perf_counter() - began))
dist.destroy_process_group()
