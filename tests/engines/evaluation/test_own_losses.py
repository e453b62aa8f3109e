"""Tasks whose loss calls the model itself, and metrics of one's own."""

from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

import decentral
from decentral.config.reading import load
from decentral.engines.preflight import prepare
from decentral.tasks import fetch

SOURCE = """
import torch
from torch import nn

import decentral


class Autoencoder(nn.Module):
    def __init__(self):
        super().__init__()
        self.encode = nn.Linear(6, 2)
        self.decode = nn.Linear(2, 6)


def loss(model, batch):
    (x,) = batch
    return nn.functional.mse_loss(model.decode(torch.tanh(model.encode(x))), x)


def spread(model, batch):
    return model.encode(batch[0]).var(0).mean()


def largest(model, batch):
    return torch.tensor(float(model.encode(batch[0]).abs().max().item()))  # not under vmap


def task(workers, seed, vmap=True):
    x = torch.randn(120, 6, generator=torch.Generator().manual_seed(seed))
    torch.manual_seed(seed)
    metrics = {"spread": spread} if vmap else {"spread": spread, "largest": largest}
    return decentral.Task(Autoencoder(), loss, train=(x[:90],), test=(x[90:],), metrics=metrics)
"""
CONFIG = {
    "workers": 3,
    "steps": 12,
    "dtype": "float64",
    "task": {"name": "squeezed:task", "batch_size": 5, "validation": 0.1},
    "optimizer": {"name": "sgd", "lr": 0.1},
    "algorithm": {"name": "gossip_pga", "period": 4},
    "topology": {"name": "ring"},
    "network": {"compute_ms": 1},
    "record": {"every": 4, "evaluate_every": 4},
}


@pytest.fixture
def squeezed(tmp_path, monkeypatch):
    (tmp_path / "squeezed.py").write_text(SOURCE)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(str(tmp_path))


@pytest.mark.slow
@pytest.mark.nightly
def test_engines_agree_on_a_loss_that_calls_the_model(squeezed, cluster):
    sim, ray = (decentral.run(CONFIG | {"engine": engine}).metrics for engine in ("sim", "ray"))
    names = ["loss", "eval_loss", "eval_spread", "eval_spread_workers", "validation_spread"]
    for column in names:
        np.testing.assert_allclose(sim[column], ray[column], rtol=1e-9, err_msg=column)
    assert sim.eval_loss.iloc[-1] < sim.eval_loss.iloc[0]
    assert "eval_accuracy" not in sim.columns


@pytest.mark.slow
def test_the_recorded_metric_is_that_of_the_returned_model(squeezed):
    result = decentral.run(CONFIG)
    _, task = result.model, prepare(load(CONFIG)).task
    assert task.test is not None
    batch = [part.double() for part in fetch(task.test, torch.arange(30))]
    with torch.no_grad():
        spread = task.metrics["spread"](result.model.double(), batch).item()
    assert result.metrics.eval_spread.iloc[-1] == pytest.approx(spread, rel=1e-6)


@pytest.mark.slow
def test_a_metric_that_vmap_refuses_is_computed_model_by_model(squeezed, capsys):
    task = CONFIG["task"] | {"vmap": False}
    metrics = decentral.run(CONFIG | {"task": task}).metrics
    assert "models are evaluated one by one" in capsys.readouterr().err
    stacked = decentral.run(CONFIG).metrics
    np.testing.assert_allclose(metrics.eval_spread_workers, stacked.eval_spread_workers, rtol=1e-12)
    assert (metrics.eval_largest_workers > 0).all()


def plain(loss=nn.functional.mse_loss, **options: Any):
    x = torch.randn(8, 2)
    options.setdefault("train", (x, x))
    return decentral.Task(nn.Linear(2, 2), loss, **options)


@pytest.mark.parametrize("name", ["loss", "accuracy", "two\nlines", "", "error_workers"])
def test_a_metric_needs_a_name_that_a_column_can_have(name):
    with pytest.raises(decentral.UserError, match="the name of a metric must"):
        plain(metrics={name: nn.functional.mse_loss})


def test_metrics_have_names():
    with pytest.raises(decentral.UserError, match=r"`metrics` must be \{name: function\}"):
        plain(metrics=[nn.functional.mse_loss])


@pytest.mark.filterwarnings("ignore:Using a target size")
def test_a_loss_that_compares_each_output_with_each_target_is_refused():
    x = torch.randn(8, 2)
    task = decentral.Task(nn.Linear(2, 1), nn.functional.mse_loss, train=(x, x[:, 0]))
    with pytest.raises(decentral.UserError, match=r"target size \(torch.Size\(\[2\]\)\)"):
        prepare(load(CONFIG | {"task": {"name": task, "batch_size": 2}}))


def test_a_loss_of_output_and_target_needs_a_target():
    with pytest.raises(decentral.UserError, match=r"write it as a function loss\(model, batch\)"):
        plain(train=(torch.randn(8, 2),))
    with pytest.raises(decentral.UserError, match="a tuple of 1"):  # the metric needs one
        plain(
            lambda model, batch: model(batch[0]).mean(),
            train=(torch.randn(8, 2),),
            metrics={"error": nn.functional.mse_loss},
        )


def test_metrics_without_samples_to_compute_them_on_are_refused():
    task = {"name": plain(metrics={"error": nn.functional.mse_loss}), "batch_size": 2}
    with pytest.raises(decentral.UserError, match=r"metrics \(error\) need samples"):
        prepare(load(CONFIG | {"task": task}))
    held_out = prepare(load(CONFIG | {"task": task | {"validation": 0.5}}))
    assert held_out.split.validation is not None


@pytest.mark.parametrize(
    ("metric", "said"),
    [
        ("lambda output, target: output - target", r"metric bad of .* must return a scalar tensor"),
        ("lambda output, target: output.lost()", "metric bad of .* fails: .*no attribute 'lost'"),
    ],
)
def test_a_wrong_metric_is_refused_before_the_run(tmp_path, monkeypatch, metric, said):
    (tmp_path / "wrong_metric.py").write_text(
        "import torch, decentral\n"
        "def task(workers, seed):\n"
        "    x = torch.randn(8, 2)\n"
        "    return decentral.Task(torch.nn.Linear(2, 2), torch.nn.functional.mse_loss,\n"
        f"        train=(x, x), test=(x, x), metrics={{'bad': {metric}}})\n"
    )
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.delitem(__import__("sys").modules, "wrong_metric", raising=False)
    with pytest.raises(decentral.UserError, match=said):
        prepare(load(CONFIG | {"task": {"name": "wrong_metric:task", "batch_size": 2}}))
