"""Checkpoints: where they are, how they are written during a run, and how damage is handled."""

import io
import os
import shutil
import subprocess
import threading
from contextlib import suppress
from typing import Any
from unittest import mock

import fsspec
import pytest
import torch
from fsspec.implementations.local import LocalFileSystem
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from torch import nn

import decentral
from decentral import RunError, UserError
from decentral.config.reading import load
from decentral.engines.checkpoints import state_files
from decentral.engines.checkpoints.checkpoints import Checkpoints
from decentral.engines.cluster.storage_access import why_unusable
from decentral.errors import StorageError
from decentral.records.storage import Storage
from tests.helpers.command_line import call
from tests.helpers.recorded_runs import GENTLE, MINE, assert_same_run, use
from tests.helpers.runs import (
    CrashAt,
    Diary,
    PowerCut,
    crash,
    rows_of,
    saved,
    small_config,
    summary_of,
)


@pytest.fixture
def small():
    return small_config()


@pytest.fixture(scope="module")
def whole():
    """The result of a small run that nothing interrupts."""
    return decentral.run(small_config())


@pytest.fixture
def bucket():
    """A path in fsspec's in-memory object store, which cannot rename folders."""
    store = fsspec.filesystem("memory")
    yield "memory://bucket/run"
    if store.exists("/bucket"):
        store.rm("/bucket", recursive=True)


def names_in(url):
    return sorted(Storage(url).files())


# Everything is in it.


NO_CHECKPOINTS: dict[str, Any] = {"checkpoint.every": None}


@pytest.mark.slow
@pytest.mark.parametrize("buffers", ["average", "local"])
def test_dropout_and_running_statistics_resume_bit_for_bit(small, tmp_path, monkeypatch, buffers):
    layers = (nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Dropout(0.3), nn.Linear(5, 1))
    use(monkeypatch, nn.Sequential(*layers))
    small |= {"task": MINE, "optimizer": GENTLE, "buffers": buffers, "checkpoint": {"every": 11}}
    whole = decentral.run(small)
    crash(small, tmp_path, 14)
    assert_same_run(whole, decentral.resume(tmp_path))


# Any place.


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["object store", "URL of a folder", "folder"])
def test_checkpoints_are_where_the_config_says(whole, small, tmp_path, bucket, kind):
    places = {"object store": bucket, "folder": str(tmp_path / "my checkpoints")}
    path = places.get(kind, f"file://{tmp_path}/elsewhere")
    small["checkpoint"]["path"] = path
    crash(small, tmp_path / "run", 14)
    assert names_in(path) == ["step-00000005", "step-00000010"]
    assert not (tmp_path / "run/checkpoints").exists()
    assert_same_run(whole, decentral.resume(tmp_path / "run"))
    assert names_in(path) == ["step-00000015", "step-00000020"]


@pytest.mark.slow
def test_a_relative_path_starts_at_the_first_runs_working_directory(
    small,
    tmp_path,
    monkeypatch,
):
    monkeypatch.chdir(tmp_path)
    small["checkpoint"]["path"] = "kept"
    crash(small, "run", 14)
    assert names_in(tmp_path / "kept") == ["step-00000005", "step-00000010"]
    (tmp_path / "other").mkdir()
    monkeypatch.chdir(tmp_path / "other")
    assert decentral.resume("../run").summary["status"] == "done"
    assert names_in(tmp_path / "kept") == ["step-00000015", "step-00000020"]
    assert list((tmp_path / "other").iterdir()) == []


@pytest.mark.slow
def test_a_run_needs_the_same_graph_to_resume(small, tmp_path):
    graph = tmp_path / "own.csv"
    ring = "".join(f"{i},{(i + 1) % small['workers']}\n" for i in range(small["workers"]))
    graph.write_text(ring)
    small["topology"] = {"file": str(graph)}
    decentral.run(small, out=tmp_path / "run", steps=10)
    graph.write_text(ring + "0,2\n")
    with pytest.raises(UserError, match=r"own\.csv has changed since this run began; restore it"):
        decentral.resume(tmp_path / "run", steps=20)
    graph.write_text(ring)
    resumed = decentral.resume(tmp_path / "run", steps=20)
    assert resumed.metrics.loss.iloc[-1] == decentral.run(small, steps=20).metrics.loss.iloc[-1]


