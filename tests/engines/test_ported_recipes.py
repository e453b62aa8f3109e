"""Models, data and settings from other libraries work, or get advice that leads somewhere."""

import copy

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import Subset, TensorDataset

import decentral
from decentral import UserError

pytestmark = pytest.mark.slow

DATA = torch.linspace(-1, 1, 32).view(8, 4), torch.arange(8) % 3


def run(model, train=DATA, test=None, **keys):
    task = {"name": decentral.Task(model, cross_entropy, train, test), "batch_size": 4}
    config = {"workers": 2, "steps": 3, "task": task, "algorithm": "parallel_sgd"}
    return decentral.run(config | {"optimizer": {"name": "sgd", "lr": 0.1}}, **keys)


def test_sync_batchnorm_is_refused_if_several_workers_train_it():
    model = nn.Sequential(nn.SyncBatchNorm(4), nn.Linear(4, 3))
    with pytest.raises(decentral.UserError, match="cannot train a SyncBatchNorm; got the layer 0"):
        run(model)
    assert "warnings" not in run(model, workers=1).summary
    model[0].requires_grad_(False).eval()
    assert "warnings" not in run(model).summary


def test_a_test_set_with_other_labels_is_refused_unless_they_are_converted():
    class Folder(TensorDataset):
        pass

    def run_with(**attributes):
        train, test = Folder(*DATA), Folder(*DATA)
        train.class_to_idx = {"a": 0, "b": 1, "c": 2, "d": 3}
        vars(test).update(attributes)
        return run(nn.Linear(4, 4), Subset(train, range(8)), test)

    with pytest.raises(UserError, match="'b' has the label 1 in `train`, and 0 in `test`"):
        run_with(classes=[*"bcd"])
    for others in {"label2id": {"b": 0, "a": 1}}, {"counts": {"a": 4, "b": 4}}:
        with pytest.raises(UserError, match="must number their classes alike"):
            run_with(classes=[*"ba"], **others)
    run_with(classes=[*"ba"], label2id={"a": 0, "b": 1, "c": 2})
    run_with(classes=[*"abc"])
    run_with(classes=[*"xyz"])
    run_with(classes=[*"bcd"], target_transform=lambda label: label + 1)
    run_with(classes=[*"bc"], targets=[1, 2] * 4)


def test_the_advice_on_adafactor_leads_to_the_steps_of_transformers():
    adafactor = pytest.importorskip("transformers").Adafactor
    model, recipe = nn.Linear(4, 3), {"name": "adafactor", "lr": None, "relative_step": True}
    for advice, change in (
        ("name=transformers:Adafactor", {"name": "transformers:Adafactor"}),
        ("relative_step=false.* lr=0.01", {"relative_step": False, "lr": 0.01}),
    ):
        with pytest.raises(UserError, match=advice):
            run(model, optimizer=recipe)
        recipe |= change
    trained = run(copy.deepcopy(model), optimizer=recipe).model
    optimizer = adafactor(model.parameters())
    for _ in range(3):
        optimizer.zero_grad()
        cross_entropy(model(DATA[0]), DATA[1]).backward()
        optimizer.step()
    torch.testing.assert_close(trained.weight, model.weight)
