"""The other scalars that a loss returns in a dict are recorded for the training batches."""

import numpy as np
import pytest
import torch
from torch import nn

import decentral
from decentral.analysis.results import columns
from decentral.config.reading import load
from decentral.engines.experiment import build
from tests.helpers.runs import crash

pytestmark = pytest.mark.slow

ASYNCHRONOUS = {"algorithm": {"name": "ad_psgd"}, "topology": "ring"}
ASYNCHRONOUS |= {"network.stragglers": {"probability": 0.4, "slowdown": 2.5}}
BY_TARGETS = {"gradient": {"mean_over": "targets", "accumulate": 2}}
CASES = {
    "stacked": {},
    "modules": {"task.irregular": True},
    "one worker": {"workers": 1},
    "accumulation": {"gradient.accumulate": 3},
    "targets": BY_TARGETS,
    "participation": {"participation": 0.67},
    "asynchronous": ASYNCHRONOUS | {"gradient.accumulate": 2},
}


def with_parts(output, target):
    loss = nn.functional.cross_entropy(output, target)
    return {"loss": loss, "twice": 2 * loss, "number": 3, "scores": output, "text": "a"}


def with_irregular_parts(output, target):
    parts = with_parts(output, target) | {"numpy": np.float32(0.5), "complex": torch.tensor(1j)}
    return parts | ({"rare": output[0, 0] * 0 + 7} if target[0] == 0 else {})


def task(workers, seed, irregular: bool = False):
    torch.manual_seed(0)
    x = torch.randn(60, 4)
    y = torch.where(x[:, 0] > 1, -100, x[:, 1:].argmax(1))
    return decentral.Task(
        nn.Linear(4, 3), with_irregular_parts if irregular else with_parts, (x, y)
    )


def config(**changes):
    base = {"workers": 3, "steps": 12, "dtype": "float64", "optimizer": {"name": "sgd", "lr": 0.1}}
    base |= {"task": {"name": f"{__name__}:task", "batch_size": 8}, "network": {"compute_ms": 1}}
    base |= {"algorithm": {"name": "local_sgd", "period": 2}, "record": {"every": 3}}
    return load(base, changes)


def assert_weighted_like_the_loss(metrics):
    np.testing.assert_allclose(metrics.loss_part_twice, 2 * metrics.loss, rtol=1e-12)
    np.testing.assert_allclose(metrics.loss_part_number, 3, rtol=1e-12)
    assert not {"loss_part_scores", "loss_part_text", "loss_part_loss"} & {*metrics}


@pytest.mark.parametrize("name", CASES)
def test_a_part_is_averaged_like_the_loss(name):
    assert_weighted_like_the_loss(decentral.run(config(**CASES[name])).metrics)


def test_a_part_that_some_batches_lack_is_the_mean_of_the_others():
    chosen = config(**CASES["modules"], **{"record.every": 1})
    experiment, metrics = build(chosen), decentral.run(chosen).metrics
    sampler, y = experiment.data.sampler([0, 1, 2]), experiment.task.train.tensors[1]
    has_part = [bool((y[sampler.indices(step)[:, 0]] == 0).any()) for step in range(chosen.steps)]
    assert len({*has_part}) == 2
    np.testing.assert_allclose(metrics.loss_part_rare, np.where(has_part, 7, np.nan))
    assert (metrics.loss_part_numpy == 0.5).all()


@pytest.mark.parametrize("name", ["modules", "asynchronous"])
def test_a_resume_between_two_records_changes_no_part(name, tmp_path):
    chosen = config(**CASES[name], **{"checkpoint.every": 4})
    crash(chosen, tmp_path, 6)
    resumed = decentral.run(chosen, out=tmp_path, auto_resume=True).metrics
    expected = decentral.run(chosen).metrics.filter(like="loss_part")
    assert resumed[expected.columns].equals(expected)


def test_a_callback_keeps_its_column_of_the_same_name():
    metrics = decentral.run(config(), callbacks=[lambda _: {"loss_part_number": 5}]).metrics
    assert (metrics.loss_part_number == 5).all()


def test_reports_do_not_take_a_part_for_a_result():
    assert columns.is_monitor("loss_part_kl")
    assert not columns.is_local_model_metric("loss_part_workers")
    assert columns.higher_is_better("loss_part_accuracy", []) is True


TWO = {"workers": 2, "ray": {"processes_per_worker": 2, "fsdp": False, "cpus_per_worker": 0.5}}
ON_RAY = {
    "processes": TWO | BY_TARGETS | CASES["modules"],
    "fsdp": TWO | BY_TARGETS | {"ray.fsdp": True},
    "asynchronous": ASYNCHRONOUS | {"ray.cpus_per_worker": 0.5},
    "participation": CASES["participation"] | {"ray.cpus_per_worker": 0.5},
}


@pytest.mark.system
@pytest.mark.parametrize("name", ON_RAY)
@pytest.mark.nightly_except("processes")
def test_ray_averages_a_part_like_the_loss(cluster, name):
    assert_weighted_like_the_loss(decentral.run(config(**ON_RAY[name]), engine="ray").metrics)
