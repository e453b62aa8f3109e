"""Writes the checkpoints of a run. checkpoints.py describes their files, and reads them.

Workers continue training as soon as their state is copied, and the files are uploaded in the
background. The next checkpoint waits for a slow upload, but is postponed during an outage of
`checkpoint.path`. Only the checkpoint of a stop is uploaded beside an older one.
"""

import json
import re
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import Any

from decentral.config.schema import CheckpointConfig
from decentral.errors import UserError, WorkerError
from decentral.messages import say_once, warn
from decentral.records.storage import (
    KEY,
    LONG_PAUSES_S,
    SHORT_PAUSES_S,
    StorageError,
    Written,
    background,
)
from decentral.runs import run_archive
from decentral.runs.checkpoints import (
    CHECKSUMS,
    COORDINATOR,
    FORMAT,
    Checkpoints,
    folder_of,
    step_of,
)
from decentral.runs.coordinator import Coordinator
from decentral.runs.engine import Engine
from decentral.runs.lease import Lease
from decentral.version import VERSION

BRIEF_WAIT_S = 1.0  # enough for a small checkpoint on a fast storage
OUTAGE_S = 10.0  # a storage is considered down if a few small requests take longer
MAX_WAIT_S = 600.0  # for an older upload, which may hang although the storage answers the driver
POLL_S = 0.005
PART = re.compile(r"(workers?|shared)(-\d+)*\.pt|run\.zip|coordinator\.json")


class UploadState(Enum):
    """The stages of an upload, in order."""

    WRITING = auto()  # the workers write their files
    WRITTEN = auto()  # these files are complete
    COMMITTING = auto()  # a thread of the driver adds its own files, and removes old checkpoints


@dataclass(eq=False)
class _Upload:
    """A checkpoint that has begun, and has neither been completed nor failed.

    Attributes:
        content: The content of coordinator.json.
        run_files: The records at `step`, if the checkpoint includes them.
        worker_files: The files of the workers, from the state WRITTEN on.
        commit: The result of the driver's thread, in the state COMMITTING.
    """

    step: int
    content: dict[str, Any]
    run_files: run_archive.RunFiles | None
    state: UploadState = UploadState.WRITING
    worker_files: list[Written] = field(default_factory=list)
    commit: "Future[None]" = field(default_factory=Future)

    @property
    def folder(self) -> str:
        return folder_of(self.step)


