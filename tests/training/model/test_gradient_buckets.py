"""Buckets leave in one order and with their final gradient, and ranges step as the whole does."""

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from decentral import UserError
from decentral.config.schema import OptimizerConfig
from decentral.training import range_step
from decentral.training.model import gradient_buckets
from decentral.training.model.gradient_buckets import GradientBuckets, split_buckets
from decentral.training.optim.optimizers import OPTIMIZERS, optimizer
from decentral.training.optim.parameter_groups import for_model
from decentral.training.range_step import RangeStep


@pytest.mark.parametrize(("kb", "count"), [(1, 1), (16, 4), (32, 8), (1024, 8), (12800, 32)])
def test_buckets_follow_the_size_of_the_model(kb, count):
    size = 64 // count
    assert split_buckets([1024 * kb] * 64) == [slice(i - size, i) for i in range(64, 0, -size)]


class Nested(torch.autograd.Function):
    """Reentrant checkpointing under another name."""

    @staticmethod
    def forward(context, layer, x):
        context.layer, context.x = layer, x.detach()
        return layer(x)

    @staticmethod
    def backward(context, gradient):
        with torch.enable_grad():
            context.layer(context.x.requires_grad_()).backward(gradient)
        return None, context.x.grad


def with_hook(a, b, c, x):
    hidden = a(x)
    hidden.register_hook(lambda gradient: (c.weight.grad.mul_(2), gradient)[1])
    return c(b(hidden))


def with_weight_hook(a, b, c, x):
    hidden = a(x)
    hidden.register_hook(lambda gradient: (c.weight.data.mul_(2), gradient)[1])
    return c(b(hidden))


# A forward pass, and for each bucket, whether it leaves before the first layer has its gradient.
EARLY, LATE = [True, True, False], [False] * 3
PASSES = {
    "plain": (lambda a, b, c, x: c(b(a(x))), EARLY),
    "unused": (lambda a, b, c, x: b(a(x)), EARLY),
    "shared": (lambda a, b, c, x: c(b(c(a(x)))), EARLY),
    "reversed": (lambda a, b, c, x: a(b(c(x))), LATE),
    "checkpoint": (lambda a, b, c, x: c(b(checkpoint(c, a(x), use_reentrant=False))), EARLY),
    "reentrant": (lambda a, b, c, x: c(b(checkpoint(c, a(x), use_reentrant=True))), LATE),
    "nested": (lambda a, b, c, x: c(b(Nested.apply(c, a(x)))), LATE),
    "hook": (with_hook, LATE),
    "weight hook": (with_weight_hook, LATE),
}


@pytest.fixture
def backward(monkeypatch):
    """Runs one of PASSES, checks the released gradients, and returns which buckets were early."""
    monkeypatch.setattr(gradient_buckets, "MIN_BUCKET_BYTES", 1)
    layers = nn.ModuleList(nn.Linear(3, 3, bias=False) for _ in range(3))
    weights = [*layers.parameters()]
    buckets = GradientBuckets(weights)

    def gradient(index):
        return None if weights[index].grad is None else weights[index].grad.tolist()

    def run(name):
        released, early = [], []

        def release(bucket):
            released.append((bucket.start, gradient(bucket.start)))
            early.append(gradient(0) is None)

        layers.zero_grad()
        buckets.backward(PASSES[name][0](*layers, torch.ones(2, 3)).sum(), release)
        assert released == [(index, gradient(index)) for index in (2, 1, 0)]
        return early

    return run


@pytest.mark.slow
@pytest.mark.parametrize("name", PASSES)
def test_a_bucket_leaves_as_soon_as_its_gradient_is_final(backward, name, caplog):
    assert backward(name) == LATE
    assert backward(name) == PASSES[name][1]
    assert caplog.text.count("only after the backward") == name.endswith(
        ("reentrant", "nested", "hook")
    )


@pytest.mark.slow
def test_reentrant_checkpointing_may_begin_in_a_later_step(backward):
    assert [*map(backward, ["plain", "plain", "reentrant"])] == [LATE, EARLY, LATE]


def test_a_gradient_that_comes_after_its_bucket_has_left_is_an_error(backward):
    backward("plain")
    with pytest.raises(UserError, match="send_early=false"):
        backward("nested")


@pytest.mark.slow
@pytest.mark.parametrize("groups", [None, [{"params": "*.bias", "lr": 0.3}]], ids=["one", "groups"])
@pytest.mark.parametrize(
    "name", sorted({*OPTIMIZERS} - {"muon", "adafactor", "lamb", "lbfgs", "sparseadam"})
)
def test_steps_in_ranges_give_the_parameters_and_the_state_of_whole_steps(
    name, groups, monkeypatch
):
    options = {"lr": 0.1} | ({"momentum": 0.9, "dampening": 0.5} if name == "sgd" else {})
    chosen = OptimizerConfig(name=name, param_groups=groups, **options)
    model = nn.Sequential(nn.Linear(4, 3), nn.Linear(3, 2))
    make = for_model([optimizer(name, options)], chosen, model)
    x, *gradients = torch.randn(8, 23, generator=torch.Generator().manual_seed(0)).double()
    x, y = x.clone(), x.clone()
    whole, in_ranges = make([x]), make([y])
    monkeypatch.setattr(range_step, "ALIGNMENT", 4)
    for number, gradient in enumerate(gradients):
        x.grad = gradient.clone()
        whole.step()
        step = RangeStep(in_ranges, y, gradient, is_first=number == 0)
        for place in slice(14, 23), slice(5, 14), slice(0, 5):
            step(place)
        step.finish()
    expected, state = (each.state_dict()["state"] for each in (whole, in_ranges))
    assert [*state] == [*expected]
    torch.testing.assert_close((y, state), (x, expected), rtol=1e-13, atol=1e-15)
