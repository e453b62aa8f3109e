"""Claims the storage of a run's checkpoints, completes their folders, and removes old ones.

checkpoint_writer.py decides when, and calls most methods in background threads.

An automatic checkpoint is one that the config has not asked for. It must not take anything from
this or another run, so it does not count for `checkpoint.keep`, any later checkpoint replaces it,
and it does not keep a new run out of the storage.
"""

import json
import re
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from decentral.engines.checkpoints import run_archive
from decentral.engines.checkpoints.checkpoints import (
    AUTOMATIC,
    CHECKSUMS,
    COORDINATOR,
    Checkpoints,
    folder_of,
    step_of,
)
from decentral.engines.checkpoints.lease import Lease, TakenOver
from decentral.errors import UserError
from decentral.records.storage import KEY, StorageError, Written
from decentral.utils.messages import warn

PART = re.compile(r"(workers?|shared)(-\d+)*\.pt|run\.zip|coordinator\.json")


class Contents(NamedTuple):
    """The driver's part of a checkpoint.

    Attributes:
        step: The number of finished steps.
        state: The content of coordinator.json.
        run_files: The records at `step`, if the checkpoint includes them.
        is_automatic: Whether the checkpoint is an automatic one.
    """

    step: int
    state: dict[str, Any]
    run_files: run_archive.RunFiles | None
    is_automatic: bool

    @property
    def folder(self) -> str:
        return folder_of(self.step)


