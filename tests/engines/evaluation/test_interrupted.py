"""Evaluations that a poison sample or a stop interrupts."""

import os
import re
import time
from pathlib import Path

import pytest
import torch

import decentral
from decentral.engines.cluster import engine as ray_engine
from decentral.engines.loop import training_loop
from decentral.records.run_directory import read_workers
from tests.helpers.runs import Diary, same_model, saved

pytestmark = pytest.mark.slow

X = torch.randn(603, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
POISON = 377  # the few steps of these runs do not read it


class Samples(torch.utils.data.Dataset):
    """Misbehaves while a file such as `test kills` exists in `folder`."""

    def __init__(self, folder, name):
        self.prefix = f"{folder}/{name}"

    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        if index == POISON and os.path.exists(f"{self.prefix} kills"):
            os._exit(1)
        if os.path.exists(f"{self.prefix} is slow"):
            Path(f"{self.prefix} was read").touch()
            time.sleep(0.02)
        return X[index, :2], X[index, 2:]


def task(workers, seed, folder: str):
    data = (Samples(folder.removeprefix("in "), name) for name in ("train", "test"))
    return decentral.Task(torch.nn.Linear(2, 2), torch.nn.functional.mse_loss, *data)


def config_of(folder, **changes):
    return {
        "engine": "ray",
        "workers": 3,
        "steps": 8,
        "dtype": "float64",
        "on_worker_failure": "shrink",
        # With a plain path, a resume would require the folder's files to be unchanged.
        "task": {"name": f"{__name__}:task", "batch_size": 2, "folder": f"in {folder}"},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "algorithm": {"name": "local_sgd", "period": 4},
        "network": {"compute_ms": 1},
        "record": {"every": 1, "evaluate_every": 4, "batch_size": 10},
    } | changes


class Creates(Diary):
    """Creates `file` once the task has been checked."""

    def __init__(self, file):
        super().__init__()
        self._file = file

    def begin(self, steps, step):
        self._file.touch()


@pytest.mark.parametrize(
    ("workers", "named"),
    [(3, r"same training samples: 377\."), (2, "370, .* 379.* coincidence")],
    ids=["confirmed", "no spare worker"],
)
@pytest.mark.nightly_except("no spare worker")
def test_a_poison_training_sample_costs_only_the_training_loss(cluster, tmp_path, workers, named):
    config = config_of(tmp_path, workers=workers)
    result = decentral.run(config, watcher=Creates(tmp_path / "train kills"))
    assert re.search(f"omit train_loss_of_mean.*{named}", str(result.summary["warnings"]))
    assert "train_loss_of_mean" not in result.metrics
    loss = torch.nn.functional.mse_loss(result.model(X[:, :2]), X[:, 2:])
    assert result.summary["final"]["eval_loss"] == pytest.approx(loss.item())


@pytest.mark.nightly
@pytest.mark.parametrize("period", [1, 4], ids=["averaged model first", "local models first"])
def test_a_poison_test_sample_does_not_kill_all_workers_at_once(cluster, tmp_path, period):
    keys = {"algorithm.period": period}
    result = decentral.run(config_of(tmp_path), watcher=Creates(tmp_path / "test kills"), **keys)
    assert (result.summary["status"], result.summary["final"]["workers"]) == ("done", 1)
    assert "same test samples: 377." in result.summary["evaluation_error"]


@pytest.mark.nightly
@pytest.mark.parametrize(
    "keys", [{}, {"steps": 2000, "record": {"every": 20}}], ids=["evaluation", "training"]
)
def test_a_lost_machine_is_no_evidence_against_a_sample(cluster, tmp_path, monkeypatch, keys):
    monkeypatch.setattr(ray_engine, "live_addresses", set)
    watcher = Creates(tmp_path / "train kills")
    with pytest.raises(decentral.WorkerError, match="no workers are left") as error:
        decentral.run(config_of(tmp_path, **keys), watcher=watcher)
    assert "samples" not in f"{error.value} {watcher.said}"


def stopped_in_evaluation(config, folder, step):
    """Run until a stop arrives while the test set is read at `step`, which takes 12 s."""

    class Stops(Diary):
        def advance(self, reached, record):
            if reached == step == 3:  # the local models are evaluated before the average
                (folder / "test is slow").touch()
            self.reached = reached

        def evaluate(self):
            if getattr(self, "reached", 0) == step - 1:
                (folder / "test is slow").touch()

        def wants_stop(self):
            return (folder / "test was read").exists()

    result = decentral.run(config, out=folder / "run", watcher=Stops())
    (folder / "test is slow").unlink()
    return result


@pytest.mark.parametrize(
    ("keys", "step"),
    [
        pytest.param({"engine": "sim"}, 3, id="local models"),
        pytest.param({"engine": "sim"}, 4, id="sim"),
        pytest.param({"engine": "sim"}, 8, id="last step"),
        pytest.param({}, 4, id="ray"),
        pytest.param({"ray": {"processes_per_worker": 2, "fsdp": False}}, 3, id="processes"),
        pytest.param({"ray": {"processes_per_worker": 2, "fsdp": True}}, 8, id="fsdp"),
    ],
)
@pytest.mark.nightly_except("local models", "sim", "last step")
def test_a_stop_interrupts_an_evaluation_and_the_resume_repeats_it(
    request, tmp_path, monkeypatch, keys, step
):
    monkeypatch.setattr(training_loop, "EVALUATION_GRACE_S", 0.0)
    config = config_of(tmp_path, workers=2, **keys)
    if config["engine"] == "ray":
        request.getfixturevalue("cluster")
    else:
        config["record"] |= {"train_samples": 10, "worker_test_samples": 20}
    stopped = stopped_in_evaluation(config, tmp_path, step)
    assert stopped.summary["status"] == "stopped"
    assert "eval_loss" not in stopped.summary["final"]
    assert saved(tmp_path / "run") == [f"step-{step:08d}"]

    resumed, whole = (
        decentral.resume(tmp_path / "run"),
        decentral.run(config, out=tmp_path / "whole"),
    )
    assert same_model(resumed, whole)
    results = "^step$|loss|consensus|bytes"
    assert resumed.metrics.filter(regex=results).equals(whole.metrics.filter(regex=results))
    assert read_workers(tmp_path / "run") == read_workers(tmp_path / "whole")
