"""The job of beside_ray_train.py: a small ResNet whose layers are padded by sleep, and its data."""

import time
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

import decentral

HOSTS, PROCESSES = 4, 2
BATCH = 16  # of one process
BLOCKS, WIDTH = 4, 64
SGD = {"momentum": 0.9, "nesterov": True, "weight_decay": 5e-4}


class PaddedLayer(nn.Module):
    """A convolution with BatchNorm that takes at least `seconds` to train, two thirds backward."""

    def __init__(self, inputs: int, outputs: int, stride: int, seconds: float):
        super().__init__()
        self.weight = nn.Conv2d(inputs, outputs, 3).weight
        self.norm = nn.BatchNorm2d(outputs)
        self.stride = stride
        self.seconds = seconds

    def forward(self, x: Tensor) -> Tensor:
        if not (self.seconds and self.training and torch.is_grad_enabled()):
            return self._compute(x, self.weight)
        deadline = time.monotonic() + self.seconds / 3

        def begin_backward(_: Tensor) -> None:
            nonlocal deadline
            deadline = time.monotonic() + 2 * self.seconds / 3

        def pad(_: Tensor | None = None) -> None:
            time.sleep(max(0, deadline - time.monotonic()))

        # The view's hook runs before the parameter's, so no gradient is sent before the deadline.
        weight = self.weight.view_as(self.weight)
        weight.register_hook(pad)
        y = self._compute(x, weight)
        y.register_hook(begin_backward)
        pad()
        return y

    def _compute(self, x: Tensor, weight: Tensor) -> Tensor:
        return self.norm(functional.conv2d(x, weight, stride=self.stride, padding=1))


class Block(nn.Module):
    def __init__(self, layer_s: float):
        super().__init__()
        self.first = PaddedLayer(WIDTH, WIDTH, 1, layer_s)
        self.second = PaddedLayer(WIDTH, WIDTH, 1, layer_s)
        nn.init.zeros_(self.second.norm.weight)

    def forward(self, x: Tensor) -> Tensor:
        return (x + self.second(self.first(x).relu())).relu()


def resnet(step_s: float, seed: int = 0) -> nn.Module:
    """Return a ResNet for images of 16 x 16 pixels, whose layers share `step_s` equally."""
    torch.manual_seed(seed)
    stem = [(3, 16), (16, 32), (32, WIDTH)]
    layer_s = step_s / (len(stem) + 2 * BLOCKS)
    return nn.Sequential(
        *(nn.Sequential(PaddedLayer(*channels, 2, layer_s), nn.ReLU()) for channels in stem),
        *(Block(layer_s) for _ in range(BLOCKS)),
        nn.Flatten(),
        nn.Linear(4 * WIDTH, 10),
    )


def prepare_images(file: Path, folder: Path) -> None:
    """Save the images of an .npz file at half their resolution."""
    sets = []
    with np.load(file) as arrays:
        for part in ("train", "test"):
            images = torch.from_numpy(arrays[f"{part}_x"]).movedim(-1, 1).float()
            x = functional.avg_pool2d(images, 2).contiguous() / 64 - 2
            sets.append((x, torch.from_numpy(arrays[f"{part}_y"]).long()))
    torch.save(sets, folder / "data.pt")


def task(workers: int, seed: int, folder: str, step_s: float) -> "decentral.Task":
    train, test = torch.load(f"{folder}/data.pt", mmap=True)
    return decentral.Task(resnet(step_s, seed), functional.cross_entropy, train, test)


def config(algorithm: dict[str, Any], lr: float, steps: int, **options: Any) -> dict[str, Any]:
    """Return the keys that simulated and real runs share. `options` are those of `task`."""
    return {
        "workers": HOSTS,
        "steps": steps,
        "task": {"name": f"{__name__}:task", "batch_size": PROCESSES * BATCH, **options},
        "algorithm": algorithm,
        "topology": "one_peer_exponential" if algorithm["name"] == "gossip_pga" else None,
        "optimizer": {"name": "sgd", "lr": lr, **SGD},
        "lr_schedule": {"name": "polynomial", "total_iters": steps},
    }
