"""`algorithm.bits=16` sends bfloat16, without the quantizer."""

import pytest
import torch

import decentral
from decentral.algorithms import PRESETS
from decentral.config.reading import load
from decentral.engines.experiment import build
from tests.helpers.bucketed_task import CONFIG, assert_same_weights

SGD = {"optimizer": {"name": "sgd", "lr": 0.1}, "dtype": "float32", "steps": 1}


def bfloat16(tensor):
    return tensor.bfloat16().float()


@pytest.mark.parametrize("workers", [2, 3])
def test_parallel_sgd_averages_gradients_in_bfloat16(workers):
    keys = {"algorithm": {"name": "parallel_sgd", "bits": 16}, "topology": None}
    config = load(CONFIG, SGD | keys | {"workers": workers})
    experiment = build(config)
    task, (x, y) = experiment.task, experiment.task.train.tensors
    weight = task.model.second.weight
    gradients = [
        bfloat16(torch.autograd.grad(task.loss(task.model(x[rows]), y[rows]), weight)[0])
        for rows in experiment.data.sampler([*range(workers)]).indices(0)
    ]
    mean = sum(gradients) / workers
    expected = weight - 0.1 * (mean if workers == 2 else bfloat16(mean))  # a second stage rounds
    trained = decentral.run(config).model.second.weight
    torch.testing.assert_close(trained, expected, rtol=0, atol=2e-8)


@pytest.mark.parametrize(
    "algorithm",
    [
        {"name": "parallel_sgd"},
        {"name": "gossip_pga", "period": 4},
        {"name": "streaming_diloco", "period": 4, "delay": 1},
    ],
    ids=lambda algorithm: algorithm["name"],
)
def test_it_sends_half_of_float32_and_hardly_changes_the_loss(algorithm):
    whole, half = (
        decentral.run(CONFIG, dtype="float32", algorithm=algorithm | keys).summary["final"]
        for keys in ({}, {"bits": 16})
    )
    assert half["bytes_sent"] == pytest.approx(whole["bytes_sent"] / 2, rel=1e-3)
    assert half["eval_loss"] == pytest.approx(whole["eval_loss"], rel=1e-2)


def test_nothing_is_compiled():
    assert PRESETS["parallel_sgd"](bits=8).compiles_codec(10**9)
    assert not PRESETS["parallel_sgd"](bits=16).compiles_codec(10**9)


@pytest.mark.nightly
def test_real_workers_agree_with_the_simulator(cluster):
    config = load(CONFIG, {"algorithm": {"name": "parallel_sgd", "bits": 16}, "topology": None})
    assert_same_weights(decentral.run(config, engine="ray"), decentral.run(config))
