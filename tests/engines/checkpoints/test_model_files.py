"""A run renames and reads only the model files that it writes itself."""

import numpy as np
import pytest
import torch
from torch import nn

import decentral
from tests.helpers.runs import small_config, stop_at

pytestmark = pytest.mark.slow

OWN_FILES = {"ema.pt": {"weight": torch.ones(1)}, "loss.pt": [0.5], "attributes.pt": np.ones(2)}


class Scaled(nn.Linear):
    """A layer with a tensor in a plain attribute, which training changes if `grows`."""

    def __init__(self, grows):
        super().__init__(2, 1)
        self.scale, self.grows = torch.ones(()), grows

    def forward(self, input):
        if self.training and self.grows:
            self.scale += 0.01
        return super().forward(input) * self.scale.clone()


def task(workers, seed, model):
    data = torch.randn(16, 2), torch.randn(16, 1)
    layer = nn.Linear(2, 1) if model == "plain" else Scaled(model == "changing")
    return decentral.Task(layer, nn.functional.mse_loss, data)


def start(out, model, **keys):
    chosen = {"name": f"{__name__}:task", "model": model, "batch_size": 2}
    config = small_config() | {"task": chosen, "steps": 4, "record": {"every": 2}}
    return decentral.run(config, out=out, auto_resume=True, **keys)


def renamed(out, prefix="previous_"):
    return {path.name.removeprefix(prefix) for path in out.glob(f"{prefix}*")}


@pytest.mark.parametrize("model", ["plain", "constant"])
def test_the_files_of_the_script_keep_their_names(tmp_path, model):
    start(tmp_path, model)
    for name, content in OWN_FILES.items():
        torch.save(content, tmp_path / name)
    start(tmp_path, model)
    assert renamed(tmp_path) == set()
    torch.save({"epochs": 1}, tmp_path / "model.pt")
    start(tmp_path, model)
    assert renamed(tmp_path) == {"model.pt"}


def test_a_restart_without_a_checkpoint_leaves_the_files_of_the_script(tmp_path, monkeypatch):
    monkeypatch.setattr("decentral.engines.checkpoints.state_files.is_resumable", lambda _: False)
    start(tmp_path, "plain", callbacks=stop_at(2))
    for name, content in OWN_FILES.items():
        torch.save(content, tmp_path / name)
    start(tmp_path, "plain")
    assert renamed(tmp_path, "interrupted_") == {"model.pt"}


def test_the_files_of_the_run_are_renamed_together(tmp_path):
    first = start(tmp_path, "changing", ema=0.9)
    assert start(tmp_path, "changing", ema=0.9).model.scale == first.model.scale != 1
    torch.save({"epochs": 1}, tmp_path / "model.pt")
    start(tmp_path, "changing", ema=0.9)
    assert renamed(tmp_path) == {"model.pt", "ema.pt", "attributes.pt"}


def test_damaged_attributes_are_restored(tmp_path):
    first = start(tmp_path, "changing")
    (tmp_path / "attributes.pt").write_bytes(b"damaged")
    assert start(tmp_path, "changing").model.scale == first.model.scale != 1
    assert (tmp_path / "previous_attributes.pt").read_bytes() == b"damaged"
