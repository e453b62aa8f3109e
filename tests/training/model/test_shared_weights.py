"""A worker's parameters use the memory of x, and its steps equal a plain loop's in any case."""

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import decentral
from decentral.config.reading import load
from decentral.engines.experiment import build
from decentral.training.model.flat_model import FlatModel
from decentral.training.model.module_gradient import ModuleGradient

LR = 0.3


class Stashing(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, layer):
        ctx.layer = layer
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        return gradient @ ctx.layer.weight, None


def hooked(net, x):
    x.register_hook(lambda gradient: gradient @ net.last.weight)
    return x


def frozen_for_a_moment(net, x):
    x = net.last.requires_grad_(False)(x)
    net.last.requires_grad_(True)
    return x


def in_a_view(net, x):
    x[:, :2].mul_(net.last.bias.data[:2])
    return x


def recomputed(net, x):
    return checkpoint(lambda x: (x + net.last.bias.detach()).sin(), x, use_reentrant=False)


def assigning(net, x):
    net.last.weight.data = net.last.weight.data.clamp(-0.3, 0.3)
    return x


def swapping(net, x):
    net.first.bias.data, net.last.bias.data = net.last.bias.data, net.first.bias.data
    return x


def clamping(net, x):
    net.last.weight.data.clamp_(-0.3, 0.3)
    return x


# What a model does between its two layers, and how many of its four parameters then share.
USES = {
    "plain": (lambda net, x: x, 4),
    "tied": (lambda net, x: x @ net.last.weight.T, 4),
    "clamped": (clamping, 4),
    "assigned": (assigning, 3),
    "swapped": (swapping, 2),
    "alias": (lambda net, x: x + net.alias, 3),
    "strided": (lambda net, x: x, 3),
    "detached": (lambda net, x: x @ net.last.weight.detach(), 0),
    "data": (lambda net, x: x @ net.last.weight.data.T, 0),
    "new leaf": (lambda net, x: x @ net.last.weight.detach().requires_grad_().T, 0),
    "frozen for a moment": (frozen_for_a_moment, 0),
    "in a view": (in_a_view, 0),
    "recomputed": (recomputed, 0),
    "function": (lambda net, x: Stashing.apply(x, net.last), 0),
    "hook": (hooked, 0),
}


class Net(nn.Module):
    def __init__(self, use):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.last = nn.Linear(5, 3).double(), nn.Linear(3, 3).double()
        self.use = "plain"
        if use == "alias":
            self.alias = self.last.bias.detach()
        if use == "strided":
            self.last.weight = nn.Parameter(self.last.weight.detach().T)

    def forward(self, x):
        return self.last(USES[self.use][0](self, self.first(x)).tanh())


def sampler_of(task):
    config = {"workers": 1, "steps": 6, "task": {"name": task, "batch_size": 7}}
    config |= {"algorithm": "parallel_sgd", "optimizer": {"name": "sgd", "lr": LR}}
    return build(load(config)).data.sampler([0])


@pytest.mark.parametrize("mean_over", ["batches", "targets"])
@pytest.mark.parametrize("use", USES)
def test_steps_during_the_backward_pass_equal_a_plain_loop(use, mean_over, said):
    net, plain = Net(use), Net(use)
    data = torch.randn(7, 5, dtype=torch.float64), torch.arange(7) % 3
    task = decentral.Task(net, nn.functional.cross_entropy, data)
    sampler = sampler_of(task)
    model = FlatModel(net, torch.float64)
    gradient = ModuleGradient(model, task, sampler, bucket_bytes=1, mean_over=mean_over)
    optimizer = torch.optim.SGD(plain.parameters(), LR)
    was_early = []

    def descend(place):
        was_early.append(not gradient.value[:15].any())
        model.x[place] -= LR * gradient.value[place]

    for step in range(6):
        net.use = plain.use = use if step >= 3 else "plain"  # after all checks of a first step
        was_early.clear()
        with gradient.releasing(descend):
            gradient(step)
        optimizer.zero_grad()
        rows = sampler.indices(step)[0]
        task.loss(plain(data[0][rows]), data[1][rows]).backward()
        optimizer.step()
    expected = torch.cat([each.detach().flatten() for each in plain.parameters()])
    torch.testing.assert_close(model.x, expected, rtol=1e-12, atol=1e-14)
    assert was_early[0]
    sharing = [each.untyped_storage().data_ptr() == model.x.data_ptr() for each in net.parameters()]
    assert sum(sharing) == USES[use][1]
    assert sum("second copy" in line for line in said) == (not any(sharing))


class Sometimes(nn.Module):
    """Has small and large layers, of which a pass may skip, freeze or recompute a large one."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.middle = nn.Linear(5, 257), nn.Linear(257, 257)
        self.table = nn.Embedding(300, 257, sparse=True)
        self.use = "plain"

    def forward(self, x):
        x = self.first(x) + self.table(torch.arange(len(x)))
        self.middle.requires_grad_(self.use != "frozen")
        if self.use == "twice":
            x = checkpoint(self.middle, x, use_reentrant=True)
        return x if self.use == "skipped" else self.middle(x)


def test_a_large_gradient_keeps_nothing_of_the_previous_step():
    net, plain = Sometimes().double(), Sometimes().double()
    data = torch.randn(7, 5, dtype=torch.float64), torch.arange(7) % 3
    task = decentral.Task(net, nn.functional.cross_entropy, data)
    sampler = sampler_of(task)
    gradient = ModuleGradient(FlatModel(net, torch.float64), task, sampler)
    for step, use in enumerate(["plain", "skipped", "twice", "frozen", "plain"]):
        net.use = plain.use = use
        gradient(step)
        for parameter in plain.parameters():
            parameter.grad = torch.zeros_like(parameter)
        rows = sampler.indices(step)[0]
        task.loss(plain(data[0][rows]), data[1][rows]).backward()
        expected = torch.cat([each.grad.flatten() for each in plain.parameters()])
        torch.testing.assert_close(gradient.value, expected, rtol=1e-12, atol=1e-14)
