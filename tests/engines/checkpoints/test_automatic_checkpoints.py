"""A run saves by the clock, and these checkpoints take nothing from it or from another run."""

import errno
import json
import re
import shlex
import shutil
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

import decentral
from decentral import UserError
from decentral.analysis.sweeps import job
from decentral.analysis.sweeps.places import set_aside
from decentral.config.reading import load
from decentral.config.schema import CheckpointConfig
from decentral.core.synchronous import SynchronousReplica
from decentral.engines.checkpoints.checkpoint_folders import CheckpointFolders
from decentral.engines.checkpoints.checkpoint_writer import CheckpointWriter
from decentral.engines.loop import save_policy
from decentral.engines.simulator.engine import Simulator
from decentral.errors import StorageError
from decentral.records import run_directory
from decentral.records.checkpoint_timer import CheckpointTimer
from decentral.records.storage import Storage, Written, background
from tests.helpers.manual_clock import ManualClock
from tests.helpers.runs import (
    CrashAt,
    Diary,
    PowerCut,
    assert_same_records,
    command,
    crash,
    rows_of,
    same_model,
    saved,
    small_config,
    stop_at,
    summary_of,
    without_time,
)

pytestmark = pytest.mark.slow

STEP_S = 100.0
CLOCK = ManualClock()
CONFIG = small_config() | {
    "task": {"name": f"{__name__}:task", "batch_size": 4},
    "record": {"every": 2},
    "checkpoint": {},
}
HALVED = {"task.batch_size": 2, "gradient.accumulate": 2}
scale = 1.0  # of the task's data


def task(workers, seed):
    x = scale * torch.randn(32, 2, generator=torch.Generator().manual_seed(0))
    model = torch.nn.Linear(2, 1)
    return decentral.Task(model, torch.nn.functional.mse_loss, (x, x[:, :1]), (x, x[:, :1]))


@pytest.fixture(autouse=True)
def long_steps(monkeypatch):
    """Each simulated step takes STEP_S, in which any upload ends."""
    run_step, begin = SynchronousReplica.run_step, CheckpointWriter.begin

    def slow(*arguments):
        CLOCK.sleep(STEP_S)
        run_step(*arguments)

    def whole(writer, coordinator, engine, *kinds):
        begin(writer, coordinator, engine, *kinds)
        writer.finish()

    monkeypatch.setattr(SynchronousReplica, "run_step", slow)
    monkeypatch.setattr(CheckpointWriter, "begin", whole)
    monkeypatch.setattr(save_policy, "CheckpointTimer", lambda keys: CheckpointTimer(keys, CLOCK))


class Listing(Diary):
    """Notes each set of checkpoints that the run has had."""

    def __init__(self, folder):
        super().__init__()
        self._folder, self.seen = folder, []

    def advance(self, step, record):
        found = sorted(int(each.parent.name[5:]) for each in self._folder.glob("*/checksums.json"))
        if found and found not in self.seen:
            self.seen.append(found)


def files(folder):
    return sorted(str(path.relative_to(folder)) for path in folder.rglob("*"))


@pytest.mark.parametrize("is_external", [False, True])
def test_a_run_keeps_one_checkpoint_and_can_train_longer(tmp_path, is_external):
    folder = tmp_path / ("store" if is_external else "run/checkpoints")
    keys = {"checkpoint.path": str(folder)} if is_external else {}
    keys["record"] = {"every": 2, "evaluate_every": 4, "metric_for_best_model": "loss"}
    result = decentral.run(CONFIG, out=tmp_path / "run", watcher=(seen := Listing(folder)), **keys)
    assert seen.seen == [[6], [12], [18], [20]]
    plain = decentral.run(CONFIG, record=keys["record"])
    assert result.summary.keys() == plain.summary.keys()
    assert same_model(result, plain)
    assert without_time(result).equals(without_time(plain))
    assert same_model(decentral.resume(tmp_path / "run", steps=22), decentral.run(CONFIG, steps=22))


