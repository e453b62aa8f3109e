"""Small models of all kinds, and their gradients."""

from typing import Any

import torch
from torch import nn

from decentral.engines.simulator.stacked_gradient import StackedGradient
from decentral.tasks import Sampler, Task
from decentral.tasks.models import cnn, mlp, resnet, vgg11
from decentral.training.model.flat_model import FlatModel
from decentral.training.model.module_gradient import ModuleGradient

SAMPLES, BATCH = 40, 6


class Tied(nn.Module):
    """A weight that is used twice, a frozen layer, and an unused parameter."""

    def __init__(self):
        super().__init__()
        self.first, self.second = nn.Linear(6, 6), nn.Linear(6, 6)
        self.second.weight = self.first.weight
        self.frozen = nn.Linear(6, 6).requires_grad_(False)
        self.unused = nn.Parameter(torch.ones(2))
        self.last = nn.Linear(6, 3)

    def forward(self, x):
        return self.last(self.frozen(torch.tanh(self.second(torch.tanh(self.first(x))))))


class Scalar(nn.Module):
    """A parameter and a buffer without dimensions."""

    def __init__(self):
        super().__init__()
        self.scale = nn.Parameter(torch.tensor(1.5))
        self.last = nn.Linear(6, 3)
        self.calls: torch.Tensor
        self.register_buffer("calls", torch.tensor(0.0))

    def forward(self, x):
        self.calls += 1
        return self.last(x) * self.scale


class Branching(nn.Module):
    """The data decide which layer is used. vmap cannot do that."""

    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Linear(6, 3), nn.Linear(6, 3)

    def forward(self, x):
        return self.first(x) if x.sum().item() > 0 else self.last(x)


def normed():
    return nn.Sequential(nn.Linear(6, 5), nn.BatchNorm1d(5), nn.Tanh(), nn.Linear(5, 3))


def normed_cnn():
    return nn.Sequential(nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.Flatten(), nn.Linear(24, 3))


def cumulative_norm():
    """Its running mean depends on the number of batches, which it reads from a tensor."""
    return nn.Sequential(nn.Linear(6, 5), nn.BatchNorm1d(5, momentum=None), nn.Linear(5, 3))


def plain_and_sequence():
    """Linear layers on vectors and on sequences, with and without biases."""
    return nn.Sequential(
        nn.Linear(6, 8, bias=False),
        nn.Unflatten(1, (2, 4)),
        nn.Linear(4, 3, bias=False),
        nn.Tanh(),
        nn.Linear(3, 3),
        nn.Flatten(),
        nn.Linear(6, 3),
    )


class Products(nn.Module):
    """Weights on the left and on the right of a product, also repeated or reshaped."""

    def __init__(self):
        super().__init__()
        self.left, self.right = (nn.Parameter(torch.randn(6, 6)) for _ in range(2))
        self.row = nn.Parameter(torch.randn(1, 6))
        self.folded = nn.Parameter(torch.randn(4, 9))
        self.last = nn.Linear(6, 3)

    def forward(self, x):
        x = torch.tanh(torch.mm(self.left, x.T)).T
        x = torch.tanh(torch.mm(self.folded.view(6, 6), x.T)).T
        x = torch.tanh(torch.mm(x, self.right))
        return self.last(x + torch.mm(self.row.expand(6, 6), x.T).T)


# name: (model, shape of a sample, whether vmap takes it)
MODELS = {
    "mlp": (lambda: mlp([6], 3, hidden=[5]), (6,), True),
    "linear": (lambda: mlp([6], 3, hidden=[]), (6,), True),
    "cnn": (lambda: cnn([1, 4, 4], 3, channels=[4]), (1, 4, 4), True),
    "resnet with EvoNorm": (
        lambda: resnet([1, 8, 8], 3, depth=8, width=8, norm="evo"),
        (1, 8, 8),
        True,
    ),
    "vgg11": (lambda: vgg11([1, 32, 32], 3, width=1), (1, 32, 32), True),
    "tied and frozen": (Tied, (6,), True),
    "plain and sequence": (plain_and_sequence, (6,), True),
    "products": (Products, (6,), True),
    "scalar": (Scalar, (6,), True),
    "normed": (normed, (6,), True),
    "normed cnn": (normed_cnn, (1, 4, 5), True),
    "branching": (Branching, (6,), False),
    "cumulative norm": (cumulative_norm, (6,), False),
}


def task_of(name):
    make, shape, _ = MODELS[name]
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(SAMPLES, *shape, generator=generator) * 2 + 0.3
    y = torch.randint(3, (SAMPLES,), generator=generator)
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(1)
        model = make()
    return Task(model, nn.functional.cross_entropy, (x, y), (x, y))


def gradient_of(name, workers, dtype=torch.float64, **options) -> tuple[Any, FlatModel]:
    """The stacked gradient of a list of workers, or the gradient of one worker."""
    task = task_of(name)
    model = FlatModel(task.model, dtype)
    shards = [torch.arange(i % 4, SAMPLES, 2) for i in range(32)]
    chosen = workers if isinstance(workers, list) else [workers]
    sampler = Sampler(shards=shards, workers=chosen, batch_size=BATCH, seed=3, sampling="shuffle")
    if isinstance(workers, list):
        return StackedGradient(model, task, sampler, len(workers), **options), model
    return ModuleGradient(model, task, sampler, **options), model


def assert_close(one, other):
    """Equal up to rounding: a stacked product adds in another order."""
    torch.testing.assert_close(one, other, rtol=1e-11, atol=1e-12)


def unequal_shards(workers, seed):
    """Worker i has 4 + 7 i samples. The model has float and integer buffers."""
    sizes = [4 + 7 * worker for worker in range(workers)]
    x = torch.randn(sum(sizes), 3, dtype=torch.float64)
    model = nn.Sequential(
        nn.Linear(3, 4, bias=False), nn.BatchNorm1d(4), nn.Tanh(), nn.Linear(4, 2)
    )
    data = x, (x[:, 0] > 0).long()
    shards = torch.arange(len(x)).split(sizes)
    return Task(model, nn.functional.cross_entropy, data, data, shards)
