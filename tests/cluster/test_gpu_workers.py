"""Runs on a Ray cluster whose workers have the pretended GPU, and whose driver has none."""

import os
from pathlib import Path

import pytest
import ray
import torch
from torch import nn

import decentral
from decentral.config.reading import load
from decentral.config.schema import RayConfig
from decentral.errors import UserError, WorkerError
from decentral.network import transport
from decentral.tools.doctor import gpu_task
from decentral.tools.doctor.gpus import CONFIG as DOCTOR
from decentral.tools.doctor.gpus import GpuChecks
from tests.helpers import bucketed_task, pretended_gpu
from tests.helpers.bucketed_task import CONFIG, assert_same_weights

pytestmark = [pytest.mark.system, pretended_gpu.needs_compiler]

ON_GPUS = load(CONFIG, {"engine": "ray", "ray.gpus_per_worker": 1, "workers": 2})
MACHINES = {"ray.gpus_per_worker": 2, "ray.processes_per_worker": 2, "ray.fsdp": False}


@pytest.fixture(scope="module", autouse=True)
def gpus(alone):
    with pretended_gpu.gpu_cluster():
        yield


@pytest.mark.parametrize(
    "changes",
    [{"workers": 3, "task.at": 3}, {"workers": 3, "task.at": 4}, MACHINES | {"task.at": 3}],
    ids=["gossip", "mean", "machines"],
)
@pytest.mark.nightly
def test_no_weight_moves_at_the_rate_0_if_a_worker_dies_in_an_exchange(tmp_path, changes):
    config = load(ON_GPUS, changes | {"optimizer.lr": 0, "on_worker_failure": "shrink"})
    result = decentral.run(config, **{"task.flag": f"{tmp_path}/killed"})
    assert [each["lost"] for each in result.summary["failures"]] == [[1]]
    assert_same_weights(result, decentral.run(config, engine="sim", **{"task.at": 0}))


class Hits:
    def reset(self):
        self.hits = self.seen = 0

    def update(self, scores, target):
        self.hits = self.hits + (scores.argmax(1) == target).sum()
        self.seen += len(target)

    def compute(self):
        return self.hits / self.seen


class HitsModule(Hits, nn.Module):
    pass


def hits_by_numpy(output, target):
    return (output.numpy().argmax(1) == target.numpy()).mean()


def require_gpu(module, inputs):
    assert inputs[0].is_cuda, "this kernel needs CUDA tensors"
    assert torch.backends.cudnn.benchmark


def only_for_gpus(workers, seed):
    task = bucketed_task.task(workers, seed)
    task.model.register_forward_pre_hook(require_gpu)
    metrics = {"numpy": hits_by_numpy, "object": Hits(), "module": HitsModule()}
    parts = task.model, task.loss, task.train, task.test
    return decentral.Task(*parts, shards=task.shards, metrics=metrics)


@pytest.mark.parametrize("changes", [{}, MACHINES], ids=["workers", "machines"])
@pytest.mark.nightly_except("machines")
def test_a_model_that_needs_a_gpu_trains_with_metrics_that_need_a_cpu(changes, monkeypatch):
    monkeypatch.setattr(torch.backends.cudnn, "benchmark", True)
    result = decentral.run(ON_GPUS, **changes, **{"task.name": f"{__name__}:only_for_gpus"})
    assert_same_weights(result, simulated := decentral.run(ON_GPUS, engine="sim"))
    expected = simulated.summary["final"]["eval_accuracy"]
    for name in "numpy", "object", "module":
        assert result.summary["final"][f"eval_{name}"] == pytest.approx(expected)


def test_a_task_that_fails_on_the_worker_is_refused_before_anything_is_written(tmp_path):
    with pytest.raises(UserError, match="fails on its first batch"):  # without cudnn.benchmark
        decentral.run(ON_GPUS, out=tmp_path / "run", **{"task.name": f"{__name__}:only_for_gpus"})
    assert not (tmp_path / "run/config.yaml").exists()


def noting_gpus(workers, seed, folder: str, flag: str, at: int = 0):
    if torch.cuda.is_available():  # only on workers
        (own,), visible = ray.get_gpu_ids(), os.environ["CUDA_VISIBLE_DEVICES"]
        Path(folder, f"gpus-{os.getpid()}").write_text(f"{own} {visible}")
    return bucketed_task.task(workers, seed, at=at, flag=flag)


@pytest.mark.parametrize(
    ("changes", "processes", "count"),
    [
        ({"task.at": 3, "on_worker_failure": "replace", "steps": 400}, 3, 4),
        (MACHINES, 4, 4),
        (MACHINES | {"ray.backend": "gloo"}, 4, 1),
        ({"ray.gpus_per_worker": 0.5}, 2, 1),
    ],
    ids=["replaced", "machines", "gloo", "fractions"],
)
@pytest.mark.nightly
def test_nccl_sees_all_gpus_and_the_first_is_the_own(tmp_path, changes, processes, count):
    task = {"name": f"{__name__}:noting_gpus", "folder": str(tmp_path), "flag": f"{tmp_path}/flag"}
    decentral.run(ON_GPUS, **changes, **{f"task.{key}": value for key, value in task.items()})
    seen = [file.read_text().replace(",", " ").split() for file in tmp_path.glob("gpus-*")]
    assert len(seen) == processes
    for own, *visible in seen:
        assert visible[0] == own
        assert len(visible) == len({*visible}) == count


def without_nccl(workers, seed):
    pretended_gpu.Nccl.error = "ncclSystemError: no space in /dev/shm"
    return bucketed_task.task(workers, seed)


@pytest.mark.parametrize("changes", [{}, MACHINES], ids=["workers", "machines"])
@pytest.mark.nightly
def test_if_nccl_cannot_start_the_run_shows_why_and_gloo_is_a_way_out(changes):
    config = load(ON_GPUS, changes | {"task.name": f"{__name__}:without_nccl"})
    with pytest.raises(WorkerError, match=r"(?s)/dev/shm.*ray\.backend=gloo"):
        decentral.run(config)
    result = decentral.run(config, **{"ray.backend": "gloo"})
    assert_same_weights(result, decentral.run(ON_GPUS, engine="sim"))


KILL = "a killed worker, then a resume"


@pytest.mark.parametrize("only", [[KILL], None], ids=["kill", "all"])
@pytest.mark.nightly
def test_the_doctor_passes(only, monkeypatch):
    monkeypatch.setattr("decentral.tools.doctor.gpus.TIMED_SIZE", {True: (64, 8)})
    checks = GpuChecks(RayConfig())
    assert checks.describe()["workers"] == "4, over nccl"
    rows = [checks.run(name, 200) for name in only or checks.checks]
    print(*rows, sep="\n")
    assert {row.status for row in rows} == {"passed"}


def trusting_aborted_groups(workers, seed, kill_at: int):
    if torch.cuda.is_available():  # only on workers
        transport.is_aborted = lambda group: False
        transport.Transport.confirm = lambda self, peers: None
    return gpu_task.task(workers, seed, kill_at=kill_at)


@pytest.mark.nightly
def test_the_doctor_notices_if_workers_use_an_aborted_exchange(monkeypatch):
    monkeypatch.setitem(DOCTOR["task"], "name", f"{__name__}:trusting_aborted_groups")
    row = GpuChecks(RayConfig()).run(KILL, 200)
    assert row.status == "failed"
    assert "a weight has moved" in row.details
