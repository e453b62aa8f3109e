"""The run directory: its files, failures of a run, and resuming from a checkpoint."""

import errno
import fcntl
import io
import json
import math
import os
import pickle
import platform
import shutil
import signal
import socket
import subprocess
import sys
from typing import Any

import numpy as np
import pandas
import pytest
import torch
import yaml
from torch import nn

import decentral
from decentral import RunError, UserError
from decentral.analysis.results.runs import read as read_run
from decentral.config.reading import load
from decentral.config.schema import Config
from decentral.engines.checkpoints.checkpoints import FORMAT, Checkpoints
from decentral.engines.checkpoints.resuming import MAY_CHANGE
from decentral.engines.experiment import build
from decentral.engines.simulator.engine import Simulator
from decentral.errors import StorageError
from decentral.records import run_directory as records
from decentral.records.progress import Watcher
from decentral.records.storage import Storage, load_verified
from decentral.tasks import labels
from tests.helpers.recorded_runs import GENTLE, MINE, assert_same_run, coordinator_of, use
from tests.helpers.runs import (
    CrashAt,
    Diary,
    PowerCut,
    crash,
    rows_of,
    saved,
    sign,
    small_config,
    summary_of,
    without_time,
)

NO_CHECKPOINTS: dict[str, Any] = {"checkpoint.every": None}
RECORD = [
    "step",
    "loss",
    "consensus_distance",
    "consensus_before_average",
    "period",
    "lr",
    "bytes_sent",
    "time_s",
    "sim_time_s",
    "workers",
    "communication_rounds",
    "gradient_norm",
    "sim_samples_per_s",
]
SUMMARY = [
    "name",
    "status",
    "engine",
    "algorithm",
    "topology",
    "workers",
    "parameters",
    "final",
    "failures",
    "seconds",
    "time",
    "evaluation_s",
    "versions",
    "machine",
    "passes",
]
OPTIMIZER = {
    "optimizer": {"name": "sgd", "lr": 0.1, "momentum": 0.9, "nesterov": True},
    "lr_schedule": {"name": "step", "milestones": [7, 14], "gamma": 0.5},
}


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    """The result of a small run that nothing interrupts."""
    return decentral.run(small_config(), out=tmp_path_factory.mktemp("whole"))


def newest(folder):
    return Checkpoints(Storage(folder / "checkpoints")).newest().step


# What a run directory holds.


@pytest.mark.slow
def test_a_run_directory_holds_these_files(whole):
    files = ["config.yaml", "format.json", "initial.json", "metrics.jsonl", "model.pt"]
    files += ["split.npz", "summary.json", "workers.jsonl"]
    there = sorted(path.name for path in whole.directory.iterdir())
    assert there == ["checkpoints", *files]


@pytest.mark.slow
def test_a_run_directory_does_not_name_the_machine(quick, tmp_path):
    decentral.run(quick, out=tmp_path)
    texts = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    for private in (socket.gethostname(), platform.release(), str(tmp_path)):
        assert private.encode() not in texts, private


@pytest.mark.parametrize("read", [decentral.resume, read_run])
def test_a_run_directory_of_a_later_format_names_the_version_to_use(read, tmp_path):
    (tmp_path / "config.yaml").touch()
    (tmp_path / "format.json").write_text('{"format": 99, "version": "9.8"}')
    with pytest.raises(UserError, match=r"was written by decentral 9\.8, which is newer"):
        read(tmp_path)


@pytest.mark.slow
def test_the_result_is_what_the_files_hold(whole):
    folder = whole.directory
    assert load(folder / "config.yaml") == whole.config == load(small_config())
    assert whole.summary == summary_of(folder)
    from_file = pandas.DataFrame(rows_of(folder))
    pandas.testing.assert_frame_equal(from_file, whole.metrics, check_exact=True)
    state, model = torch.load(folder / "model.pt", weights_only=True), whole.model.state_dict()
    assert state.keys() == model.keys()
    assert all(torch.equal(state[name], model[name]) for name in state)
    assert next(iter(state.values())).dtype == torch.float64