@pytest.mark.parametrize("algorithm", ["gossip_sgd", {"name": "gossip_pga", "period": 16}])
def test_a_long_segment_pauses_for_an_overdue_checkpoint(tmp_path, monkeypatch, algorithm):
    monkeypatch.setattr("decentral.engines.simulator.engine.STOP_DELAY_S", 0)
    config = CONFIG | {"algorithm": algorithm, "steps": 24, "record": {"every": 24}}
    result = decentral.run(
        config, out=tmp_path, watcher=(seen := Listing(tmp_path / "checkpoints"))
    )
    assert seen.seen == [[7], [14], [24]]
    plain = decentral.run(config)
    assert same_model(result, plain)
    assert_same_records(result.metrics, plain.metrics)


def test_automatic_checkpoints_do_not_replace_that_of_a_stop(tmp_path):
    decentral.run(CONFIG, out=tmp_path, callbacks=stop_at(2))
    decentral.resume(tmp_path, watcher=(seen := Listing(tmp_path / "checkpoints")))
    assert seen.seen == [[2], [2, 8], [2, 14], [2, 20]]


@pytest.mark.parametrize("ending", ["stop", "early stopping"])
def test_a_run_that_ends_at_an_automatic_checkpoint_keeps_it(tmp_path, ending):
    record = {"every": 2, "evaluate_every": 6, "metric_for_best_model": "loss"}
    keys = {"callbacks": stop_at(12)}
    if ending == "early stopping":
        record["early_stopping_patience"] = 1
        keys = {"auto_resume": True, "optimizer.lr": 1e-30}
    decentral.run(CONFIG, out=tmp_path, record=record, **keys)
    assert saved(tmp_path) == ["step-00000012"]


@pytest.mark.parametrize(
    ("every", "steps"), [("1000s", [10, 20]), ("0.1H", [16, 20]), ("never", [])]
)
def test_the_interval_may_be_a_duration_or_never(tmp_path, every, steps):
    decentral.run(CONFIG, out=tmp_path, checkpoint={"every": every})
    assert sorted(int(path.name[5:]) for path in tmp_path.rglob("step-*")) == steps


@pytest.mark.parametrize("every", ["5", "0m", "5 days", "-1h", 0, 2.5])
def test_another_interval_is_refused(every):
    with pytest.raises(UserError, match=r"^checkpoint\.every: "):
        decentral.run(CONFIG, checkpoint={"every": every})


@pytest.mark.parametrize(("every", "interval_s"), [(None, 3000), ("5m", 300)])
def test_only_the_default_interval_grows_with_the_pause(every, interval_s):
    timer = CheckpointTimer(CheckpointConfig(every=every), CLOCK)
    with timer.pausing():
        CLOCK.sleep(60)
    CLOCK.sleep(interval_s - 1)
    assert not timer.is_due
    CLOCK.sleep(1)
    assert timer.is_due
    assert not timer.is_overdue


@pytest.mark.parametrize(("every", "steps"), [(None, [6, 20]), ("600s", [6, 12, 18, 20])])
def test_the_wait_for_an_upload_does_not_use_up_the_interval(tmp_path, monkeypatch, every, steps):
    monkeypatch.setattr(CheckpointWriter, "wait_for_upload", lambda *_: CLOCK.sleep(7 * STEP_S))
    seen = Listing(tmp_path / "checkpoints")
    decentral.run(CONFIG, out=tmp_path, checkpoint={"every": every}, watcher=seen)
    assert [found[-1] for found in seen.seen] == steps


def refuse(error):
    def raising(*_):
        raise error

    return raising


def save_elsewhere(engine, storage, folder):
    storage.pauses_s = ()
    return background(lambda: [Written("workers.pt", 1, "")])


