"""`save` and `load` with unusual names and timing, and changes inside `averaged`."""

import threading
from unittest import mock

import pytest
import torch
from torch import nn

import decentral
from decentral.wrapper import checkpoint
from tests.helpers.processes import run_on_ranks

pytestmark = pytest.mark.slow

NAMES = ["a", "a/b", "glue/mnli/", "/x", "model/a", "two words", "ü%20", "0", "decentral_x"]


def wrapped():
    torch.manual_seed(0)
    model = nn.ParameterDict({name: torch.randn(3, dtype=torch.float64) for name in NAMES})
    adam = torch.optim.Adam(model.parameters(), lr=0.1)
    return model, decentral.wrap(model, adam, "diloco", period=4)


def train(rank, model, optimizer, steps):
    while optimizer.steps < steps:
        optimizer.zero_grad()
        sum((p - rank).square().sum() for p in model.parameters()).backward()
        optimizer.step()
    return [p.tolist() for p in model.parameters()]


def resumed_with_unusual_names(rank, folder):
    model, optimizer = wrapped()
    train(rank, model, optimizer, 6)
    decentral.save(folder, model, optimizer).result()
    whole = train(rank, model, optimizer, 12)
    model, optimizer = wrapped()
    decentral.load(folder, model, optimizer)
    assert train(rank, model, optimizer, 12) == whole


def test_a_parameter_keeps_its_optimizer_state_whatever_its_name(tmp_path):
    run_on_ranks(2, resumed_with_unusual_names, tmp_path)


def test_a_tilde_is_the_home_folder(group_of_one, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    resumed_with_unusual_names(0, "~/saved")
    assert (tmp_path / "home/saved").is_dir()


def loaded_right_after_saving(rank, folder):
    model, optimizer = wrapped()
    train(rank, model, optimizer, 4)
    decentral.save(folder, model, optimizer).result()
    train(rank, model, optimizer, 8)
    is_awaited, peers = threading.Event(), optimizer.checkpoint_peers()
    checkpoint._writer.submit(is_awaited.wait, 30)  # the next checkpoint queues behind this
    decentral.save(folder, model, optimizer)

    def wait_for(saving):
        is_awaited.set()
        saving.result()

    with mock.patch.object(peers, "wait_for", wait_for):
        decentral.load(folder, model, optimizer)
    return optimizer.steps


def test_load_waits_for_a_checkpoint_that_is_being_written(tmp_path):
    assert run_on_ranks(2, loaded_right_after_saving, tmp_path) == [8, 8]


def modified_inside_averaged(rank):
    model, optimizer = wrapped()
    local, warnings = train(rank, model, optimizer, 2), []
    with mock.patch("decentral.wrapper.optimizer.warn") as warn:
        for factor in (1.0, 0.5, 0.5):
            with optimizer.averaged():
                model["a"].data.mul_(factor)
            warnings.append(warn.call_count)
    assert [p.tolist() for p in model.parameters()] == local
    return warnings


def test_averaged_restores_the_model_and_warns_once_that_it_discards_changes():
    assert run_on_ranks(2, modified_inside_averaged) == [[0, 1, 1]] * 2


def resumed_twice(rank, folder, steps, momentum):
    torch.manual_seed(0)
    model = nn.Linear(2, 1)
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = decentral.wrap(model, sgd, "diloco", period=2, momentum=momentum)
    for until in steps:
        decentral.load(folder, model, optimizer, missing_ok=True)
        weights = train(rank, model, optimizer, until)
        decentral.save(folder, model, optimizer).result()
    return weights


def test_a_run_keeps_its_default_momentum_with_another_number_of_workers(tmp_path):
    found = []
    for momentum in None, 0.7:  # the default is 0.7 for five workers, and 0.5 for two
        run_on_ranks(5, resumed_twice, tmp_path / str(momentum), [4], momentum)
        found.append(run_on_ranks(2, resumed_twice, tmp_path / str(momentum), [8, 12], momentum))
    assert found[0] == found[1]
