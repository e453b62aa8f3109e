"""Layers as users write them. Each maps [batch, WIDTH] to the same, and carries something that
vmap or functional_call may drop."""

import random

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils import prune
from torch.nn.utils.parametrize import register_parametrization
from torch.utils.checkpoint import checkpoint

import decentral

WIDTH = 4


def linear():
    return nn.Linear(WIDTH, WIDTH)


class Centre(nn.Module):
    """Assigns a running mean, and a count of integers."""

    def __init__(self):
        super().__init__()
        self.register_buffer("mean", torch.zeros(WIDTH))
        self.register_buffer("count", torch.tensor(0))

    def forward(self, x):
        if self.training:
            self.mean = 0.9 * self.mean + 0.1 * x.detach().mean(0)
            self.count = self.count + 1
        return (x - self.mean) * (self.count.to(x) / 60).clamp(0.5, 1)


class Swaps(nn.Module):
    """Assigns one buffer to another."""

    def __init__(self):
        super().__init__()
        self.register_buffer("last", torch.zeros(WIDTH))
        self.register_buffer("before", torch.zeros(WIDTH))

    def forward(self, x):
        if self.training:
            self.last, self.before = x.detach().mean(0), self.last
        return x + 0.1 * self.before


class Extremes(nn.Module):
    """A running minimum that starts at infinity, as the observers of quantization do."""

    def __init__(self):
        super().__init__()
        self.register_buffer("least", torch.tensor(torch.inf))

    def forward(self, x):
        if self.training:
            self.least.copy_(torch.minimum(self.least, x.detach().min()))
        return x - 0.1 * self.least


class Masked(nn.Module):
    """Constant buffers of all kinds."""

    def __init__(self):
        super().__init__()
        self.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(WIDTH))
        self.register_buffer("ones", torch.ones(WIDTH))
        self.register_buffer("order", torch.arange(WIDTH).flip(0))
        self.register_buffer("turn", torch.tensor([0.6 + 0.8j, 1j]))

    def forward(self, x):
        x = torch.where(self.ones == 1, x, 0)[:, self.order]
        x = torch.view_as_real(torch.view_as_complex(x.reshape(-1, 2, 2)) * self.turn).flatten(1)
        return ((x[:, None] + self.mask).softmax(-1) * x[:, None]).sum(-1)


class Lookup(nn.Module):
    """An embedding whose row 0 is so rare that the first batch seldom has it."""

    def __init__(self, **options):
        super().__init__()
        self.table = nn.Embedding(3, WIDTH, **options)

    def forward(self, x):
        gap = x[:, 0] - x[:, 1]
        rare = gap.sin().mul(1e3).frac().abs() < 0.03
        return x + self.table(torch.where(rare, 0, 1 + (gap > 0)))


class Warms(nn.Module):
    def __init__(self):
        super().__init__()
        self.calls = 0

    def forward(self, x):
        self.calls += self.training
        return x * min(1.0, 0.5 + self.calls / 120)


class Remembers(nn.Module):
    """Keeps a list and a tensor that are no buffers."""

    def __init__(self):
        super().__init__()
        self.past, self.total = [], torch.zeros((), dtype=torch.float64)

    def forward(self, x):
        if self.training:
            self.past.append(x.detach().mean())
            self.total += 0.01
        return x + 0.1 * sum(self.past[-3:]) + self.total


class Teacher(nn.Module):
    """A frozen layer follows the one that trains, through `.data`."""

    def __init__(self):
        super().__init__()
        self.student, self.teacher = linear(), linear().requires_grad_(False)
        self.teacher.load_state_dict(self.student.state_dict())

    def forward(self, x):
        if self.training:
            self.teacher.weight.data.lerp_(self.student.weight.data, 0.1)
        return self.student(x) + 0.5 * self.teacher(x)


class Clamps(nn.Linear):
    def __init__(self):
        super().__init__(WIDTH, WIDTH)

    def forward(self, x):
        if self.training:
            self.weight.data = self.weight.data.clamp(-0.55, 0.55)
        return super().forward(x)


class Saves(nn.Module):
    """Activation checkpointing."""

    def __init__(self):
        super().__init__()
        self.inner = nn.Sequential(linear(), nn.Tanh(), linear())

    def forward(self, x):
        return checkpoint(self.inner, x, use_reentrant=False)


class Grows(nn.Module):
    """A cache that is replaced by a longer one, as rotary embeddings have."""

    def __init__(self):
        super().__init__()
        self.register_buffer("cache", torch.zeros(1), persistent=False)

    def forward(self, x):
        if len(self.cache) < WIDTH:
            self.register_buffer("cache", torch.arange(WIDTH).to(x).cos(), persistent=False)
        return x * self.cache


class Views(nn.Module):
    """Views that need the memory layout of plain torch."""

    def __init__(self):
        super().__init__()
        self.up, self.conv = nn.Linear(WIDTH, 16), nn.Conv2d(1, 4, 3, padding=1)

    def forward(self, x):
        images = self.up(x).view(-1).view(-1, 1, 4, 4)
        pooled = F.max_pool2d(F.relu(self.conv(images)), 2).view(len(x), -1)
        return pooled[:, ::4]


