"""Checkpoints up to 0.15 counted the steps of each worker in `steps_taken`."""

import pytest
import torch

import decentral
from decentral.core.synchronous import SynchronousReplica
from tests.helpers.runs import crash, same_model


@pytest.mark.parametrize(
    "optimizer",
    [{"name": "adam", "lr": 0.05}, {"name": "sgd", "lr": 0.1, "momentum": 0.9, "dampening": 0.5}],
    ids=["adam", "sgd"],
)
def test_workers_that_have_skipped_steps_keep_their_counts(optimizer, small, tmp_path, monkeypatch):
    config = small | {"workers": 5, "steps": 12, "participation": 0.4, "optimizer": optimizer}
    config |= {"algorithm": {"name": "local_sgd", "period": 2}, "checkpoint": {"every": 2}}
    config |= {"topology": None, "record": {"every": 2}}
    current = SynchronousReplica.state_dict

    def as_released(replica):
        state = current(replica)
        if counts := state.pop("parameter_steps", None):
            state["steps_taken"] = counts["step"][:, 0].to(torch.int64)
        return state

    with monkeypatch.context() as patch:
        patch.setattr(SynchronousReplica, "state_dict", as_released)
        crash(config, tmp_path, 4)
    assert same_model(decentral.resume(tmp_path), decentral.run(config))
