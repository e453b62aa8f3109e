"""Frozen parts stay in evaluation mode, and evaluations leave all modes as they were."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import decentral
from decentral.training.model.modes import evaluating, start_training


def encoder():
    """Return a model as `from_pretrained` does, with a frozen part as under LoRA."""
    return nn.Sequential(
        nn.Linear(2, 2).requires_grad_(False), nn.Dropout(), nn.Linear(2, 2)
    ).eval()


def in_eval(model):
    return [name for name, layer in model.named_modules() if not layer.training]


@pytest.mark.parametrize(
    ("make", "expected"),
    [
        (encoder, []),
        (lambda: nn.Sequential(encoder(), nn.Linear(2, 2)), []),
        (lambda: nn.Sequential(*encoder()[1:]), []),
        (lambda: nn.Sequential(nn.Dropout().eval(), nn.Linear(2, 2)), ["0"]),
        (lambda: nn.Sequential(nn.BatchNorm1d(2).requires_grad_(False), nn.Linear(2, 2)), []),
        (lambda: nn.Sequential(encoder()[:2].eval(), encoder()), ["0", "0.0", "0.1"]),
    ],
)
def test_only_a_frozen_part_that_was_chosen_stays_in_evaluation_mode(make, expected):
    start_training(model := make())
    assert in_eval(model) == expected


def test_an_evaluation_keeps_a_mode_that_training_has_switched():
    model = nn.Sequential(nn.Sequential(nn.Linear(2, 2), nn.Dropout()), nn.Dropout())
    model[0].eval()[1].train()
    with evaluating(model):
        assert len(in_eval(model)) == 5
    assert in_eval(model) == ["0", "0.0"]


@pytest.mark.slow
@pytest.mark.parametrize("buffers", ["average", "recalibrate"])
def test_a_frozen_backbone_trains_as_in_a_plain_loop(buffers):
    def make():
        torch.manual_seed(0)
        backbone = nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Dropout())
        return nn.Sequential(backbone.eval().requires_grad_(False), nn.Linear(5, 1))

    x = 3 + torch.randn(24, 4)
    plain = make()
    optimizer = torch.optim.SGD(plain.parameters(), lr=0.01)
    for _ in range(6):
        optimizer.zero_grad()
        F.mse_loss(plain(x), x[:, :1]).backward()
        optimizer.step()
    task = decentral.Task(make(), F.mse_loss, (x, x[:, :1]), (x, x[:, :1]))
    result = decentral.run(
        {"workers": 2, "steps": 6, "algorithm": "parallel_sgd", "buffers": buffers},
        task={"name": task, "sampling": "full"},
        optimizer={"name": "sgd", "lr": 0.01},
        record={"every": 2, "evaluate_every": 2},
    )
    torch.testing.assert_close(result.model.state_dict(), plain.state_dict())
