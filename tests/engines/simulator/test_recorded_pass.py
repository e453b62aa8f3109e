"""Recorded passes give the bits of the model's own code."""

import functools
import itertools

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F

from decentral.engines.simulator.fast import recorded_pass
from decentral.engines.simulator.fast.recorded_pass import Fixed
from decentral.engines.simulator.fast.recording import record
from decentral.engines.simulator.fast.replay import Replay
from decentral.engines.simulator.stacked_gradient import StackedGradient
from decentral.tasks import Sampler, Task
from decentral.training.model.flat_model import FlatModel

WORKERS, SAMPLES, BATCH, STEPS = 5, 40, 32, 8

MODELS = {
    "layers": lambda: nn.Sequential(nn.Linear(6, 5), nn.ReLU(), nn.LayerNorm(5), nn.Linear(5, 3)),
    "buffers": lambda: nn.Sequential(nn.Linear(6, 5), nn.BatchNorm1d(5), nn.Linear(5, 3)),
    "random numbers": lambda: nn.Sequential(nn.Linear(6, 5), nn.Dropout(0.5), nn.Linear(5, 3)),
    "frozen": lambda: nn.Sequential(nn.Linear(6, 5).requires_grad_(False), nn.Linear(5, 3)),
    "wide layers": lambda: nn.Sequential(
        nn.Linear(6, 256), nn.ReLU(), nn.Linear(256, 32), nn.GELU(), nn.Linear(32, 3)
    ),
    "shared weight": lambda: nn.Sequential(*[nn.Linear(6, 6), nn.Tanh()] * 2, nn.Linear(6, 3)),
    "attention": lambda: nn.Sequential(
        nn.Unflatten(1, (3, 2)),
        nn.TransformerEncoderLayer(2, 1, 8, batch_first=True),
        nn.Flatten(),
        nn.Linear(6, 3),
    ),
}


class Own(nn.Linear):
    """A model of a user."""


def gradients(task, monkeypatch, records=True, chunk=WORKERS, rows=None, **options):
    """All that `steps` passes leave behind, and the recordings."""
    monkeypatch.setattr(recorded_pass, "CALLS_BEFORE", 3 if records else -1)
    torch.manual_seed(0)
    shards = [torch.arange(SAMPLES)] * WORKERS
    sampler = Sampler(shards, BATCH, 0, "shuffle", range(WORKERS))
    gradient = StackedGradient(
        FlatModel(task.model, torch.float32), task, sampler, WORKERS, **options
    )
    seen, gradient.passes.size = [], chunk
    for step in range(STEPS):
        losses = gradient(step) if rows is None else gradient.for_workers(rows, [step] * len(rows))
        seen += [losses, gradient.value.clone(), gradient.buffers.clone()]
        gradient.parameters -= 0.1 * gradient.value
    seen += gradient.counters.values()
    recorded = getattr(gradient.passes, "_recorded", None)
    return seen, None if recorded is None else list(recorded._recorded.values())


def task_of(model, loss=F.cross_entropy):
    draws = torch.Generator().manual_seed(1)
    inputs = torch.randn(SAMPLES, 6, generator=draws)
    return Task(model, loss, (inputs, torch.randint(0, 3, (SAMPLES,), generator=draws)))


@pytest.mark.parametrize(
    "options", [{}, {"accumulate": 2}, {"chunk": 2}, {"rows": [3, 0]}], ids=str
)
@pytest.mark.parametrize("name", MODELS)
def test_recorded_passes_give_the_same_bits(name, options, monkeypatch):
    torch.manual_seed(0)
    task = task_of(MODELS[name]())
    seen, recorded = gradients(task, monkeypatch, **options)
    assert recorded
    assert None not in recorded
    expected, none = gradients(task, monkeypatch, records=False, **options)
    assert not none
    assert all(map(torch.equal, seen, expected))


@pytest.mark.parametrize("ignored", [0, 9])
def test_recorded_passes_read_the_samples_that_a_dataset_gives(ignored, monkeypatch):
    task = task_of(MODELS["layers"]())
    inputs, targets = task.train.tensors
    targets[:ignored] = -100
    own = Task(task.model, task.loss, torch.utils.data.StackDataset(inputs, targets))
    expected, _ = gradients(own, monkeypatch, records=False, chunk=3)
    assert all(map(torch.equal, gradients(own, monkeypatch, chunk=3)[0], expected))
    torch.testing.assert_close(gradients(task, monkeypatch, chunk=3)[0], expected)


def hooked():
    model = nn.Linear(6, 3)
    model.register_forward_hook(lambda module, inputs, output: output * 2)
    return model


def replaced():
    model = nn.Linear(6, 3)
    model.forward = lambda x: F.linear(x, model.weight, model.bias)
    return model


