"""Claims the storage of a run's checkpoints, completes their folders, and removes old ones.

checkpoint_writer.py decides when, and calls most methods in background threads.

An automatic checkpoint is one that the config has not asked for. It does not count for
`checkpoint.keep`, and it does not keep a new run out of the storage: that run sets it aside.
records/retention.py has the law for deleting checkpoints.
"""

import json
import re
import threading
import time
import uuid
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from decentral.engines.checkpoints import earlier_runs, run_archive
from decentral.engines.checkpoints.checkpoints import (
    AUTOMATIC,
    CHECKSUMS,
    COORDINATOR,
    Checkpoints,
    folder_of,
    step_of,
)
from decentral.engines.checkpoints.lease import Lease
from decentral.engines.checkpoints.resuming import is_of_last_step
from decentral.errors import StorageError, UserError
from decentral.records.retention import remove_superseded
from decentral.records.storage import KEY, Written
from decentral.utils.messages import warn
from decentral.utils.quoting import shell_words

PART = re.compile(r"(workers?|shared)(-\d+)*\.pt|run\.zip|coordinator\.json|automatic")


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
        found: The folders that this run had at the start.
        begun: The folders that this run has begun to write, and whether each is automatic.
        committed_step: The step of the newest checkpoint that `commit` has completed, or -1.
    """

    def __init__(self, checkpoints: Checkpoints, keep: int, directory: Path | None):
        self.found: set[str] = set()
        self.begun: dict[str, bool] = {}
        self.committed_step = -1
        self._checkpoints = checkpoints
        self._storage = checkpoints.storage
        self._keep = keep
        self._lease = directory and Lease(self._storage, directory.resolve().name)
        self._committing = threading.Lock()  # a commit removes the files of other checkpoints
        self._is_closed = False
        self._is_exclusive = True  # whether other runs are kept out of the storage
        self._token = uuid.uuid4().hex.encode()  # marks the automatic checkpoints of this process

    def open(self, resumes: bool, auto_resume: bool, is_needed: bool) -> None:
        """Claim the storage. Raise UserError if it is not writable, or belongs to another run.

        If `is_needed` is false, the user has not asked for checkpoints, and a free storage remains
        unclaimed.
        """
        checkpoints = self._checkpoints
        with checkpoints.before_training():
            folders = checkpoints.folders()
            self.found = set(folders) if resumes else set()
            foreign = [] if resumes else self._foreign_automatic()
            leftovers = set(folders) - self.found - set(foreign)
            if not all(map(self._is_abandoned, leftovers)):
                url = self._storage.url
                message = f"{url} holds checkpoints of a run; use one location for each run"
                if not self._is_of_finished_run(folders[0]):
                    message += ", or continue that run by repeating it with --auto-resume"
                raise UserError(message, KEY)
            with self._storage.probe():
                pass
            if self._lease is not None and (is_needed or self._lease.is_taken()):
                self._lease.acquire(resumes, auto_resume)
            elif self._lease is not None:
                self._is_exclusive = False
            if self._is_exclusive:
                self._set_aside(foreign)
            elif foreign:
                self._warn_of_foreign(foreign[0])
            for folder in leftovers:
                self._storage.remove_or_warn(folder)
            if self._lease is not None and self._is_exclusive and not checkpoints.folders():
                # Each attempt that was killed during its first upload may have left a best model.
                for name in filter(run_archive.STORED_BEST_MODEL.fullmatch, self._storage.files()):
                    self._storage.remove_or_warn(name)

    def clean_up(self, loaded_step: int) -> None:
        """Free the room that a killed process has left occupied, after loading a checkpoint."""
        checkpoints = self._checkpoints
        try:
            for folder in filter(self._is_abandoned, checkpoints.folders()):
                self._storage.remove(folder)
            self._remove_superseded(self._surplus(loaded_step), loaded_step)
        except StorageError as error:
            warn(f"an old checkpoint stays: {error}")

    def close(self) -> None:
        """Release the storage. No further commit begins."""
        self._is_closed = True
        if self._lease is not None:
            self._lease.release()

    def claim(self, is_automatic: bool) -> None:
        """Verify that this run may write a checkpoint, and set those of another run aside."""
        self._verify_lease(is_automatic)
        if not self._is_exclusive:
            with self._committing:
                self._set_aside(self._foreign_automatic())

    def _verify_lease(self, is_automatic: bool) -> None:
        def has_foreign_checkpoints() -> bool:
            own = self.found | {folder for folder in [*self.begun] if not self.begun[folder]}
            return any(map(self._checkpoints.is_permanent, set(self._checkpoints.folders()) - own))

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
            self._verify_lease(contents.is_automatic)
            names = self._complete(contents, worker_files)
            self.committed_step = contents.step
            try:
                self._verify_lease(contents.is_automatic)
                for name in self._storage.files(contents.folder).keys() - names:
                    self._storage.remove(f"{contents.folder}/{name}")  # of an earlier attempt
                self._remove_old(contents)
            except StorageError as error:
                warn(f"an old checkpoint stays: {error}")

    def discard(self, contents: Contents) -> None:
        """Remove the files of a failed checkpoint, to make room for the next one."""
        with suppress(StorageError):
            self._verify_lease(contents.is_automatic)
            if contents.step != self.committed_step:  # otherwise, older ones may be gone
                self._storage.discard(contents.folder)

    def _foreign_automatic(self) -> list[str]:
        """List the complete automatic checkpoints that other processes have written."""
        return [
            folder
            for folder in self._checkpoints.folders()
            if {AUTOMATIC, CHECKSUMS} <= self._storage.files(folder).keys()
            and self._storage.read(f"{folder}/{AUTOMATIC}") != self._token
        ]

    def _set_aside(self, folders: Sequence[str]) -> None:
        """Move the checkpoints of another run to a folder of their own."""
        if not folders:
            return
        name = earlier_runs.unused_name(self._storage.files())
        newest = folders[0]
        message = f"the automatic checkpoint {newest} of another run is now in the folder {name}"
        if not self._is_of_finished_run(newest):
            url = shell_words(self._storage.at(name))
            message += f". To continue that run, repeat it with --auto-resume {KEY}={url}"
        earlier_runs.move_checkpoints(self._storage, folders, name)
        warn(message)

    def _warn_of_foreign(self, folder: str) -> None:
        message = (
            f"{self._storage.at(folder)} is an automatic checkpoint of another run, which the first"
            " checkpoint of this run will set aside"
        )
        if not self._is_of_finished_run(folder):
            message += (
                ". To continue that run instead, kill this one, and repeat that one with"
                " --auto-resume"
            )
        warn(message)

    def _is_of_finished_run(self, folder: str) -> bool:
        """Return whether the checkpoint in `folder` is known to be that of its run's last step."""
        try:
            return is_of_last_step(self._checkpoints.read(folder))
        except StorageError, UserError:
            return False

    def _complete(self, contents: Contents, worker_files: Sequence[Written]) -> set[str]:
        """Write the driver's files, with checksums.json last. Return the names of all files."""
        folder = contents.folder
        storage = self._storage
        parts = list(worker_files)
        names = {CHECKSUMS}
        if contents.is_automatic:
            storage.write(f"{folder}/{AUTOMATIC}", lambda file: file.write(self._token))
            names.add(AUTOMATIC)
        if contents.run_files is not None:
            archive, contents.state["run"] = contents.run_files.upload(storage, folder)
            parts.append(archive)
        state = json.dumps(contents.state).encode()
        state_file = storage.write(f"{folder}/{COORDINATOR}", lambda file: file.write(state))
        files = {
            part.name: {"size": part.size, "sha256": part.sha256} for part in (state_file, *parts)
        }
        self._verify_files(folder, parts)
        checksums = json.dumps(files, indent=2).encode()
        storage.write(f"{folder}/{CHECKSUMS}", lambda file: file.write(checksums))
        return names | files.keys()

    def _verify_files(self, folder: str, files: Sequence[Written]) -> None:
        """Raise StorageError unless the driver sees all `files` in `folder`, with their sizes."""
        pauses_s = iter(self._storage.pauses_s)  # a shared file system may show new files late
        while True:
            sizes = self._storage.files(folder)
            wrong = [file.name for file in files if sizes.get(file.name) != file.size]
            if not wrong:
                return
            if (pause_s := next(pauses_s, None)) is None:
                raise StorageError(
                    f"{wrong[0]} was written, but is missing or has another size in"
                    f" {self._storage.at(folder)}"
                )
            time.sleep(pause_s)

    def _remove_old(self, newest: Contents) -> None:
        """Remove the checkpoints and models that `newest` has made needless."""
        # The resume has skipped these as damaged.
        later = [each for each in self.found - self.begun.keys() if step_of(each) > newest.step]
        self._remove_superseded([*self._surplus(newest.step), *later], newest.step)
        self.found -= set(later)
        self._remove_unused_models()

    def _surplus(self, step: int) -> list[str]:
        """List the folders before the checkpoint of `step` that `keep` does not ask for."""
        checkpoints = self._checkpoints
        older = [folder for folder in checkpoints.folders() if step_of(folder) < step]
        kept = [*filter(checkpoints.is_permanent, [folder_of(step), *older])][: self._keep]
        return [folder for folder in older if folder not in kept]

    def _remove_superseded(self, folders: Sequence[str], step: int) -> None:
        has_successor = partial(self._checkpoints.is_complete, folder_of(step))
        remove_superseded(folders, self._remove, has_successor)

    def _remove(self, folder: str) -> None:
        self._storage.remove(f"{folder}/{CHECKSUMS}")  # first, so that no resume takes the rest
        self._storage.remove(folder)

    def _remove_unused_models(self) -> None:
        unused = set(filter(run_archive.STORED_MODEL.fullmatch, self._storage.files()))
        for folder in self._checkpoints.folders() if unused else ():
            if unused and self._checkpoints.is_complete(folder):
                models = run_archive.stored_models(self._checkpoints.read(folder).run)
                unused -= {file.name for file in models.values()}
        for name in unused:
            self._storage.remove(name)

    def _is_abandoned(self, folder: str) -> bool:
        """Return whether `folder` has only files of a checkpoint that was never completed."""
        return all(map(PART.fullmatch, self._storage.files(folder)))