OBSTACLES = {
    "room": (Storage, "free_bytes", lambda _: 100, "checkpoints and the model need .* 100 B free"),
    "driver": (CheckpointWriter, "_contents", refuse(TypeError("x")), "step 6: TypeError: x"),
    "commit": (CheckpointFolders, "_complete", refuse(TypeError("x")), "step 6: TypeError: x"),
    "lost file": (Simulator, "save", save_elsewhere, "workers.pt was written, but is missing"),
    "storage": (Simulator, "save", refuse(StorageError("read-only")), "at step 6: read-only"),
    "state": (Simulator, "_state", refuse(KeyError("x")), "cannot copy the state"),
}


@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_a_run_that_cannot_save_trains_on_and_says_so_once(tmp_path, monkeypatch, obstacle):
    *patch, message = OBSTACLES[obstacle]
    plain = decentral.run(CONFIG, out=tmp_path / "plain", checkpoint={"every": "never"})
    monkeypatch.setattr(*patch)
    result = decentral.run(CONFIG, out=tmp_path / "run")
    (warning,) = result.summary.pop("warnings")
    assert re.search(message, warning)
    assert result.summary.keys() == plain.summary.keys()
    assert {*files(tmp_path / "run")} - {"task.json", "checkpoints"} == {*files(tmp_path / "plain")}


def test_a_quota_costs_neither_the_checkpoint_nor_the_model(tmp_path, monkeypatch):
    atomic = run_directory.atomic

    def limited(path):
        if path == tmp_path / "run/model.pt":
            raise OSError(errno.EDQUOT, "Disk quota exceeded")
        return atomic(path)

    monkeypatch.setattr(run_directory, "atomic", limited)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    with pytest.raises(decentral.RunError, match="quota"):
        decentral.run(CONFIG, out=tmp_path / "run")
    assert saved(tmp_path / "run") == ["step-00000020"]
    folder = summary_of(tmp_path / "run")["warnings"][0].split()[-1]
    expected = decentral.run(CONFIG).model.state_dict()
    torch.testing.assert_close(torch.load(f"{folder}/model.pt"), expected)


@pytest.mark.parametrize("auto_resume", [False, True])
def test_another_run_may_use_the_path_of_a_killed_one(tmp_path, auto_resume):
    store = tmp_path / "store"
    config = CONFIG | {"checkpoint": {"path": str(store)}}

    def kill(progress):  # a copy has the lease that a killed run leaves
        if progress.step == 16:
            shutil.copytree(store, tmp_path / "left")

    decentral.run(config, out=tmp_path / "first", callbacks=[kill])
    shutil.rmtree(store)
    (tmp_path / "left").rename(store)
    assert (store / "owner.json").exists()
    seen = Listing(store)
    result = decentral.run(config, out=tmp_path / "second", auto_resume=auto_resume, watcher=seen)
    assert ("begin", 20, 0) in seen.entries
    assert "automatic checkpoint" in result.summary["warnings"][0]
    # A user who has forgotten --auto-resume has ten minutes to notice it.
    assert seen.seen[0] == ([6] if auto_resume else [12])
    key, path = result.summary["warnings"][-1].split()[-1].split("=")
    keys = {key: path, "watcher": (diary := Diary())}
    first = decentral.run(config, out=tmp_path / "new/first", auto_resume=True, **keys)
    assert ("begin", 20, 12) in diary.entries
    assert same_model(first, result)


@pytest.mark.parametrize("inner_stops", [False, True])
def test_runs_that_ask_for_no_checkpoints_may_share_a_path(tmp_path, inner_stops):
    config, inner = CONFIG | {"checkpoint": {"path": str(tmp_path / "store")}}, []

    def meanwhile(progress):
        if progress.step == 10:
            stop = stop_at(8) if inner_stops else []
            inner.append(decentral.run(config, out=tmp_path / "inner", callbacks=stop))

    outer = decentral.run(config, out=tmp_path / "outer", callbacks=[meanwhile])
    assert same_model(outer, decentral.resume(tmp_path / "inner") if inner_stops else inner[0])
    assert "checkpoint_error" not in outer.summary
    states = [json.loads(file.read_text()) for file in tmp_path.rglob("coordinator.json")]
    assert {state["run"]["name"] for state in states} == {"inner", "outer"}


