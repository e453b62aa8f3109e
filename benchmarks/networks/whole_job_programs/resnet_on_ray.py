"""Train, evaluate and save the padded ResNet with Ray Train or `decentral.run`.

The only argument is a JSON object with the arguments of `train`.
"""

import json
import sys
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.functional import cross_entropy

import decentral
from benchmarks.networks.whole_job_programs import resnet


def ddp_loop(job: dict[str, Any]) -> None:
    """Train one process of DDP on the batches in batches.pt."""
    config, rank, size = job["config"], dist.get_rank(), dist.get_world_size()
    folder = config["task"]["folder"]
    (x, y), test = torch.load(f"{folder}/data.pt", mmap=True)
    model = resnet.resnet(config["task"]["step_s"])
    # A broadcast of BatchNorm's statistics would delay each forward pass.
    ddp = torch.nn.parallel.DistributedDataParallel(
        model, bucket_cap_mb=job["bucket_mb"], broadcast_buffers=False
    )
    if job["fp16"]:
        ddp.register_comm_hook(None, fp16_compress_hook)
    optimizer = torch.optim.SGD(model.parameters(), config["optimizer"]["lr"], **resnet.SGD)
    schedule = torch.optim.lr_scheduler.PolynomialLR(optimizer, config["steps"])
    host, place = divmod(rank, resnet.PROCESSES)
    began = time.time()
    for batch in torch.load(f"{folder}/batches.pt")[:, host, place :: resnet.PROCESSES]:
        cross_entropy(ddp(x[batch]), y[batch]).backward()
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
    training_s = time.time() - began
    with torch.no_grad():
        for buffer in filter(torch.is_floating_point, model.buffers()):
            dist.all_reduce(buffer.div_(size))
        x, y = (tensor[rank::size] for tensor in test)
        loss = cross_entropy(model.eval()(x), y, reduction="sum") / len(test[1])
        dist.all_reduce(loss)
    if rank == 0:
        torch.save(model.state_dict(), f"{job['out']}/model.pt")
        write_result(job["out"], loss=loss.item(), began=began, training_s=training_s)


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
            scaling_config=ray.train.ScalingConfig(num_workers=resnet.HOSTS * resnet.PROCESSES),
            run_config=ray.train.RunConfig(storage_path=out),
        ).fit()
        return
    keys = {"address": "auto", "fsdp": False}
    keys |= {"processes_per_worker": resnet.PROCESSES, "cpus_per_worker": resnet.PROCESSES}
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
