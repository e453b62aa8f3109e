"""A small ResNet whose convolutions are padded by sleep, and the images that it learns."""

from functools import partial
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.networks.whole_job_programs.padding import padded

BLOCKS, WIDTH = 4, 64


class PaddedLayer(nn.Module):
    """A convolution with BatchNorm that takes at least `seconds` to train."""

    def __init__(self, inputs: int, outputs: int, stride: int, seconds: float):
        super().__init__()
        self.weight = nn.Conv2d(inputs, outputs, 3).weight
        self.norm = nn.BatchNorm2d(outputs)
        self.stride = stride
        self.seconds = seconds

    def forward(self, x: Tensor) -> Tensor:
        return padded(partial(self._compute, x), self.weight, self.seconds * self.training)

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