@pytest.mark.parametrize("change", ["data", "data in a bucket", "damage"])
def test_a_run_that_starts_again_prints_how_to_continue_the_old_one(tmp_path, monkeypatch, change):
    config = CONFIG | {
        "checkpoint": {"path": f"memory:/{tmp_path}" if "bucket" in change else None}
    }
    crash(config, tmp_path, 16)
    (tmp_path / "notes.txt").touch()
    rows = rows_of(tmp_path)

    def reverse(folder):
        file = folder / "checkpoints/step-00000012/workers.pt"
        file.write_bytes(file.read_bytes()[::-1])

    if change == "damage":
        reverse(tmp_path)
    else:
        monkeypatch.setattr(f"{__name__}.scale", 2.0)
    result = decentral.run(config, out=tmp_path, auto_resume=True)
    (warning,) = summary_of(tmp_path)["warnings"]
    assert "starting from step 0" in warning
    assert same_model(result, decentral.run(CONFIG))
    assert (tmp_path / "notes.txt").exists()
    assert rows_of(tmp_path / "earlier-1") == rows
    if change == "damage":
        reverse(tmp_path / "earlier-1")
    else:
        Path(re.search(r"delete (\S+)\. ", warning)[1]).unlink()
    assert command(*shlex.split(warning.partition("with: decentral")[2]))[0] == 0
    assert rows_of(tmp_path / "earlier-1")[:6] == rows[:6]
    assert summary_of(tmp_path / "earlier-1")["status"] == "done"


@pytest.mark.parametrize("every", [None, 6])
def test_a_diverged_run_continues_with_a_lower_rate(tmp_path, every):
    keys = {"checkpoint.every": every, "optimizer": {"name": "sgd", "lr": 1e20}}
    with pytest.raises(decentral.RunError, match="no worker is left with a finite model"):
        decentral.run(CONFIG, out=tmp_path, **keys)
    result = decentral.resume(tmp_path, watcher=(diary := Diary()), **{"optimizer.lr": 0.1})
    assert ("begin", 20, 12) in diary.entries
    assert result.model.weight.isfinite().all()


@pytest.mark.parametrize("changes", [{"optimizer.lr": 0.03}, HALVED])
def test_auto_resume_continues_with_the_settings_of_a_killed_resume(tmp_path, changes):
    crash(CONFIG, tmp_path, 14)
    with pytest.raises(PowerCut):
        decentral.resume(tmp_path, watcher=CrashAt(14), **changes)
    decentral.run(CONFIG, out=tmp_path, auto_resume=True, watcher=(diary := Diary()), **changes)
    assert ("begin", 20, 12) in diary.entries


@pytest.mark.parametrize("keys", [{}, {"auto_resume": True}])
def test_no_message_advises_to_continue_a_finished_run(tmp_path, keys):
    config = CONFIG | {"steps": 8, "checkpoint": {"path": str(tmp_path / "store")}}
    decentral.run(config, out=tmp_path / "first")
    decentral.run(config, out=tmp_path / "second", watcher=(diary := Diary()), **keys)
    assert any("is now in the folder earlier-1" in line for line in diary.said)
    with pytest.raises(UserError, match="holds a run") as refusal:
        decentral.run(config, out=tmp_path / "first")
    assert not any("continue" in line for line in [*diary.said, refusal.value.message])


def test_a_resume_frees_the_room_of_an_incomplete_checkpoint(tmp_path):
    crash(CONFIG, tmp_path, 16)
    (half := tmp_path / "checkpoints/step-00000015").mkdir()
    (half / "workers.pt").touch()
    result = decentral.resume(tmp_path, callbacks=[lambda _: {"is_left": float(half.exists())}])
    assert result.metrics.is_left.max() == 0