class CheckpointFolders:
    """The folders that one run adds to `checkpoints`. See `CheckpointWriter` for the arguments.

    Attributes:
        found: The folders that existed at the start.
        begun: The folders that this run has begun to write.
        committed_step: The step of the newest checkpoint that `commit` has completed, or -1.
    """

    def __init__(self, checkpoints: Checkpoints, keep: int, directory: Path | None):
        self.found: set[str] = set()
        self.begun: set[str] = set()
        self.committed_step = -1
        self._checkpoints = checkpoints
        self._storage = checkpoints.storage
        self._keep = keep
        self._lease = directory and Lease(self._storage, directory.resolve().name)
        self._committing = threading.Lock()  # a commit removes the files of other checkpoints
        self._is_closed = False

    def open(self, resumes: bool, auto_resume: bool, is_needed: bool) -> None:
        """Claim the storage. Raise UserError if it is not writable, or belongs to another run.

        If `is_needed` is false, the user has not asked for checkpoints, and a free storage remains
        unclaimed.
        """
        with self._checkpoints.before_training():
            self.found = set(self._checkpoints.folders())
            leftovers = set() if resumes else self.found
            automatic = set(filter(self._checkpoints.is_automatic, leftovers))
            if not all(map(self._is_abandoned, leftovers - automatic)):
                raise UserError(
                    f"{self._storage.url} holds checkpoints of a run; use one location for each"
                    " run, or continue that run by repeating it with --auto-resume",
                    KEY,
                )
            with self._storage.probe():
                pass
            if self._lease is not None and (is_needed or self._lease.is_taken()):
                self._lease.acquire(resumes, auto_resume)
            if automatic and self._lease is not None and not auto_resume:
                leftovers = leftovers - automatic  # the user may have forgotten --auto-resume
                warn(
                    f"{self._storage.at(max(automatic, key=step_of))} is an automatic checkpoint of"
                    " another run, which the first checkpoint of this run will replace. To continue"
                    " that run instead, kill this one, and repeat that one with --auto-resume"
                )
            for folder in leftovers:
                self._storage.remove_or_warn(folder)

    def close(self) -> None:
        """Release the storage. No further commit begins."""
        self._is_closed = True
        if self._lease is not None:
            self._lease.release()

    def verify_lease(self, is_automatic: bool) -> None:
        """Verify that this run may write a checkpoint. See `Lease.verify`."""

        def has_foreign_checkpoints() -> bool:
            foreign = set(self._checkpoints.folders()) - self.found - self.begun
            return not all(map(self._checkpoints.is_automatic, foreign))

        if self._lease is not None:
            self._lease.verify(has_foreign_checkpoints, is_automatic)

    def commit(self, contents: Contents, worker_files: Sequence[Written]) -> None:
        """Add the driver's files to those of the workers, and remove old checkpoints.

        Raises:
            StorageError: If a request fails, or if a newer checkpoint was completed first.
        """
        with self._committing:
            if self._is_closed or contents.step < self.committed_step:
                raise StorageError("it is no longer needed")
            self.verify_lease(contents.is_automatic)
            names = self._complete(contents, worker_files)
            self.committed_step = contents.step
            try:
                self.verify_lease(contents.is_automatic)
                for name in self._storage.files(contents.folder).keys() - names:
                    self._storage.remove(f"{contents.folder}/{name}")  # of an earlier attempt
                self._remove_old(contents)
            except StorageError as error:
                warn(f"an old checkpoint stays: {error}")

    def discard(self, contents: Contents) -> None:
        """Remove the files of a failed checkpoint, to make room for the next one."""
        with suppress(StorageError):
            self.verify_lease(contents.is_automatic)
            self._storage.discard(contents.folder)

    def make_permanent(self, step: int) -> None:
        """Turn the automatic checkpoint of `step` into one that the user has asked for."""
        self.verify_lease(is_automatic=False)
        self._storage.remove(f"{folder_of(step)}/{AUTOMATIC}")
        self._remove_old(Contents(step, {}, None, is_automatic=False))

    def remove_automatic(self) -> bool:
        """Remove all automatic checkpoints. Return whether the storage then has no checkpoint."""
        try:
            self.verify_lease(is_automatic=True)
        except (StorageError, TakenOver):  # the checkpoints may now be those of another run
            return False
        try:
            folders = self._checkpoints.folders()
            kept = [folder for folder in folders if not self._checkpoints.is_automatic(folder)]
            for folder in set(folders) - set(kept):
                self._remove(folder)
            self._remove_unused_models([*filter(self._checkpoints.is_complete, kept)])
        except StorageError as error:
            warn(f"an automatic checkpoint stays: {error}")
            return False
        return not kept

    def _complete(self, contents: Contents, worker_files: Sequence[Written]) -> set[str]:
        """Write the driver's files, with checksums.json last. Return the names of all files."""
        folder = contents.folder
        storage = self._storage
        parts = list(worker_files)
        names = {CHECKSUMS}
        if contents.is_automatic:
            storage.write(f"{folder}/{AUTOMATIC}", lambda file: file.write(b""))
            names.add(AUTOMATIC)
        if contents.run_files is not None:
            archive, contents.state["run"] = contents.run_files.upload(storage, folder)
            parts.append(archive)
        state = json.dumps(contents.state).encode()
        state_file = storage.write(f"{folder}/{COORDINATOR}", lambda file: file.write(state))
        files = {
            part.name: {"size": part.size, "sha256": part.sha256} for part in (state_file, *parts)
        }
        checksums = json.dumps(files, indent=2).encode()
        storage.write(f"{folder}/{CHECKSUMS}", lambda file: file.write(checksums))
        return names | files.keys()

    def _remove_old(self, newest: Contents) -> None:
        """Remove all checkpoints except `newest` and those before it that `keep` asks for."""
        checkpoints = self._checkpoints
        folders = checkpoints.folders()
        older = [folder for folder in folders if step_of(folder) < newest.step]
        permanent = [folder for folder in older if checkpoints.is_permanent(folder)]
        if not newest.is_automatic:
            permanent = permanent[: self._keep - 1]
        kept = [newest.folder, *permanent]
        for folder in folders:
            # A newer folder is either the upload of a stop, or damaged and skipped by a resume.
            is_newer_upload = step_of(folder) > newest.step and folder in self.begun
            if folder not in kept and not is_newer_upload:
                self._remove(folder)
        self._remove_unused_models(kept)

    def _remove(self, folder: str) -> None:
        self._storage.remove(f"{folder}/{CHECKSUMS}")  # first, so that no resume takes the rest
        self._storage.remove(folder)

    def _remove_unused_models(self, kept: list[str]) -> None:
        """Remove the best models that none of the checkpoints in the folders `kept` needs."""
        unused = set(filter(run_archive.STORED_MODEL.fullmatch, self._storage.files()))
        for folder in kept:
            if unused:
                models = run_archive.stored_models(self._checkpoints.read(folder).run)
                unused -= {file.name for file in models.values()}
        for name in unused:
            self._storage.remove(name)

    def _is_abandoned(self, folder: str) -> bool:
        """Return whether `folder` has only files of a checkpoint that was never completed."""
        return all(map(PART.fullmatch, self._storage.files(folder)))
