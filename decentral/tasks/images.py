"""The task `images`: known data sets by name, or images from the user's own files."""

from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Annotated, Any

import numpy as np
import torch
from numpy.lib.stride_tricks import sliding_window_view
from pydantic import Field
from torch import Tensor, nn
from torch.nn import functional

from decentral.config.options import call_chosen
from decentral.errors import UserError
from decentral.tasks.batches.collation import Batch
from decentral.tasks.data import BatchedDataset, Data
from decentral.tasks.image_data import IMAGES, Channels, Images, read_file
from decentral.tasks.models import build_model
from decentral.tasks.task import Task


def images(
    workers: int,
    seed: int,
    *,
    data: str | Mapping[str, Any] | None = None,
    file: str | None = None,
    channels: Channels | None = None,
    model: Mapping[str, Any] = MappingProxyType({"name": "cnn"}),
    augment: bool = False,
    pad: Annotated[int, Field(ge=0)] = 4,
    downscale: Annotated[int, Field(ge=1)] = 1,
) -> Task:
    """Classify images: `data` names a data set, such as `cifar10`, or `file` has your own images.

    The loss is cross-entropy. Images are kept in memory as bytes. The model normalises them to mean
    0 and standard deviation 1 over the training set.

    Args:
        workers: the number of workers; the data do not depend on it.
        seed: determines the initial model.
        data: a key of `IMAGES`, or {name: ..., options}. Known data sets are downloaded once.
        file: an .npz file with uint8 arrays train_x and test_x, and integer classes from 0 in
            train_y and test_y, [N]. Images are [N, height, width], [N, height, width, channels] or
            [N, channels, height, width], with at most 4 channels. Alternatively, a folder with the
            binary version of CIFAR-10 (data_batch_1.bin to data_batch_5.bin and test_batch.bin).
        channels: `first` or `last`: the position of the channel axis in `file`, if the shape is
            ambiguous.
        model: the name of a model in `MODELS`, and its options.
        augment: whether to shift the training images at random and mirror half of them, as He et
            al. 2016 (arXiv 1512.03385) do for CIFAR-10.
        pad: the maximum shift of `augment` in each direction, in pixels.
        downscale: the factor by which average pooling shrinks each side, for cheaper experiments.

    Returns:
        The task.

    Raises:
        UserError: if the files are missing or do not have the format described above.
    """
    train_x, train_y, test_x, test_y = _read(data, file, channels)
    train_x, test_x = _downscaled(train_x, downscale), _downscaled(test_x, downscale)
    classes = int(torch.cat([train_y, test_y]).max()) + 1
    shape = tuple(train_x.shape[1:])
    mean, deviation = _moments(train_x)
    train: Data = Augmented(train_x, train_y, pad) if augment else (train_x, train_y)
    return Task(
        model=Scaled(build_model(model, shape, classes, seed), mean, deviation),
        loss=functional.cross_entropy,
        train=train,
        test=(test_x, test_y),
    )


class Scaled(nn.Module):
    """Wraps a model so that it receives (x - mean) / deviation for uint8 images x."""

    def __init__(self, model: nn.Module, mean: float, deviation: float):
        super().__init__()
        self.model = model
        self.mean, self.deviation = mean, deviation

    def forward(self, x: Tensor) -> Tensor:
        dtype = next(self.model.parameters()).dtype
        return self.model((x.to(dtype) - self.mean) / self.deviation)


class Augmented(BatchedDataset):
    """Images [N, channels, height, width] that are randomly shifted and mirrored when read."""

    def __init__(self, x: Tensor, y: Tensor, pad: int):
        self.targets = y
        self._x = x
        self._pad = pad

    def __len__(self) -> int:
        return len(self._x)

    def without_augmentation(self) -> Data:
        return self._x, self.targets

    def batch(self, indices: Tensor) -> Batch:
        # NumPy is faster here: it copies whole rows of bytes, and waits for no other thread.
        pad = self._pad
        down, right, mirror = torch.randint(0, 2**31, (len(indices), 3)).numpy().T
        x = self._x.numpy()[indices.numpy()]
        count, channels, height, width = x.shape
        padded = np.zeros((count, channels, height + 2 * pad, width + 2 * pad), x.dtype)
        padded[..., pad : pad + height, pad : pad + width] = x  # np.pad takes four times as long
        crops = sliding_window_view(padded, (height, width), axis=(2, 3))
        moved = crops[range(count), :, down % (2 * pad + 1), right % (2 * pad + 1)]
        is_mirrored = mirror % 2 == 1
        moved[is_mirrored] = moved[is_mirrored, ..., ::-1]
        return torch.from_numpy(moved), self.targets[indices]


def _downscaled(x: Tensor, factor: int) -> Tensor:
    """Shrink uint8 images [N, channels, height, width] by `factor`, with average pooling."""
    if factor == 1:
        return x
    if any(side % factor for side in x.shape[2:]):
        size = "x".join(map(str, x.shape[2:]))
        raise UserError(f"must divide the images' size, {size}; got {factor}", "task.downscale")
    blocks = x.split(1024)  # all images as floats may not fit into memory
    return torch.cat([functional.avg_pool2d(b.float(), factor).round().byte() for b in blocks])


def _moments(x: Tensor) -> tuple[float, float]:
    """Return the mean and standard deviation of uint8 pixels. A deviation of 0 is replaced by 1."""
    counts = torch.bincount(x.flatten(), minlength=256).double()
    values = torch.arange(256, dtype=torch.float64)
    mean = (counts @ values / counts.sum()).item()
    variance = (counts @ (values - mean).square() / counts.sum()).item()
    return mean, variance**0.5 or 1.0


def _read(
    data: str | Mapping[str, Any] | None, file: str | None, channels: Channels | None
) -> Images:
    if (data is None) == (file is None):
        known = ", ".join(IMAGES)
        raise UserError(
            f"images need either task.data, one of {known}, or task.file, the path of your own"
            f" images; got {'neither' if data is None else 'both'}",
            "task.data",
        )
    if file is not None:
        return read_file(Path(file), channels)
    if channels is not None:
        raise UserError("is for task.file only; remove it", "task.channels")
    chosen = {"name": data} if isinstance(data, str) else data
    return call_chosen(IMAGES, chosen, "task.data", "data set")
