"""A run keeps its work however it ends, and continues from `checkpoint.path` alone."""

import copy
import io
import json
import os
import shutil
import signal
import sys
import time
import zipfile
from pathlib import Path

import pytest
import torch
from fsspec.implementations.memory import MemoryFile
from torch import nn

import decentral
from decentral.core.coordinator.time_split import TimeSplit, UploadDelay
from decentral.engines.checkpoints import shared_tensors
from decentral.engines.checkpoints.lease import Lease
from decentral.engines.cluster import engine
from decentral.engines.cluster.calls import saving
from decentral.errors import RunError, StorageError, UserError, WorkerError
from decentral.records.storage import Storage
from decentral.training.model.changed_tensors import ChangedTensors
from tests.helpers import bucketed_task
from tests.helpers.runs import (
    Diary,
    contents,
    crash,
    rows_of,
    same_model,
    saved,
    sign,
    stop_at,
    summary_of,
    without_time,
)

pytestmark = pytest.mark.slow

CONFIG = {
    "workers": 2,
    "steps": 20,
    "task": {"name": f"{__name__}:task", "batch_size": 4},
    "optimizer": {"name": "adamw", "lr": 0.02},
    "algorithm": {"name": "gossip_pga", "period": 4},
    "topology": "ring",
    "network": {"compute_ms": 1},
    "record": {"every": 1, "evaluate_every": 2},
    "checkpoint": {"every": 4},
}
BEST = {"metric_for_best_model": "score", "greater_is_better": True}
SCORES = [0, 1, 3, 2, 4, 1, 1, 1, 5, 1, 1]  # of the evaluations at the steps 0, 2, 4, ...