@pytest.mark.slow
def test_a_moved_run_directory_can_be_resumed(whole, small, tmp_path):
    crash(small, tmp_path / "here", 14)
    (tmp_path / "here").rename(tmp_path / "there")
    assert_same_run(whole, decentral.resume(tmp_path / "there"))
    assert not (tmp_path / "here").exists()


@pytest.mark.slow
def test_a_resumed_run_may_read_moved_checkpoints(whole, small, tmp_path, bucket):
    small["checkpoint"]["path"] = str(tmp_path / "kept")
    crash(small, tmp_path / "run", 14)
    store = fsspec.filesystem("memory")
    store.put(f"{tmp_path}/kept", "/bucket/run", recursive=True)
    shutil.rmtree(tmp_path / "kept")
    resumed = decentral.resume(tmp_path / "run", **{"checkpoint.path": bucket})
    assert_same_run(whole, resumed)
    assert load(tmp_path / "run/config.yaml").checkpoint.path == bucket


@pytest.mark.parametrize(
    ("path", "told"),
    [
        ("nosuch://bucket/run", r"a URL that fsspec knows.*nosuch://bucket/run"),
        ("lakefs://bucket/run", r"needs a missing package: .*lakefs"),
        ("github://bucket/run", r"a URL that fsspec knows.*github://bucket/run"),
        ("reference::memory://code.json", r"must be one URL, without ::"),
        ("memory://bucket/run*", r"must be a URL without \* \? \["),
        ("/proc/nowhere/run", r"cannot write .*; use another place"),
        ("", "1 or more characters"),
    ],
)
def test_an_impossible_path_is_refused_before_anything_starts(
    small,
    tmp_path,
    monkeypatch,
    path,
    told,
):
    monkeypatch.setattr("decentral.engines.runner.Simulator", None)
    small["checkpoint"]["path"] = path
    with pytest.raises(UserError, match=told) as refused:
        decentral.run(small, out=tmp_path / "run")
    assert refused.value.key == "checkpoint.path"
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_a_path_with_checkpoints_of_another_run_is_refused(small, tmp_path, bucket):
    small["checkpoint"]["path"] = bucket
    decentral.run(small, out=tmp_path / "one")
    with pytest.raises(
        UserError, match="holds checkpoints of a run; use one location for each run"
    ):
        decentral.run(small, out=tmp_path / "other")
    assert not (tmp_path / "other").exists()
    assert names_in(bucket) == ["step-00000015", "step-00000020"]


def denied(*_, **__):
    raise PermissionError(13, "Permission denied")


@pytest.mark.slow
def test_a_path_that_cannot_be_listed_is_refused(small, tmp_path, monkeypatch):
    crash(small, tmp_path, 14)
    monkeypatch.setattr(LocalFileSystem, "ls", denied)
    with pytest.raises(
        UserError, match=r"checkpoint.path: cannot read .*Permission denied; correct"
    ):
        decentral.resume(tmp_path)


@pytest.mark.slow
def test_a_resumed_run_that_can_write_no_checkpoint_is_refused(small, tmp_path, monkeypatch):
    crash(small, tmp_path, 14)
    monkeypatch.setattr(Storage, "_create", denied)
    with pytest.raises(UserError, match=r"checkpoint.path: cannot write .*Permission denied; use"):
        decentral.resume(tmp_path)


@pytest.mark.slow
def test_an_old_checkpoint_that_cannot_be_removed_is_reported(small, tmp_path, monkeypatch):
    remove = Storage.remove

    def refuse(storage, name):
        if name.startswith("step-00000005"):
            raise StorageError("cannot remove it")
        remove(storage, name)

    monkeypatch.setattr(Storage, "remove", refuse)
    diary = Diary()
    result = decentral.run(small, out=tmp_path, watcher=diary)
    assert ("say", "warning: an old checkpoint stays: cannot remove it") in diary.entries
    assert "checkpoint_error" not in result.summary
    assert Checkpoints(Storage(tmp_path / "checkpoints")).newest().step == 20


