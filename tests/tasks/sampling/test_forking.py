"""Forked readers give the worker's batches, whatever the worker has open, locked or running."""

import gc
import itertools
import logging
import multiprocessing
import os
import signal
import socket
import sys
import threading
import time
from collections import namedtuple
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import Dataset, get_worker_info

from decentral import Stream
from decentral.tasks import Reader, Sampler, StreamSampler
from decentral.tasks.batches.collation import Collator
from decentral.tasks.data import with_collator
from decentral.tasks.sampling import reader as reader_module
from decentral.utils.messages import muted, sent_to, warn

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")]

HOUR_S = 3600
SETTINGS = {"scale": 1, "max_wait_s": HOUR_S}


class Computed(Dataset):
    def __init__(self, value):
        self.value = value

    def __len__(self):
        return 23

    def __getitem__(self, index):
        return (torch.tensor(self.value(index)),)


def reader(data, processes):
    sampler = Sampler([torch.arange(23)], 3, 0, "shuffle", [0])
    sampler = StreamSampler(3, 0, [0]) if isinstance(data, Stream) else sampler
    return Reader(data, sampler, processes, max_wait_s=SETTINGS["max_wait_s"])


def batches(data, processes):
    read = reader(data, processes)
    return [read(step)[0].tolist() for step in range(6)]


def warnings_of_equal_batches(data, processes=2):
    with muted() as receiver:
        assert batches(data, processes) == batches(data, 0)
    return receiver.warnings


@contextmanager
def held_by_another_thread(lock):
    with ThreadPoolExecutor(1) as thread:
        thread.submit(lock.acquire).result()
        try:
            yield
        finally:
            thread.submit(lock.release).result()


def test_readers_have_the_settings_of_a_module_and_see_no_dataloader(monkeypatch):
    monkeypatch.setitem(SETTINGS, "scale", 5)
    data = Computed(lambda index: SETTINGS["scale"] * index + bool(get_worker_info()))
    assert warnings_of_equal_batches(data) == []


def test_each_reader_has_its_own_position_in_a_file_that_was_open(tmp_path):
    (tmp_path / "data").write_bytes(bytes(range(200)))
    with open(tmp_path / "data", "rb", buffering=0) as file:
        file.seek(7)
        first, second, third, *_ = batches(Computed(lambda index: file.read(1)[0]), 2)
        assert (first, second, third) == ([[7, 8, 9]], [[7, 8, 9]], [[10, 11, 12]])
        assert file.tell() == 10  # the worker has read only the first batch, to compare it


def test_a_reader_starts_a_stream_again_and_leaves_the_workers_iterator_alone(tmp_path):
    worker = os.getpid()

    def read(*_):
        opener = os.getpid()
        try:
            for number in range(99):
                yield (torch.tensor(SETTINGS["scale"] * number + (opener != os.getpid())),)
        finally:
            if opener == worker != os.getpid():
                (tmp_path / "closed").touch()

    stream = Stream(read)
    reader(stream, 0)(0)
    assert reader(stream, 1)(1)[0].tolist() == [[3, 4, 5]]
    assert not (tmp_path / "closed").exists()


def test_a_batch_keeps_a_class_that_cannot_be_imported():
    kind = namedtuple("Values", "values", module="__main__")
    data = with_collator(Computed(int), Collator(lambda rows: kind(torch.tensor(rows))))
    with muted() as receiver:
        (ahead,), (now,) = (reader(data, processes)(0)[0] for processes in (1, 0))
    assert type(ahead.value) is kind
    assert torch.equal(ahead.value.values, now.value.values)
    assert receiver.warnings == []


def test_a_reader_logs_and_warns_while_another_thread_of_the_worker_does(monkeypatch):
    handler = logging.StreamHandler(sys.stderr)
    monkeypatch.setattr(logging.getLogger("decentral"), "handlers", [handler])
    channel = threading.Lock()  # as that of a worker's connection to the driver
    worker = os.getpid()
    data = Computed(lambda index: (os.getpid() != worker and warn("a sample")) or index)
    with (
        sent_to(lambda line: channel.acquire()),
        held_by_another_thread(channel),
        held_by_another_thread(handler.lock),
    ):
        assert batches(data, 1) == batches(Computed(int), 0)


def test_a_reader_computes_after_the_worker_has_used_several_threads():
    threads, ones = torch.get_num_threads(), torch.ones(300, 300)
    torch.set_num_threads(2)
    try:
        (ones @ ones).exp().sum()
        assert warnings_of_equal_batches(Computed(lambda i: (ones @ ones).sum().item() + i)) == []
    finally:
        torch.set_num_threads(threads)


def test_a_reader_does_not_collect_the_workers_garbage(tmp_path):
    class Garbage:
        def __del__(self):
            (tmp_path / str(os.getpid())).touch()

    gc.disable()
    try:
        garbage = Garbage()
        garbage.cycle = garbage
        del garbage
        worker = os.getpid()
        reader(Computed(lambda index: os.getpid() != worker and gc.collect() < 0), 1)(0)
        assert [*tmp_path.iterdir()] == []
    finally:
        gc.enable()


@pytest.mark.parametrize("is_stream", [False, True])
def test_the_worker_reads_data_whose_threads_a_fork_lacks(is_stream, monkeypatch):
    monkeypatch.setitem(SETTINGS, "max_wait_s", 0.1)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(int).result()
        data = Computed(lambda i: pool.submit(int, i).result())
        stream = Stream(lambda *_: (data[index] for index in range(23)))
        (warning,) = warnings_of_equal_batches(stream if is_stream else data, 1)
    assert "has read nothing" in warning