class Averaged(nn.Module):
    """Has a moving average, a list of tensors and a large frozen base, and counts its steps."""

    def __init__(self):
        super().__init__()
        self.net, self.base = nn.Linear(3, 3), nn.Linear(500, 500).requires_grad_(False)
        self.ema, self.shift = copy.deepcopy(self.net).requires_grad_(False), [torch.zeros(3)]
        self.register_buffer("steps", torch.tensor(0))

    def forward(self, x):
        if not self.training:
            return x * 0 + SCORES[self.steps // 2]
        self.steps += 1
        self.ema.weight.data.lerp_(self.net.weight.data, 0.2)
        self.shift[0] = self.shift[0].lerp(x.mean(0), 0.2)
        return self.net(x) + self.ema(x) + self.shift[0]


class Centered(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("center", torch.zeros(3))

    def forward(self, output, target):
        if output.requires_grad:
            self.center.lerp_(target.mean(0), 0.2)
        return (output - target + self.center).square().mean()


def task(workers, seed):
    data = torch.randn(32, 3), torch.randn(32, 3) + 1
    metrics = {"score": lambda output, target: output.mean()}
    return decentral.Task(Averaged(), Centered(), data, data, metrics=metrics)


@pytest.fixture
def spot(tmp_path):
    checkpoint = {"every": 4, "path": f"{tmp_path}/bucket"}
    return CONFIG | {"checkpoint": checkpoint, "record": CONFIG["record"] | BEST, "steps": 14}


# The bucket has all that a resume needs, and belongs to one run.


def test_the_same_call_continues_on_an_empty_or_outdated_disk(spot, tmp_path):
    crash(spot, tmp_path / "first/run", 5)
    decentral.run(spot, out=tmp_path / "second/run", auto_resume=True, watcher=Diary(stop_at=13))
    diary = Diary()
    result = decentral.run(spot, out=tmp_path / "first/run", auto_resume=True, watcher=diary)
    assert ("begin", 14, 13) in diary.entries
    whole = decentral.run(spot)
    assert same_model(result, whole)
    assert without_time(result).equals(without_time(whole))
    assert len(result.workers) == len(whole.workers)
    assert result.summary["best"]["step"] == result.best_model.steps == 8
    assert len([*tmp_path.glob("bucket/best-*")]) == 2  # the model and its attributes
    assert result.best_model.shift[0].equal(whole.best_model.shift[0])
    assert all((result.directory / name).exists() for name in ("initial.json", "task.json"))


@pytest.mark.parametrize(
    ("out", "keys", "error"),
    [("other", {}, "directory named 'run'"), ("new/run", {"seed": 1}, "keeps its seed")],
)
def test_another_run_does_not_adopt_the_checkpoints(spot, tmp_path, out, keys, error):
    crash(spot, tmp_path / "run", 5)
    before = contents(tmp_path)
    with pytest.raises(UserError, match=error):
        decentral.run(spot, out=tmp_path / out, auto_resume=True, **keys)
    assert contents(tmp_path) == before


def test_a_first_start_deletes_incomplete_checkpoints_but_no_other_files(spot, tmp_path):
    (folder := tmp_path / "bucket/step-00000100").mkdir(parents=True)
    (folder / "weights.bin").touch()
    with pytest.raises(UserError, match="use one location for each run"):
        decentral.run(spot, out=tmp_path / "run", auto_resume=True)
    (folder / "weights.bin").rename(folder / "worker-0-1.pt")
    decentral.run(spot, out=tmp_path / "run", auto_resume=True)
    assert not folder.exists()


def test_a_second_run_is_refused_and_a_restarted_one_takes_over(spot, tmp_path):
    def meanwhile(progress):
        if progress.step == 1:
            with pytest.raises(UserError, match="the run 'run' is using"):
                decentral.run(spot, out=tmp_path / "other", auto_resume=True)
            decentral.run(spot, out=tmp_path / "new/run", auto_resume=True)

    with pytest.raises(RunError, match="taken over"):
        decentral.run(spot, out=tmp_path / "run", callbacks=[meanwhile])
    assert sorted(path.name[-2:] for path in tmp_path.glob("bucket/step*")) == ["12", "14"]
    assert (tmp_path / "run/model.pt").exists()


def test_a_process_that_has_been_taken_over_leaves_the_new_lease(tmp_path):
    old, new = (Lease(Storage(str(tmp_path)), "run") for _ in range(2))
    for lease in old, new:
        lease.acquire(resumes=False, auto_resume=True)
    old.release()
    new.verify(has_foreign_checkpoints=lambda: True)
    new.release()
    assert not [*tmp_path.iterdir()]


def test_warnings_survive_the_loss_of_the_disk(spot, tmp_path):
    crash(spot, tmp_path / "run", 5)
    (tmp_path / "run/summary.json").write_text('{"failures": [], "warnings": ["an early one"]}')
    decentral.run(spot, out=tmp_path / "run", auto_resume=True, callbacks=stop_at(6))
    result = decentral.run(spot, out=tmp_path / "new/run", auto_resume=True)
    assert "an early one" in result.summary["warnings"]


def test_an_interrupted_upload_of_the_best_model_is_repeated(spot, tmp_path):
    decentral.run(spot, out=tmp_path / "run", callbacks=stop_at(10))
    for file in tmp_path.glob("bucket/best-*"):
        file.write_bytes(file.read_bytes()[:100])
    decentral.run(spot, out=tmp_path / "run", auto_resume=True, callbacks=stop_at(12))
    decentral.run(spot, out=tmp_path / "new/run", auto_resume=True, watcher=(diary := Diary()))
    assert ("begin", 14, 12) in diary.entries


@pytest.mark.parametrize("last_step", [2, 4], ids=["paused", "finished"])
def test_a_bucket_extends_its_own_finished_run_but_replaces_no_other(spot, tmp_path, last_step):
    for disk, steps in ("first", 4), ("second", 6), ("first", 8):
        decentral.run(spot, out=tmp_path / disk / "run", auto_resume=True, steps=steps)
    decentral.run(CONFIG, out=tmp_path / "other/run", seed=1, steps=4, callbacks=stop_at(last_step))
    before = contents(tmp_path)
    with pytest.raises(UserError, match="holds another run"):
        decentral.run(spot, out=tmp_path / "other/run", auto_resume=True)
    assert contents(tmp_path) == before


def test_a_bucket_chooses_neither_the_code_nor_where_files_go(spot, tmp_path, write_module):
    write_module("planted", "open('ran', 'w').close()")
    crash(spot, tmp_path / "run", 5)
    folder = tmp_path / "bucket/step-00000004"
    with zipfile.ZipFile(folder / "run.zip", "a") as archive:
        for name in "code/../../ran", "../ran", "ran", "config.yaml":
            archive.writestr(name, "")
    state = (folder / "coordinator.json").read_text()
    (folder / "coordinator.json").write_text(state.replace(__name__, "planted"))
    sign(folder)
    with pytest.raises(UserError, match=r"keeps its task\.name"):
        decentral.run(spot, out="new/run", auto_resume=True)
    (folder / "coordinator.json").write_text(state)
    sign(folder)
    decentral.run(spot, out="new/run", auto_resume=True)
    assert not [*tmp_path.rglob("ran")]


# However a run ends, it keeps what its healthy workers have.


class Fails(nn.Linear):
    def forward(self, x):
        is_worker = torch.distributed.is_initialized()  # the driver runs passes to check callbacks
        if is_worker and self.training and x[0, 0] in self.workers and self.flag.exists():
            if self.flag.read_text() == "dies":
                os.kill(os.getpid(), signal.SIGKILL)
            raise ValueError("a bad day")
        return super().forward(x)


def failing(workers, seed, flag: str, victims: list[int]):
    model, x = Fails(1, 1), torch.arange(workers).repeat_interleave(8)[:, None].float()
    model.flag, model.workers = Path(flag[1:]), victims
    return decentral.Task(model, nn.MSELoss(), (x, x), shards=[*torch.arange(len(x)).split(8)])


@pytest.mark.parametrize(
    ("how", "keys", "victims", "error"),
    [
        ("raises", {}, [0], "worker 0 failed at step 3.*a bad day"),
        ("raises", {}, [0, 1], "failed at step 3.*a bad day"),
        ("dies", {"min_workers": 2}, [0], "1 workers are left"),
        ("dies", {"on_worker_failure": "stop"}, [0], "died"),
    ],
    ids=["error", "all", "too few", "stop"],
)
@pytest.mark.nightly_except("error")
def test_survivors_save_before_the_run_fails(cluster, tmp_path, how, keys, victims, error):
    flag, out = tmp_path / "flag", tmp_path / "run"
    own = {"name": f"{__name__}:failing", "flag": f"@{flag}", "victims": victims}
    config = CONFIG | keys | {"task": own, "engine": "ray", "checkpoint": {}, "steps": 8}

    def fail(progress):
        if progress.step == 3:
            flag.write_text(how)

    with pytest.raises(WorkerError, match=f"(?s){error}"):
        decentral.run(config, out=out, auto_resume=True, callbacks=[fail])
    flag.unlink()
    result = decentral.run(config, out=out, auto_resume=True)
    assert [*result.metrics.workers] == [2, 2, 2, len(victims), 2, 2, 2, 2]


def test_an_error_in_a_callback_keeps_the_steps(tmp_path):
    with pytest.raises(ZeroDivisionError):
        decentral.run(CONFIG, out=tmp_path, callbacks=[lambda p: {"x": 1 / (p.step - 7)}])
    assert saved(tmp_path)[-1] == "step-00000007"
    assert same_model(decentral.resume(tmp_path), decentral.run(CONFIG))
    assert [row["step"] for row in rows_of(tmp_path)] == [*range(1, 21)]


@pytest.mark.parametrize(("code", "status"), [(0, "stopped"), (1, "failed")])
def test_a_callback_that_exits_keeps_the_best_model(spot, tmp_path, code, status):
    def tuner(progress):
        if progress.step == 8:
            sys.exit(code)

    with pytest.raises(SystemExit, match=str(code)):
        decentral.run(spot, out=tmp_path / "run", callbacks=[tuner])
    summary = summary_of(tmp_path / "run")
    assert (summary["status"], summary["best"]["step"]) == (status, 8)
    assert torch.load(tmp_path / "run/best_model.pt")["steps"] == 8
    assert (tmp_path / "run/model.pt").exists() == (status == "stopped")
    result = decentral.run(spot, out=tmp_path / "new/run", auto_resume=True)
    assert without_time(result).equals(without_time(decentral.run(spot)))
    assert result.best_model.steps == 8


def test_the_survivors_of_a_scripted_kill_save_before_the_run_stops(small, tmp_path):
    small |= {"checkpoint": {}, "faults": [{"kind": "kill", "worker": 1, "step": 5}]}
    for name in "same", "shrinks":
        with pytest.raises(WorkerError, match=r"before step 5.*after 6 steps; checkpoint in"):
            decentral.run(small, out=tmp_path / name, on_worker_failure="stop")
    assert [*decentral.resume(tmp_path / "same").metrics.workers] == [4, 3, 4, 4, 4, 4, 4]
    shrunk = decentral.resume(tmp_path / "shrinks", on_worker_failure="shrink")
    assert same_model(shrunk, decentral.run(small, on_worker_failure="shrink"))


def test_a_script_that_saves_its_own_model_pt_can_be_repeated(small, tmp_path):
    first = decentral.run(small, out=tmp_path, auto_resume=True)
    torch.save({"model": first.model.state_dict(), "classes": ["a"]}, tmp_path / "model.pt")
    again = decentral.run(small, out=tmp_path, auto_resume=True)
    assert same_model(again, first)
    assert again.metrics.equals(first.metrics)
    assert torch.load(tmp_path / "previous_model.pt")["classes"] == ["a"]


def test_a_run_without_any_checkpoint_can_start_again(small, tmp_path, monkeypatch):
    monkeypatch.setattr(
        "decentral.engines.checkpoints.state_files.is_resumable", lambda state: False
    )
    decentral.run(small, out=tmp_path, auto_resume=True, callbacks=stop_at(6))
    for _ in range(2):
        assert decentral.run(small, out=tmp_path, auto_resume=True).summary["status"] == "done"
    assert (tmp_path / "interrupted_model.pt").exists()


def test_the_survivors_continue_whatever_their_numbers(tmp_path):
    faults = [{"kind": "kill", "worker": worker, "step": 2} for worker in (0, 1)]
    config = CONFIG | {"workers": 4, "on_worker_failure": "shrink", "faults": faults}
    before = decentral.run(config, out=tmp_path, watcher=Diary(stop_at=6))
    assert same_model(decentral.resume(tmp_path, workers=2, steps=6), before)
    assert decentral.resume(tmp_path, steps=7).metrics.sim_time_s.is_monotonic_increasing


def far_from_the_bucket(workers, seed):
    def slowly(transfer):
        def call(storage, name, *arguments):
            time.sleep(3 * name.endswith("6/worker-1.pt"))
            return transfer(storage, name, *arguments)

        return call

    if torch.distributed.is_initialized():  # only on workers
        Storage.write, Storage.download = slowly(Storage.write), slowly(Storage.download)
    return bucketed_task.task(workers, seed)


@pytest.mark.parametrize("processes", [1, pytest.param(2, marks=pytest.mark.nightly)])
@pytest.mark.nightly
def test_a_slow_worker_stores_its_piece_of_the_anchor(cluster, tmp_path, monkeypatch, processes):
    """No single call may wait for the transfer, or its deadline would drop the worker."""
    ask, answers = engine.WorkerGroup.ask, []

    def noting(self, workers, function, *arguments, **limits):
        result = ask(self, workers, function, *arguments, **limits)
        answers.extend(result[1] if arguments[:1] == (saving.transferred,) else ())
        return result

    monkeypatch.setattr(engine.WorkerGroup, "ask", noting)
    config = bucketed_task.CONFIG | {"engine": "ray", "workers": 2, "checkpoint": {"every": 6}}
    config["ray"] = {"processes_per_worker": processes, "fsdp": False}
    keys = {"task.name": f"{__name__}:far_from_the_bucket", "algorithm.bits": 4}
    whole = decentral.run(config, out=tmp_path, **keys)
    size = sum(file.stat().st_size for file in tmp_path.glob("checkpoints/*6/*.pt"))
    assert size / (8 * whole.summary["parameters"]) == pytest.approx(2 * 2 + 1, abs=0.1)
    shutil.rmtree(tmp_path / "checkpoints/step-00000008")
    assert 0 in answers
    answers.clear()
    assert same_model(decentral.resume(tmp_path), whole)
    assert answers[0] == 0


def test_tensors_that_differ_in_one_element_are_not_shared():
    states = [{"a": torch.zeros(2**15), "b": torch.ones(2**15)} for _ in range(3)]
    states[1]["a"][1] = 1e-30
    candidates = shared_tensors.in_common([*map(shared_tensors.digests, states)])
    exact = shared_tensors.in_common([shared_tensors.digests(s, candidates) for s in states])
    assert ([*candidates], [*exact]) == ([0, 1], [1])


def test_a_remote_file_is_read_once_and_verified(monkeypatch, tmp_path):
    storage, reads = Storage(f"memory://{tmp_path.name}"), []
    written = storage.write("step/x.pt", lambda file: torch.save([1, 2], file))
    monkeypatch.setattr(
        MemoryFile, "read", lambda *a: reads.append(io.BytesIO.read(*a)) or reads[-1]
    )
    assert storage.load("step", "x.pt", {"x.pt": written}) == [1, 2]
    assert sum(map(len, reads)) == written.size
    with pytest.raises(StorageError, match="not what was written"):
        storage.load("step", "x.pt", {"x.pt": written._replace(sha256="")})


def test_only_the_extra_waiting_beside_an_upload_counts_for_it():
    now = [0.0]
    (times := TimeSplit(lambda: now[0])).switch("waiting")
    delay = UploadDelay(times, 100)
    for step, now[0], is_uploading in (110, 1, True), (130, 10, False), (140, 11, False):
        delay.observe(step, is_uploading)
    assert delay.seconds() == pytest.approx(9 - 2)


# A finished run is not rewritten, and a checkpoint has every tensor that training changes.


@pytest.mark.parametrize("kind", ["sim", pytest.param("ray", marks=pytest.mark.nightly)])
def test_a_resume_keeps_the_tensors_of_the_model_and_the_loss(request, tmp_path, kind):
    if kind == "ray":
        request.getfixturevalue("cluster")
    for steps in 6, 12:
        result = decentral.run(CONFIG, engine=kind, steps=steps, out=tmp_path, auto_resume=True)
    expected = decentral.run(CONFIG, steps=12).model
    torch.testing.assert_close(result.model.state_dict(), expected.state_dict())
    assert all(file.stat().st_size < 10**5 for file in tmp_path.glob("checkpoints/*/*"))


def test_a_tensor_that_is_only_shuffled_has_changed():
    model = nn.Linear(1, 1)
    model.order = torch.arange(5)
    changed = ChangedTensors(model, None)
    model.order = model.order.flip(0)
    assert [each.tolist() for each in changed.state_dict(model, None).values()] == [[4, 3, 2, 1, 0]]


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.float64, torch.complex128])
def test_a_tensor_with_other_signs_has_changed(dtype):
    model = nn.Linear(1, 1)
    model.signs = torch.ones(12, dtype=dtype)[::2]
    changed = ChangedTensors(model, None)
    assert not changed.state_dict(model, None)
    model.signs.neg_()
    assert [each.tolist() for each in changed.state_dict(model, None).values()] == [[-1] * 6]


