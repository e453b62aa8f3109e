"""Runs that are set aside take bounded room, and messages about a full disk name them."""

import errno
import json
import os
import shutil

import pytest
import torch
from fsspec.implementations.memory import MemoryFileSystem

import decentral
from decentral import RunError, UserError
from decentral.config.reading import dump, load
from decentral.engines.checkpoints.checkpoint_writer import CheckpointWriter
from decentral.engines.checkpoints.restarting import cleared
from decentral.errors import StorageError
from decentral.records import run_directory
from decentral.records.retention import check_room
from decentral.records.storage import Storage
from tests.helpers.runs import CrashAt, PowerCut, rows_of, small_config

NOTE = r"earlier runs take 3 kB in \S+: earlier-2, earlier-10\)"


def task(workers, seed):
    data = torch.randn(16, 2), torch.randn(16, 1)
    return decentral.Task(torch.nn.Linear(2, 1), torch.nn.functional.mse_loss, data, data)


def attempt(folder, config, model: bytes | None = b"model"):
    """Write the files of a killed run."""
    folder.mkdir(exist_ok=True)
    (folder / "config.yaml").write_text(dump(config))
    (folder / "metrics.jsonl").write_text("{}\n")
    if model is not None:
        (folder / "best.json").write_text("{}")
        (folder / "best_model.pt").write_bytes(model)


def with_model(directory):
    return sorted(path.parent.name for path in directory.glob("earlier-*/best_model.pt"))


@pytest.mark.slow
def test_a_job_that_keeps_failing_keeps_one_earlier_model(tmp_path):
    config = small_config() | {"checkpoint": {}}
    config["task"] = {"name": f"{__name__}:task", "batch_size": 4}
    config["record"] = {"every": 2, "evaluate_every": 2, "metric_for_best_model": "loss"}
    for _ in range(3):
        with pytest.raises(PowerCut):
            decentral.run(config, out=tmp_path, auto_resume=True, watcher=CrashAt(2))
    assert with_model(tmp_path) == ["earlier-2"]
    assert len(rows_of(tmp_path / "earlier-1")) == 1


@pytest.mark.slow
def test_only_unfinished_attempts_without_a_checkpoint_lose_their_models(tmp_path):
    config = load(small_config())
    run = tmp_path / "run"
    attempt(run, config)
    for number in 2, 3, 4, 5, 6:
        attempt(run / f"earlier-{number}", config)
    (run / "earlier-3/summary.json").write_text(json.dumps({"status": "done"}))
    (run / "earlier-4/checkpoints").mkdir()
    (run / "earlier-5/config.yaml").unlink()  # a folder of the user
    attempt(run / "earlier-7", load(config, {"checkpoint.path": "memory://run/earlier-7"}))
    attempt(tmp_path / "elsewhere", config)
    (run / "earlier-8").symlink_to(tmp_path / "elsewhere")
    with run_directory.locked(run / "earlier-6"):
        cleared(run, config)
    assert with_model(run) == [f"earlier-{number}" for number in (1, 3, 4, 5, 6, 7, 8)]


@pytest.mark.parametrize("has_best_model", [False, True])
def test_a_restart_leaves_the_files_of_the_script(tmp_path, has_best_model):
    config = load(small_config())
    attempt(tmp_path, config, model=b"model" if has_best_model else None)
    own = {"best_attributes.pt"} if has_best_model else {"best_attributes.pt", "best_model.pt"}
    for name in own:
        torch.save(["of the script"], tmp_path / name)
    cleared(tmp_path, config)
    assert {path.name for path in tmp_path.glob("*.pt")} == own


def test_an_attempt_without_a_model_supersedes_none(tmp_path):
    config = load(small_config())
    attempt(tmp_path, config, model=None)
    attempt(tmp_path / "earlier-1", config)
    cleared(tmp_path, config)
    assert with_model(tmp_path) == ["earlier-1"]


@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_a_bucket_keeps_only_the_best_models_of_checkpoints(tmp_path, has_checkpoint):
    url = f"memory:/{tmp_path}"
    storage = Storage(url)
    best = f"best-{'0' * 64}.pt"
    names = [best, "step-00000005/workers.pt"]
    if has_checkpoint:
        names += ["step-00000005/automatic", "step-00000005/checksums.json"]
    for name in names:
        storage.write(name, lambda file: file.write(b"x"))
    writer = CheckpointWriter.of(
        load(small_config(), {"checkpoint.path": url}).checkpoint, tmp_path
    )
    writer.open(resumes=False, auto_resume=True)
    writer.close()
    assert best not in storage.files()
    assert (best in storage.files("earlier-1")) == has_checkpoint


@pytest.fixture
def crowded(tmp_path):
    """A run directory with two earlier runs."""
    for name, size in ("earlier-10/checkpoints", 1000), ("earlier-2", 2000), ("data", 500):
        (tmp_path / name).mkdir(parents=True)
        (tmp_path / name / "file").write_bytes(bytes(size))
    return tmp_path


def fail_with(number):
    def fail(*_):
        raise OSError(number, os.strerror(number))

    return fail


def test_messages_about_a_full_disk_name_the_earlier_runs(crowded, monkeypatch):
    storage = Storage(crowded / "checkpoints")
    with pytest.raises(StorageError, match=NOTE):
        check_room(storage, shutil.disk_usage(crowded).total, 0, replaces_another=False)
    monkeypatch.setattr(os, "fsync", fail_with(errno.ENOSPC))
    with pytest.raises(StorageError, match=NOTE):
        storage.write("file", lambda file: file.write(b"x"))
    with pytest.raises(RunError, match=NOTE):
        run_directory.RunDirectory(crowded).save_model({})
    monkeypatch.setattr(os, "ftruncate", fail_with(errno.EDQUOT))
    with pytest.raises(UserError, match=NOTE), run_directory.locked(crowded):
        pass


def test_other_errors_do_not_blame_the_earlier_runs(crowded, monkeypatch):
    monkeypatch.setattr(os, "fsync", fail_with(errno.EIO))
    with pytest.raises(StorageError, match=f"{os.strerror(errno.EIO)}$"):
        Storage(crowded).write("file", lambda file: file.write(b"x"))


@pytest.mark.parametrize("status", ["done", "stopped"])
def test_only_an_unfinished_run_without_room_for_its_summary_is_to_be_resumed(
    crowded, monkeypatch, status
):
    monkeypatch.setattr(os, "fsync", fail_with(errno.ENOSPC))
    with pytest.raises(RunError, match=NOTE) as failure:
        run_directory.RunDirectory(crowded).finish({"status": status})
    assert ("--resume" in str(failure.value)) == (status != "done")


def copy_later(files, source, target):
    files.pipe_file(target, b"")


SERVERS = {"copies": MemoryFileSystem.cp_file, "refuses": fail_with(errno.EACCES)}
SERVERS["answers early"] = copy_later


@pytest.mark.parametrize("server", SERVERS)
def test_a_move_in_a_bucket_transfers_nothing_if_the_server_copies(tmp_path, monkeypatch, server):
    monkeypatch.setattr(MemoryFileSystem, "cp_file", SERVERS[server])
    storage = Storage(f"memory:/{tmp_path}")
    for name in "state", "marker":
        storage.write(f"folder/{name}", lambda file, name=name: file.write(name.encode()))
    storage.transferred_bytes = 0
    storage.move("folder", "earlier-1/folder", "marker")
    assert (storage.transferred_bytes == 0) == (server == "copies")
    assert storage.read("earlier-1/folder/state") == b"state"
    assert storage.files("folder") == {}
