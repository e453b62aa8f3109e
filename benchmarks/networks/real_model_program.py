"""The training loop that real_model.py starts on each of its hosts. Rank 0 prints JSON."""

import json
import os
import time
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import typer
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel

import decentral
from benchmarks.common import ranks
from benchmarks.networks.whole_job_programs.ddp import register_powersgd

HOSTS, BATCH, PERIOD = 2, 4, 8
DATA = "passages.pt"  # for training and for testing, beside the model
FP16, POWERSGD, GRADIENTS = "DDP, fp16 hook", "DDP, PowerSGD rank 8", "compress_gradients"
WRAPPED = {
    "Gossip-PGA": (("gossip_pga", "ring"), {}),
    "Gossip-PGA, overlap": (("gossip_pga", "ring"), {"overlap": True}),
    "Local SGD": (("local_sgd",), {}),
    "Local SGD, overlap": (("local_sgd",), {"overlap": True}),
}
METHODS = FP16, POWERSGD, GRADIENTS, *WRAPPED


def distributed(method: str, model: nn.Module, lr: float) -> tuple[nn.Module, Any]:
    """Return the module to call and its optimizer."""
    optimizer = torch.optim.AdamW(model.parameters(), lr=lr, fused=True)
    if method in WRAPPED:
        arguments, options = WRAPPED[method]
        return model, decentral.wrap(model, optimizer, *arguments, period=PERIOD, bits=2, **options)
    ddp = DistributedDataParallel(model, gradient_as_bucket_view=True)
    if method == FP16:
        ddp.register_comm_hook(None, fp16_compress_hook)
    elif method == POWERSGD:
        register_powersgd(ddp, rank=8)
    else:
        decentral.compress_gradients(ddp, bits=2)
    return ddp, optimizer


@torch.no_grad()
def held_out_loss(model: nn.Module, passages: Tensor) -> float:
    """Return the mean loss of `passages`, of which each host computes an equal part."""
    model.eval()
    batches = passages[dist.get_rank() :: HOSTS].split(BATCH)
    loss = torch.stack([model(input_ids=each, labels=each).loss for each in batches]).mean()
    model.train()
    dist.all_reduce(loss)
    return loss.item() / HOSTS


def main(
    rank: int = typer.Option(),
    folder: str = typer.Option(),
    method: str = typer.Option(),
    lr: float = typer.Option(),
    steps: int = typer.Option(),
    evaluate_every: int = 0,
    target: float = 0.0,
) -> None:
    """Train for `steps`, or until the test loss is at most `target`."""
    from transformers import AutoModelForCausalLM

    os.environ["GROUP_RANK"] = str(rank)  # as under torchrun: the hosts share their name
    ranks.join(rank, HOSTS)
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {cores[rank % len(cores)]})
    train, test = torch.load(Path(folder, DATA))
    model = AutoModelForCausalLM.from_pretrained(folder).train()
    called, optimizer = distributed(method, model, lr)
    torch.manual_seed(rank)
    seconds, losses = [], []
    dist.barrier()
    for step, batch in enumerate(train[rank::HOSTS].split(BATCH)[:steps], start=1):
        began = time.perf_counter()
        optimizer.zero_grad()
        called(input_ids=batch, labels=batch).loss.backward()
        optimizer.step()
        seconds.append(time.perf_counter() - began)
        if evaluate_every and step % evaluate_every == 0:
            with optimizer.averaged() if method in WRAPPED else nullcontext():
                losses.append(held_out_loss(model, test))
            if round(losses[-1], 3) <= target:
                break
    if rank == 0:
        print(json.dumps({"step_s": seconds, "losses": losses}))
    dist.barrier()


if __name__ == "__main__":
    typer.run(main)
