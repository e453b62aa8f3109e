"""An explicit resume with another learning rate, or with smaller batches."""

import math
from typing import Any

import pytest
import torch
from torch import nn

import decentral
from decentral.errors import UserError
from tests.helpers.runs import CrashAt, Diary, PowerCut, same_model, stop_at

pytestmark = pytest.mark.slow

HALVED = {"task.batch_size": 2, "gradient.accumulate": 2}
SCALE = {"rule": "linear", "reference_batch": 4}


def slope(workers, seed):
    """Both parameters begin at 0 and have the gradient 1, so they sum the learning rates."""
    model = nn.Linear(1, 1)
    for parameter in model.parameters():
        nn.init.zeros_(parameter)
    return decentral.Task(model, lambda out, y: out.mean(), (torch.ones(24, 1), torch.ones(24)))


def regression(workers, seed, collates=False):
    x, y = torch.randn(53, 3), torch.randn(53, 1)
    if not collates:
        return decentral.Task(nn.Linear(3, 1), nn.functional.mse_loss, (x, y))
    samples: Any = list(zip(x, y, strict=True))
    collate = torch.utils.data.default_collate
    return decentral.Task(nn.Linear(3, 1), nn.functional.mse_loss, samples, collate=collate)


def harmonic(optimizer):
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda k: 1 / (k + 1))


def begin(out, keys):
    config = {
        "workers": 2,
        "steps": 12,
        "dtype": "float64",
        "task": {"name": slope, "batch_size": 4},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "algorithm": {"name": "local_sgd", "period": 2},
        "network": {"compute_ms": 1},
        "record": {"every": 2},
    }
    return decentral.run(config, out=out, auto_resume=True, callbacks=stop_at(4), **keys)


def resume(out, keys, until=None):
    return decentral.resume(out, callbacks=stop_at(until), **keys)


def assert_descended(result, rates, name="weight"):
    assert result.model.state_dict()[name].item() == pytest.approx(-sum(rates), rel=1e-12)


RATES = [0.1] * 4 + [0.03] * 8
FACTORS = {
    "constant": ({}, lambda k: 1),
    "cosine": ({"lr_schedule": "cosine"}, lambda k: (1 + math.cos(math.pi * k / 12)) / 2),
    "warmup": (
        {"lr_schedule": {"name": "linear_to_zero", "warmup": 6}},
        lambda k: min((k + 1) / 6, 2 - k / 6),
    ),
    "own": ({"lr_schedule": harmonic}, lambda k: 1 / (k + 1)),
    "asynchronous": ({"algorithm": "ad_psgd", "topology": "complete"}, lambda k: 1),
}


@pytest.mark.nightly_except("constant", "cosine")
@pytest.mark.parametrize("name", FACTORS)
def test_a_new_rate_applies_from_the_checkpoint_on(name, tmp_path):
    keys, factor = FACTORS[name]
    begin(tmp_path, keys)
    resume(tmp_path, {"optimizer.lr": 0.03}, until=8)
    result = resume(tmp_path, {})
    assert_descended(result, [lr * factor(k) for k, lr in enumerate(RATES)])
    expected = {"step": 4, "key": "optimizer.lr", "old": 0.1, "new": 0.03}
    assert result.summary["changes"] == [expected]


@pytest.mark.nightly
def test_new_settings_apply_on_ray(cluster, tmp_path):
    results = []
    for engine in "sim", "ray":
        begin(
            tmp_path / engine, {"engine": engine, "task.name": regression, "lr_schedule": "cosine"}
        )
        results.append(resume(tmp_path / engine, {"optimizer.lr": 0.03, "workers": 3} | HALVED))
    assert_close(*results)


def assert_close(one, other):
    torch.testing.assert_close(one.model.state_dict(), other.model.state_dict(), rtol=0, atol=1e-12)


def test_a_group_keeps_its_own_rate_until_that_changes(tmp_path):
    begin(tmp_path, {"optimizer.param_groups": {"b": {"params": "bias", "lr": 0.05}}})
    resume(tmp_path, {"optimizer.lr": 0.03}, until=8)
    result = resume(tmp_path, {"optimizer.param_groups.b.lr": 0.01})
    assert_descended(result, RATES)
    assert_descended(result, [0.05] * 8 + [0.01] * 4, "bias")


def test_a_new_rate_reaches_an_optimizer_that_needs_shapes(tmp_path):
    stopped = begin(tmp_path, {"optimizer.name": "lamb", "lr_schedule": "cosine"})
    assert same_model(stopped, resume(tmp_path, {"optimizer.lr": 0.0}))


