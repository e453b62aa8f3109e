"""Keeps two runs from writing to one `checkpoint.path`.

Object stores have no locks, and a preempted run cannot release one. So a new process takes over the
file owner.json, and each run verifies that file before it writes or deletes a checkpoint.

A run that writes only automatic checkpoints holds a weak lease, which keeps no other run out.
"""

import json
import socket
import uuid
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import psutil

from decentral.errors import RunError, StorageError, UserError
from decentral.records.storage import KEY, Damaged, Storage
from decentral.utils.messages import warn

FILE = "owner.json"
WEAK = "weak"  # a key in that file


class TakenOver(RunError):
    """Another process has begun to use the run's `checkpoint.path`."""


class Lease:
    """The right to write to `storage`, for a run whose directory has the name `run`."""

    def __init__(self, storage: Storage, run: str):
        self._storage = storage
        self._is_claimed = self._is_released = False
        self._is_weak = True
        process = psutil.Process()
        self._owner = {"run": run, "token": uuid.uuid4().hex, "host": socket.gethostname()}
        self._owner |= {"process": [process.pid, process.create_time()]}

    def is_taken(self) -> bool:
        """Return whether any process holds a strong lease, or was killed while it did."""
        owner = self._read()
        return owner is not None and WEAK not in owner

    def acquire(self, resumes: bool, auto_resume: bool) -> None:
        """Take the lease, unless another run on this machine has it and is still alive.

        Raises:
            UserError: If there is such a run.
            StorageError: If a request fails.
        """
        owner = self._read()
        is_same_run = resumes or (auto_resume and owner and owner["run"] == self._owner["run"])
        if owner and WEAK not in owner and not is_same_run:
            run, url = f"the run {owner['run']!r:.80}", self._storage.url
            if owner.get("host") != self._owner["host"]:
                warn(
                    f"{run} has used {url} without completing a checkpoint. If that run is"
                    " still alive, it stops at its next checkpoint; use one location for each run"
                )
            elif _is_alive(owner.get("process")):
                raise UserError(f"{run} is using {url}; use one location for each run", KEY)
        self._claim(is_weak=False)

    def verify(
        self, has_foreign_checkpoints: Callable[[], bool], is_automatic: bool = False
    ) -> None:
        """Verify that no other process has taken the lease, even if it has ended since.

        Without the file, which a bucket's lifecycle rule may delete, the checkpoints show whether
        another process has been here. If there are none, take the lease again.

        With `is_automatic`, a weak lease is enough.

        Raises:
            TakenOver: If this run needs a strong lease, and another process has taken it.
            StorageError: If a request fails, or if this run must give up a weak lease.
        """
        owner = self._read()
        is_weak = is_automatic and self._is_weak
        if owner is None:
            is_free = not has_foreign_checkpoints()
        elif self._is_own(owner):
            if is_weak or WEAK not in owner:
                return
            is_free = True
        else:  # of two runs with weak leases, the one that came later keeps the storage
            is_free = WEAK in owner and not (is_weak and self._is_claimed)
        if is_free and not self._is_released:
            self._claim(is_weak)
            return
        kind = StorageError if is_weak else TakenOver
        raise kind(
            f"another process has taken over {self._storage.url}; use one checkpoint.path for"
            " each run"
        )

    def release(self) -> None:
        """Give up the lease, if this run still has it."""
        self._is_released = True  # a background thread may still be verifying it
        try:
            if self._is_claimed and self._is_own(self._read()):
                self._storage.remove(FILE)
        except StorageError as error:
            warn(f"{FILE} stays, and the next run takes it over: {error}")

    def _claim(self, is_weak: bool) -> None:
        self._is_claimed = True  # even a failed request may have taken effect
        self._is_weak = is_weak
        content = json.dumps(self._owner | {WEAK: True} if is_weak else self._owner).encode()
        self._storage.write(FILE, lambda file: file.write(content))

    def _is_own(self, owner: dict[str, Any] | None) -> bool:
        return owner is not None and owner.get("token") == self._owner["token"]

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
