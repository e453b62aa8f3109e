"""Workers that cannot use the storage send their checkpoints through the driver."""

import copy
import errno
import os
import shutil
import signal
import threading
import tracemalloc
from concurrent.futures import wait
from contextlib import ExitStack, closing
from unittest import mock

import pytest
import torch
from fsspec.implementations.memory import MemoryFile

import decentral
from decentral.engines.cluster import file_relay, storage_access
from decentral.engines.cluster.file_relay import MAX_STREAMS, FileRelay
from decentral.errors import StorageError
from decentral.records.storage import BLOCK, Damaged, Storage, background
from decentral.utils.states import save_state
from tests.helpers import bucketed_task
from tests.helpers.runs import same_model

pytestmark = pytest.mark.slow
STATE = {"x": torch.arange(700_001.0), "empty": torch.zeros(0), "step": 3}  # several blocks
NAME = "step/x.pt"


@pytest.fixture
def relay_to():
    with ExitStack() as stack:
        yield lambda storage: stack.enter_context(closing(FileRelay(storage, "127.0.0.1")))


@pytest.fixture
def bucket(tmp_path):
    """A storage that only this process sees."""
    storage = Storage(f"memory://{tmp_path.name}")
    storage.pauses_s = [0.0]
    yield storage
    storage.discard("")


def fill(file):
    save_state(STATE, file)


def fail_second_block(monkeypatch, method, error):
    real = getattr(MemoryFile, method)
    errors = [error]

    def failing(file, argument):
        if file.tell() >= BLOCK and errors:
            raise errors.pop()
        return real(file, argument)

    monkeypatch.setattr(MemoryFile, method, failing)
    return errors


@pytest.mark.parametrize("method", ["write", "read"])
def test_a_file_is_unchanged_although_the_bucket_fails_once(relay_to, bucket, monkeypatch, method):
    expected = bucket.write("direct/x.pt", fill)
    errors = fail_second_block(monkeypatch, method, ConnectionError())
    client = relay_to(bucket).client
    assert client.write(NAME, fill) == expected
    torch.testing.assert_close(client.load("step", "x.pt", {"x.pt": expected}), STATE)
    assert not errors


def test_a_full_disk_fails_only_that_file(relay_to, bucket, monkeypatch):
    bucket.pauses_s = []
    fail_second_block(monkeypatch, "write", OSError(errno.ENOSPC, "No space left"))
    client = relay_to(bucket).client
    with pytest.raises(StorageError, match=r"x\.pt: No space left"):
        client.write(NAME, fill)
    assert not bucket.files("step")
    assert client.write(NAME, fill).size == bucket.files("step")["x.pt"]


def test_only_the_storage_can_declare_a_file_damaged(relay_to, bucket):
    relay = relay_to(bucket)
    files = {"x.pt": bucket.write(NAME, fill)}
    bucket.write(NAME, lambda file: file.write(b"other"))
    with pytest.raises(Damaged, match="not what was written"):
        relay.client.load("step", "x.pt", files)
    relay.close()
    with pytest.raises(StorageError, match="through the driver") as raised:
        relay.client.load("step", "x.pt", files)
    assert not isinstance(raised.value, Damaged)


@pytest.mark.parametrize("failing", ["worker", "driver"])
def test_an_interrupted_file_is_removed_without_retries(relay_to, bucket, failing):
    bucket.pauses_s = [3600.0]
    relay = relay_to(bucket)

    def interrupted(file):
        fill(file)
        if failing == "worker":
            raise MemoryError
        relay.close()

    with pytest.raises(StorageError, match="cannot send"):
        relay.client.write(NAME, interrupted)
    relay.close()
    assert not wait(relay.threads, 60).not_done
    assert not bucket.files("step")


def test_a_relay_serves_only_its_own_checkpoint(relay_to, bucket):
    outdated = relay_to(bucket).client
    outdated._address = relay_to(bucket).client._address  # the port was reused
    with pytest.raises(StorageError, match="cannot send"):
        outdated.write(NAME, fill)


