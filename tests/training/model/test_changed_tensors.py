"""A resumed run continues with the state that a model carries in its attributes."""

import io

import pytest
import torch
from torch import nn

import decentral
from decentral.training.model.changed_tensors import ChangedTensors
from decentral.utils.states import load_safely
from tests.helpers.runs import same_model

pytestmark = pytest.mark.slow

INITIAL = {
    "expanded": lambda: (torch.zeros(3).expand(4, 3), torch.zeros(1).expand(4, 3)),
    "overlapping": lambda: torch.zeros(5, 3).unfold(0, 4, 1).transpose(1, 2).unbind(),
    "windows": lambda: (torch.zeros(6).unfold(0, 3, 1), torch.zeros(4, 3)),
    "one_tensor": lambda: (torch.zeros(4, 3),) * 2,
    "one_tensor_in_list": lambda: [torch.zeros(4, 3)] * 2,
    "integers": lambda: (torch.zeros(4, 3, dtype=torch.int64), torch.zeros(4, 3)),
}


class Carrying(nn.Module):
    def __init__(self, state):
        super().__init__()
        self.cell, self.state = nn.LSTMCell(3, 3), state

    def forward(self, x):
        if not self.training or len(x) != 4:
            return self.cell(x)[0]
        h, c = self.cell(x, tuple(each.to(x.dtype) for each in self.state))
        self.state = h.detach(), c.detach()
        return h


def carrying(workers, seed, initial: str):
    x = torch.randn(64, 3)
    return decentral.Task(Carrying(INITIAL[initial]()), nn.functional.mse_loss, (x, x.tanh()))


@pytest.mark.parametrize(
    ("engine", "initial"),
    [
        *(("sim", initial) for initial in INITIAL),
        pytest.param("ray", "expanded", marks=pytest.mark.nightly),
        pytest.param("ray", "one_tensor", marks=pytest.mark.nightly),
    ],
)
def test_a_carried_state_is_resumed_whatever_memory_it_began_in(request, tmp_path, engine, initial):
    if engine == "ray":
        request.getfixturevalue("cluster")
    config = {
        "workers": 2,
        "engine": engine,
        "task": {"name": f"{__name__}:carrying", "batch_size": 4, "initial": initial},
        "optimizer": {"name": "sgd", "lr": 0.5},
        "algorithm": {"name": "local_sgd", "period": 3},
    }
    for steps in 3, 6, 9:
        resumed = decentral.run(config, steps=steps, out=tmp_path, auto_resume=True)
    assert same_model(resumed, decentral.run(config, steps=9))


@pytest.mark.parametrize("dtype", [torch.float32, torch.int64])
def test_an_expanded_buffer_trains_as_a_repeated_one(small, dtype):
    def train(buffer):
        def task(workers, seed):
            (model := nn.Linear(3, 3)).register_buffer("mask", buffer)
            model.register_forward_hook(lambda layer, _, y: y * layer.mask.sum(0))
            return decentral.Task(model, nn.functional.mse_loss, (torch.randn(200, 3),) * 2)

        return decentral.run(small, task=task)

    row = torch.tensor([1, 0, 1], dtype=dtype)
    assert same_model(train(row.expand(2, 3)), train(row.repeat(2, 1)))


def resumed_copy(create, train):
    model, fresh = create(), create()
    changed = ChangedTensors(model, None)
    train(model)
    torch.save(changed.state_dict(model, None), file := io.BytesIO())
    ChangedTensors(fresh, None).load_state_dict(fresh, None, load_safely(file))
    return fresh


def with_view():
    model = nn.Linear(1, 1)
    model.base = model.alias = torch.zeros(3)
    model.wide = model.base.expand(10_000, 3)
    return model


def test_views_and_aliases_of_a_tensor_that_changes_in_place_still_follow_it():
    model = resumed_copy(with_view, lambda model: model.base.add_(1))
    model.base.add_(1)
    assert model.alias is model.base
    assert model.wide.unique().tolist() == [2]


def test_views_and_aliases_of_a_replaced_tensor_keep_their_values():
    model = resumed_copy(with_view, lambda model: setattr(model, "base", torch.ones(3)))
    assert [t.unique().tolist() for t in (model.base, model.alias, model.wide)] == [[1], [0], [0]]