class CheckpointWriter:
    """Adds to `checkpoints`, and keeps the newest `keep` of them.

    If a checkpoint cannot be written or its model is not finite, the run warns and the older
    checkpoints are kept. If their storage is outside of the run's `directory`, pass that too.
    Checkpoints then include its records, and require a `Lease`.

    Attributes:
        failure: The reason for the last failure, until a later checkpoint succeeds.
        consecutive_failures: The number of failed uploads since the last complete checkpoint.
        is_postponed: Whether a checkpoint was postponed, and none has begun since.
        skipped_steps: The steps whose checkpoints were due, but have not been written.
    """

    def __init__(self, checkpoints: Checkpoints, keep: int, directory: Path | None = None):
        self.failure: str | None = None
        self.consecutive_failures = 0
        self.is_postponed = False
        self.skipped_steps: set[int] = set()
        self._checkpoints = checkpoints
        self._storage = checkpoints.storage
        self._keep = keep
        self._directory = directory
        self._lease = directory and Lease(self._storage, directory.resolve().name)
        self._is_shared = True  # whether all workers see the storage
        self._found: set[str] = set()  # the folders that existed at the start
        self._begun: set[str] = set()  # the folders that this run has begun to write
        self._complete_step: int | None = None  # of the last checkpoint completed or loaded
        self._failed_step = 0  # of `failure`
        self._uploads: list[_Upload] = []  # oldest first
        self._access: Future[None] | None = None  # checks the storage for the next checkpoint
        self._cleanup: Future[None] | None = None  # removes the files of a failed checkpoint

    @classmethod
    def of(cls, config: CheckpointConfig, run: Path) -> "CheckpointWriter":
        """Create the writer for `config.path`, or by default for the run directory `run`."""
        return cls(Checkpoints.of(config, run), config.keep, run if config.path else None)

    def open(self, resumes: bool, auto_resume: bool, is_needed: bool = True) -> None:
        """Claim the storage. Raise UserError if it is not writable, or belongs to another run.

        If `is_needed` is false, the run saves only at a stop, and leaves a free storage unclaimed.
        """
        with self._checkpoints.before_training():
            self._found = set(self._checkpoints.folders())
            leftovers = set() if resumes else self._found
            if not all(map(self._is_abandoned, leftovers)):
                raise UserError(
                    f"{self._storage.url} holds checkpoints of a run; use one location for each"
                    " run, or continue that run by repeating it with --auto-resume",
                    KEY,
                )
            with self._storage.probe():
                pass
            if self._lease is not None and (is_needed or self._lease.is_taken()):
                self._lease.acquire(resumes, auto_resume)
            for folder in leftovers:
                self._storage.remove_or_warn(folder)

    def check_shared(self, engine: Engine, is_required: bool) -> None:
        """If a worker cannot see the storage, raise UserError if `is_required`, or else warn."""
        try:
            engine.check_storage(self._storage)
        except UserError as error:
            if is_required:
                raise
            self._is_shared = False
            warn(f"a stop will save the model, but no checkpoint: {error.message}")

    def resume(self, coordinator: Coordinator, engine: Engine, step: int) -> None:
        """Continue from the newest intact checkpoint up to `step`. See `Checkpoints.restore`."""
        self._checkpoints.restore(coordinator, engine, step)
        self._complete_step = coordinator.step

    def close(self) -> None:
        """Release the storage."""
        for upload in list(self._uploads):
            self._forget(upload)
        if self._lease is not None:
            self._lease.release()

    @property
    def is_external(self) -> bool:
        """Whether the storage is a `checkpoint.path`, which may be down while the run continues."""
        return self._lease is not None

    @property
    def is_writing(self) -> bool:
        """Whether a checkpoint has begun, and is not yet known to be complete."""
        return bool(self._uploads)

    def has_checkpoint(self, step: int) -> bool:
        """Return whether the newest checkpoint is that of `step`, complete or still uploading."""
        return step == self._complete_step or any(each.step == step for each in self._uploads)

    def describe(self) -> str:
        """Return where the last checkpoint is, or why it has failed."""
        if self.failure is not None:
            return self.failure
        if self._complete_step is None:
            return "no checkpoint"
        return f"checkpoint in {self._storage.at(folder_of(self._complete_step))}"

    # Before a checkpoint. Each wait ends early if `wants_stop` returns True.

    def wait_for_upload(self, engine: Engine, wants_stop: Callable[[], bool]) -> None:
        """Wait for the previous checkpoint, even during an outage."""
        self.poll(engine)
        if self.is_writing and not wants_stop():
            _announce_wait()
            self._poll_until(engine, lambda: not self.is_writing or wants_stop(), MAX_WAIT_S)
        if not wants_stop():
            self.finish(engine)

    def prepare(self, engine: Engine, wants_stop: Callable[[], bool], wait: bool) -> str | None:
        """Finish the previous upload and check the storage, without waiting for an outage to end.

        If `wait` is false, the check continues in the background, and a later call has its result.

        Returns:
            None if the next checkpoint can begin now, and otherwise the obstacle.
        """
        self.poll(engine)
        if wait:
            self._wait_while_healthy(engine, wants_stop)
        if self.is_writing:
            return f"the previous upload to {self._storage.url} has stalled"
        if self._access is None:
            self._access = background(self._check_access)
        access = self._access
        if wait:
            self._poll_until(engine, lambda: access.done() or wants_stop(), OUTAGE_S)
        if not access.done():
            return f"{self._storage.url} has not answered"
        self._access = None
        try:
            access.result()
        except StorageError as error:
            self._storage.pauses_s = SHORT_PAUSES_S  # so that a stop does not wait as long again
            return str(error)
        return None

    def postpone(self, step: int, obstacle: str) -> None:
        """Note that the checkpoint of `step` cannot begin, and warn."""
        self.is_postponed = True
        if step not in self.skipped_steps:
            self.skipped_steps.add(step)
            warn(f"postponing the checkpoint of step {step}: {obstacle}")

    def _wait_while_healthy(self, engine: Engine, wants_stop: Callable[[], bool]) -> None:
        """Wait for the previous checkpoint as long as the storage accepts small test files."""
        deadline = time.monotonic() + MAX_WAIT_S
        self.finish_soon(engine)
        while self.is_writing and not wants_stop() and time.monotonic() < deadline:
            if not self._passes_probe(engine, wants_stop):
                return
            _announce_wait()
            self.finish_soon(engine)

    def _passes_probe(self, engine: Engine, wants_stop: Callable[[], bool]) -> bool:
        """Write a test file, and return whether that has succeeded within OUTAGE_S."""
        probe = background(self._probe)
        self._poll_until(engine, lambda: probe.done() or wants_stop(), OUTAGE_S)
        return probe.done() and probe.exception() is None

    def _check_access(self) -> None:
        """Verify the lease. After a failure, also verify that the storage accepts files."""
        self._wait_for_cleanup()
        self._verify_lease()
        if self.failure is not None:
            self._probe()

    def _probe(self) -> None:
        try:
            with self._storage.probe():
                pass
        except UserError as error:
            raise StorageError(error.message) from None

    def _verify_lease(self) -> None:
        def has_foreign_checkpoints() -> bool:
            return bool(set(self._checkpoints.folders()) - self._found - self._begun)

        if self._lease is not None:
            self._lease.verify(has_foreign_checkpoints)

    # The upload.

    def begin(self, coordinator: Coordinator, engine: Engine, is_prepared: bool = False) -> None:
        """Start writing a checkpoint of the current step. Workers may continue once this returns.

        Unless `prepare` has just succeeded, this verifies the lease, and waits during an outage.
        """
        if not self._is_shared:
            self.failure = "no checkpoint without a shared folder, only model.pt"
            return
        step = coordinator.step
        folder = folder_of(step)
        self.is_postponed = False
        self._access = None
        if folder in self._found:  # an older upload may be removing this damaged checkpoint
            self.finish(engine)
        if not is_prepared:
            try:
                self._wait_for_cleanup()
                self._verify_lease()
            except StorageError as error:
                self._report_failure(step, error)
                return
        self._begun.add(folder)
        engine.save(self._storage, folder)  # first, because it may find that a worker has failed
        content = {
            "format": FORMAT,
            "version": VERSION,
            "config": coordinator.config.model_dump(mode="json", exclude_none=True),
            **deepcopy(coordinator.state()),
        }
        run_files = self._directory and run_archive.RunFiles(self._directory)
        self._uploads.append(_Upload(step, content, run_files))

    def poll(self, engine: Engine) -> None:
        """Advance the uploads as far as possible without waiting."""
        for upload in list(self._uploads):
            self._advance(upload, engine, wait=False)

    def finish_soon(self, engine: Engine) -> None:
        """Complete the uploads if that takes at most BRIEF_WAIT_S."""
        self._poll_until(engine, lambda: not self.is_writing, BRIEF_WAIT_S)

    def finish(self, engine: Engine) -> None:
        """Wait until all uploads have ended."""
        # Of two uploads, either may be ready first, and the process may be killed at any time.
        self._poll_until(engine, lambda: len(self._uploads) <= 1, MAX_WAIT_S)
        for upload in list(self._uploads):
            self._advance(upload, engine, wait=True)

    def _poll_until(self, engine: Engine, is_done: Callable[[], bool], timeout_s: float) -> None:
        deadline = time.monotonic() + timeout_s
        while not is_done() and time.monotonic() < deadline:
            time.sleep(POLL_S)
            self.poll(engine)

    def _advance(self, upload: _Upload, engine: Engine, wait: bool) -> None:
        """Move `upload` through its states. If `wait` is true, it must be the oldest, and ends."""
        try:
            if upload.state is UploadState.WRITING:
                files = engine.saved(upload.folder, wait)
                if files is not None:
                    upload.worker_files = files
                    upload.state = UploadState.WRITTEN
            if upload.state is UploadState.WRITTEN:
                self._start_commit(upload)
            if upload.state is UploadState.COMMITTING and (wait or upload.commit.done()):
                upload.commit.result()
                self._note_success(upload)
        except (StorageError, WorkerError) as error:
            self._forget(upload)
            self._report_failure(upload.step, error)
            self._cleanup = background(partial(self._discard, upload.folder, self._cleanup))
            if wait or not self.is_external:
                self._wait_for_cleanup()

    def _start_commit(self, upload: _Upload) -> None:
        """Start to commit `upload`, unless an older commit, which removes files, is running."""
        older = self._uploads[: self._uploads.index(upload)]
        if any(each.state is UploadState.COMMITTING for each in older):
            return
        for overtaken in older:
            self._forget(overtaken)
            self.skipped_steps.add(overtaken.step)
        upload.commit = background(partial(self._commit, upload))
        upload.state = UploadState.COMMITTING

    def _note_success(self, upload: _Upload) -> None:
        self._forget(upload)
        self._complete_step = upload.step
        self.skipped_steps.discard(upload.step)
        if upload.step >= self._failed_step:
            self.failure = None
            self.consecutive_failures = 0
            self._storage.pauses_s = LONG_PAUSES_S

    def _report_failure(self, step: int, error: Exception) -> None:
        self._storage.pauses_s = SHORT_PAUSES_S  # so that a stop does not wait as long again
        self.consecutive_failures += 1
        self.skipped_steps.add(step)
        message = f"no checkpoint {folder_of(step)}: {error}"
        if self.failure is None or not self.failure.endswith(f": {error}"):
            warn(message)
        if step >= self._failed_step:
            self.failure = message
            self._failed_step = step

    def _forget(self, upload: _Upload) -> None:
        self._uploads.remove(upload)
        if upload.run_files is not None:
            upload.run_files.close()

    def _wait_for_cleanup(self) -> None:
        if self._cleanup is not None:
            self._cleanup.result()

    def _is_abandoned(self, folder: str) -> bool:
        """Return whether `folder` has only files of a checkpoint that was never completed."""
        return all(map(PART.fullmatch, self._storage.files(folder)))

    # These methods run in background threads.

    def _discard(self, folder: str, previous_cleanup: "Future[None] | None") -> None:
        """Remove the files of a failed checkpoint, to make room for the next one."""
        if previous_cleanup is not None:
            previous_cleanup.result()
        with suppress(StorageError):
            self._verify_lease()
            self._storage.discard(folder)

    def _commit(self, upload: _Upload) -> None:
        """Write run.zip, coordinator.json and checksums.json, then remove old checkpoints."""
        folder = upload.folder
        storage = self._storage
        self._verify_lease()
        parts = list(upload.worker_files)
        if upload.run_files is not None:
            archive, upload.content["run"] = upload.run_files.upload(storage, folder)
            parts.append(archive)
        content = json.dumps(upload.content).encode()
        state_file = storage.write(f"{folder}/{COORDINATOR}", lambda file: file.write(content))
        files = {
            part.name: {"size": part.size, "sha256": part.sha256} for part in (state_file, *parts)
        }
        checksums = json.dumps(files, indent=2).encode()
        storage.write(f"{folder}/{CHECKSUMS}", lambda file: file.write(checksums))
        try:
            self._verify_lease()
            for name in storage.files(folder).keys() - {*files, CHECKSUMS}:  # of an earlier attempt
                storage.remove(f"{folder}/{name}")
            self._remove_old(upload.step)
        except StorageError as error:
            warn(f"an old checkpoint stays: {error}")

    def _remove_old(self, step: int) -> None:
        """Remove all checkpoints except that of `step` and `keep - 1` complete ones before it."""
        folders = self._checkpoints.folders()
        older = [folder for folder in folders if step_of(folder) < step]
        complete = [folder for folder in older if self._checkpoints.is_complete(folder)]
        kept = [folder_of(step), *complete[: self._keep - 1]]
        for folder in folders:
            # A newer folder is either the upload of a stop, or damaged and skipped by a resume.
            is_newer_upload = step_of(folder) > step and folder in self._begun
            if folder not in kept and not is_newer_upload:
                self._storage.remove(f"{folder}/{CHECKSUMS}")
                self._storage.remove(folder)
        self._remove_unused_models(kept)

    def _remove_unused_models(self, kept: list[str]) -> None:
        """Remove the best models that none of the checkpoints in the folders `kept` needs."""
        unused = set(filter(run_archive.STORED_MODEL.fullmatch, self._storage.files()))
        for folder in kept:
            if unused:
                models = run_archive.stored_models(self._checkpoints.read(folder).run)
                unused -= {file.name for file in models.values()}
        for name in unused:
            self._storage.remove(name)


def _announce_wait() -> None:
    say_once("a checkpoint is due before the last one is written; waiting for it")
