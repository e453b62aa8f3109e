"""The model, the clients and the local training that the three programs share."""

import os
from functools import cache

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

CLIENTS, SAMPLED, BATCH, LR, EVALUATE_EVERY = 100, 10, 32, 0.1, 10
ROUNDS, SEED = int(os.environ["FEDAVG_ROUNDS"]), int(os.environ["FEDAVG_SEED"])


def lenet() -> nn.Module:
    return nn.Sequential(
        *(nn.Conv2d(3, 6, 5), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(6, 16, 5), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten()),
        *(nn.Linear(400, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU(), nn.Linear(84, 10)),
    )


@cache
def images(part: str) -> tuple[torch.Tensor, torch.Tensor]:
    file = np.load(os.environ["FEDAVG_CIFAR"])
    x = torch.from_numpy(file[f"{part}_x"]).permute(0, 3, 1, 2).contiguous()
    return x.float().div_(127.5).sub_(1), torch.from_numpy(file[f"{part}_y"]).long()


def client_loader(client: int) -> DataLoader:
    x, y = (each.tensor_split(CLIENTS)[client] for each in images("train"))
    return DataLoader(TensorDataset(x, y), BATCH, shuffle=True)


def test_loader() -> DataLoader:
    return DataLoader(TensorDataset(*images("test")), 500)


def train_one_epoch(model: nn.Module, loader: DataLoader) -> None:
    optimizer = torch.optim.SGD(model.parameters(), LR)
    for x, y in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()


@torch.no_grad()
def accuracy(model: nn.Module) -> float:
    return torch.cat([model(x).argmax(1) == y for x, y in test_loader()]).float().mean().item()