@pytest.mark.slow
@pytest.mark.parametrize(
    "keys",
    [
        {"algorithm": "ad_psgd"},
        {"algorithm": {"name": "diloco", "period": 5}, "over": {}, "topology": None},
    ],
    ids=["asynchronous", "over"],
)
def test_an_unsupported_resize_is_refused_without_blaming_the_checkpoint(small, tmp_path, keys):
    decentral.run(small | keys, out=tmp_path, workers=4, steps=5)
    with pytest.raises(UserError, match=r"number of workers; got 6\. Resume with workers=4"):
        decentral.resume(tmp_path, workers=6, steps=10)
    assert decentral.resume(tmp_path, steps=10).summary["status"] == "done"


def test_a_probe_leaves_nothing_behind(tmp_path, bucket):
    for url in (tmp_path / "a/b", tmp_path, bucket):
        storage = Storage(url)
        with storage.probe() as name:
            assert storage.read(name) == name.encode()
        assert storage.files() == {}
    assert list(tmp_path.iterdir()) == []


# Beside the run.


class Gate:
    """Lets the file of one checkpoint be written only once it is `open`."""

    def __init__(self, monkeypatch, folder):
        self.open = threading.Event()
        write = Storage.write

        def wait(storage, name, fill):
            if name == f"{folder}/workers.pt":
                assert self.open.wait(60)
            return write(storage, name, fill)

        monkeypatch.setattr(Storage, "write", wait)


class OpensAt(Diary):
    """Opens a gate after a number of steps, and notes the complete checkpoints at that time."""

    def __init__(self, gate, step, folder):
        super().__init__()
        self._gate, self._at, self._folder = gate, step, folder

    def advance(self, step, record):
        super().advance(step, record)
        if step == self._at:
            self.there = [path.name for path in self._folder.glob("*/checksums.json")]
            self._gate.open.set()


@pytest.mark.slow
def test_workers_train_while_a_checkpoint_is_written(whole, small, tmp_path, monkeypatch):
    """The checkpoint of step 5 has the state of step 5, although it is written after step 9."""
    gate = Gate(monkeypatch, "step-00000005")
    watcher = OpensAt(gate, 9, tmp_path / "checkpoints")
    decentral.run({**small, "checkpoint": {"every": 5, "keep": 9}}, out=tmp_path, watcher=watcher)
    assert watcher.there == []
    assert saved(tmp_path) == [f"step-000000{step:02}" for step in (5, 10, 15, 20)]
    for later in ("10", "15", "20"):
        shutil.rmtree(tmp_path / f"checkpoints/step-000000{later}")
    assert_same_run(whole, decentral.resume(tmp_path))


@pytest.mark.slow
def test_the_next_checkpoint_waits_for_the_one_before(
    small,
    tmp_path,
    monkeypatch,
):
    gate = Gate(monkeypatch, "step-00000005")
    lines = []

    class Listening(Diary):
        def say(self, line):
            lines.append(line)
            if "waiting" in line:
                gate.open.set()

    decentral.run(small, out=tmp_path, watcher=Listening(99))
    assert lines[2:] == ["a checkpoint is due before the last one is written; waiting for it"]
    assert saved(tmp_path) == ["step-00000015", "step-00000020"]


@pytest.mark.slow
def test_a_checkpoint_in_progress_is_finished_when_the_run_fails(small, tmp_path, monkeypatch):
    gate = Gate(monkeypatch, "step-00000010")

    class OpensAsItCrashes(CrashAt):
        def advance(self, step, record):
            if step >= 14:
                gate.open.set()
            super().advance(step, record)

    with pytest.raises(PowerCut):
        decentral.run(small, out=tmp_path, watcher=OpensAsItCrashes(14))
    assert saved(tmp_path) == ["step-00000005", "step-00000010"]
    assert Checkpoints(Storage(tmp_path / "checkpoints")).newest().step == 10


