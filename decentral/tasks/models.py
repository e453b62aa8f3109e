"""The built-in models, which a config selects with `task.model={name: mlp, hidden: [256]}`.

A model is built by a function `(shape, classes, *, options) -> Module`, where `shape` is the shape
of a sample and `classes` the number of outputs. No model uses BatchNorm by default, because its
statistics differ between workers whose data differ.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import pairwise
from math import prod
from typing import Any, Literal

import torch
from pydantic import PositiveInt
from torch import Tensor, nn
from torch.nn import functional

from decentral.config.options import call
from decentral.errors import UserError


def mlp(shape: Sequence[int], classes: int, *, hidden: Sequence[PositiveInt] = (256,)) -> nn.Module:
    """Build fully connected layers with ReLU between them. `hidden` lists the hidden widths."""
    widths = [prod(shape), *hidden, classes]
    layers: list[nn.Module] = [nn.Flatten()]
    for inputs, outputs in pairwise(widths):
        layers += [nn.Linear(inputs, outputs), nn.ReLU()]
    return nn.Sequential(*layers[:-1])


def cnn(
    shape: Sequence[int], classes: int, *, channels: Sequence[PositiveInt] = (32, 64)
) -> nn.Module:
    """Build a CNN: 3x3 convolution, ReLU and 2x2 max pooling per entry of `channels`, then linear.

    `shape` is [channels, height, width]. Every stage halves the height and the width.
    """
    depth, height, width = shape
    max_stages = min(height, width).bit_length() - 1
    if not 1 <= len(channels) <= max_stages:
        raise UserError(
            f"each stage halves the {height}x{width} image, so there can be 1 to"
            f" {max_stages} stages; got {list(channels)}",
            "task.model.channels",
        )
    layers: list[nn.Module] = []
    for inputs, outputs in pairwise([depth, *channels]):
        layers += [nn.Conv2d(inputs, outputs, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)]
        height, width = height // 2, width // 2
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(channels[-1] * height * width, classes))


def resnet(
    shape: Sequence[int],
    classes: int,
    *,
    depth: PositiveInt = 20,
    width: PositiveInt = 16,
    norm: Literal["group", "batch", "evo"] = "group",
) -> nn.Module:
    """Build the CIFAR-10 ResNet of He et al. 2016 (arXiv 1512.03385); `norm=batch` is BatchNorm.

    Args:
        shape: the shape of an image, [channels, height, width].
        classes: the number of outputs.
        depth: the number of layers. Each of the three stages has (depth - 2) / 6 blocks.
        width: the stages have 1, 2 and 4 times this number of channels.
        norm: `group` is GroupNorm and ReLU, with 8 channels per group, or a single group if 8 does
            not divide the channels. `batch` is BatchNorm over each worker's batch, and ReLU, as in
            the paper. `evo` is `EvoNorm`, which benchmarks on heterogeneous data use.

    Raises:
        UserError: if `depth` is not 6 k + 2 for some k >= 1.
    """
    blocks, remainder = divmod(depth - 2, 6)
    if remainder or not blocks:
        raise UserError(
            f"must be 6 blocks + 2, such as 8, 20, 32, 44 or 56; got {depth}", "task.model.depth"
        )
    layers = [*_conv_and_norm(shape[0], width, 1, norm), _activation(norm)]
    in_channels = width
    for stage in range(3):
        for block in range(blocks):
            layers.append(
                Residual(in_channels, width << stage, 2 if stage and not block else 1, norm)
            )
            in_channels = width << stage
    return nn.Sequential(
        *layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(in_channels, classes)
    )


def vgg11(shape: Sequence[int], classes: int, *, width: PositiveInt = 16) -> nn.Module:
    """Build a narrow VGG-11 with `EvoNorm` and one linear layer, as in non-IID CIFAR-10 benchmarks.

    It has eight 3x3 convolutions with 1 to 8 times `width` channels, and halves the image five
    times.
    """
    depth, height, image_width = shape
    if min(height, image_width) < 32:
        raise UserError(
            "vgg11 halves the image five times, so it needs 32x32 pixels; got"
            f" {height}x{image_width}."
            " Use cnn or resnet",
            "task.model.name",
        )
    layers: list[nn.Module] = []
    in_channels = depth
    for multiplier, halved in ((1, 1), (2, 1), (4, 0), (4, 1), (8, 0), (8, 1), (8, 0), (8, 1)):
        layers += _conv_and_norm(in_channels, multiplier * width, 1, "evo", bias=True)
        layers += [nn.MaxPool2d(2)] * halved
        in_channels = multiplier * width
    pixels = (height // 32) * (image_width // 32)
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(in_channels * pixels, classes))


class Residual(nn.Module):
    """A residual block of two 3x3 convolutions."""

    def __init__(self, in_channels: int, width: int, stride: int, norm: str):
        super().__init__()
        self.inner = nn.Sequential(
            *_conv_and_norm(in_channels, width, stride, norm),
            _activation(norm),
            *_conv_and_norm(width, width, 1, norm),
        )
        self.skip = nn.Identity()
        if in_channels != width or stride != 1:
            self.skip = nn.Conv2d(in_channels, width, 1, stride, bias=False)
            if norm == "evo":
                self.skip = nn.Sequential(_kaiming_init(self.skip), EvoNorm(width))
        self.activation = _activation(norm)

    def forward(self, x: Tensor) -> Tensor:
        return self.activation(self.inner(x) + self.skip(x))


class EvoNorm(nn.Module):
    """EvoNorm-S0 of Liu et al. 2020 (arXiv 2004.02967), a combined normalisation and activation.

    x sigmoid(x) is divided by the standard deviation of x over a sample's pixels and a group of
    channels. There are 8 groups, or one if 8 does not divide the channels. As in the code of Aketi
    et al. 2023, the sigmoid is piecewise linear (hardswish).
    """

    def __init__(self, channels: int):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(channels))
        self.bias = nn.Parameter(torch.zeros(channels))
        self.groups = 8 if channels % 8 == 0 else 1

    def forward(self, x: Tensor) -> Tensor:
        variance = x.unflatten(1, (self.groups, -1)).flatten(2).var(2, correction=0)
        scale = self.weight.view(self.groups, -1) * (variance + 1e-5).rsqrt().unsqueeze(2)
        return (
            functional.hardswish(x) * scale.flatten(1)[..., None, None] + self.bias[:, None, None]
        )


def _conv_and_norm(
    in_channels: int, width: int, stride: int, norm: str, bias: bool = False
) -> list[nn.Module]:
    """Return a 3x3 convolution followed by its normalisation layer."""
    convolution = nn.Conv2d(in_channels, width, 3, stride, 1, bias=bias)
    if norm == "evo":
        return [_kaiming_init(convolution), EvoNorm(width)]
    if norm == "batch":
        return [convolution, nn.BatchNorm2d(width)]
    return [convolution, nn.GroupNorm(width // 8 if width % 8 == 0 else 1, width)]


def _activation(norm: str) -> nn.Module:
    """Return ReLU, or the identity for EvoNorm, which includes its own activation."""
    return nn.Identity() if norm == "evo" else nn.ReLU()


def _kaiming_init(convolution: nn.Conv2d) -> nn.Conv2d:
    """Apply Kaiming normal initialisation (He et al. 2015) to `convolution`, and return it."""
    # Used before EvoNorm, whose output depends on the scale of its input.
    nn.init.kaiming_normal_(convolution.weight, mode="fan_out", nonlinearity="relu")
    if convolution.bias is not None:
        nn.init.zeros_(convolution.bias)
    return convolution


MODELS: dict[str, Callable[..., nn.Module]] = {
    "mlp": mlp,
    "cnn": cnn,
    "resnet": resnet,
    "vgg11": vgg11,
}


def build_model(
    model: Mapping[str, Any],
    shape: Sequence[int],
    classes: int,
    seed: int,
    table: Mapping[str, Callable[..., nn.Module]] = MODELS,
) -> nn.Module:
    """Build the model that a config describes.

    `model` holds a `name` from `table`, and its options. `shape` is the shape of one sample.

    Raises:
        UserError: if the name or an option is invalid.
    """
    options = dict(model)
    if not isinstance(name := options.pop("name", None), str):
        raise UserError(
            f"a model needs a name, one of {', '.join(table)}; got {model}", "task.model"
        )
    with seeded(seed):
        return call(table, name, options, "task.model", "model", shape=shape, classes=classes)


@contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Seed torch's CPU generator inside the block, and restore its state afterwards."""
    # torch.manual_seed would also seed GPUs, whose states are not saved here.
    with torch.random.fork_rng(devices=[]), torch.device("cpu"):
        torch.default_generator.manual_seed(seed)
        yield