@pytest.mark.slow
def test_records_have_these_keys_and_evaluations_more(quick, tmp_path):
    decentral.run(quick, out=tmp_path, steps=14)
    rows = rows_of(tmp_path)
    assert [row["step"] for row in rows] == [3, 6, 9, 12, 14]
    evaluation = ["eval_loss", "eval_accuracy", "eval_accuracy_workers", "eval_accuracy_worst"]
    evaluation += ["own_accuracy_workers", "own_accuracy_worst"]  # the data are unequal
    for metric in "eval_accuracy", "own_accuracy":
        evaluation += [f"{metric}_before_average_workers", f"{metric}_before_average_worst"]
    evaluation += ["train_loss_of_mean"]
    for row in rows:
        assert list(row) == RECORD + (evaluation if row["step"] in (12, 14) else [])


@pytest.mark.slow
def test_a_task_without_accuracy_or_test_set_records_none(small, tmp_path, monkeypatch):
    decentral.run(small, out=tmp_path / "no-accuracy")
    losses = ["eval_loss", "eval_loss_workers", "eval_loss_worst"]
    losses += ["eval_loss_before_average_workers", "eval_loss_before_average_worst"]
    losses += ["train_loss_of_mean", "optimality_gap", "distance_to_optimum"]
    assert list(rows_of(tmp_path / "no-accuracy")[-1]) == [*RECORD, *losses]

    def make(workers, seed):
        return decentral.Task(
            nn.Linear(1, 1), nn.functional.mse_loss, (torch.ones(8, 1), torch.ones(8, 1))
        )

    monkeypatch.setattr("decentral.tasks.build.TASKS", {"mine": make})
    small["task"] = {"name": "mine", "batch_size": 2}
    decentral.run(small, out=tmp_path / "no-test")
    assert list(rows_of(tmp_path / "no-test")[-1]) == [*RECORD, "train_loss_of_mean"]


@pytest.mark.slow
def test_what_adds_up_rises_from_record_to_record(whole):
    for column in ("step", "bytes_sent", "time_s", "sim_time_s"):
        assert whole.metrics[column].diff().dropna().gt(0).all(), column


@pytest.mark.slow
def test_the_loss_of_a_record_is_the_mean_since_the_one_before(small):
    small["optimizer"] = {"name": "sgd", "lr": 0.0}
    thirds = decentral.run(small).metrics.loss
    small["record"] = {"every": 1}
    each = decentral.run(small).metrics.loss
    np.testing.assert_allclose(thirds[:6], each[:18].to_numpy().reshape(6, 3).mean(1))
    np.testing.assert_allclose(thirds[6], each[18:].mean())  # steps 19 and 20 alone


@pytest.mark.slow
def test_the_lr_of_a_record_is_that_of_its_last_step(small):
    small["lr_schedule"] = {"name": "step", "milestones": [7], "gamma": 0.5}
    small["record"] = {"every": 1}
    metrics = decentral.run(small).metrics
    assert metrics.lr.tolist() == [0.1] * 7 + [0.05] * 13


@pytest.mark.slow
def test_a_summary_has_these_fields(whole):
    summary = whole.summary
    assert list(summary) == SUMMARY
    assert [summary[key] for key in SUMMARY[:7]] == [
        "small", "done", "sim", "gossip_pga", "ring", 4, 3
    ]  # fmt: skip
    assert summary["final"] == rows_of(whole.directory)[-1]
    assert summary["seconds"] > 0
    assert torch.__version__.startswith(summary["versions"]["torch"])
    assert {"python", "decentral", "ray", "networkx", "numpy"} < set(summary["versions"])
    assert summary["machine"]["cpus"] == os.cpu_count()


@pytest.mark.slow
def test_the_saved_split_gives_the_shards_back(quick, tmp_path):
    decentral.run(quick, out=tmp_path, steps=1)
    with np.load(tmp_path / "split.npz", allow_pickle=False) as split:
        assert set(split) == {"indices", "sizes", "classes", "label_counts"}
        shards = np.split(split["indices"], np.cumsum(split["sizes"])[:-1])
        classes, counts = split["classes"], split["label_counts"]
    experiment = build(load(quick))
    expected = experiment.data.shards
    of = labels(experiment.task.train)
    assert classes.tolist() == list(range(10))
    for shard, own in zip(expected, counts, strict=True):
        assert own.tolist() == [int((of[shard] == label).sum()) for label in classes]
    assert len(shards) == len(expected) == 4
    assert len({len(shard) for shard in shards}) > 1  # a skewed split: sizes matter
    for shard, own in zip(shards, expected, strict=True):
        np.testing.assert_array_equal(shard, own)


# When a run does not go well.


