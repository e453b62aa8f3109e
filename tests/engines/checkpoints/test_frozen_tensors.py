"""A script that builds other random frozen weights at each start continues with its first ones."""

import pytest
import torch
from torch import nn

import decentral
from decentral import UserError
from decentral.engines.checkpoints import frozen_file
from decentral.training.model import changed_tensors
from tests.helpers.runs import small_config, stop_at

pytestmark = pytest.mark.slow

X = torch.linspace(-1, 1, 32)[:, None]


class Fourier(nn.Module):
    def __init__(self, start, base_size):
        super().__init__()
        torch.manual_seed(start)
        self.frequencies = nn.Parameter(torch.randn(5), requires_grad=False)
        self.phases = torch.randn(5)
        self.register_buffer("order", torch.randperm(5))
        self.base = nn.Parameter(torch.ones(base_size), requires_grad=False)
        self.head = nn.Linear(5, 1)

    def forward(self, x):
        return self.head((x * self.frequencies + self.phases).sin()[:, self.order]) * self.base[0]


def script(start, base_size=1, base=1.0, **keys):
    model = Fourier(start, base_size)
    model.base.fill_(base)
    task = {"name": decentral.Task(model, nn.functional.mse_loss, (X, X.sin())), "batch_size": 4}
    config = small_config() | {"workers": 2, "checkpoint": {}, "task": task}
    return decentral.run(config, auto_resume="out" in keys, **keys)


@pytest.mark.parametrize("way", ["sim", "empty disk", "ray"])
@pytest.mark.nightly_except("sim", "empty disk")
def test_a_restart_gives_the_model_of_an_uninterrupted_run(request, tmp_path, way):
    keys = {"checkpoint.path": str(tmp_path / "store")} if way == "empty disk" else {}
    if way == "ray":
        request.getfixturevalue("cluster")
        keys["engine"] = "ray"
    for start, stop in (1, 6), (2, 12), (3, None):
        out = tmp_path / (f"{start}/run" if way == "empty disk" else "run")
        result = script(start, out=out, callbacks=stop_at(stop), **keys)
    torch.testing.assert_close(result.model(X.double()), script(1).model(X.double()))
    assert "warnings" not in result.summary
    assert len([*tmp_path.glob("store/frozen-*")]) == (way == "empty disk")


def test_a_large_base_is_verified_instead_of_stored(tmp_path, monkeypatch):
    monkeypatch.setattr(changed_tensors, "MAX_BYTES", 10**5)
    monkeypatch.setattr(changed_tensors, "MAX_PART_BYTES", 10**3)
    script(1, 10**5, out=tmp_path, callbacks=stop_at(6))
    assert (tmp_path / frozen_file.NAME).stat().st_size < 10**4
    with pytest.raises(UserError, match=r"parameter base, which .* with the same seed$"):
        script(2, 10**5, base=2.0, out=tmp_path)
    assert script(2, 10**5, out=tmp_path).metrics.loss.equals(script(1, 10**5).metrics.loss)


def test_damaged_values_are_not_restored(tmp_path):
    script(1, out=tmp_path, callbacks=stop_at(6))
    file, values = tmp_path / frozen_file.NAME, Fourier(1, 1).frequencies.numpy().tobytes()
    file.write_bytes(file.read_bytes().replace(values, values[::-1]))
    with pytest.raises(UserError, match="the frozen parameter frequencies"):
        script(2, out=tmp_path)
