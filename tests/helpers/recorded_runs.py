"""Runs that write a directory, and what resumed ones must have in common with them."""

import json

import pandas
import torch
from torch import nn

import decentral
from tests.helpers.runs import (
    same_model,
    without_time,
)


def coordinator_of(folder, step):
    return json.loads((folder / f"checkpoints/step-{step:08d}/coordinator.json").read_text())


def assert_same_run(one, other):
    """The model and the metrics, except wall-clock time, are equal bit for bit."""
    frames = without_time(one), without_time(other)
    pandas.testing.assert_frame_equal(*frames, check_exact=True)
    assert same_model(one, other)
    assert all(torch.isfinite(value).all() for value in one.model.state_dict().values())


MINE = {"name": "mine", "batch_size": 4}
GENTLE = {"name": "adam", "lr": 0.01}


def use(monkeypatch, model):
    """Let the task `mine` be a regression on this model."""
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(48, 4, generator=generator)
    y = x.sum(1, keepdim=True)
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        for parameter in model.parameters():
            nn.init.normal_(parameter)

    def make(workers, seed):
        return decentral.Task(model, nn.functional.mse_loss, (x, y), (x, y))

    monkeypatch.setattr("decentral.tasks.build.TASKS", {"mine": make})
