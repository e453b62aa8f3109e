"""Train, evaluate and save the model of a job with Ray Train or `decentral.run`.

The only argument is a JSON object with the arguments of `train`.
"""

import json
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

import decentral
from benchmarks.networks.whole_job_programs.jobs import HOSTS, JOBS, PROCESSES

OPTIMIZERS = {"sgd": torch.optim.SGD, "adamw": torch.optim.AdamW}


def rate_factor(step: int, warmup: int, steps: int) -> float:
    """Return the factor of a linear warm-up that is followed by a linear decay to zero."""
    return (step + 1) / warmup if step < warmup else (steps - step) / (steps - warmup)


def ddp_loop(run: dict[str, Any]) -> None:
    """Train one process of DDP on the batches in batches.pt."""
    config, rank, size = run["config"], dist.get_rank(), dist.get_world_size()
    job, folder = JOBS[config["task"]["job"]], config["task"]["folder"]
    (x, y), test = torch.load(f"{folder}/data.pt", mmap=True)
    model = job.model(config["task"]["step_s"], 0)
    # A broadcast of BatchNorm's statistics would delay each forward pass.
    ddp = torch.nn.parallel.DistributedDataParallel(
        model, bucket_cap_mb=run["bucket_mb"], broadcast_buffers=False
    )
    if run["fp16"]:
        ddp.register_comm_hook(None, fp16_compress_hook)
    options = dict(config["optimizer"])
    optimizer = OPTIMIZERS[options.pop("name")](model.parameters(), fused=True, **options)
    factor = partial(rate_factor, warmup=config["lr_schedule"]["warmup"], steps=config["steps"])
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, factor)
    host, place = divmod(rank, PROCESSES)
    began = time.time()
    for batch in torch.load(f"{folder}/batches.pt")[:, host, place::PROCESSES]:
        job.loss(ddp(x[batch]), y[batch]).backward()
        if job.clip_norm:
            torch.nn.utils.clip_grad_norm_(model.parameters(), job.clip_norm)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
    training_s = time.time() - began
    with torch.no_grad():
        for buffer in filter(torch.is_floating_point, model.buffers()):
            dist.all_reduce(buffer.div_(size))
        x, y = (tensor[rank::size] for tensor in test)
        loss = job.loss(model.eval()(x), y) * len(y) / len(test[1])
        dist.all_reduce(loss)
    if rank == 0:
        torch.save(model.state_dict(), f"{run['out']}/model.pt")
        write_result(run["out"], loss=loss.item(), began=began, training_s=training_s)


def write_result(out: str, **result: float) -> None:
    Path(out, "result.json").write_text(json.dumps(result))


def train(config: dict[str, Any], out: str, ddp: dict[str, Any] | None) -> None:
    """Train as `config` says. With `ddp`, which has `bucket_mb` and `fp16`, use Ray Train."""
    if ddp:
        import ray.train.torch

        ray.init("auto", runtime_env={"env_vars": {"GLOO_SOCKET_IFNAME": "eth0"}})
        ray.train.torch.TorchTrainer(
            ddp_loop,
            train_loop_config={"config": config, "out": out, **ddp},
            scaling_config=ray.train.ScalingConfig(num_workers=HOSTS * PROCESSES),
            run_config=ray.train.RunConfig(storage_path=out),
        ).fit()
        return
    keys = {"address": "auto", "fsdp": False}
    keys |= {"processes_per_worker": PROCESSES, "cpus_per_worker": PROCESSES}
    run, called = decentral.run, time.time()
    summary = run(config, out=f"{out}/run", engine="ray", ray=keys).summary
    parts = summary["time"]
    began, training_s = (
        called + parts["start"],
        parts["computing"] + parts["data"] + parts["waiting"],
    )
    write_result(out, loss=summary["final"]["eval_loss"], began=began, training_s=training_s)


if __name__ == "__main__":
    train(**json.loads(sys.argv[1]))