def own_loss(output, target):
    return F.cross_entropy(output, target)


@pytest.mark.parametrize(
    "task",
    [
        task_of(Own(6, 3)),
        task_of(hooked()),
        task_of(replaced()),
        task_of(nn.Linear(6, 3), own_loss),
        task_of(nn.Linear(6, 3), functools.wraps(F.cross_entropy)(lambda *given: own_loss(*given))),
    ],
    ids=["model", "hook", "forward", "loss", "wrapped loss"],
)
def test_code_of_a_user_is_replayed_with_the_same_bits(task, monkeypatch):
    seen, recorded = gradients(task, monkeypatch)
    assert [*map(bool, recorded)] == [True]
    assert all(map(torch.equal, seen, gradients(task, monkeypatch, records=False)[0]))


def counting():
    calls = []

    def loss(output, target):
        calls.append(None)
        return F.cross_entropy(output, target) * (1 + (len(calls) > 10))

    return loss


def iterating():
    calls = itertools.count()
    return lambda output, target: F.cross_entropy(output, target) * (1 + (next(calls) > 10))


def with_parts():
    return lambda output, target: {"loss": F.cross_entropy(output, target), "size": output.norm()}


@pytest.mark.parametrize("make_loss", [counting, iterating, with_parts])
def test_a_loss_that_a_replay_would_change_runs_each_time(make_loss, monkeypatch):
    assert not any(gradients(task_of(nn.Linear(6, 3), make_loss()), monkeypatch)[1])


def test_replays_end_when_a_closure_variable_changes(monkeypatch):
    monkeypatch.setattr(recorded_pass, "CALLS_BEFORE", 1)
    factor, x = 2, torch.ones(2)

    def scaled(x):
        return (x * factor,)

    passes, fixed = recorded_pass.RecordedPasses([scaled]), Fixed()
    assert [passes(scaled, fixed, (x,))[0][0].item() for _ in range(3)] == [2] * 3
    assert all(passes._recorded.values())
    factor = 3
    assert passes(scaled, fixed, (x,))[0][0] == 3


def recorded(do, x, places=()):
    """Return the recording of `do` that two calls leave behind, or None."""
    passes = recorded_pass.RecordedPasses()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(recorded_pass, "CALLS_BEFORE", 1)
        for each in x, x + 1:
            passes(do, Fixed(places=places), (each,))
    (found,) = passes._recorded.values()
    return found


def test_what_needs_the_value_of_a_tensor_is_not_recorded():
    assert recorded(lambda x: (x * float(x.sum()),), torch.ones(2)) is None


def test_what_would_give_other_numbers_is_not_recorded():
    factors = iter(range(10))
    assert recorded(lambda x: (x * next(factors),), torch.ones(2)) is None
    assert recorded(lambda x: (x + torch.tensor(np.exp(x.numpy())),), torch.ones(2)) is None


def test_what_changes_a_tensor_of_its_own_is_not_recorded():
    count = torch.zeros(())
    with pytest.raises(RuntimeError, match="one of its tensors"):
        record(lambda x: (x * count.add_(1),), (torch.ones(2),))


def filled(x):
    """It starts as a constant, which is read before and after it changes."""
    total = torch.ones_like(x)
    before = total * 3
    total[0] += x[1]
    return before + x, total * 2


def read_again(x):
    y = x * 2
    return y.relu() + y, y


def read_across(x):
    y = x * 2
    return (y + y.T,)


def product_read_again(x):
    product = x[None].bmm(x[None])
    return product + 1, product


@pytest.mark.parametrize(
    "do",
    [
        filled,
        read_again,
        read_across,
        product_read_again,
        lambda x: (x.relu(), x + 1, x),
        lambda x: ((x * 2)[:1] + x, (x > 0) * x),
        lambda x: (x.sum(0),) * 2,
        lambda x: (x[None].bmm(x[None]).mT,),
        lambda x: x.exp().t_().max(0),
    ],
)
@pytest.mark.parametrize("placed", [False, True])
def test_a_recording_holds_for_other_numbers(do, placed):
    first, *later = torch.randn(3, 4, 4, generator=torch.Generator().manual_seed(0))
    places = tuple(map(torch.empty_like, (t.contiguous() for t in do(first)))) if placed else ()
    again, fixed = recorded(do, first, places=places), Fixed(places=places)
    for x in later:
        found = again(fixed, (x,))
        assert all(map(torch.equal, places or found, do(x)))


def test_a_recording_uses_its_memory_again():
    def long(x):
        for _ in range(20):
            x = x.softmax(0).relu() + 1
        return (x,)

    blocks = Replay(record(long, (torch.randn(5),)))._blocks
    assert len(blocks) == 60
    assert len({block.data_ptr() for block in blocks.values()}) == 2
