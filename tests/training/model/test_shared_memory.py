"""Parameters whose memory overlaps are refused, and other views of one storage train."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import decentral

pytestmark = pytest.mark.slow


def train(small, change):
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    change(model, *model)
    task = decentral.Task(model, F.mse_loss, (torch.randn(200, 4),) * 2)
    return decentral.run(small, task={"name": task})


def wrapped(model, a, b):
    b.weight = nn.Parameter(a.weight)


def transposed(model, a, b):
    b.weight.data = a.weight.data.T


def followed(model, a, b):
    b.weight = nn.Parameter(a.weight, requires_grad=False)


def partly(model, a, b):
    fused = torch.randn(7, 4)
    a.weight.data, b.weight.data = fused[:4], fused[3:]


@pytest.mark.parametrize("change", [wrapped, transposed, followed, partly])
def test_overlapping_parameters_are_refused(small, change):
    with pytest.raises(decentral.UserError, match=r"share memory, but [01]\.weight and [01]\.w"):
        train(small, change)


def one_parameter(model, a, b):
    b.weight = a.weight


def flat(model, a, b):
    vector_to_parameters(parameters_to_vector(model.parameters()), model.parameters())


def column_blocks(model, a, b):
    a.weight.data, b.weight.data = torch.randn(4, 8).chunk(2, dim=1)


def constants(model, a, b):
    a.weight.requires_grad_(False)
    followed(model, a, b)


def assigned_teacher(model, a, b):
    def update(module, inputs):
        module[1].weight.data = module[1].weight.data.lerp(module[0].weight.data, 0.1)

    followed(model, a, b)
    model.register_forward_pre_hook(update)


@pytest.mark.parametrize(
    "change", [one_parameter, flat, column_blocks, constants, assigned_teacher]
)
def test_other_parameters_of_one_storage_train(small, change):
    assert train(small, change).model is not None