class Branches(nn.Module):
    def __init__(self):
        super().__init__()
        self.one, self.other = linear(), linear()

    def forward(self, x):
        return self.one(x) + 0 * self.other(x) if x.sum() > 0 else self.other(x) + 0 * self.one(x)


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.lstm = nn.LSTM(2, WIDTH, batch_first=True)

    def forward(self, x):
        return self.lstm(x.reshape(-1, 2, 2))[0][:, -1]


class Keeps(nn.Module):
    def forward(self, x):
        self.hidden = [x.tanh(), x.sin()]
        return x + sum(self.hidden)


class ReadsLast(nn.Module):
    """The state is too weak to show in the first passes, except as a NaN."""

    last = None

    def forward(self, x):
        if not self.training:
            return x
        y = x if self.last is None else x + 1e-12 * self.last.detach()
        self.last = x.tanh()
        return y


class Reverse(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        return -0.5 * gradient


class Reverses(nn.Module):
    def forward(self, x):
        return x + Reverse.apply(x)


class ScalesGradient(nn.Linear):
    """Registers a hook on an activation."""

    def __init__(self):
        super().__init__(WIDTH, WIDTH)

    def forward(self, x):
        y = super().forward(x)
        if torch.is_grad_enabled() and y.requires_grad:
            y.register_hook(lambda gradient: gradient * 0.5)
        return y


def hooked_parameter():
    layer = linear()
    layer.weight.register_hook(lambda gradient: gradient.clamp(-0.05, 0.05))
    return layer


def hooked_module():
    layer = linear()
    layer.register_forward_hook(lambda module, inputs, output: output * module.bias.cos())
    return layer


def pruned():
    return prune.l1_unstructured(linear(), "weight", 0.25)


# Each with whether the simulator stacks it.
LAYERS = {
    "linear": (lambda: nn.Sequential(linear(), nn.Tanh()), True),
    "batch norm": (lambda: nn.BatchNorm1d(WIDTH), True),
    "layer norm": (lambda: nn.LayerNorm(WIDTH), True),
    "parametrization": (lambda: register_parametrization(linear(), "weight", nn.Tanh()), True),
    "module with a hook": (hooked_module, True),
    "assigned buffers": (Centre, True),
    "swapped buffers": (Swaps, True),
    "running minimum": (Extremes, True),
    "constant buffers": (Masked, True),
    "padding row": (lambda: Lookup(padding_idx=0), True),
    "sparse embedding": (lambda: Lookup(sparse=True, padding_idx=-3), True),
    "views": (Views, True),
    "counter": (Warms, False),
    "list and tensor": (Remembers, False),
    "momentum teacher": (Teacher, False),
    "clamped weight": (Clamps, False),
    "embedding with max_norm": (lambda: Lookup(max_norm=1.0), False),
    "activation checkpointing": (Saves, False),
    "growing cache": (Grows, False),
    "branch on values": (Branches, False),
    "lstm": (Recurrent, True),
    "autograd function": (Reverses, False),
    "hook on an activation": (ScalesGradient, False),
    "hook on a parameter": (hooked_parameter, False),
    "pruning": (pruned, True),
    "kept activation": (Keeps, True),
    "activation of the last pass": (ReadsLast, False),
}


class Noisy(nn.Module):
    def __init__(self, noise):
        super().__init__()
        self.layer, self.noise = linear(), noise

    def forward(self, x):
        return self.noise(self.layer(x))


def attend(x):
    heads = x.reshape(-1, 1, 2, 2)
    return F.scaled_dot_product_attention(heads, heads, heads, dropout_p=0.3).flatten(1)


# Functions that draw random numbers, each with whether the simulator stacks it.
NOISES = {
    "dropout": (F.dropout, True),
    "dropout in attention": (attend, True),
    "randn_like": (lambda x: x + torch.randn_like(x), True),
    "bernoulli_": (lambda x: x * x.new_empty(x.shape).bernoulli_(0.7), True),
    "torch.rand": (lambda x: x * torch.rand(()), True),
    "beta": (lambda x: x * torch.distributions.Beta(1.0, 1.0).sample(), False),
    "numpy": (lambda x: x * np.random.beta(1, 1), False),
    "python": (lambda x: x * random.random(), False),
}


def task(workers: int, seed: int, stacks: bool = True) -> decentral.Task:
    """A model with many of these layers, which does not seed itself."""
    layers = [Masked(), Centre(), Extremes(), Lookup(padding_idx=0), nn.BatchNorm1d(WIDTH)]
    if not stacks:
        layers += [Warms(), Clamps(), Teacher(), Noisy(F.dropout), Noisy(NOISES["numpy"][0])]
    samples = torch.randn(60, WIDTH), torch.randint(WIDTH, (60,))
    return decentral.Task(nn.Sequential(linear(), *layers), F.cross_entropy, samples, samples)
