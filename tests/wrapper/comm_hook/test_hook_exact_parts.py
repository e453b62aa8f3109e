"""The hook quantizes only what backward passes have added, and keeps pruned weights at zero."""

import contextlib
import math
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import decentral
from decentral.wrapper.comm_hook import exact_parts
from tests.helpers.processes import run_on_ranks

pytestmark = pytest.mark.slow


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.last = nn.Linear(45, 3)
        self.side = nn.Linear(45, 45)
        self.first = nn.Conv2d(6, 45, 3).to(memory_format=torch.channels_last)

    def forward(self, x, uses_side=True):
        x = self.first(x).flatten(1).tanh()
        return self.last(self.side(x) if uses_side else x).square().mean()


def build(machines, dtype=torch.float32, **options):
    """Return a DDP, which has the hook unless `machines` is None."""
    torch.manual_seed(0)
    ddp = DistributedDataParallel(Net().to(dtype), **({"bucket_cap_mb": 0.002} | options))
    if machines:
        decentral.compress_gradients(ddp, 2, machine=machines[dist.get_rank()])
    return ddp


def backward(ddp, step=0, scale=1.0, syncs=True, **options):
    generator = torch.Generator().manual_seed(100 * step + dist.get_rank())
    x = torch.randn(8, 6, 3, 3, generator=generator).to(next(ddp.parameters()).dtype)
    with contextlib.nullcontext() if syncs else ddp.no_sync():
        (ddp(x, **options) * scale).backward()


def gradients(ddp):
    return [p.grad for p in ddp.parameters() if p.grad is not None]


def flat_gradient(ddp):
    """Return the gradient, after checking that all processes have the same bits."""
    flat = torch.cat([gradient.flatten() for gradient in gradients(ddp)]).double()
    first = flat.clone()
    dist.broadcast(first, 0)
    assert torch.equal(flat, first)
    return flat


def overflow_and_reset(ddp):
    backward(ddp, scale=math.inf)
    backward(ddp, syncs=False)
    ddp.zero_grad(set_to_none=False)


def second_loss_and_reset(ddp):
    backward(ddp, scale=100.0, syncs=False)
    for gradient in gradients(ddp):
        gradient.data.zero_()


CHANGES = {
    "nothing": lambda ddp: None,
    "None": lambda ddp: ddp.zero_grad(),
    "zeros": lambda ddp: ddp.zero_grad(set_to_none=False),
    "clipping": lambda ddp: nn.utils.clip_grad_norm_(ddp.parameters(), 10.0),
    "unscaling": lambda ddp: [gradient.data.div_(16) for gradient in gradients(ddp)],
    "no_sync": lambda ddp: [backward(ddp, step, syncs=False) for step in (5, 6)],
    "overflow": overflow_and_reset,
    "second loss": second_loss_and_reset,
}


def added_by_last_passes(ddp, change):
    """Return what a small backward pass adds to a mean that is a hundred times as large."""
    ddp.zero_grad()
    backward(ddp, 0, scale=100.0)
    if change != "no_sync":
        CHANGES[change](ddp)
    before = flat_gradient(ddp) if gradients(ddp) else 0
    if change == "no_sync":
        CHANGES[change](ddp)
    unused = ddp.find_unused_parameters and dist.get_rank() == 0
    backward(ddp, 1, uses_side=not unused)
    return flat_gradient(ddp) - before


def accumulating(rank, machines, options):
    exact, quantized = build(None, **options), build(machines, **options)
    if "bucket_cap_mb" in options:  # torch.compile requires the default
        quantized = torch.compile(quantized, backend="eager")
    for change in CHANGES:
        expected = added_by_last_passes(exact, change)
        error = (added_by_last_passes(quantized, change) - expected).norm() / expected.norm()
        # One quantization to 2 bits has an error of about a third. That of the sum would be 30.
        assert 0.01 < error < 0.6, change
    torch.compiler.reset()


@pytest.mark.parametrize(
    ("machines", "options"),
    [
        ("ab", {}),
        ("ab", {"bucket_cap_mb": None}),
        ("ab", {"dtype": torch.bfloat16}),
        ("ab", {"static_graph": True}),
        ("aba", {"gradient_as_bucket_view": True}),
        ("abc", {"find_unused_parameters": True}),
        ("ab", {"find_unused_parameters": True, "gradient_as_bucket_view": True}),
    ],
)
def test_only_what_was_added_since_the_last_mean_is_quantized(machines, options):
    run_on_ranks(len(machines), accumulating, machines, options)


def changed_on_one(rank):
    def result(ddp, change):
        ddp.zero_grad()
        backward(ddp, 0, scale=100.0)
        if rank == 1:
            CHANGES[change](ddp)
        backward(ddp, 1)
        return flat_gradient(ddp)

    exact, quantized = build(None), build("ab")
    for change in ("None", "zeros", "clipping"):
        expected = result(exact, change)
        assert (result(quantized, change) - expected).norm() < 0.6 * expected.norm(), change


def test_a_change_on_one_process_is_averaged_as_with_ddp():
    run_on_ranks(2, changed_on_one)


def resetting(rank, machines):
    ddp, results = build(machines), []
    with mock.patch.object(exact_parts, "_in_bucket_order", side_effect=AssertionError):
        for set_to_none in (True, False, False, True):
            backward(ddp)
            results.append(flat_gradient(ddp))
            ddp.zero_grad(set_to_none)
    assert all(torch.equal(result, results[0]) for result in results)
    with ddp.join():  # the first processes of both machines end first, and keep a large gradient
        backward(ddp, scale=1e6)
        if rank == 2:
            ddp.zero_grad()
            backward(ddp)
            assert ddp.module.side.weight.grad.norm() < 10


def test_a_loop_that_resets_its_gradients_copies_and_subtracts_nothing():
    run_on_ranks(3, resetting, "aba")


def pruning(rank, machines):
    ddp = build(machines)
    first, side = ddp.module.first.weight, ddp.module.side.weight
    masks = {weight: torch.rand(weight.shape) < 0.5 for weight in (first, side)}
    for weight, mask in masks.items():
        weight.data *= mask
    first.register_hook(lambda gradient: gradient * masks[first])
    if rank != 1:
        side.register_hook(lambda gradient: gradient * masks[side])
    optimizer = torch.optim.Adam(ddp.parameters())
    for step in range(3):
        optimizer.zero_grad()
        backward(ddp, step)
        backward(ddp, step + 10)
        flat_gradient(ddp)
        assert not first.grad[~masks[first]].any()
        assert first.grad[masks[first]].any()
        assert side.grad[~masks[side]].any(), "one process has a gradient there"
        optimizer.step()
        side.data *= masks[side]
    assert torch.equal(first != 0, masks[first])


@pytest.mark.parametrize("machines", ["abc", "aab"])
def test_pruned_weights_stay_zero_if_all_processes_mask_their_gradients(machines):
    run_on_ranks(3, pruning, machines)
