"""The trials before a run need one copy of the model, and the gradient of one tensor."""

import pytest
import torch
from torch import nn

import decentral
from decentral.config.reading import load
from decentral.engines import experiment as experiments
from decentral.engines.experiment import build
from decentral.engines.preflight import with_trial
from decentral.training.model import trials
from decentral.training.model.loss_parameters import with_trained_loss
from tests.helpers.peak_bytes import PeakBytes

WIDTH, LAYERS = 384, 16
MODEL_BYTES = 4 * LAYERS * WIDTH * (WIDTH + 1)


class ScaledLoss(nn.Module):
    def __init__(self):
        super().__init__()
        self.scale = nn.Parameter(torch.ones(()))

    def forward(self, output, target):
        return (self.scale * output - target).square().mean()


def task(workers, seed):
    x = torch.randn(8, WIDTH)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS)))
    return decentral.Task(model, ScaledLoss(), (x, x), (x, x))


CONFIG = {
    "workers": 2,
    "steps": 2,
    "task": {"name": task, "batch_size": 2},
    "optimizer": {"name": "sgd", "lr": 0.1},
    "algorithm": "parallel_sgd",
}


def test_the_start_holds_two_models(monkeypatch):
    monkeypatch.setattr(experiments, "MIN_LARGE_PARAMETERS", 0)
    with PeakBytes() as memory:
        experiment = with_trial(build(load(CONFIG)))
    assert 2 < memory.peak / MODEL_BYTES < 2.15
    assert experiment.parameters == MODEL_BYTES // 4 + 1, "the loss's parameter is trained"


@pytest.mark.parametrize("has_hook", [False, True])
def test_each_gradient_is_measured_and_a_users_hook_sees_the_others(has_hook):
    model = trials.cpu_copy(nn.ParameterList(map(torch.tensor, (2.0, 3.0, 4.0))))
    first, last, inner = model.module
    outside = nn.Parameter(torch.tensor(1.0))
    outside.grad = torch.tensor(7.0)
    seen = []
    if has_hook:
        first.register_post_accumulate_grad_hook(lambda _: seen.append(last.grad.item()))

    def forward():
        (5 * inner).backward()
        return first.square() * last * outside

    result = trials.run_pass(model, forward)
    assert [result.norms[each] for each in model.module] == [12, 4, 5]
    assert seen == [4] * has_hook
    assert outside.grad == 7
    assert first.grad is last.grad is inner.grad is None
    last.backward()
    assert last.grad is not None, "the hooks are removed"


class Branches(nn.Module):
    def __init__(self):
        super().__init__()
        self.rare = nn.Parameter(torch.ones(()))
        self.unused = nn.Linear(1, 1)

    def forward(self, output, target):
        return output.square().mean() * (self.rare if target.any() else 1)


def test_the_host_of_a_gpu_finds_the_parameters_of_a_loss_within_a_bound(monkeypatch):
    model = nn.Sequential(nn.Embedding(8, 2), nn.Linear(2, 1024))
    tokens = torch.zeros(33, 64, dtype=torch.int64)
    tokens[-1] = 1
    wide = decentral.Task(model, Branches(), (tokens, tokens))
    config = load(CONFIG, {"task.batch_size": 33, "engine": "ray", "ray.gpus_per_worker": 1})
    sample_bytes = 4 * 64 * 1024
    with PeakBytes() as memory:
        loss = with_trained_loss(wide, torch.arange(33), config).model.loss
    assert memory.peak < 24 * sample_bytes
    assert [name for name, p in loss.named_parameters() if p.requires_grad] == ["rare"]
    monkeypatch.setattr(trials, "MAX_PART_BYTES", sample_bytes)
    loss = with_trained_loss(wide, torch.arange(33), config).model.loss  # too large for a trial
    assert all(p.requires_grad for p in loss.parameters())
