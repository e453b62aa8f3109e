"""A task that is large enough for several gradient buckets, and that can misbehave."""

import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

import decentral

CONFIG = {
    "workers": 3,
    "steps": 8,
    "dtype": "float64",
    "task": {"name": f"{__name__}:task", "batch_size": 6},
    "optimizer": {"name": "sgd", "lr": 0.05, "momentum": 0.9},
    "algorithm": {"name": "gossip_pga", "period": 4},
    "topology": "ring",
    "network": {"compute_ms": 1},
    "ray": {"send_early": True},
    "record": {"every": 2},
}
MARK = 7.0  # the first feature of the samples of worker 1


class Net(nn.Module):
    """Has two buckets in float64, a scalar parameter, and one that only worker 1 uses."""

    def __init__(self, feature, at, flag):
        super().__init__()
        self.first, self.scale = nn.Linear(5, 181), nn.Parameter(torch.tensor(1.0))
        self.norm = nn.BatchNorm1d(5) if feature == "batch_norm" else nn.Identity()
        self.second, self.last = nn.Linear(181, 183), nn.Linear(183, 3)
        self.rare = nn.Linear(183, 1)
        if feature == "no_scalar":  # FSDP refuses it
            self.scale = nn.Parameter(torch.ones(1))
        if feature == "strided":  # as a convolution's weight is in channels_last
            self.second.weight = nn.Parameter(self.second.weight.detach().T.contiguous().T)
        self.feature, self.at, self.flag, self.passes = feature, at, flag, 0

    def forward(self, x):
        is_marked = bool(x[0, 0] == MARK) and self.training
        if self.feature == "clamps" and self.training:
            self.second.weight.data.clamp_(-0.07, 0.07)
        if self.feature == "initializes":
            self.first.bias.data.fill_(x.mean())
        hidden = self.first(self.norm(x)).tanh() * self.scale
        if self.at and is_marked:
            self.passes += 1
            if self.passes == self.at:
                hidden.register_hook(self.fail)  # after the first bucket has left
        hidden = self.second(hidden).tanh()
        return self.last(hidden) * (self.rare(hidden).sigmoid() if is_marked else 1)

    def fail(self, gradient):
        if self.feature == "nan":
            return gradient * torch.nan
        if dist.get_rank() == dist.get_world_size() - 1 and not Path(self.flag).exists():
            Path(self.flag).touch()
            time.sleep(1)  # the others finish the step before, and receive the bucket
            os.kill(os.getpid(), signal.SIGKILL)
        return None


class Tempered(nn.Module):
    def __init__(self):
        super().__init__()
        self.temperature = nn.Parameter(torch.ones(3))

    def forward(self, output, target):
        return nn.functional.cross_entropy(output * self.temperature, target)


def penalized(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1]) + model.last.weight.square().sum()


def task(workers, seed, feature: str = "", at: int = 0, flag: str = ""):
    """In its pass number `at`, worker 1 creates `flag` and dies, unless the `feature` is "nan"."""
    torch.manual_seed(seed)
    x = torch.randn(24 * workers, 5)
    x[24:48, 0] = MARK
    data = x, x[:, 1:4].argmax(1)
    losses = {"loss_module": Tempered(), "takes_model": penalized}
    loss = losses.get(feature, nn.functional.cross_entropy)
    shards = [*torch.arange(len(x)).split(24)]
    return decentral.Task(Net(feature, at, flag), loss, data, data, shards=shards)


def assert_same_weights(result, expected):
    actual, expected = (each.model.state_dict() for each in (result, expected))
    torch.testing.assert_close(actual, expected, rtol=1e-9, atol=1e-12)
