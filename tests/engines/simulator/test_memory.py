"""The simulator predicts the memory of its workers, and frees it at the end."""

import gc
import weakref

import pytest
import torch

import decentral
from decentral.config.reading import load
from decentral.engines.checks import memory_check
from decentral.engines.experiment import build
from decentral.engines.simulator.engine import Simulator
from decentral.training import freed_memory

pytestmark = pytest.mark.slow

WORKERS, MODEL_BYTES = 64, 4 * 100 * 101
ADAMW = {"name": "adamw", "lr": 0.01}


def task(workers, seed):
    x = torch.randn(2 * workers, 100)
    return decentral.Task(torch.nn.Linear(100, 100), torch.nn.functional.mse_loss, (x, x))


CONFIG = {
    "workers": WORKERS,
    "steps": 4,
    "task": {"name": task, "batch_size": 2},
    "optimizer": ADAMW,
    "algorithm": {"name": "local_sgd", "period": 2},
}


def stacked_tensors():
    """Count the live tensors that have the size of all workers' models."""
    tensors = [each for each in gc.get_objects() if type(each) is torch.Tensor]
    storages = [each.untyped_storage() for each in tensors if each.shape == (WORKERS, 10100)]
    return len({each.data_ptr() for each in storages if each.nbytes() >= WORKERS * MODEL_BYTES})


@pytest.mark.parametrize(
    ("keys", "copies"),
    [
        ({"optimizer": {"name": "sgd", "lr": 0.01}}, 2),
        ({"optimizer": {"name": "sgd", "lr": 0.01, "momentum": 0.9}}, 3),
        ({}, 4),
        ({"algorithm": {"name": "gossip_pga", "period": 2, "bits": 4}, "topology": "ring"}, 5),
        ({"algorithm": {"name": "diloco", "period": 2}}, 6),
    ],
)
def test_the_estimate_equals_the_count_of_tensors(keys, copies):
    gc.collect()
    counts = []
    decentral.run(CONFIG | keys, callbacks=[lambda _: counts.append(stacked_tensors())])
    assert counts[-1] == copies
    estimate = memory_check.copies_per_worker(build(load(CONFIG | keys, {})))
    assert estimate == pytest.approx(copies, abs=0.01)


@pytest.mark.parametrize(
    ("algorithm", "copies"),
    [
        ({"name": "parallel_sgd", "bits": 2}, 4.5),
        ({"name": "local_sgd", "period": 2, "bits": 2}, 5.5),
        ({"name": "local_sgd", "period": 2, "bits": 1}, 5),
        ({"name": "local_sgd", "period": 2, "bits": 2, "overlap": True}, 5),
    ],
)
def test_the_estimate_has_half_a_model_for_error_feedback(algorithm, copies):
    experiment = build(load(CONFIG | {"algorithm": algorithm}, {}))
    assert memory_check.copies_per_worker(experiment) == pytest.approx(copies, abs=0.01)


@pytest.mark.parametrize(("room", "warnings"), [(3.9, 1), (4.1, 0)])
def test_a_run_warns_if_the_optimizer_does_not_fit(monkeypatch, room, warnings):
    monkeypatch.setattr(memory_check, "allowed_memory", lambda: room * WORKERS * MODEL_BYTES)
    found = decentral.run(CONFIG).summary.get("warnings", [])
    assert sum("need more than 0.0103 GB" in warning for warning in found) == warnings


def test_a_finished_run_frees_its_workers(monkeypatch):
    parameters = []
    monkeypatch.setattr(
        Simulator, "close", lambda engine: parameters.append(weakref.ref(engine.replica.x))
    )
    monkeypatch.setattr(freed_memory, "_bytes_after_collection", 0)  # so the process has grown
    gc.disable()
    try:
        result = decentral.run(CONFIG)
        assert (result.summary["status"], parameters[0]()) == ("done", None)
    finally:
        gc.enable()