@pytest.mark.slow
@pytest.mark.parametrize(
    "algorithm",
    [
        {"name": "parallel_sgd"},
        {"name": "gossip_pga", "period": 4},
        # The loss is infinite before and after the end of its warm-up.
        {"name": "gossip_aga", "initial_period": 2, "warmup": 24},
    ],
    ids=lambda algorithm: algorithm["name"],
)
def test_a_run_that_diverges_ends_with_null_in_its_records(small, tmp_path, algorithm):
    """Values become infinite, and then NaN. JSON has neither."""
    small |= {"steps": 80, "dtype": "float32", "optimizer": {"name": "sgd", "lr": 10.0}}
    small["algorithm"] = algorithm
    result = decentral.run(small, out=tmp_path, on_not_finite="continue")
    assert not math.isfinite(result.metrics.loss.iloc[-1])

    def refuse(constant):
        raise AssertionError(f"{constant} is not JSON")

    lines = (tmp_path / "metrics.jsonl").read_text().splitlines()
    last = [json.loads(line, parse_constant=refuse) for line in lines][-1]
    assert last["loss"] is last["consensus_distance"] is last["eval_loss"] is None
    assert last["step"] == 80
    text = (tmp_path / "summary.json").read_text()
    assert json.loads(text, parse_constant=refuse)["final"] == last


SPOILT = """
import torch
from torch import nn

import decentral


def make(workers, seed, spoilt: int | None = None):
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(80 * workers, 4, generator=generator)
    y = x.sum(1, keepdim=True)
    if spoilt is not None:
        y[spoilt] = torch.nan
    model = nn.Linear(4, 1)
    nn.init.zeros_(model.weight)
    return decentral.Task(model, nn.functional.mse_loss, (x, y))
"""


@pytest.fixture
def spoilt(small, write_module):
    """A run in which one label is NaN. Worker 2 draws it first at step 42."""
    write_module("spoilt", SPOILT)
    small |= {"task": {"name": "spoilt:make", "batch_size": 1}, "steps": 60}
    small |= {"optimizer": {"name": "sgd", "lr": 0.01}, "checkpoint": {"every": 20}}
    (sample,) = build(load(small)).data.sampler([2]).indices(42)[0].tolist()
    small["task"]["spoilt"] = sample
    return small


BAD_LOSS = "the loss of worker 2 is not finite at step 42"


@pytest.mark.slow
@pytest.mark.parametrize("every", [5, 60])
@pytest.mark.parametrize("algorithm", ["gossip_pga", "local_sgd", "ad_psgd"])
def test_a_nan_label_is_reported_with_worker_and_step(spoilt, tmp_path, algorithm, every):
    period = {} if algorithm == "ad_psgd" else {"period": 4}
    spoilt |= {"algorithm": {"name": algorithm, **period}, "record": {"every": every}}
    spoilt["checkpoint"] = {"every": 10, "keep": 1}
    diary = Diary()
    result = decentral.run(spoilt, out=tmp_path / "run", watcher=diary)
    warnings = [line for line in diary.said if "warning" in line]
    # After the next average of all, the worker has the model of the others. ad_psgd has none.
    is_broken = algorithm == "ad_psgd"
    if not is_broken:
        assert warnings.pop(0).startswith("warning: Worker 2 is not finite after step 4")
    assert warnings == [
        f"warning: {BAD_LOSS}; set on_not_finite=stop to end such runs",
        *["warning: no checkpoint step-00000050: the model is not finite"] * is_broken,
    ]
    assert math.isfinite(result.metrics.loss.iloc[-1])
    assert summary_of(tmp_path / "run")["status"] == "done"
    assert summary_of(tmp_path / "run")["not_finite"] == BAD_LOSS
    assert saved(tmp_path / "run") == ["step-00000040" if is_broken else "step-00000060"]


@pytest.mark.system
@pytest.mark.parametrize("engine", ["sim", pytest.param("ray", marks=pytest.mark.slow)])
@pytest.mark.nightly_except("sim")
def test_a_run_may_stop_where_a_loss_is_not_finite(request, spoilt, tmp_path, engine):
    if engine == "ray":
        request.getfixturevalue("cluster")
    spoilt |= {"engine": engine, "on_not_finite": "stop"}
    with pytest.raises(RunError, match=f"{BAD_LOSS}; stopped after 44 steps"):
        decentral.run(spoilt, out=tmp_path / "run")
    summary = summary_of(tmp_path / "run")
    assert (summary["status"], summary["not_finite"]) == ("failed", BAD_LOSS)
    assert rows_of(tmp_path / "run")[-1]["step"] == 42
    assert saved(tmp_path / "run") == ["step-00000020", "step-00000040"]


