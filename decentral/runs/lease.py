"""Keeps two runs from writing to one `checkpoint.path`.

Object stores have no locks, and a preempted run cannot release one. So a new process takes over the
file owner.json, and each run verifies that file before it writes or deletes a checkpoint.
"""

import json
import socket
import uuid
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import psutil

from decentral.errors import RunError, UserError
from decentral.messages import warn
from decentral.records.storage import KEY, Damaged, Storage, StorageError

FILE = "owner.json"


class TakenOver(RunError):
    """Another process has begun to use the run's `checkpoint.path`."""


class Lease:
    """The right to write to `storage`, for a run whose directory has the name `run`."""

    def __init__(self, storage: Storage, run: str):
        self._storage = storage
        self._is_claimed = self._is_released = False
        process = psutil.Process()
        self._owner = {"run": run, "token": uuid.uuid4().hex, "host": socket.gethostname()}
        self._owner |= {"process": [process.pid, process.create_time()]}

    def is_taken(self) -> bool:
        """Return whether any process holds the lease, or was killed while it did."""
        return self._read() is not None

    def acquire(self, resumes: bool, auto_resume: bool) -> None:
        """Take the lease, unless another run on this machine has it and is still alive.

        Raises:
            UserError: If there is such a run.
            StorageError: If a request fails.
        """
        owner = self._read()
        if owner and not (resumes or (auto_resume and owner["run"] == self._owner["run"])):
            run, url = f"the run {owner['run']!r:.80}", self._storage.url
            if owner.get("host") != self._owner["host"]:
                warn(
                    f"{run} has used {url} without completing a checkpoint. If that run is"
                    " still alive, it stops at its next checkpoint; use one location for each run"
                )
            elif _is_alive(owner.get("process")):
                raise UserError(f"{run} is using {url}; use one location for each run", KEY)
        self._claim()

    def verify(self, has_foreign_checkpoints: Callable[[], bool]) -> None:
        """Raise TakenOver if another process has taken the lease, even if it has ended since.

        Without the file, which a bucket's lifecycle rule may delete, the checkpoints show whether
        another process has been here. If there are none, take the lease again.
        """
        owner = self._read()
        if owner is None and not (has_foreign_checkpoints() or self._is_released):
            self._claim()
        elif owner != self._owner:
            raise TakenOver(
                f"another process has taken over {self._storage.url}; use one checkpoint.path for"
                " each run"
            )

    def release(self) -> None:
        """Give up the lease, if this run still has it."""
        self._is_released = True  # a background thread may still be verifying it
        try:
            if self._is_claimed and self._read() == self._owner:
                self._storage.remove(FILE)
        except StorageError as error:
            warn(f"{FILE} stays, and the next run takes it over: {error}")

    def _claim(self) -> None:
        self._is_claimed = True  # even a failed request may have taken effect
        self._storage.write(FILE, lambda file: file.write(json.dumps(self._owner).encode()))

    def _read(self) -> dict[str, Any] | None:
        """Return the current owner, or None if the file is missing or only partly written."""
        with suppress(Damaged, ValueError, RecursionError):
            owner = json.loads(self._storage.read(FILE, max_bytes=2**12))
            if isinstance(owner, dict) and "run" in owner:
                return owner
        return None


def _is_alive(process: Any) -> bool:
    """Return whether the process with the id and start time in `process` runs on this machine."""
    with suppress(psutil.Error, TypeError, ValueError, OverflowError):
        pid, started = process
        found = psutil.Process(pid)
        return found.create_time() == started and found.status() != psutil.STATUS_ZOMBIE
    return False
