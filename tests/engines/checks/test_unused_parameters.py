"""A run warns if weight decay shrinks parameters that get no gradient."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import decentral
from tests.helpers.programs import Probe, points

pytestmark = pytest.mark.slow

ADAMW = {"name": "adamw", "lr": 0.01}


def warnings_of(model, optimizer):
    torch.manual_seed(0)
    config = {"workers": 2, "steps": 1, "algorithm": "parallel_sgd", "optimizer": optimizer}
    task = {"name": decentral.Task(model, F.cross_entropy, points()), "batch_size": 4}
    return decentral.run(config, task=task).summary.get("warnings", [])


def test_the_line_of_the_warning_freezes_the_module_and_ends_the_warning():
    model = nn.Sequential(nn.Linear(4, 4).requires_grad_(False), Probe())
    (warning,) = warnings_of(model, ADAMW)
    line = warning.rpartition("freeze it: ")[2]
    assert line == "model[1].backbone.requires_grad_(False)"
    exec(line)
    assert warnings_of(model, ADAMW) == []


@pytest.mark.parametrize(
    "change",
    [{"weight_decay": 0}, {"param_groups": {"fixed": {"params": ["backbone"], "weight_decay": 0}}}],
)
def test_a_parameter_without_weight_decay_causes_no_warning(change):
    assert warnings_of(Probe(), ADAMW | change) == []


class Experts(nn.ModuleList):
    def forward(self, x):
        return self[int(x[0, 0] > 0)](x)


def test_an_expert_that_a_later_batch_uses_causes_no_warning():
    assert warnings_of(Experts([nn.Linear(4, 3), nn.Linear(4, 3)]), ADAMW) == []
