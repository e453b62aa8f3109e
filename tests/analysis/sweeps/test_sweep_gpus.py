"""A sweep with sim.device=cuda uses all GPUs. They are only pretended here."""

import os
from unittest.mock import Mock

import pytest

from decentral.analysis.sweeps import driver, on_ray, processes
from decentral.analysis.sweeps.spec import read_sweep
from decentral.errors import UserError


def runner_of(quick, **section):
    return driver._runner(read_sweep(quick | {"sim": {"device": "cuda"}, "compare": section}))


@pytest.mark.parametrize(("count", "expected"), [(None, "57"), (4, "5757")])
def test_local_processes_are_spread_over_the_visible_gpus(quick, monkeypatch, count, expected):
    seen = []
    context = Mock(Pipe=lambda: (Mock(), Mock()))
    context.Process().start = lambda: seen.append(os.environ["CUDA_VISIBLE_DEVICES"])
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "5,7")
    monkeypatch.setattr("torch.cuda.device_count", lambda: 2)
    monkeypatch.setattr(processes, "allowed_cores", lambda: 16)
    monkeypatch.setattr("multiprocessing.get_context", lambda _: context)
    runner = runner_of(quick, processes=count)
    for _ in range(runner.slots):
        runner.start(Mock())
    assert (seen, os.environ["CUDA_VISIBLE_DEVICES"]) == ([*expected], "5,7")


@pytest.mark.parametrize(("count", "slots", "share"), [(None, 2, 1), (3, 3, 0.5)])
def test_tasks_on_ray_reserve_a_gpu(quick, monkeypatch, count, slots, share):
    resources = {"CPU": 16, "GPU": 2}
    monkeypatch.setattr(on_ray, "ray", Mock(cluster_resources=lambda: resources))
    monkeypatch.setattr(on_ray, "connect", Mock())
    monkeypatch.setattr(on_ray, "Inheritance", Mock())
    assert runner_of(quick, on="ray", processes=count).slots == slots
    assert on_ray.ray.remote.call_args.kwargs["num_gpus"] == share
    del resources["GPU"]
    with pytest.raises(UserError, match="has no GPU"):
        runner_of(quick, on="ray")
