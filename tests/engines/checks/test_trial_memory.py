"""The trials before a run need one copy of the model, and the gradient of one tensor."""

import pytest
import torch
from torch import nn

import decentral
from decentral.config.reading import load
from decentral.engines import experiment as experiments
from decentral.engines.checks.trial_loss import difference_from, trial_loss
from decentral.engines.experiment import build
from decentral.engines.preflight import with_trial
from decentral.training.model.freed_gradients import freeing_gradients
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
        expected = trial_loss(experiment)
        assert expected is not None
        assert difference_from(expected, experiment) is None
    assert 2 < memory.peak / MODEL_BYTES < 2.15
    assert experiment.parameters == MODEL_BYTES // 4 + 1, "the loss's parameter is trained"


@pytest.mark.parametrize("has_hook", [False, True])
def test_each_gradient_is_observed_once_and_a_users_hook_sees_the_others(has_hook):
    first, last, unused = (nn.Parameter(torch.tensor(value)) for value in (2.0, 3.0, 4.0))
    unused.grad = torch.tensor(5.0)  # as from a backward pass within the loss
    seen, observed = [], []
    if has_hook:
        first.register_post_accumulate_grad_hook(lambda _: seen.append(last.grad))
    with freeing_gradients([first, last, unused], lambda _, grad: observed.append(grad.item())):
        (first.square() * last).backward()
    assert sorted(observed) == [4, 5, 12]
    assert seen == [4] * has_hook
    assert first.grad is last.grad is unused.grad is None
    last.backward()
    assert last.grad is not None, "the hooks are removed"
