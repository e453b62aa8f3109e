"""Writes the checkpoints of a run. checkpoints.py describes their files, and reads them.

Workers continue training as soon as their state is copied. The files are uploaded in the
background, and a thread completes the checkpoint as soon as they are written. The next checkpoint
waits for a slow upload, but is postponed during an outage of `checkpoint.path`. Only the checkpoint
of a stop is uploaded beside an older one.
"""

import math
import time
from collections.abc import Callable
from concurrent.futures import Future
from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import NamedTuple

from decentral.config.schema import CheckpointConfig
from decentral.config.storing import to_json
from decentral.engines.checkpoints import run_archive
from decentral.engines.checkpoints.checkpoint_folders import CheckpointFolders, Contents
from decentral.engines.checkpoints.checkpoints import FORMAT, Checkpoints, folder_of
from decentral.engines.checkpoints.state_files import state_bytes
from decentral.engines.coordinator.run_coordinator import RunCoordinator
from decentral.engines.engine import RunEngine
from decentral.errors import RunError, StorageError, UserError, first_line, is_device_fault
from decentral.records.retention import check_room
from decentral.records.storage import LONG_PAUSES_S, SHORT_PAUSES_S, Written, background
from decentral.training.model.flat_model import dense_buffers
from decentral.utils.messages import say_once, warn
from decentral.utils.version import VERSION

BRIEF_WAIT_S = 1.0  # enough for a small checkpoint on a fast storage
OUTAGE_S = 10.0  # a storage is considered down if a few small requests take longer
MAX_WAIT_S = 600.0  # for an older upload, which may hang although the storage answers the driver
POLL_S = 0.005


class _Upload(NamedTuple):
    """A checkpoint that `engine` has begun. `commit` ends when it is complete, or has failed."""

    contents: Contents
    commit: Future[None]
    engine: RunEngine