@pytest.mark.slow
def test_a_model_that_is_not_finite_after_the_last_step_is_reported(small, monkeypatch):
    """The slope of a square root is infinite at 0, where its value is not."""

    class Root(nn.Module):
        def __init__(self):
            super().__init__()
            self.x = nn.Parameter(torch.zeros(1))

        def forward(self, inputs):
            return self.x.sqrt() + 0 * inputs

    def make(workers, seed):
        data = torch.ones(8, 1), torch.ones(8, 1)
        return decentral.Task(Root(), nn.functional.l1_loss, data)

    monkeypatch.setattr("decentral.tasks.build.TASKS", {"mine": make})
    small |= {"task": {"name": "mine", "batch_size": 2}, "steps": 1}
    with pytest.raises(decentral.RunError, match="no worker is left with a finite model"):
        decentral.run(small)
    result = decentral.run(small, on_not_finite="continue")
    assert result.metrics.loss.tolist() == [1.0]
    assert result.summary["not_finite"] == "the model is not finite after the last step"


@pytest.mark.slow
def test_a_failed_run_keeps_its_records(crashed_run):
    assert [row["step"] for row in rows_of(crashed_run)] == [3, 6, 9, 12, 15]
    summary = summary_of(crashed_run)
    assert summary["status"] == "failed"
    assert list(summary) == [*SUMMARY, "step", "error"]
    assert summary["final"]["step"] == 15
    assert not (crashed_run / "model.pt").exists()


@pytest.mark.slow
def test_the_reason_of_a_failure_is_in_the_summary(small, tmp_path, monkeypatch):
    def fail(self, *segments):
        raise OSError("the disk is gone")

    monkeypatch.setattr(Simulator, "train", fail)
    with pytest.raises(OSError, match="the disk is gone"):
        decentral.run(small, out=tmp_path)
    assert summary_of(tmp_path)["error"] == "the disk is gone"
    assert summary_of(tmp_path)["final"] is None


class During(Watcher):
    """Calls `act` once, after a step."""

    def __init__(self, step, act):
        self._step, self._act = step, act
        self.now = 0

    def advance(self, step, record):
        self.now = step
        if step >= self._step and self._act is not None:
            act, self._act = self._act, None
            act()


@pytest.mark.slow
@pytest.mark.parametrize("again", ["run", "resume"])
def test_a_second_process_in_a_run_directory_is_refused(small, tmp_path, again):
    """It would write to the files of the first one."""

    def second():
        this = rf"^process {os.getpid()} on [\w.-]+ is writing to {tmp_path}; wait until it ends"
        with pytest.raises(UserError, match=this):
            decentral.run(small, out=tmp_path) if again == "run" else decentral.resume(tmp_path)
        refused.append(again)

    refused = []
    decentral.run(small, out=tmp_path, watcher=During(12, second))
    assert refused
    assert [row["step"] for row in rows_of(tmp_path)] == [3, 6, 9, 12, 15, 18, 20]
    assert not (tmp_path / records.LOCK).exists()


@pytest.mark.slow
def test_the_lock_of_a_killed_process_does_not_block_others(tmp_path):
    killed = (
        "import os, pathlib, sys; from decentral.records.run_directory import locked\n"
        "with locked(pathlib.Path(sys.argv[1])): os.kill(os.getpid(), 9)"
    )
    done = subprocess.run([sys.executable, "-c", killed, str(tmp_path)], check=False)
    assert done.returncode == -signal.SIGKILL
    assert (tmp_path / records.LOCK).exists()
    with records.locked(tmp_path):
        pass


def test_a_warning_names_a_file_system_without_locks(tmp_path, monkeypatch, caplog):
    def none(*_):
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(fcntl, "flock", none)
    with records.locked(tmp_path / "run"):
        pass
    assert f"{tmp_path / 'run'} is on a file system without locks" in caplog.text
    assert not (tmp_path / "run").exists()


