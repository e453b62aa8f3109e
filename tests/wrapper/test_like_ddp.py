"""Under `wrap`, a loop that averages gradients sees and does what it does under DDP."""

import random
from contextlib import nullcontext
from typing import NamedTuple
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

import decentral
from tests.helpers.processes import run_on_ranks

pytestmark = pytest.mark.slow

STEPS = 8


class Branches(nn.Module):
    def __init__(self, checkpoints=False, dtype=torch.float64):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.extra, self.last = nn.Linear(5, 7), nn.Linear(7, 7), nn.Linear(7, 3)
        self.checkpoints = checkpoints
        self.to(dtype)

    def forward(self, x, uses_extra=True):
        x = self.first(x).tanh()
        x = x + self.extra(x) if uses_extra else x
        return checkpoint(self.last, x, use_reentrant=True) if self.checkpoints else self.last(x)


def loss_of(model, rank, number, uses_extra=True):
    generator = torch.Generator().manual_seed(100 * number + rank)
    x = torch.randn(4, 5, generator=generator).to(next(model.parameters()))
    return (model(x, uses_extra) - x[:, :3]).square().mean()


def flat(tensors):
    return torch.cat([tensor.detach().flatten() for tensor in tensors])


class Loop(NamedTuple):
    clips: bool
    passes: int
    no_sync: str | None  # whose
    scales: bool
    unused: str | None  # on which workers
    skips: bool
    schedules: bool
    to_none: bool
    is_warmup: bool
    adam: bool

    @classmethod
    def drawn(cls, seed):
        choice = random.Random(seed).choice
        flags = [choice([False, True]) for _ in range(7)]
        no_sync, unused = choice([None, "optimizer", "ddp"]), choice([None, "all", "some"])
        return cls(flags[0], choice([1, 2, 3]), no_sync, flags[1], unused, *flags[2:])


def train(rank, loop, wraps):
    """Return the weights, and the gradient norm and the loss scale that each step has seen."""
    model = forward = Branches()
    if loop.adam:
        optimizer = torch.optim.AdamW(model.parameters(), 0.01, weight_decay=0.1)
    else:
        optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9, weight_decay=0.1)
    if not wraps or loop.no_sync == "ddp":
        forward = DistributedDataParallel(model, find_unused_parameters=loop.unused is not None)
    if wraps and loop.is_warmup:
        recipe = {"period": 4, "ddp_recipe": True, "ddp_warmup": STEPS + 1}
        optimizer = decentral.wrap(forward, optimizer, "local_sgd", **recipe)
    elif wraps:
        optimizer = decentral.wrap(forward, optimizer, "parallel_sgd")
    no_sync = optimizer.no_sync if forward is model else forward.no_sync
    scaler = torch.amp.GradScaler("cpu", init_scale=8.0, growth_interval=3, enabled=loop.scales)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9 if loop.schedules else 1)
    seen = []
    for step in range(STEPS):
        optimizer.zero_grad(set_to_none=loop.to_none)
        for part in range(loop.passes):
            is_left_out = loop.unused and step % 3 == 1 and (loop.unused == "all" or rank)
            is_bad = (loop.scales or loop.skips) and (step, rank, part) == (4, 1, 0)
            with no_sync() if loop.no_sync and part < loop.passes - 1 else nullcontext():
                loss = loss_of(forward, rank, 3 * step + part, not is_left_out)
                scaler.scale(loss * (torch.inf if is_bad else 1)).backward()
        scaler.unscale_(optimizer)
        norm = nn.utils.clip_grad_norm_(model.parameters(), 0.3 if loop.clips else 1e9)
        seen += [norm.nan_to_num(-1, -1).item(), scaler.get_scale()]
        seen += [float(model.extra.weight.grad is None)]
        if norm.isfinite() or not loop.skips:
            scaler.step(optimizer)
        scaler.update()
        if norm.isfinite():
            scheduler.step()
    return flat(model.parameters()), seen