class CheckpointWriter:
    """Adds to `checkpoints`, and keeps the newest `keep` of them.

    If a checkpoint cannot be written or its model is not finite, the run warns and the older
    checkpoints are kept. If their storage is outside of the run's `directory`, pass that too.
    Checkpoints then include its records, and require a `Lease`.

    Attributes:
        storage: The location of the checkpoints.
        failure: The reason for the last failure, until a later checkpoint succeeds.
        consecutive_failures: The number of failed uploads since the last complete checkpoint.
        is_postponed: Whether a checkpoint was postponed, and none has begun since.
        has_automatic: Whether the last complete checkpoint is an automatic one.
        skipped_steps: The steps whose checkpoints were due, but have not been written. Like
            `failure`, this omits automatic checkpoints, whose failures cause only one warning.
    """

    def __init__(self, checkpoints: Checkpoints, keep: int, directory: Path | None = None):
        self.storage = checkpoints.storage
        self.failure: str | None = None
        self.consecutive_failures = 0
        self.is_postponed = False
        self.has_automatic = False
        self.skipped_steps: set[int] = set()
        self._checkpoints = checkpoints
        self._folders = CheckpointFolders(checkpoints, keep, directory)
        self._directory = directory
        self._complete_step: int | None = None  # of the last checkpoint completed or loaded
        self._has_warned_of_automatic = False  # since the last complete checkpoint
        self._failed_step = 0  # of `failure`
        self._uploads: list[_Upload] = []  # oldest first
        self._access: Future[None] | None = None  # checks the storage for the next checkpoint
        self._cleanup: Future[None] | None = None  # removes the files of a failed checkpoint

    @classmethod
    def of(cls, config: CheckpointConfig, run: Path) -> CheckpointWriter:
        """Create the writer for `config.path`, or by default for the run directory `run`."""
        return cls(Checkpoints.of(config, run), config.keep, run if config.path else None)

    def open(self, resumes: bool, auto_resume: bool, is_needed: bool = True) -> None:
        """Claim the storage. See `CheckpointFolders.open`."""
        self._folders.open(resumes, auto_resume, is_needed)

    def resume(self, coordinator: RunCoordinator, engine: RunEngine, step: int) -> None:
        """Continue from the newest intact checkpoint up to `step`. See `Checkpoints.restore`."""
        self._checkpoints.restore(coordinator, engine, step)
        self._complete_step = coordinator.step
        with self._checkpoints.before_training():
            self.has_automatic = self._checkpoints.is_automatic(folder_of(coordinator.step))
        self._folders.clean_up(coordinator.step)

    def close(self) -> None:
        """Release the storage."""
        self._folders.close()
        for upload in list(self._uploads):
            self._forget(upload)

    @property
    def is_external(self) -> bool:
        """Whether the storage is a `checkpoint.path`, which may be down while the run continues."""
        return self._directory is not None

    @property
    def is_writing(self) -> bool:
        """Whether a checkpoint has begun, and is not yet known to be complete."""
        return bool(self._uploads)

    def has_checkpoint(self, step: int) -> bool:
        """Return whether the newest checkpoint is that of `step`, complete or still uploading."""
        uploading = [upload.contents.step for upload in self._uploads]
        return step == self._complete_step or step in uploading

    def describe(self) -> str:
        """Return where the last checkpoint is, or why it has failed."""
        if self.failure is not None:
            return self.failure
        if self._complete_step is None:
            return "no checkpoint"
        return f"checkpoint in {self.storage.at(folder_of(self._complete_step))}"

    # Before a checkpoint. Each wait ends early if `wants_stop` returns True.

    def wait_for_upload(self, wants_stop: Callable[[], bool]) -> None:
        """Wait for the previous checkpoint, even during an outage."""
        self.poll()
        if self.is_writing and not wants_stop():
            _announce_wait()
            self._poll_until(lambda: not self.is_writing or wants_stop(), MAX_WAIT_S)
        if not wants_stop():
            self.finish()

    def prepare(self, wants_stop: Callable[[], bool], wait: bool, is_automatic: bool) -> str | None:
        """Finish the previous upload and check the storage, without waiting for an outage to end.

        If `wait` is false, the check continues in the background, and a later call has its result.

        Returns:
            None if the next checkpoint can begin now, and otherwise the obstacle.
        """
        self.poll()
        if wait:
            self._wait_while_healthy(wants_stop)
        if self.is_writing:
            return f"the previous upload to {self.storage.url} has stalled"
        if self._access is None:
            self._access = background(partial(self._check_access, is_automatic))
        access = self._access
        if wait:
            self._poll_until(lambda: access.done() or wants_stop(), OUTAGE_S)
        if not access.done():
            return f"{self.storage.url} has not answered"
        self._access = None
        try:
            access.result()
        except StorageError as error:
            self.storage.pauses_s = SHORT_PAUSES_S  # so that a stop does not wait as long again
            return str(error)
        return None

    def postpone(self, step: int, obstacle: str, is_automatic: bool) -> None:
        """Note that the checkpoint of `step` cannot begin, and warn."""
        if is_automatic:  # the next one is due soon enough
            self._access = None  # its result would be outdated by then
            self._warn_of_automatic(step, obstacle)
            return
        self.is_postponed = True
        if step not in self.skipped_steps:
            self.skipped_steps.add(step)
            warn(f"postponing the checkpoint of step {step}: {obstacle}")

    def _wait_while_healthy(self, wants_stop: Callable[[], bool]) -> None:
        """Wait for the previous checkpoint as long as the storage accepts small test files."""
        deadline = time.monotonic() + MAX_WAIT_S
        self.finish_soon()
        while self.is_writing and not wants_stop() and time.monotonic() < deadline:
            if not self._passes_probe(wants_stop):
                return
            _announce_wait()
            self.finish_soon()

    def _passes_probe(self, wants_stop: Callable[[], bool]) -> bool:
        """Write a test file, and return whether that has succeeded within OUTAGE_S."""
        probe = background(self._probe)
        self._poll_until(lambda: probe.done() or wants_stop(), OUTAGE_S)
        return probe.done() and probe.exception() is None

    def _check_access(self, is_automatic: bool) -> None:
        """Verify the lease. After a failure, also verify that the storage accepts files."""
        self._wait_for_cleanup()
        self._folders.claim(is_automatic)
        if self.failure is not None:
            self._probe()

    def _probe(self) -> None:
        try:
            with self.storage.probe():
                pass
        except UserError as error:
            raise StorageError(error.message) from None

    def _check_room(self, engine: RunEngine) -> None:
        if self.storage.free_bytes() is None:
            return
        experiment = engine.experiment
        model = experiment.task.model
        model_bytes = state_bytes([*model.parameters(), *dense_buffers(model).values()])
        extras = experiment.config.record.metric_for_best_model, experiment.config.ema
        models = 1 + sum(each is not None for each in extras)
        size = engine.checkpoint_bytes()
        check_room(self.storage, size, models * model_bytes, self.has_automatic)

    # The upload.

    def begin(
        self,
        coordinator: RunCoordinator,
        engine: RunEngine,
        is_prepared: bool = False,
        is_automatic: bool = False,
        save_task: Callable[[], None] = lambda: None,
    ) -> None:
        """Start writing a checkpoint of the current step. Workers may continue once this returns.

        Unless `prepare` has just succeeded, this verifies the lease, and waits during an outage.
        `save_task` writes the files of the run directory that only a resume needs.
        """
        step = coordinator.step
        folder = folder_of(step)
        self.is_postponed = False
        self._access = None
        if folder in self._folders.found:  # an older upload may be removing this damaged checkpoint
            self.finish()
        try:
            if not is_prepared:
                self._wait_for_cleanup()
                self._folders.claim(is_automatic)
            if is_automatic:
                self._check_room(engine)
            save_task()
            self._folders.begun[folder] = is_automatic
            files = engine.save(self.storage, folder)  # first: it may find a failed worker
        except Exception as error:
            if not _fails_only_the_checkpoint(error):
                raise
            self._report_failure(step, error, is_automatic)
            return
        try:
            contents = self._contents(coordinator, is_automatic)
        except Exception as error:
            contents = Contents(step, {}, None, is_automatic)
            commit = background(partial(_fail_after, files, error))
        else:
            commit = background(lambda: self._folders.commit(contents, files.result()))
        self._uploads.append(_Upload(contents, commit, engine))

    def _contents(self, coordinator: RunCoordinator, is_automatic: bool) -> Contents:
        """Copy the driver's part of the checkpoint of the current step."""
        state = {
            "format": FORMAT,
            "version": VERSION,
            "config": to_json(coordinator.config),
            **deepcopy(coordinator.state()),
        }
        run_files = self._directory and run_archive.RunFiles(self._directory)
        return Contents(coordinator.step, state, run_files, is_automatic)

    def poll(self) -> None:
        """Note the results of the uploads that have ended, without waiting."""
        if not self._uploads:
            return
        self._uploads[0].engine.watch_saves()
        for upload in self._uploads[:]:
            is_overtaken = upload.contents.step < self._folders.committed_step
            if upload.commit.done() and upload.commit.exception() is None:
                self._note_success(upload)
            elif is_overtaken:
                self._forget(upload)
                if not upload.contents.is_automatic:
                    self.skipped_steps.add(upload.contents.step)
            elif upload.commit.done():
                try:
                    upload.commit.result()
                except Exception as error:
                    if not _fails_only_the_checkpoint(error):
                        raise
                    self._note_failure(upload, error)

    def finish_soon(self) -> None:
        """Complete the uploads if that takes at most BRIEF_WAIT_S."""
        self._poll_until(lambda: not self.is_writing, BRIEF_WAIT_S)

    def finish(self) -> None:
        """Wait until all uploads have ended."""
        if self.is_writing:
            self._poll_until(lambda: not self.is_writing, math.inf)
            self._wait_for_cleanup()

    def _poll_until(self, is_done: Callable[[], bool], timeout_s: float) -> None:
        deadline = time.monotonic() + timeout_s
        while not is_done() and time.monotonic() < deadline:
            time.sleep(POLL_S)
            self.poll()

    def _note_success(self, upload: _Upload) -> None:
        step = upload.contents.step
        self._forget(upload)
        self._complete_step = step
        self.has_automatic = upload.contents.is_automatic
        self._has_warned_of_automatic = False
        self.skipped_steps.discard(step)
        if step >= self._failed_step:
            self.failure = None
            self.consecutive_failures = 0
            self.storage.pauses_s = LONG_PAUSES_S

    def _note_failure(self, upload: _Upload, error: Exception) -> None:
        contents = upload.contents
        self._forget(upload)
        self._report_failure(contents.step, error, contents.is_automatic)
        self._cleanup = background(partial(self._discard, contents, self._cleanup))
        if not self.is_external:
            self._wait_for_cleanup()

    def _report_failure(self, step: int, error: Exception, is_automatic: bool) -> None:
        self.storage.pauses_s = SHORT_PAUSES_S  # so that a stop does not wait as long again
        if not isinstance(error, StorageError):
            error = StorageError(f"{type(error).__name__}: {first_line(error)}")
        if is_automatic:
            self._warn_of_automatic(step, str(error))
            return
        self.consecutive_failures += 1
        self.skipped_steps.add(step)
        message = f"no checkpoint {folder_of(step)}: {error}"
        if self.failure is None or not self.failure.endswith(f": {error}"):
            warn(message)
        if step >= self._failed_step:
            self.failure = message
            self._failed_step = step

    def _warn_of_automatic(self, step: int, obstacle: str) -> None:
        if not self._has_warned_of_automatic:
            self._has_warned_of_automatic = True
            warn(
                f"no automatic checkpoint at step {step}: {obstacle}. The run keeps any earlier"
                " checkpoint, and tries again while it trains"
            )

    def _forget(self, upload: _Upload) -> None:
        self._uploads.remove(upload)
        if upload.contents.run_files is not None:
            upload.contents.run_files.close()

    def _wait_for_cleanup(self) -> None:
        if self._cleanup is not None:
            self._cleanup.result()

    def _discard(self, contents: Contents, previous_cleanup: Future[None] | None) -> None:
        """Remove the files of a failed checkpoint. This runs in a background thread."""
        if previous_cleanup is not None:
            previous_cleanup.result()
        self._folders.discard(contents)


def _fails_only_the_checkpoint(error: Exception) -> bool:
    """Return whether training can continue after `error`, because it has its workers and lease."""
    return not (isinstance(error, RunError) or is_device_fault(error))


def _fail_after(files: Future[list[Written]], error: Exception) -> None:
    """Raise `error` once the workers have stopped writing, so that their files can be removed."""
    files.exception()
    raise error


def _announce_wait() -> None:
    say_once("a checkpoint is due before the last one is written; waiting for it")
