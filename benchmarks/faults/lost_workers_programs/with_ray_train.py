import os

import ray
import torch
import torch.distributed as dist
from common import FOLDER, PERIOD, SAVE_EVERY, STEPS, batch, llama, note
from ray.train import FailureConfig, RunConfig, ScalingConfig
from ray.train.torch import TorchConfig, TorchTrainer

import decentral


def train():
    rank, workers = dist.get_rank(), dist.get_world_size()
    model = llama()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    optimizer = decentral.wrap(model, optimizer, "diloco", period=PERIOD)
    if os.path.exists(f"{FOLDER}/checkpoint"):
        decentral.load(f"{FOLDER}/checkpoint", model, optimizer)
    while optimizer.steps < STEPS:
        step, number = optimizer.steps, optimizer.steps * workers + rank
        ids = batch(number)
        loss = model(input_ids=ids, labels=ids).loss
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if optimizer.steps % SAVE_EVERY == 0:
            decentral.save(f"{FOLDER}/checkpoint", model, optimizer)
        note(rank, 0, step, number, loss)


ray.init(num_cpus=4)  # more than this machine has
TorchTrainer(
    train,
    scaling_config=ScalingConfig(num_workers=3),
    torch_config=TorchConfig(backend="gloo"),
    run_config=RunConfig(
        storage_path=f"{FOLDER}/ray", failure_config=FailureConfig(max_failures=-1)
    ),
).fit()
