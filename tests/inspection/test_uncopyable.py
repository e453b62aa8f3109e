"""An object that cannot be copied is named, with a remedy."""

import argparse
import logging
import re
import threading

import pytest
import torch
from torch import nn

import decentral
from decentral.engines.cluster.shipping import Shipped


class NeedsArgument(nn.Module):
    """Like `ema_pytorch.EMA`, its `__new__` has a required argument."""

    def __new__(cls, model):
        return super().__new__(cls)

    def __init__(self, model):
        super().__init__()


def run_with(attribute):
    model = nn.Sequential(nn.Linear(2, 2))
    model.log, model.pattern = logging.getLogger("mine"), re.compile("a")  # these can be copied
    model[0].extra = attribute
    x = torch.randn(8, 2)
    decentral.run("quickstart", engine="sim", task=decentral.Task(model, nn.MSELoss(), (x, x)))


def test_a_writer_in_the_model_is_named(tmp_path):
    tensorboard = pytest.importorskip("torch.utils.tensorboard")
    expected = r"model\.0\.extra \(SummaryWriter\) cannot be copied.*loggers="
    with (
        tensorboard.SummaryWriter(tmp_path) as w,
        pytest.raises(decentral.UserError, match=expected),
    ):
        run_with(w)


def test_a_module_that_cannot_be_created_again_is_named():
    with pytest.raises(decentral.UserError, match=r"model\.0\.extra \(NeedsArgument\).*ema=0\.999"):
        run_with(NeedsArgument(None))


def test_an_option_or_a_closure_for_ray_is_named():
    lock = threading.Lock()
    options = {"task": {"args": argparse.Namespace(size=3, guard=lock)}}
    with pytest.raises(decentral.UserError, match=r"task\.args\.guard \(lock\) cannot be copied"):
        Shipped(options)
    with pytest.raises(decentral.UserError, match=r"task\.lock \(lock\) cannot be copied"):
        Shipped({"task": lambda: lock})