def test_early_stopping_survives_a_resume_and_finishes_the_run(spot, tmp_path):
    def run(patience, out="new/run", **options):
        keys = {"record.early_stopping_patience": patience, "steps": 20}
        return decentral.run(spot, out=tmp_path / out, auto_resume=True, **keys, **options)

    for step in 9, 11:  # each stop has an extra evaluation, which must not count
        assert run(3, "run", callbacks=stop_at(step)).summary["status"] == "stopped"
    result, files = run(3), contents(tmp_path)
    summary = result.summary
    assert (summary["status"], summary["final"]["step"], summary["stopped_early"]) == (
        "done",
        14,
        True,
    )
    again = run(3)
    assert contents(tmp_path) == files
    assert same_model(again, result)
    assert again.best_model.steps == 8
    assert again.metrics.equals(result.metrics)
    assert run(3, "newer/run").summary["final"]["step"] == 14
    assert run(4).summary["best"]["step"] == 16


# Format numbers decide about compatibility.


def test_the_stored_version_does_not_change_how_a_run_continues(tmp_path):
    keys = {"task.feature": "loss_module"}
    decentral.run(bucketed_task.CONFIG, out=tmp_path, callbacks=stop_at(4), **keys)
    file = tmp_path / "checkpoints/step-00000004/coordinator.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"version": "0.5.0"}))
    sign(file.parent)
    assert same_model(decentral.resume(tmp_path), decentral.run(bucketed_task.CONFIG, **keys))