def test_a_reader_that_advances_through_a_stream_is_not_given_up(monkeypatch):
    worker = os.getpid()

    def read(*_):
        for index in range(999):
            time.sleep(0 if os.getpid() == worker else 0.01)
            yield (torch.tensor(index),)

    # The replay takes more than 20 checks, each of which advances this clock by an hour.
    clock = itertools.count(step=HOUR_S)
    monkeypatch.setattr(reader_module, "time", SimpleNamespace(monotonic=lambda: next(clock)))
    monkeypatch.setattr(reader_module, "PATIENCE", 0)
    monkeypatch.setitem(SETTINGS, "max_wait_s", 20 * HOUR_S)
    monkeypatch.setattr(reader_module, "POLL_S", 0.05)
    with muted() as receiver:
        assert reader(Stream(read), 1)(50)[0].tolist() == [[150, 151, 152]]
    assert receiver.warnings == []


def test_the_worker_reads_data_that_hide_the_errors_of_a_fork():
    here, there = socket.socketpair()

    def decoded(index):
        with suppress(OSError):
            return here.send(bytes([index])) and there.recv(1)[0]
        return 0

    with here, there:
        (warning,) = warnings_of_equal_batches(Computed(decoded))
    assert "first batch differs" in warning


def test_data_that_never_repeat_keep_their_readers():
    class Noisy(Computed):
        def __getitem__(self, index):
            return torch.tensor(int.from_bytes(os.urandom(7), "big")), torch.tensor(index)

    read = reader(Noisy(None), 2)
    with muted() as receiver:
        for step in range(4):
            read(step)
    assert (receiver.warnings, len(multiprocessing.active_children()) >= 2) == ([], True)


def test_the_worker_reads_for_a_reader_that_was_killed():
    before = {*multiprocessing.active_children()}
    read, expected = reader(Computed(int), 2), batches(Computed(int), 0)
    with muted() as receiver:
        read(0)
        process, other = {*multiprocessing.active_children()} - before
        process.kill()
        process.join()
        assert [read(step)[0].tolist() for step in range(1, 6)] == expected[1:]
        read(6)  # the process may have sent its batches up to step 4 before it was killed
    assert "was killed" in receiver.warnings[0]
    assert not other.is_alive()


def test_the_worker_reads_data_that_a_fork_cannot_read():
    worker = os.getpid()

    def on_gpu(index):
        if os.getpid() != worker:
            raise RuntimeError("Cannot re-initialize CUDA in forked subprocess")
        return index

    (warning,) = warnings_of_equal_batches(Computed(on_gpu))
    assert "ray.readers" in warning
    assert "re-initialize CUDA" in warning


def test_readers_do_not_share_a_connection_of_the_worker():
    here, there = socket.socketpair()
    with here, there:
        echo = Computed(lambda index: here.send(bytes([index])) and there.recv(1)[0])
        (warning,) = warnings_of_equal_batches(echo)
    assert "BrokenPipeError" in warning


def test_an_error_in_the_data_is_raised_as_without_readers():
    class Corrupt(Exception):
        pass

    def read(*_):
        raise Corrupt

    with muted() as receiver, pytest.raises(Corrupt):
        reader(Stream(read), 1)(0)
    assert receiver.warnings == []


def test_without_linux_the_worker_reads_and_warns(monkeypatch):
    monkeypatch.setattr(reader_module.sys, "platform", "darwin")
    (warning,) = warnings_of_equal_batches(Computed(lambda index: os.getpid()))
    assert "requires Linux" in warning


def test_a_connection_that_the_worker_closes_is_closed_although_a_reader_lives():
    here, there = socket.socketpair()
    with there:
        read = reader(Computed(int), 1)
        read(0)
        here.close()
        assert there.recv(1, socket.MSG_DONTWAIT) == b""


def is_running(process):
    with suppress(FileNotFoundError, ProcessLookupError), open(f"/proc/{process}/stat") as file:
        return file.read().rpartition(")")[2].split()[0] != "Z"
    return False


def test_a_busy_reader_ends_when_its_worker_is_killed():
    def read(*_):
        yield from [(torch.tensor(0),)] * 3
        time.sleep(HOUR_S)

    receiving, sending = os.pipe()
    if (worker := os.fork()) == 0:
        try:
            ahead = reader(Stream(read), 1)
            ahead(0)
            os.write(sending, str(ahead._prefetched._turns.__next__().process.pid).encode())
        finally:
            os.kill(os.getpid(), signal.SIGKILL)
    os.close(sending)
    with open(receiving) as answer:
        process = int(answer.read())
    os.waitpid(worker, 0)
    assert process != worker
    for _ in range(600):
        if not is_running(process):
            return
        time.sleep(0.1)
    os.kill(process, signal.SIGKILL)
    pytest.fail("the reader is an orphan")


def test_a_reader_does_not_run_the_workers_handler_of_sigterm():
    before = signal.signal(signal.SIGTERM, lambda *_: None)
    try:
        worker = os.getpid()
        data = Computed(lambda i: i if os.getpid() == worker else signal.raise_signal(15) or -1)
        assert len(warnings_of_equal_batches(data, 1)) == 1
    finally:
        signal.signal(signal.SIGTERM, before)