def test_a_sweep_clears_only_the_checkpoints_of_finished_runs(tmp_path):
    point = SimpleNamespace(config=load(CONFIG), budget=None)
    for name, watcher in ("finished", Diary()), ("failed", CrashAt(16)):
        job.run(
            job.Job(point, tmp_path / "points" / name, watcher=watcher), torch.get_num_threads()
        )
        set_aside(tmp_path / "points" / name)
    assert [*tmp_path.rglob("step-*")] == [
        tmp_path / ".outdated/failed.1/checkpoints/step-00000012"
    ]


def test_an_automatic_checkpoint_outlasts_other_settings_and_a_failing_storage(
    tmp_path, monkeypatch
):
    crash(CONFIG, tmp_path, 16)
    before = files(tmp_path)
    with pytest.raises(UserError, match="keeps its seed"):
        decentral.run(CONFIG, out=tmp_path, auto_resume=True, seed=1)
    monkeypatch.setattr(Storage, "load", refuse(StorageError("try later")))
    with pytest.raises(UserError, match="try later"):
        decentral.run(CONFIG, out=tmp_path, auto_resume=True)
    assert files(tmp_path) == before


def wait_for_checkpoint(folder):
    """Wait in a step until the checkpoint of step 4 is complete, and note whether it was."""
    deadline = time.monotonic() + 60
    (folder / "in step").touch()
    while time.monotonic() < deadline:
        if (folder / "run/checkpoints/step-00000004/checksums.json").exists():
            (folder / "was complete").touch()
            return
        time.sleep(0.01)


@pytest.mark.parametrize("engine", ["sim", "ray"])
def test_a_checkpoint_is_complete_before_the_next_segment_ends(request, tmp_path, engine):
    request.getfixturevalue("monkeypatch").undo()
    if engine == "ray":
        request.getfixturevalue("cluster")
    config = CONFIG | {"engine": engine, "workers": 2, "steps": 8, "checkpoint": {"every": 4}}
    own = {"name": f"{__name__}:task_that_waits", "folder": f"@{tmp_path}", "batch_size": 4}
    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(SynchronousReplica, "run_step", SynchronousReplica.run_step)
        patches.setattr(Storage, "write", Storage.write)
        decentral.run(config, out=tmp_path / "run", task=own, record={"every": 4})
    assert (tmp_path / "was complete").exists()


def task_that_waits(workers, seed, folder: str):
    """The files of the first checkpoint are written only once step 5 has begun."""
    path, run_step, write = Path(folder[1:]), SynchronousReplica.run_step, Storage.write

    def waiting(replica, segment, step):
        if step == 5:
            wait_for_checkpoint(path)
        run_step(replica, segment, step)

    def late(storage, name, fill):
        while name.endswith(".pt") and not (path / "in step").exists():
            time.sleep(0.01)
        return write(storage, name, fill)

    SynchronousReplica.run_step, Storage.write = waiting, late
    return task(workers, seed)


def with_sparse_buffer(workers, seed):
    model = torch.nn.Linear(2, 2)
    model.register_buffer("graph", torch.eye(3).to_sparse())
    x = torch.randn(16, 2)
    return decentral.Task(model, torch.nn.functional.mse_loss, (x, x))


@pytest.mark.slow
def test_a_model_with_a_sparse_buffer_saves_automatic_checkpoints(tmp_path, monkeypatch):
    monkeypatch.setattr("decentral.records.checkpoint_timer.CheckpointTimer.is_due", True)
    config = {
        "workers": 2,
        "steps": 4,
        "task": {"name": with_sparse_buffer, "batch_size": 2},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "algorithm": {"name": "local_sgd", "period": 2},
    }
    summary = decentral.run(config, out=tmp_path).summary
    assert summary["status"] == "done"
    assert not any("checkpoint" in warning for warning in summary.get("warnings", ()))
