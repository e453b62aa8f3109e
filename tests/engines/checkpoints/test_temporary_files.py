"""The copy of a large state never takes room that its checkpoint needs."""

import errno
import tempfile
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from decentral.engines.checkpoints import state_files
from decentral.errors import StorageError
from decentral.records.storage import Storage


@pytest.fixture(autouse=True)
def spool(tmp_path, monkeypatch):
    """Count the temporary files. They are on the storage's disk, and every state is large."""
    monkeypatch.setattr(state_files, "MAX_COPY_BYTES", 0)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with mock.patch("tempfile.TemporaryFile", wraps=tempfile.TemporaryFile) as counting:
        yield counting


def save_and_load(storage, processes=1):
    state = {"x": torch.arange(25.0)}
    writing = state_files.start_writing(storage, "step", state, {"x.pt": state}, processes)
    state["x"] += 1  # training continues
    (written,) = writing.result()
    assert storage.load("step", "x.pt", {"x.pt": written})["x"].equal(torch.arange(25.0))


def test_a_state_is_written_straight_to_a_folder_on_the_same_disk(tmp_path, spool):
    with mock.patch.object(state_files, "copy_to_host") as copy:
        save_and_load(Storage(tmp_path))
    assert not spool.called
    assert not copy.called


@pytest.mark.parametrize(("processes", "is_spooled"), [(1, True), (7, False)])
def test_relayed_workers_on_the_drivers_disk_leave_room(tmp_path, spool, processes, is_spooled):
    storage = Storage(tmp_path)
    relayed = SimpleNamespace(write=storage.write, load=storage.load, disk_bytes=storage.disk_bytes)
    with mock.patch("shutil.disk_usage", return_value=SimpleNamespace(total=9000, free=1000)):
        save_and_load(relayed, processes)
    assert spool.called == is_spooled


@pytest.mark.parametrize("operation", ["torch.save", "os.fsync"])
def test_a_full_disk_leaves_no_partial_file(tmp_path, operation):
    state = {"x": torch.ones(3)}
    with mock.patch(operation, side_effect=OSError(errno.ENOSPC, "No space left")):
        writing = state_files.start_writing(Storage(tmp_path), "step", state, {"x.pt": state})
        with pytest.raises(StorageError, match="No space left"):
            writing.result()
    assert not Storage(tmp_path).files("step")