def both_ways(rank, seeds):
    return {
        seed: [train(rank, Loop.drawn(seed), wraps) for wraps in (True, False)] for seed in seeds
    }


@pytest.mark.parametrize(("workers", "seeds"), [(2, range(30)), (3, range(30, 40))])
@pytest.mark.nightly_except("3-seeds1")
def test_a_random_loop_equals_the_same_loop_under_ddp(workers, seeds):
    for results in run_on_ranks(workers, both_ways, seeds):
        for seed, (found, expected) in results.items():
            note = str(Loop.drawn(seed))
            torch.testing.assert_close(found, expected, rtol=1e-9, atol=1e-11, msg=note)


def wrapped(model=None, **options):
    model = model or Branches()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    return model, decentral.wrap(model, optimizer, "parallel_sgd", **options)


def mean_gradient(numbers, ranks=(0, 1), model=None):
    model = model or Branches()
    for rank in ranks:
        for number in numbers:
            (loss_of(model, rank, number) / len(ranks)).backward()
    return flat(p.grad for p in model.parameters())


def bytes_by_loop(rank):
    sent = {}
    for name in "plain", "checkpoints", "no_sync", "ddp", "each pass", "only no_sync":
        model = Branches(checkpoints=name == "checkpoints")
        model, optimizer = wrapped(DistributedDataParallel(model) if name == "ddp" else model)
        if name in ("no_sync", "ddp", "only no_sync"):
            with (model if name == "ddp" else optimizer).no_sync():
                loss_of(model, rank, 0).backward()
        elif name == "each pass":
            loss_of(model, rank, 0).backward()
        if name != "only no_sync":
            loss_of(model, rank, 1).backward()
            optimizer.average_gradients()
        optimizer.step()
        sent[name] = optimizer.bytes_sent
    return sent


def test_gradients_are_sent_once_for_each_pass_outside_no_sync():
    for sent in run_on_ranks(2, bytes_by_loop):
        assert sent.pop("each pass") == 2 * sent["plain"] > 0
        assert {*sent.values()} == {sent["plain"]}


def advice(rank, passes):
    model, optimizer = wrapped()
    with mock.patch("decentral.wrapper.peers.gradient_sync.say") as say:
        for step in range(STEPS):
            optimizer.zero_grad()
            for part in range(passes):
                loss_of(model, rank, step + part).backward()
            optimizer.step()
    return [call.args[0] for call in say.call_args_list]


def test_a_loop_that_accumulates_without_no_sync_is_told_once():
    (told,), silent = run_on_ranks(2, advice, 2)
    assert "optimizer.no_sync()" in told
    assert silent == []
    assert run_on_ranks(2, advice, 1) == [[], []]


def quantized_errors(rank):
    errors = {}
    for name in "no_sync", "each pass", "after a spike":
        model = Branches(dtype=torch.float32)
        model.first, model.extra = nn.Linear(5, 96), nn.Linear(96, 96)
        model.last = nn.Linear(96, 3)
        exact = mean_gradient(range(16), model=model)
        model.zero_grad()
        model, optimizer = wrapped(model, bits=2)
        if name == "after a spike":
            (1e6 * loss_of(model, rank, 99)).backward()
            model.zero_grad(set_to_none=False)
        for number in range(16):
            with optimizer.no_sync() if name != "each pass" and number < 15 else nullcontext():
                loss_of(model, rank, number).backward()
        found = flat(p.grad for p in model.parameters())
        errors[name] = (found.dist(exact) / exact.norm()).item()
    return errors


def test_accumulating_without_no_sync_adds_no_error_with_bits():
    errors, of_other = run_on_ranks(2, quantized_errors)
    assert errors == of_other
    assert max(errors.values()) < 1.3 * errors["no_sync"]