def test_a_lock_that_is_a_link_is_not_followed(small, tmp_path):
    (tmp_path / "own").write_text("mine")
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / records.LOCK).symlink_to(tmp_path / "own")
    with pytest.raises(UserError, match="cannot write"):
        decentral.run(small, out=tmp_path / "run")
    assert (tmp_path / "own").read_text() == "mine"


@pytest.mark.slow
@pytest.mark.parametrize("step", [7, 20])
def test_a_run_ends_at_the_next_record_after_its_directory_is_gone(small, tmp_path, step):
    """The next record is that of step 9; after step 20 it is the summary."""
    out, small["checkpoint"] = tmp_path / "run", {}
    watcher = During(step, lambda: shutil.rmtree(out))
    with pytest.raises(RunError, match=f"{out} was removed or moved during the run"):
        decentral.run(small, out=out, watcher=watcher)
    assert watcher.now < 9 or step == 20
    assert not out.exists()


def full_disk(*_):
    raise OSError(28, "No space left on device")


def test_a_write_that_fails_leaves_the_old_file_and_no_other(tmp_path, monkeypatch):
    path = tmp_path / "summary.json"
    records.write_atomically(path, b"old")
    monkeypatch.setattr(os, "fsync", full_disk)
    with pytest.raises(OSError, match="No space left"):
        records.write_atomically(path, b"new")
    assert path.read_bytes() == b"old"
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.slow
def test_a_model_that_cannot_be_written_leaves_no_file(small, tmp_path, monkeypatch):
    monkeypatch.setattr(torch, "save", full_disk)
    with pytest.raises(RunError, match="No space left"):
        decentral.run(small, out=tmp_path, **NO_CHECKPOINTS)
    assert not (tmp_path / "model.pt").exists()
    assert not [path for path in tmp_path.iterdir() if "partial" in path.name]


# Checkpoints.


@pytest.mark.slow
@pytest.mark.parametrize("end", ["stopped by the user", "crashed"])
def test_a_resumed_run_is_the_uninterrupted_one_bit_for_bit(small, tmp_path, end):
    """test_checkpoints.py does the same with other methods and optimizers."""
    small |= OPTIMIZER
    whole = decentral.run(small)
    part = tmp_path / "part"
    if end == "crashed":
        crash(small, part, 14)
        assert saved(part) == ["step-00000005", "step-00000010"]
    else:
        stopped = decentral.run(small, out=part, watcher=Diary(stop_at=10))
        assert stopped.summary["status"] == "stopped"
        assert saved(part)[-1] == "step-00000010"
    resumed = decentral.resume(part)
    assert resumed.summary["status"] == summary_of(part)["status"] == "done"
    assert_same_run(whole, resumed)
    assert [row["step"] for row in rows_of(part)] == whole.metrics.step.tolist()
    assert resumed.metrics.time_s.diff().dropna().gt(0).all()


@pytest.mark.slow
@pytest.mark.parametrize("layer", [nn.BatchNorm1d(5), nn.Dropout(0.5)], ids=["buffers", "draws"])
def test_buffers_and_draws_of_a_model_survive_a_checkpoint(small, tmp_path, monkeypatch, layer):
    use(monkeypatch, nn.Sequential(nn.Linear(4, 5), layer, nn.Linear(5, 1)))
    whole = decentral.run(small, task=MINE, optimizer=GENTLE)
    crash(small | {"task": MINE, "optimizer": GENTLE}, tmp_path, 14)
    assert_same_run(whole, decentral.resume(tmp_path))


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"initial_period": 2, "warmup": 3}, {"warmup": 100}])
def test_a_checkpoint_within_an_adaptive_period_keeps_its_phase(small, tmp_path, options):
    """At step 15 a period is in progress, and the losses since the last average count."""
    small["algorithm"] = {"name": "gossip_aga", **options}
    small["record"] = {"every": 1}
    whole = decentral.run(small, out=tmp_path / "whole")
    crash(small, tmp_path / "part", 16)
    schedule = coordinator_of(tmp_path / "part", 15)["schedule"]
    assert 0 < 14 - schedule["last"] < schedule["period"]
    assert_same_run(whole, decentral.resume(tmp_path / "part"))
    ends = [coordinator_of(tmp_path / folder, 20)["schedule"] for folder in ("whole", "part")]
    assert ends[0] == ends[1]


