"""Keeps two runs from writing to one `checkpoint.path`.

Object stores have no locks, and a preempted run cannot release one. So a restarted run takes over
the file owner.json, and each run verifies that file before it writes or deletes a checkpoint.
"""

import json
import uuid
from contextlib import suppress

from decentral.errors import RunError, UserError
from decentral.records.storage import KEY, Storage, StorageError

FILE = "owner.json"


class Lease:
    """The right to write to `storage`, for a run whose directory has the name `run`."""

    def __init__(self, storage: Storage, run: str):
        self._storage = storage
        self._owner = {"run": run, "token": uuid.uuid4().hex}

    def acquire(self, resumes: bool, auto_resume: bool) -> None:
        """Take the lease. Raise UserError if another run has it."""
        try:
            owner = self._read()
            if owner and not (resumes or (auto_resume and owner["run"] == self._owner["run"])):
                raise UserError(
                    f"the run {owner['run']!r:.80} is using {self._storage.url}; use one location"
                    f" for each run. If that run was killed, delete {self._storage.at(FILE)}",
                    KEY,
                )
            self._storage.write(FILE, lambda file: file.write(json.dumps(self._owner).encode()))
        except StorageError as error:
            raise UserError(f"{error}; correct that, or name another place", KEY) from None

    def verify(self) -> None:
        """Raise RunError if another process has taken the lease, even if it has ended since."""
        if self._read() != self._owner:
            raise RunError(
                f"another process has taken over {self._storage.url}, or removed its {FILE}; use"
                " one checkpoint.path for each run"
            )

    def release(self) -> None:
        """Give up the lease, if this run still has it."""
        with suppress(StorageError):
            if self._read() == self._owner:
                self._storage.remove(FILE)

    def _read(self) -> dict[str, str] | None:
        if FILE in self._storage.files():
            with suppress(ValueError, KeyError, TypeError, RecursionError):  # partly written
                stored = json.loads(self._storage.read(FILE, max_bytes=2**12))
                return {key: stored[key] for key in self._owner}
        return None
