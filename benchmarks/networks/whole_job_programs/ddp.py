"""Train the model of a job with torch's DDP, on the batches that decentral would draw."""

import copy
import time
from collections import defaultdict
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

from benchmarks.networks.whole_job_programs.jobs import EMBEDDING, FIRST_STEPS, JOBS, PROCESSES
from decentral.config.reading import load
from decentral.engines.experiment import build

OPTIMIZERS = {"sgd": torch.optim.SGD, "adamw": torch.optim.AdamW}
EXACT_STEPS = 10  # before PowerSGD begins; its default is 1,000


def save_batches(config: dict[str, Any]) -> None:
    """Save the sample indices of a run, [steps, processes, batch], beside its data."""
    sampler = build(load(config)).data.sampler([*range(config["workers"])])
    hosts = torch.stack([*map(sampler.indices, range(config["steps"]))])
    processes = hosts.unflatten(-1, (-1, PROCESSES)).transpose(-1, -2).flatten(1, 2)
    torch.save(processes, f"{config['task']['folder']}/batches.pt")


def rate_factor(step: int, warmup: int, steps: int) -> float:
    """Return the factor of a linear warm-up that is followed by a linear decay to zero."""
    return (step + 1) / warmup if step < warmup else (steps - step) / (steps - warmup)


def build_optimizer(model: nn.Module, config: dict[str, Any]) -> torch.optim.Optimizer:
    options, parameters = dict(config), dict(model.named_parameters())
    groups = [
        {"params": parameters.pop(EMBEDDING), "lr": group["lr"]}
        for group in options.pop("param_groups", {}).values()
    ]
    groups.append({"params": [*parameters.values()]})
    return OPTIMIZERS[options.pop("name")](groups, fused=True, **options)


def register_powersgd(ddp: DistributedDataParallel, rank: int) -> None:
    """Register torch's PowerSGD hook, with a process group for each bucket.

    The hook starts all-reduces from callbacks. With one gloo group, the processes start those of
    different buckets in different orders, and abort.
    """
    groups = defaultdict(dist.new_group)

    def hook(state: PowerSGDState, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
        state.process_group = groups[bucket.index()]
        return powerSGD_hook(state, bucket)

    state = PowerSGDState(None, rank, start_powerSGD_iter=EXACT_STEPS, min_compression_rate=1)
    ddp.register_comm_hook(state, hook)


def train(
    config: dict[str, Any], bucket_mb: float, powersgd: int | None, fp16: bool
) -> tuple[nn.Module, dict[str, Any]]:
    """Train this process on its share of the saved batches.

    Returns:
        The model, and a dictionary with its held-out `loss`, the time at which the training
        `began`, and its duration `training_s`. `first_s` and `last_s` are the seconds from then
        until the end of the first steps, and of all steps.
    """
    rank, size = dist.get_rank(), dist.get_world_size()
    job, folder = JOBS[config["task"]["job"]], config["task"]["folder"]
    (x, y), test = torch.load(f"{folder}/data.pt", mmap=True)
    model = job.model(config["task"]["step_s"], config.get("seed", 0))
    # The first step loads kernels. decentral takes a trial step, which is not timed either.
    job.loss(copy.deepcopy(model)(x[: job.batch_size]), y[: job.batch_size]).backward()
    # A broadcast of BatchNorm's statistics would delay each forward pass.
    ddp = DistributedDataParallel(model, bucket_cap_mb=bucket_mb, broadcast_buffers=False)
    if powersgd:
        register_powersgd(ddp, powersgd)
    if fp16:
        ddp.register_comm_hook(None, fp16_compress_hook)
    optimizer = build_optimizer(model, config["optimizer"])
    factor = partial(rate_factor, warmup=config["lr_schedule"]["warmup"], steps=config["steps"])
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, factor)
    dist.barrier()
    began, ends = time.time(), []
    for batch in torch.load(f"{folder}/batches.pt").chunk(size, dim=1)[rank].flatten(1):
        job.loss(ddp(x[batch]), y[batch]).backward()
        if clip_norm := config["gradient"]["clip_norm"]:
            torch.nn.utils.clip_grad_norm_(model.parameters(), clip_norm)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        ends.append(time.time() - began)
    with torch.no_grad():
        for buffer in filter(torch.is_floating_point, model.buffers()):
            dist.all_reduce(buffer.div_(size))
        x, y = (tensor[rank::size] for tensor in test)
        loss = job.loss(model.eval()(x), y) * len(y) / len(test[1])
        dist.all_reduce(loss)
    times = {"began": began, "training_s": ends[-1], "first_s": ends[:FIRST_STEPS][-1]}
    return model, {"loss": loss.item(), **times, "last_s": ends[-1]}