@pytest.mark.slow
def test_records_beyond_the_checkpoint_are_dropped(small, tmp_path):
    crash(small, tmp_path, 14)
    assert rows_of(tmp_path)[-1]["step"] == 15
    with open(tmp_path / "metrics.jsonl", "a") as file:
        file.write('{"step": 18, "loss": 0.1}\n{"step": 19, "lo')  # the last line is torn
    decentral.resume(tmp_path)
    assert [row["step"] for row in rows_of(tmp_path)] == [3, 6, 9, 12, 15, 18, 20]
    assert all(set(RECORD) <= set(row) for row in rows_of(tmp_path))


@pytest.mark.slow
def test_an_incomplete_checkpoint_is_never_loaded(whole, crashed):
    for name in ("step-00000015", "step-00000099"):
        (crashed / "checkpoints" / name).mkdir()
        (crashed / "checkpoints" / name / "workers.pt").write_bytes(b"torn")
        (crashed / "checkpoints" / name / "worker-0.pt").write_bytes(b"of another engine")
    assert newest(crashed) == 10
    assert_same_run(whole, decentral.resume(crashed))
    assert saved(crashed) == ["step-00000015", "step-00000020"]
    files = ["checksums.json", "coordinator.json", "workers.pt"]
    assert sorted(f.name for f in (crashed / "checkpoints/step-00000015").iterdir()) == files


class Bomb:
    """Python code that a pickle runs when it is read."""

    def __reduce__(self):
        return open, ("exploded", "w")


def torch_file(value):
    file = io.BytesIO()
    torch.save(value, file)
    return file.getvalue()


def with_keys(**changes):
    def change(content):
        state = json.loads(content)
        assert changes.keys() <= state.keys()
        return json.dumps(state | changes).encode()

    return change


def renamed(old, new):
    return lambda content: content.replace(f'"{old}"'.encode(), f'"{new}"'.encode())


WORKERS, COORDINATOR, CHECKSUMS = "workers.pt", "coordinator.json", "checksums.json"
WRITTEN, UNSAFE = "is not what was written", "holds no state that is safe to load"
OTHER = "is not a valid state for this run"
# A file of a checkpoint, its new content, and what is said about it.
DAMAGED = [
    (WORKERS, lambda content: content[: len(content) // 2], WRITTEN),
    (WORKERS, lambda content: content[:999] + bytes([content[999] ^ 4]) + content[1000:], WRITTEN),
    (WORKERS, None, "is missing"),
    (COORDINATOR, lambda _: b"{}", WRITTEN),
    (CHECKSUMS, None, "is missing: it was never completed"),
    (CHECKSUMS, lambda content: content[:-1], "is unreadable"),
    (CHECKSUMS, lambda _: b"", "is unreadable"),
    (CHECKSUMS, renamed(WORKERS, "../../model.pt"), "names '../../model.pt', no file of a checkp"),
]
# The same, with checksums that match the new content.
FORGED = [
    (WORKERS, lambda _: pickle.dumps(Bomb()), UNSAFE),
    (WORKERS, lambda _: torch_file({"x": Bomb()}), UNSAFE),
    (WORKERS, lambda _: torch_file({"x": torch.zeros(7, 7)}), r"\(\w+Error: "),
    (COORDINATOR, lambda _: b"[1, 2]", OTHER),
    (COORDINATOR, with_keys(step=9), OTHER),
    (COORDINATOR, with_keys(step="10"), OTHER),
    (COORDINATOR, with_keys(schedule={"period": 3}), OTHER),
    (COORDINATOR, with_keys(clock=[1.0]), OTHER),
    (COORDINATOR, with_keys(recorded={"total": 1.0}), OTHER),
    (COORDINATOR, with_keys(seconds=None), OTHER),
]


def damage(checkpoint, name, change, forged):
    if change is None:
        (checkpoint / name).unlink()
    else:
        content = (checkpoint / name).read_bytes() if (checkpoint / name).exists() else b""
        (checkpoint / name).write_bytes(change(content))
    if forged:
        sign(checkpoint)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "change", "told"), FORGED)
def test_an_intact_checkpoint_that_cannot_be_used_ends_the_resume(
    whole, crashed, monkeypatch, name, change, told
):
    monkeypatch.chdir(crashed)
    damage(folder := crashed / "checkpoints/step-00000010", name, change, forged=True)
    with pytest.raises(UserError, match=f"cannot load checkpoint step-00000010: .*{name} {told}"):
        decentral.resume(crashed)
    assert not (crashed / "exploded").exists()
    shutil.rmtree(folder)  # as the error advises
    assert_same_run(whole, decentral.resume(crashed))