def test_the_memory_does_not_grow_with_the_workers(relay_to, tmp_path):
    client = relay_to(Storage(tmp_path)).client
    content = bytes(3 * BLOCK)

    def start(name):
        return background(lambda: copy.copy(client).write(name, lambda file: file.write(content)))

    tracemalloc.start()
    try:
        sizes = [each.result().size for each in [start(f"{i}.pt") for i in range(33)]]
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert sizes == [len(content)] * 33
    assert peak < 16 * BLOCK  # four streams, each with three blocks on both ends together


def test_a_stalled_checkpoint_does_not_delay_a_newer_one(relay_to, bucket):
    older = relay_to(bucket).client
    barrier = threading.Barrier(MAX_STREAMS + 1)

    def stall(file):
        barrier.wait()
        barrier.wait()

    writes = [background(lambda i=i: older.write(f"old/{i}", stall)) for i in range(MAX_STREAMS)]
    barrier.wait()
    assert relay_to(bucket).client.write(NAME, fill).size
    barrier.wait()
    assert all(write.result().size == 0 for write in writes)


def test_a_worker_must_read_and_write_the_storage(tmp_path, monkeypatch):
    def check(folder):
        return storage_access.why_unusable(None, str(folder), name, 3600)

    with storage_access._test_file(Storage(tmp_path / "shared"), 3600) as name:
        assert check(tmp_path / "shared") is None
        assert check(tmp_path / "own") == "it is not shared"
        monkeypatch.setattr(Storage, "_create", mock.Mock(side_effect=OSError("read-only")))
        assert "read-only" in str(check(tmp_path / "shared"))
    assert not [*tmp_path.iterdir()]


def test_a_check_does_not_wait_for_the_end_of_an_outage(bucket, monkeypatch):
    is_back = threading.Event()
    monkeypatch.setattr(Storage, "_request", lambda *_: is_back.wait() and {})
    with storage_access._test_file(bucket, 0.01) as name:
        assert name is None
    assert "no answer" in str(storage_access.why_unusable(None, bucket.address, "probe", 0.01))
    is_back.set()


def on_ray(bucket):
    checkpoint = {"every": 6, "path": bucket.url}
    return bucketed_task.CONFIG | {"engine": "ray", "workers": 2, "checkpoint": checkpoint}


@pytest.mark.parametrize("processes", [1, pytest.param(2, marks=pytest.mark.nightly)])
def test_a_run_resumes_exactly_from_the_drivers_storage(cluster, bucket, tmp_path, processes):
    ray = {"processes_per_worker": processes, "fsdp": False}
    whole = decentral.run(on_ray(bucket), out=tmp_path, ray=ray, **{"algorithm.bits": 4})
    assert "shared-1.pt" in bucket.files("step-00000006")
    bucket.remove("step-00000008")
    (tmp_path / "summary.json").unlink()
    assert same_model(decentral.resume(tmp_path), whole)


@pytest.mark.nightly
def test_more_workers_resume_as_from_shared_storage(cluster, bucket, tmp_path):
    results = []
    for storage in bucket, Storage(tmp_path / "shared"):
        decentral.run(on_ray(storage), out=tmp_path / "run", **{"algorithm.bits": 4})
        results.append(decentral.resume(tmp_path / "run", workers=3, steps=11))
        shutil.rmtree(tmp_path / "run")
    assert same_model(*results)


def dying_in_a_transfer(workers, seed):
    write = file_relay.RelayedStorage.write

    def die(file):
        fill(file)
        os.kill(os.getpid(), signal.SIGKILL)

    def dying(storage, name, fill):
        return write(storage, name, die if name == "step-00000006/worker-1.pt" else fill)

    if torch.distributed.is_initialized():  # only on workers
        file_relay.RelayedStorage.write = dying  # pyright: ignore
    return bucketed_task.task(workers, seed)


@pytest.mark.nightly
def test_a_worker_that_dies_in_a_transfer_fails_only_that_checkpoint(cluster, bucket, tmp_path):
    keys = {"task.name": f"{__name__}:dying_in_a_transfer", "on_worker_failure": "shrink"}
    result = decentral.run(on_ray(bucket), out=tmp_path, **keys)
    assert "worker 1 failed before it had written" in " ".join(result.summary["warnings"])
    assert "worker-1.pt" not in bucket.files("step-00000006")
    assert "checksums.json" in bucket.files("step-00000008")
