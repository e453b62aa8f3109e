"""Models as transformer recipes prepare them: with activation checkpointing, or compiled."""

import json
import tarfile
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.nn.functional import dropout, mse_loss, scaled_dot_product_attention
from torch.utils.checkpoint import checkpoint

import decentral

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:There is a performance drop"),  # of attention under vmap
]

CONFIG = {
    "workers": 2,
    "steps": 4,
    "dtype": "float64",
    "optimizer": {"name": "sgd", "lr": 0.1},
    "algorithm": {"name": "local_sgd", "period": 2},
    "network": {"compute_ms": 1},
}


class Attention(nn.Module):
    def __init__(self, reentrant=None, p=0.0):
        super().__init__()
        self.first, self.qkv = nn.Linear(16, 16), nn.Linear(16, 48)
        self.reentrant, self.p = reentrant, p

    def block(self, x):
        q, k, v = self.qkv(x).unflatten(-1, (3, 2, 8)).permute(2, 0, 3, 1, 4)
        y = scaled_dot_product_attention(q, k, v, is_causal=True).transpose(1, 2).flatten(2)
        return dropout(y.tanh(), self.p, self.training)

    def forward(self, features):
        x = self.first(features)
        if self.reentrant is None or not torch.is_grad_enabled():
            return self.block(x)
        return checkpoint(self.block, x, use_reentrant=self.reentrant)


def samples():
    return torch.randn(16, 6, 16, generator=torch.Generator().manual_seed(0))


def trained(model, data=None, **keys):
    data = data or (samples(), samples())
    task = decentral.Task(model, mse_loss, data, data)
    return decentral.run(CONFIG | keys, task={"name": task, "batch_size": 4})


def seeded(*arguments):
    torch.manual_seed(0)
    return Attention(*arguments)


@pytest.mark.parametrize("reentrant", [False, True])
@pytest.mark.parametrize(("p", "workers"), [(0.0, 2), (0.5, 1)])  # vmap draws other random numbers
def test_activation_checkpointing_changes_no_result(reentrant, p, workers):
    plain, saving = (trained(seeded(r, p), workers=workers).model for r in (None, reentrant))
    torch.testing.assert_close(saving.state_dict(), plain.state_dict(), rtol=0, atol=1e-12)


def compiled(workers, seed, part: str = "whole"):
    model = seeded()
    if part == "layer":
        model.qkv = torch.compile(model.qkv, backend="eager")
    elif part == "whole":
        model = torch.compile(model, backend="eager")
    data = [{"features": x, "labels": x} for x in samples()]
    return decentral.Task(model, mse_loss, data, data)


@pytest.mark.parametrize("part", ["whole", "layer"])
def test_a_compiled_model_trains_alike_and_has_the_keys_of_its_class(tmp_path, part, capsys):
    keys = CONFIG | {"record": {"evaluate_every": 2, "metric_for_best_model": "loss"}}
    keys["optimizer"] = keys["optimizer"] | {"param_groups": [{"params": "qkv.bias", "lr": 0.5}]}
    plain = decentral.run(keys, task={"name": compiled(2, 0, "none"), "batch_size": 4})
    keys["task"] = {"name": compiled(2, 0, part), "batch_size": 4}
    result = decentral.run(keys, out=tmp_path, auto_resume=True)
    assert "ray.compile=true" in capsys.readouterr().err
    assert hasattr(keys["task"]["name"].model.qkv, "_orig_mod") == (part == "layer")  # it is intact
    assert (type(result.model), type(result.model.qkv)) == (Attention, nn.Linear)
    for name in "model.pt", "best_model.pt":
        torch.testing.assert_close(torch.load(tmp_path / name), plain.model.state_dict())


def test_a_compiled_task_trains_on_ray(cluster):
    task = {"name": compiled(2, 0), "batch_size": 4}
    simulated = decentral.run(CONFIG, task=task).model
    real = decentral.run(CONFIG, task=task, engine="ray").model
    torch.testing.assert_close(real.state_dict(), simulated.state_dict(), rtol=0, atol=1e-9)


def test_a_compiled_model_that_0_7_has_trained_continues(tmp_path, monkeypatch):
    """The archive has the task, and a run of 00c5504 that a callback has stopped at step 4 of 8."""
    with tarfile.open(Path(__file__).with_name("compiled_run.tar.xz")) as archive:
        archive.extractall(
            tmp_path, **{"filter": "data"} if hasattr(tarfile, "data_filter") else {}
        )
    monkeypatch.syspath_prepend(tmp_path)
    # That release evaluated with the first worker's frozen parameter, instead of the mean.
    monkeypatch.setattr("decentral.engines.simulator.engine.differing_in_simulator", lambda _: {})
    resumed = decentral.resume(tmp_path / "run")
    expected = json.loads((tmp_path / "expected.json").read_text())
    assert resumed.metrics.eval_loss.tolist() == pytest.approx(expected, rel=1e-9)
    assert not any("_orig_mod" in name for name in resumed.best_model.state_dict())


def test_a_model_that_was_compiled_in_place_gets_a_note(capsys):
    model = seeded()
    model.qkv.compile(backend="eager")
    assert "warnings" not in trained(model).summary
    assert "ray.compile=true" in capsys.readouterr().err


def test_error_in_the_first_batch_names_the_line_of_the_loss():
    def loss(output, target):
        return torch.matmul(output, target).mean()

    data = (samples(), samples())
    task = decentral.Task(Attention(), loss, data, data)
    with pytest.raises(decentral.UserError, match=f"{__file__}:{loss.__code__.co_firstlineno + 1}"):
        decentral.run(CONFIG, task={"name": task, "batch_size": 4})