@pytest.mark.slow
def test_a_further_file_in_a_checkpoint_is_no_damage(crashed):
    (crashed / "checkpoints/step-00000010/.DS_Store").touch()
    decentral.resume(crashed, watcher=(diary := Diary()))
    assert ("begin", 20, 10) in diary.entries


@pytest.mark.slow
@pytest.mark.parametrize(("name", "change", "told"), DAMAGED)
def test_a_damaged_checkpoint_is_refused_by_name_and_the_one_before_is_taken(
    whole, crashed, name, change, told
):
    damage(crashed / "checkpoints/step-00000010", name, change, forged=False)
    diary = Diary()
    assert_same_run(whole, decentral.resume(crashed, watcher=diary))
    said = [line for line in diary.said[1:] if "waiting" not in line]  # writes outlast steps
    assert said[1:] == ["resuming from step 5", f"run directory: {crashed}"]
    assert said[0].startswith(f"warning: checkpoint step-00000010 is damaged: {name} {told}")
    assert said[0].endswith("; taking step-00000005")
    assert saved(crashed) == ["step-00000015", "step-00000020"]  # newer ones drop the damaged
    for checkpoint in (crashed / "checkpoints").iterdir():
        damage(checkpoint, name, change, forged=False)
    with pytest.raises(UserError, match="holds no intact checkpoint: checkpoint step-00000020 is"):
        decentral.resume(crashed, steps=25)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("about", "writer"),
    [
        ({"format": 2}, "an older version of decentral"),
        ({"format": 99, "version": "9.9.0"}, r"decentral '9\.9\.0'"),
    ],
)
def test_a_checkpoint_in_another_format_names_the_version_that_wrote_it(crashed, about, writer):
    folder = crashed / "checkpoints/step-00000010"
    state = json.loads((folder / "coordinator.json").read_text())
    state = {key: state[key] for key in state if key not in ("format", "version")}
    (folder / "coordinator.json").write_text(json.dumps(state | about))
    sign(folder)
    told = f"step-00000010 was written by {writer}, .* Resume the run with that"
    with pytest.raises(UserError, match=told):
        decentral.resume(crashed)


@pytest.mark.slow
def test_a_checkpoint_with_other_keys_has_another_format(small, tmp_path):
    """If this fails, raise FORMAT in checkpoints.py, and change the keys here."""
    decentral.run(small, out=tmp_path)
    state = torch.load(tmp_path / "checkpoints/step-00000020/workers.pt", weights_only=True)
    coordinator = "averaged away batches before_average bytes_sent clock config drawn format"
    coordinator += " links loss_parts members monitors option_forms order pace progress queue"
    rest = "recorded rounds schedule seconds step unwritten"
    rest += " values version"
    workers = "anchor buffers bytes_sent counters history members optimizer scheduler state x"
    keys = " ".join(sorted(coordinator_of(tmp_path, 20))), " ".join(sorted(state))
    assert (FORMAT, *keys) == (15, f"{coordinator} {rest}", workers)


@pytest.mark.slow
@pytest.mark.parametrize("event", [[0.1, 9, "start", 99, 0], [0.1, 9, "stop", 0, 0], [0.1], "x"])
def test_a_forged_event_of_an_asynchronous_run_is_refused(small, tmp_path, event):
    """Its checkpoint has a list of what is under way, as long as it may be."""
    run = {"algorithm": {"name": "ad_psgd"}, "checkpoint": {"every": 10, "keep": 1}}
    decentral.run({**small, **run, "steps": 10}, out=tmp_path)
    state = coordinator_of(tmp_path, 10)
    assert state["queue"]["ahead"]
    queue = with_keys(queue=state["queue"] | {"ahead": [event]})
    damage(tmp_path / "checkpoints/step-00000010", COORDINATOR, queue, forged=True)
    with pytest.raises(UserError, match=r"0010: coordinator\.json is not a valid state"):
        decentral.resume(tmp_path, steps=20)


@pytest.mark.slow
def test_as_many_checkpoints_are_kept_as_the_config_says(small, tmp_path):
    decentral.run({**small, "checkpoint": {"every": 5, "keep": 3}}, out=tmp_path)
    kept = sorted(folder.name for folder in (tmp_path / "checkpoints").iterdir())
    assert kept == ["step-00000010", "step-00000015", "step-00000020"]