def step_on_a_bad_batch(rank, then):
    model, optimizer = wrapped()
    before = flat(model.parameters())
    with (
        mock.patch("decentral.training.recovery.warn") as excluded,
        mock.patch("decentral.wrapper.peers.mean_gradient.warn") as skipped,
    ):
        (loss_of(model, rank, 0) * (torch.nan if rank == 1 else 1)).backward()
        if then == "accumulates":
            loss_of(model, rank, 1).backward()
        if then == "averages and clips":
            optimizer.average_gradients()
        if then.endswith("clips"):
            nn.utils.clip_grad_norm_(model.parameters(), 1e9)
        optimizer.step()
    return (before - flat(model.parameters())) / 0.1, (excluded.call_count, skipped.call_count)


@pytest.mark.parametrize("then", ["steps", "averages and clips"])
def test_a_loop_that_steps_on_a_bad_batch_takes_the_mean_of_the_other_workers(then):
    changes, warnings = zip(*run_on_ranks(3, step_on_a_bad_batch, then), strict=True)
    torch.testing.assert_close(changes, (mean_gradient([0], ranks=(0, 2)),) * 3)
    assert warnings == ((0, 0), (1, 0), (0, 0))


@pytest.mark.parametrize("then", ["clips", "accumulates"])
def test_a_loop_that_has_used_a_bad_gradient_skips_its_update(then):
    changes, warnings = zip(*run_on_ranks(3, step_on_a_bad_batch, then), strict=True)
    assert not flat(changes).any()
    assert warnings == ((0, 1), (0, 0), (0, 0))


def sparse_steps(rank, wraps):
    torch.manual_seed(0)
    model = forward = nn.Embedding(9, 3, sparse=True).double()
    optimizer = torch.optim.SparseAdam(model.parameters(), 0.1)
    if wraps:
        optimizer = decentral.wrap(model, optimizer, "parallel_sgd")
    else:
        forward = DistributedDataParallel(model)
    for step in range(4):
        optimizer.zero_grad()
        forward(torch.tensor([step, step + 2 * rank])).square().sum().backward()
        optimizer.step()
    return model.weight.detach()


def test_sparse_adam_gets_sparse_gradients():
    found, expected = (run_on_ranks(2, sparse_steps, wraps) for wraps in (True, False))
    torch.testing.assert_close(found, expected)


def other_passes(rank):
    """Only the first worker computes saliencies, and the loop assigns a gradient itself."""
    model, optimizer = wrapped()
    gradients = torch.autograd.grad(loss_of(model, rank, 0), [*model.parameters()])
    for parameter, gradient in zip(model.parameters(), gradients, strict=True):
        parameter.grad = gradient
    before = flat(model.parameters())
    optimizer.step()
    with optimizer.averaged():
        if rank == 0:
            loss_of(model, rank, 1).backward()
    optimizer.average()
    if rank == 0:
        loss_of(model, rank, 1).backward()
    dist.barrier()
    return (before - flat(model.parameters())) / 0.1


def test_assigned_gradients_are_averaged_and_an_evaluation_may_call_backward_alone():
    for change in run_on_ranks(2, other_passes):
        torch.testing.assert_close(change, mean_gradient([0]))


def changed_after_backward(rank, assigns):
    model, optimizer = wrapped()
    optimizer.average()
    optimizer.zero_grad()
    loss_of(model, rank, 0).backward()
    first = flat(p.grad for p in model.parameters())
    added = torch.autograd.grad(loss_of(model, rank, 1), [*model.parameters()])
    for parameter, gradient in zip(model.parameters(), added, strict=True):
        parameter.grad = parameter.grad + gradient if assigns else parameter.grad.add_(gradient)
    if not assigns:
        optimizer.average_gradients()
    before = flat(model.parameters())
    optimizer.step()
    return first, (before - flat(model.parameters())) / 0.1


