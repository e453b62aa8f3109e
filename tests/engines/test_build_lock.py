"""No process of a machine uses a file that another is still downloading."""

import fcntl
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from decentral.engines.build_lock import build_in_turn


@pytest.mark.parametrize("is_collective", [False, True])
def test_a_build_waits_for_a_download_or_is_repeated_after_it(monkeypatch, tmp_path, is_collective):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    has_begun = threading.Event()
    is_blocked = threading.Event()
    events = []

    def flock(file, operation, flock=fcntl.flock):
        try:
            flock(file, operation | fcntl.LOCK_NB)
        except BlockingIOError:
            is_blocked.set()
            flock(file, operation)

    def download():
        has_begun.set()
        is_blocked.wait()
        events.append("downloaded")

    def read():
        events.append("read")
        assert "downloaded" in events

    monkeypatch.setattr(fcntl, "flock", flock)
    with ThreadPoolExecutor() as pool:
        pool.submit(build_in_turn, "run", download, is_collective)
        has_begun.wait()
        try:
            build_in_turn("run", read, is_collective)
        finally:
            is_blocked.set()
    assert events == ["read"] * is_collective + ["downloaded", "read"]
    assert not [*tmp_path.iterdir()]