@pytest.mark.slow
def test_an_incomplete_checkpoint_alone_cannot_be_resumed(small, tmp_path):
    decentral.run(small, out=tmp_path, **NO_CHECKPOINTS)
    (tmp_path / "checkpoints/step-00000005").mkdir(parents=True)
    with pytest.raises(UserError, match="no intact checkpoint: checkpoint step-00000005 is"):
        decentral.resume(tmp_path)


@pytest.mark.slow
def test_a_run_may_be_resumed_again_and_again(small, tmp_path):
    whole = decentral.run(small)
    crash(small, tmp_path, 7)
    with pytest.raises(PowerCut):
        decentral.resume(tmp_path, watcher=CrashAt(11))
    decentral.resume(tmp_path, watcher=Diary(stop_at=15))
    assert_same_run(whole, decentral.resume(tmp_path))


@pytest.mark.slow
def test_a_resumed_run_may_take_more_steps(small, tmp_path):
    """It equals a run that had them from the start.

    Step 20 ends a period, a record and an evaluation.
    """
    small["record"] = {"every": 4, "evaluate_every": 10}
    whole = decentral.run(small, steps=30)
    decentral.run(small, out=tmp_path)
    resumed = decentral.resume(tmp_path, steps=30)
    assert_same_run(whole, resumed)
    assert load(tmp_path / "config.yaml").steps == 30


@pytest.mark.slow
def test_resuming_a_finished_run_changes_nothing(small, tmp_path):
    done = decentral.run(small, out=tmp_path)
    again = decentral.resume(tmp_path)
    assert_same_run(done, again)
    assert again.summary["status"] == "done"


EDITS = {
    "seed": 1,
    "engine": "ray",
    "pace": "by_speed",
    "ema": {"decay": 0.5},
    "weighting": "samples",
    "participation": 0.5,
    "task": {"dim": 5},
    "optimizer": {"momentum": 0.5},
    "lr_schedule": {"name": "step", "milestones": [12]},
    "gradient": {"clip_norm": 1.0},
    "buffers": "local",
    "norm_test": {"tolerance": 0.5, "max_accumulate": 4},
    "scale_lr": {"rule": "linear", "reference_batch": 4},
    "algorithm": {"period": 5},
    "topology": {"name": "complete"},
    "over": {"quorum": 2},
    "faults": [{"kind": "cut", "link": [0, 1]}],
    "diagnostics": {"every": 5, "drift": True},
    "dtype": "float32",
}


@pytest.mark.parametrize("key", sorted(Config.model_fields.keys() - set(MAY_CHANGE)))
def test_a_key_that_was_edited_in_the_run_directory_is_refused(crashed, key):
    file = crashed / "config.yaml"
    config, edit = yaml.safe_load(file.read_text()), EDITS[key]
    config[key] = {**config.get(key, {}), **edit} if isinstance(edit, dict) else edit
    file.write_text(yaml.safe_dump(config))
    with pytest.raises(UserError, match="a resumed run keeps its") as refused:
        decentral.resume(crashed)
    if key == "optimizer":
        assert refused.value.key == "optimizer.momentum"
        assert "which is 0.9; got 0.5" in refused.value.message


@pytest.mark.slow
@pytest.mark.nightly
def test_a_resumed_ray_run_is_the_uninterrupted_one(cluster, small, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    small |= {"engine": "ray", "workers": 2, "steps": 8} | OPTIMIZER
    small["checkpoint"]["every"] = 3
    whole = decentral.run(small)
    crash(small, "part", 6)
    assert saved(tmp_path / "part") == ["step-00000003", "step-00000006"]
    resumed = decentral.resume("part")
    one, other = without_time(whole), without_time(resumed)
    pandas.testing.assert_frame_equal(one, other, rtol=1e-12, atol=0)
    state, expected = resumed.model.state_dict(), whole.model.state_dict()
    np.testing.assert_allclose(state["x"], expected["x"], rtol=1e-12)


def test_a_lack_of_memory_is_not_reported_as_an_unsafe_file(monkeypatch):
    def load(file):
        raise RuntimeError("can't allocate memory")

    monkeypatch.setattr("decentral.records.storage.load_safely", load)
    with pytest.raises(StorageError, match="can't allocate memory"):
        load_verified("workers.pt", io.BytesIO())