class Full(io.FileIO):
    """A file on a disk that has space for 300 more bytes."""

    def write(self, data):
        if self.tell() > 300:
            raise OSError(28, "No space left on device")
        return super().write(data)


def fill_the_disk(monkeypatch, *steps):
    """Leave no space for the workers' files of these checkpoints."""
    create = Storage._create
    full = [f"step-{step:08d}/workers.pt" for step in steps]

    def created(storage, name):
        file = create(storage, name)
        return Full(file.name, "wb") if name in full else file

    monkeypatch.setattr(Storage, "_create", created)


@pytest.mark.slow
def test_a_run_continues_after_a_failed_checkpoint(
    whole,
    small,
    tmp_path,
    monkeypatch,
):
    fill_the_disk(monkeypatch, 10)
    diary = Diary()
    result = decentral.run(small, out=tmp_path, watcher=diary)
    told = [entry[1] for entry in diary.entries if entry[0] == "say" and "warning" in entry[1]]
    place = tmp_path / "checkpoints/step-00000010/workers.pt"
    reason = f"cannot write {place}: No space left on device"
    assert told == [f"warning: no checkpoint step-00000010: {reason}"]
    assert_same_run(whole, result)
    assert "checkpoint_error" not in result.summary
    assert saved(tmp_path) == ["step-00000015", "step-00000020"]


@pytest.mark.slow
def test_a_failed_last_checkpoint_leaves_the_one_before(
    whole,
    small,
    tmp_path,
    monkeypatch,
):
    fill_the_disk(monkeypatch, 15, 20)
    result = decentral.run(small, out=tmp_path)
    assert result.summary["status"] == "done"
    assert "no checkpoint step-00000020: cannot write" in summary_of(tmp_path)["checkpoint_error"]
    monkeypatch.undo()
    assert saved(tmp_path) == ["step-00000005", "step-00000010"]
    (tmp_path / "summary.json").unlink()
    assert_same_run(whole, decentral.resume(tmp_path))


@pytest.fixture
def small_disk(tmp_path):
    """A folder on its own disk of 2 MiB."""
    disk = tmp_path / "disk"
    disk.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=2m", "tmpfs", str(disk)]
    if os.geteuid() or subprocess.run(mount, check=False).returncode:
        pytest.skip("only root may mount a disk")
    yield disk
    subprocess.run(["umount", str(disk)], check=True)


@pytest.mark.slow
def test_a_run_continues_after_a_checkpoint_fills_the_disk(small, small_disk):
    """Each checkpoint takes 1.3 MB, so there is no space for the second one."""
    small["task"]["dim"] = 20_000
    diary = Diary()
    result = decentral.run(small, out=small_disk / "run", watcher=diary)
    told = [entry[1] for entry in diary.entries if entry[0] == "say"]
    assert sum("No space left on device" in line for line in told) == 3
    assert saved(small_disk / "run") == ["step-00000005"]
    assert result.summary == summary_of(small_disk / "run")
    assert [row["step"] for row in rows_of(small_disk / "run")] == [3, 6, 9, 12, 15, 18, 20]
    assert (small_disk / "run/model.pt").exists()


class Filler(Diary):
    """Fills a disk after some steps, and frees it after others."""

    def __init__(self, disk, full, free):
        super().__init__()
        self._file, self._full, self._free = disk / "filler", full, free

    def advance(self, step, record):
        super().advance(step, record)
        if step == self._full:
            with suppress(OSError), open(self._file, "wb", buffering=0) as file:
                while True:
                    file.write(bytes(4096))
        if step == self._free:
            self._file.unlink()


@pytest.mark.slow
def test_records_wait_for_space_on_a_full_disk(small, small_disk):
    small |= {"record": {"every": 1}, "checkpoint": {}, "steps": 60}
    diary = Filler(small_disk, full=3, free=50)
    decentral.run(small, out=small_disk / "run", watcher=diary)
    _, _, told = diary.said
    assert "is full; training continues" in told
    assert [row["step"] for row in rows_of(small_disk / "run")] == list(range(1, 61))