def test_a_new_rate_of_an_elastic_run_follows_the_workers(tmp_path):
    begin(tmp_path, {"scale_lr": SCALE, "min_workers": 1})
    resume(tmp_path, {"optimizer.lr": 0.03, "workers": 3}, until=8)
    assert_descended(resume(tmp_path, {}), [0.2] * 4 + [0.045] * 8)


def test_a_new_rate_survives_a_damaged_checkpoint(tmp_path):
    begin(tmp_path, {})
    resume(tmp_path, {"optimizer.lr": 0.03} | HALVED, until=8)
    for file in tmp_path.glob("checkpoints/step-00000008/*.pt"):
        file.write_bytes(bytes(file.stat().st_size))
    result = decentral.resume(tmp_path, watcher=(diary := Diary()))
    assert "resuming from step 4" in diary.said
    assert_descended(result, RATES)


GROUP = {"optimizer.param_groups": {"b": {"params": "bias", "lr": 0.05}}}
ELASTIC = {"scale_lr": SCALE | {"rule": "sqrt"}, "min_workers": 1}
REPEATED = {  # the keys of the run, of its resume, and the rate before scale_lr
    "group": (GROUP, {"optimizer.param_groups.b.lr": 0.01}, {}),
    "scaled": ({"scale_lr": SCALE}, {"optimizer.lr": 0.03}, {"optimizer.lr": 0.015}),
    "elastic": (ELASTIC, {"optimizer.lr": 0.03, "workers": 3}, {"optimizer.lr": 0.03 / 2**0.5}),
    "longer": ({"lr_schedule": "cosine"}, {"optimizer.lr": 0.03, "steps": 16} | HALVED, {}),
}


@pytest.mark.nightly_except("elastic")
@pytest.mark.parametrize("name", REPEATED)
def test_auto_resume_accepts_only_the_changes_of_a_killed_resume(name, tmp_path):
    keys, changes, restart = REPEATED[name]
    for out in "killed", "whole":
        begin(tmp_path / out, keys)
    with pytest.raises(PowerCut):
        decentral.resume(tmp_path / "killed", watcher=CrashAt(6), **changes)
    with pytest.raises(UserError, match=r"keeps its optimizer\.lr"):
        begin(tmp_path / "killed", keys | {"optimizer.lr": 0.07})
    result = begin(tmp_path / "killed", keys | changes | restart)
    whole = resume(tmp_path / "whole", changes)
    assert_close(result, whole)
    assert len(result.summary["changes"]) == len(whole.summary["changes"])


@pytest.mark.parametrize("rule", ["linear", "sqrt"])
def test_auto_resume_with_scale_lr_accepts_other_workers(rule, tmp_path):
    keys = {"scale_lr": SCALE | {"rule": rule}, "optimizer.name": "adam"}
    for name in "automatic", "explicit":
        begin(tmp_path / name, keys)
    with pytest.raises(UserError, match=r"keeps its optimizer\."):
        begin(tmp_path / "automatic", keys | {"workers": 3, "optimizer.lr": 0.03})
    automatic = begin(tmp_path / "automatic", keys | {"workers": 3})
    assert same_model(automatic, resume(tmp_path / "explicit", {"workers": 3}))


@pytest.mark.parametrize(("workers", "collates"), [(2, True), (3, False)])
def test_smaller_batches_continue_with_the_same_samples(workers, collates, tmp_path):
    config = {"task.name": regression, "task.collates": collates, "epochs": 3}
    if workers != 2:  # a step then has the same samples, but other workers may get them
        config["algorithm"] = "parallel_sgd"
    results = []
    for name, keys in ("same", {}), ("halved", HALVED):
        out = tmp_path / name
        begin(out, config)
        resume(out, {"workers": workers}, until=6)
        resume(out, keys, until=8)
        results.append(resume(out, {"workers": 2}))
    assert_close(*results)
    assert results[0].summary["passes"] == results[1].summary["passes"]


@pytest.mark.parametrize(
    ("keys", "changes", "message"),
    [
        ({}, {"task.batch_size": 2}, "set gradient.accumulate=2"),
        ({}, {"optimizer.lr": 0.03, "steps": 4}, "without remaining steps"),
        ({"lr_schedule": {"name": "one_cycle", "max_lr": 1.0}}, {"optimizer.lr": 0.03}, "itself"),
    ],
)
def test_a_change_that_cannot_apply_is_refused(keys, changes, message, tmp_path):
    begin(tmp_path, keys)
    with pytest.raises(UserError, match=message):
        resume(tmp_path, changes)
