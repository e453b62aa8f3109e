"""An object that cannot be copied is refused, with the copy's own error and a remedy."""

import threading

import pytest
import torch
from torch import nn

import decentral
from decentral.engines.cluster.shipping import Shipped


def test_a_model_with_a_lock_is_refused():
    model, x = nn.Linear(2, 2), torch.randn(8, 2)
    vars(model)["guard"] = threading.Lock()
    with pytest.raises(decentral.UserError, match=r"cannot be copied: .*_thread\.lock.*outside"):
        decentral.run("quickstart", engine="sim", task=decentral.Task(model, nn.MSELoss(), (x, x)))


def test_a_closure_with_a_lock_is_refused_for_ray():
    lock = threading.Lock()
    with pytest.raises(decentral.UserError, match=r"cannot be copied: .*_thread\.lock.*Create"):
        Shipped({"task": lambda: lock})