@pytest.mark.slow
def test_a_run_that_cannot_save_its_model_writes_a_summary(small, small_disk):
    small |= {"workers": 1, "steps": 2}
    small["task"] |= {"dim": 270_000, "samples_per_worker": 1, "batch_size": 1}
    with pytest.raises(
        RunError, match=r"cannot write to .*: No space left on device. Correct that"
    ):
        decentral.run(small, out=small_disk / "run", **NO_CHECKPOINTS)
    summary = summary_of(small_disk / "run")
    assert summary["status"] == "failed"
    assert "No space left" in summary["error"]
    assert summary["final"]["step"] == 2
    assert not [path for path in (small_disk / "run").iterdir() if "model" in path.name]


@pytest.mark.slow
def test_a_stopped_run_reports_its_failed_checkpoint(small, tmp_path, monkeypatch):
    fill_the_disk(monkeypatch, 5)
    lines = []

    class Listening(Diary):
        def say(self, line):
            lines.append(line)

    decentral.run(small, out=tmp_path, watcher=Listening(5))
    assert lines[-1].startswith("stopped at step 5; no checkpoint step-00000005: cannot write")


def test_a_worker_without_a_needed_package_reports_it():
    assert "needs a missing package" in why_unusable(None, "lakefs://bucket/run", "probe", 3600)


# Damage.


@pytest.fixture(scope="module")
def crashed(tmp_path_factory):
    """The folder of a run that crashed after checkpoints 5 and 10."""
    folder = tmp_path_factory.mktemp("crashed")
    crash(small_config(), folder / "run", 14)
    return folder


@pytest.mark.slow
@settings(
    max_examples=8,
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture],
)
@given(st.data())
def test_random_damage_is_detected_without_a_traceback(whole, crashed, capsys, data):
    run = crashed / "damaged"
    shutil.rmtree(run, ignore_errors=True)
    shutil.copytree(crashed / "run", run)
    hit = set()
    for _ in range(data.draw(st.integers(1, 3))):
        file = data.draw(st.sampled_from(sorted((run / "checkpoints").glob("*/*"))))
        content = bytearray(file.read_bytes())
        at = data.draw(st.integers(0, len(content) - 1))
        noise = data.draw(st.binary(min_size=1, max_size=40))
        before = bytes(content)
        content[at : at + len(noise)] = noise
        if content != before:
            file.write_bytes(content)
            hit.add(file.parent.name)
    sound = {"step-00000005", "step-00000010"} - hit
    if sound:
        said = call(capsys, "run", "--resume", str(run))
        for name in sorted(hit):
            if name > max(sound):
                assert f"checkpoint {name} is damaged: " in said
        last, expected = rows_of(run)[-1], whole.metrics.iloc[-1]
        assert (last["step"], last["loss"]) == (expected.step, expected.loss)
    else:
        said = call(capsys, "run", "--resume", str(run), code=2)
        assert "holds no intact checkpoint" in said
        assert len(said.splitlines()) == 1
    assert "Traceback" not in said


@pytest.mark.parametrize("disk_is_full", [False, True])
def test_a_large_state_is_copied_to_a_temporary_file_if_possible(
    tmp_path, monkeypatch, disk_is_full
):
    monkeypatch.setattr(state_files, "MAX_COPY_BYTES", 0)
    monkeypatch.setattr(Storage, "disk_bytes", lambda _: None)  # not the disk of TMPDIR
    copy = mock.Mock(wraps=state_files.copy_to_host)
    monkeypatch.setattr(state_files, "copy_to_host", copy)
    if disk_is_full:
        monkeypatch.setattr("tempfile.TemporaryFile", mock.Mock(side_effect=OSError))
    x = torch.arange(8.0)
    state = {"x": x, "bytes": x.view(torch.uint8), "part": x[2:4]}
    expected = {name: tensor.clone() for name, tensor in state.items()}
    writing = state_files.start_writing(Storage(tmp_path), ".", state, {"state.pt": state})
    x += 1  # training continues
    writing.result()
    torch.testing.assert_close(torch.load(tmp_path / "state.pt"), expected)
    assert any(call.args[0] is state for call in copy.call_args_list) == disk_is_full
