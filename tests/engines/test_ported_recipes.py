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


@pytest.mark.parametrize("engine", ["sim", pytest.param("ray", marks=pytest.mark.slow)])
def test_sync_batchnorm_trains_like_batchnorm_and_the_run_says_so(engine, request, capsys):
    if engine == "ray":
        request.getfixturevalue("cluster")
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Tanh(), nn.Linear(4, 3))
    expected = run(model, DATA, DATA).model
    assert "SyncBatchNorm" not in capsys.readouterr().err
    found = run(nn.SyncBatchNorm.convert_sync_batchnorm(model), DATA, DATA, engine=engine).model
    assert "SyncBatchNorm acts as BatchNorm" in capsys.readouterr().err
    assert type(found[1]) is nn.SyncBatchNorm
    torch.testing.assert_close(found.state_dict(), expected.state_dict())


class Perceptual(nn.Module):
    def __init__(self):
        super().__init__()
        self.features = nn.Linear(4, 6)

    def forward(self, output, target):
        return (self.features(output) - self.features(target)).square().mean()


def test_a_layer_inside_the_loss_is_trained_only_on_request():
    model, loss, x = nn.Linear(4, 4), Perceptual(), DATA[0]
    task = {"name": decentral.Task(model, loss, (x, x)), "sampling": "full"}
    config = {"workers": 1, "steps": 1, "task": task, "algorithm": "parallel_sgd"}
    config["optimizer"] = {"name": "sgd", "lr": 0.1}
    with pytest.raises(decentral.UserError, match=r"train_loss_module.*got features\.weight"):
        decentral.run(config)
    loss(model(x), x).backward()
    fixed, trained = (
        decentral.run(config, **{"optimizer.train_loss_module": each}) for each in (False, True)
    )
    torch.testing.assert_close(fixed.model.weight, model.weight - 0.1 * model.weight.grad)
    assert fixed.loss_module is None
    weight = loss.features.weight
    torch.testing.assert_close(trained.loss_module.features.weight, weight - 0.1 * weight.grad)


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