@pytest.mark.parametrize("assigns", [False, True])
def test_gradients_that_the_loop_adds_after_backward_are_averaged(assigns):
    for found in run_on_ranks(2, changed_after_backward, assigns):
        torch.testing.assert_close(found, (mean_gradient([0]), mean_gradient([0, 1])))


def wrapped_twice(rank):
    model, first = wrapped()
    _, _second = wrapped(model)
    before = flat(model.parameters())
    loss_of(model, rank, 0).backward()
    first.step()
    return (before - flat(model.parameters())) / 0.1


def test_two_wraps_may_share_parameters():
    for change in run_on_ranks(2, wrapped_twice):
        torch.testing.assert_close(change, mean_gradient([0]))


def changing_layers(rank):
    model = Branches()
    model.first.requires_grad_(False)
    model, optimizer = wrapped(model)
    loss_of(model, rank, 0).backward()
    optimizer.param_groups[0]["lr"] = 0.0
    optimizer.step()
    optimizer.zero_grad()
    model.first.requires_grad_(True)
    loss_of(model, rank, 0).backward()
    unfrozen = flat(p.grad for p in model.parameters())
    model.last.requires_grad_(False)  # for one pass, as a GAN does with its critic
    (0 * loss_of(model, rank, 0)).backward()
    return unfrozen, flat(p.grad for p in model.parameters())


def test_an_unfrozen_layer_is_averaged_and_one_that_is_frozen_for_a_pass_keeps_its_gradient():
    for gradients in run_on_ranks(2, changing_layers):
        torch.testing.assert_close(gradients, (mean_gradient([0]),) * 2)


def adds_own_noise(rank):
    model, optimizer = wrapped()
    loss_of(model, rank, 0).backward()
    model.last.weight.grad += rank
    with pytest.raises(decentral.UserError, match="stay equal on all workers"):
        optimizer.step()


def test_a_loop_that_makes_the_averaged_gradients_differ_is_refused():
    run_on_ranks(2, adds_own_noise)


def resumes_with_other_scales(rank, folder):
    model, optimizer = wrapped()
    loss_of(model, rank, 0).backward()
    optimizer.step()
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0 + rank)
    decentral.save(folder, model, optimizer, scaler=scaler).result()
    decentral.load(folder, model, optimizer, scaler=scaler)
    return scaler.get_scale()


def test_workers_that_have_saved_different_loss_scales_resume_with_one(tmp_path):
    assert run_on_ranks(2, resumes_with_other_scales, tmp_path) == [2, 2]


def wrapped_again(rank):
    model, first = wrapped()
    second = decentral.wrap(model, torch.optim.SGD(model.parameters(), 0.1), "local_sgd", period=4)
    loss_of(model, rank, 0).backward()
    second.step()
    return first.bytes_sent


def test_a_second_wrap_ends_the_averages_of_the_first():
    assert run_on_ranks(2, wrapped_again) == [0, 0]


def with_compiled_autograd(rank):
    model, _optimizer = wrapped()
    loss = loss_of(model, rank, 0)
    with torch._dynamo.config.patch(compiled_autograd=True):
        torch.compile(lambda: loss.backward(), backend="eager")()
    return flat(p.grad for p in model.parameters())


@pytest.mark.nightly
def test_compiled_autograd_averages_too():
    for gradient in run_on_ranks(2, with_compiled_autograd):
        torch.testing.assert_close(gradient, mean_gradient([0]))


def after_local_steps(rank):
    ddp = DistributedDataParallel(Branches())
    decentral.wrap(ddp, torch.optim.SGD(ddp.parameters(), 0.1), "local_sgd", period=4)
    model, _optimizer = wrapped(ddp)
    loss_of(model, rank, 0).backward()
    return flat(p.grad for p in model.parameters())


def test_a_ddp_model_that_an_earlier_wrap_has_turned_off_is_not_taken_to_be_in_no_sync():
    for gradient in run_on_ranks(2, after_local_steps):
        torch.testing.assert_close(gradient, mean_gradient([0]))
