"""Write the checkpoints of a run, and resume a run from them.

A checkpoint is a folder, such as `step-00000400`, in the run directory or in any other storage:

| file | content |
|---|---|
| `workers.pt`, or `worker-0.pt`, ... | parameters, optimizer and method state |
| `shared-0.pt`, ... | tensors that all workers have, if any: see shared_tensors.py |
| `run.zip` | the records, only at a `checkpoint.path`: see run_archive.py |
| `coordinator.json` | schedule, simulated time, config and version |
| `checksums.json` | size and SHA-256 of all other files |

checksums.json is written last and marks a checkpoint as complete, so an incomplete checkpoint is
never loaded. Workers continue training as soon as their state is copied, while the files are
written in the background. While a `checkpoint.path` does not answer, they train on, and the
checkpoint is postponed.

A resume skips a checkpoint only if a file is missing or has a wrong checksum. Any other error ends
the resume, because going back would repeat steps, and later delete an intact checkpoint.
"""

import json
import re
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from decentral.compat import data
from decentral.config.schema import CheckpointConfig
from decentral.errors import UserError, WorkerError
from decentral.messages import say_once, warn
from decentral.records.storage import (
    KEY,
    LONG_PAUSES_S,
    SHORT_PAUSES_S,
    Damaged,
    Storage,
    StorageError,
    Written,
    background,
)
from decentral.runs import run_archive
from decentral.runs.coordinator import Coordinator
from decentral.runs.engine import Engine
from decentral.runs.lease import Lease
from decentral.tasks.data_order import UNCHANGED
from decentral.version import VERSION

CHECKSUMS = "checksums.json"
COORDINATOR = "coordinator.json"
# Increase this when the content changes, for example when a key is renamed, and let
# compat/data.py convert the checkpoints of releases.
FORMAT = 10
PATIENCE_S = 1.0  # the longest time that training waits for a `checkpoint.path`
POLL_S = 0.002
FOLDER = re.compile(r"step-(\d{8,})")
FILE = re.compile(r"\w[\w.-]*")
PART = re.compile(r"(workers?|shared)(-\d+)*\.pt|run\.zip|coordinator\.json")
NO_STATE = f"{COORDINATOR} is not a valid state for this run"


class Checkpoint(NamedTuple):
    """A complete checkpoint.

    Attributes:
        folder: The name of its folder, such as `step-00000400`.
        files: The size and hash of each file, by name.
        config: The config of the run that wrote it. Empty for old checkpoints, whose config is only
            in the run directory.
        state: The coordinator's state.
        format: The format number with which it was written; 0 if it has none.
        run: The name of the run directory and its best model, if the checkpoint has run.zip.
    """

    folder: str
    files: dict[str, Written]
    config: dict[str, Any]
    state: dict[str, Any]
    format: int
    run: dict[str, Any]

    @property
    def step(self) -> int:
        return _step(self.folder)


@dataclass
class _Unfinished:
    """A checkpoint that is being written.

    `state` is the content of coordinator.json. `completion` is the background task that finalizes
    the checkpoint; it is None until the workers have written their files.
    """

    folder: str
    state: dict[str, Any]
    snapshot: run_archive.RunFiles | None
    completion: "Future[None] | None" = None


class Checkpoints:
    """Writes the checkpoints of a run one at a time, and keeps the newest `keep` of them.

    If a checkpoint cannot be written or its model is not finite, the run warns and the
    older checkpoints are kept. If `storage` is outside of the run's `directory`, pass that too.
    Checkpoints then include its records, and require a `Lease`.

    Attributes:
        storage: Where the checkpoints are stored.
        failure: The reason for the last failure, until a later checkpoint succeeds.
        last: The URL of the newest checkpoint that this object has completed or loaded.
        is_overdue: Whether a checkpoint was postponed or has failed, and must follow when possible.
    """

    def __init__(self, storage: Storage, keep: int, directory: Path | None = None) -> None:
        self._directory = directory
        self._lease = directory and Lease(storage, directory.resolve().name)
        self._known: set[str] = set()  # the folders that this run has found or begun
        self.storage = storage
        self.failure: str | None = None
        self.last: str | None = None
        self.is_overdue = False
        self._keep = keep
        self._access: Future[None] | None = None  # checks the storage for the next checkpoint
        self._cleanup: Future[None] | None = None  # removes the files of a failed checkpoint
        self._unfinished: _Unfinished | None = None
        self._is_shared = True  # whether all workers see the storage

    @classmethod
    def of(cls, config: CheckpointConfig, run: Path) -> "Checkpoints":
        """Open the checkpoints at `config.path`, or by default in the run directory `run`."""
        default_path = run / "checkpoints"
        # In an untrusted directory, a link could point to the checkpoints of any other run.
        if config.path is None and default_path.is_symlink():
            raise UserError(f"{default_path} is a link; name the folder that it leads to", KEY)
        return cls(Storage(config.path or default_path), config.keep, run if config.path else None)

    def open(self, resumes: bool, auto_resume: bool, is_needed: bool = True) -> None:
        """Claim the storage. Raise UserError if it is not writable, or belongs to another run.

        If `is_needed` is false, the run saves only at a stop, and leaves a free storage unclaimed.
        """
        with self._before_training():
            self._known = {*self._folders()}
            leftovers = [] if resumes else [*self._known]
            if not all(map(self._is_abandoned, leftovers)):
                raise UserError(
                    f"{self.storage.url} holds checkpoints of a run; use one location for each run,"
                    " or continue that run by repeating it with --auto-resume",
                    KEY,
                )
            with self.storage.probe():
                pass
            if self._lease is not None and (is_needed or self._lease.is_taken()):
                self._lease.acquire(resumes, auto_resume)
            for folder in leftovers:
                self.storage.remove_or_warn(folder)

    def check_shared(self, engine: Engine, is_required: bool) -> None:
        """If a worker cannot see the storage, raise UserError if `is_required`, or else warn."""
        try:
            engine.check_storage(self.storage)
        except UserError as error:
            if is_required:
                raise
            self._is_shared = False
            warn(f"a stop will save the model, but no checkpoint: {error.message}")

    def close(self) -> None:
        """Release the storage."""
        self._forget_unfinished()
        if self._lease is not None:
            self._lease.release()

    @property
    def is_writing(self) -> bool:
        """Whether a checkpoint has begun, and is not yet known to be complete."""
        return self._unfinished is not None

    def is_ready(self, step: int, engine: Engine) -> bool:
        """Return whether `begin` can save `step` without waiting for `checkpoint.path`.

        This waits up to PATIENCE_S for the previous checkpoint and for the lease. If that is not
        enough, the checkpoint becomes overdue, and further calls do not wait.
        """
        if self._lease is None:  # the records are written to the same storage
            return True

        def has_answered() -> bool:
            self.finish(engine, wait=False)
            if self._access is None and not self.is_writing:
                self._access = background(self._check_access)
            return self._access is not None and self._access.done()

        if _wait_until(has_answered, 0.0 if self.is_overdue else PATIENCE_S):
            assert self._access is not None
            if not isinstance(error := self._access.exception(), StorageError):
                return True
            self._access = None
            self._report_failure(_folder(step), error)
        elif not self.is_overdue:
            reason = "is still receiving the last one" if self.is_writing else "has not answered"
            say_once(f"postponing a checkpoint, because {self.storage.url} {reason}")
        self.is_overdue = True
        return False

    def begin(self, coordinator: Coordinator, engine: Engine) -> None:
        """Start writing a checkpoint of the current step. Workers may continue once this returns.

        If the previous checkpoint is still being written, wait for it first. The first such wait is
        reported.
        """
        if not self._is_shared:
            self.failure = "no checkpoint without a shared folder, only model.pt"
            return
        self.finish(engine, wait=False)
        if self._unfinished is not None:
            say_once("a checkpoint is due before the last one is written; waiting for it")
            self.finish(engine)
        folder = _folder(coordinator.step)
        metadata = {
            "format": FORMAT,
            "version": VERSION,
            "config": coordinator.config.model_dump(mode="json", exclude_none=True),
        }
        access, self._access, self.is_overdue = self._access, None, False
        try:
            if access is None or isinstance(access.exception(), StorageError):
                self._check_access()
            else:
                access.result()
        except StorageError as error:
            self._report_failure(folder, error)
            return
        self._known.add(folder)
        engine.save(self.storage, folder)  # first, because it may find that a worker has failed
        snapshot = self._directory and run_archive.RunFiles(self._directory)
        self._unfinished = _Unfinished(folder, metadata | deepcopy(coordinator.state()), snapshot)

    def finish(self, engine: Engine, wait: bool = True) -> None:
        """Finalize the pending checkpoint. With `wait=False`, do so only if its files are ready."""
        unfinished = self._unfinished
        if unfinished is None:
            return
        try:
            if unfinished.completion is None:
                parts = engine.saved(wait)
                if parts is None:
                    return
                unfinished.completion = background(lambda: self._complete(unfinished, parts))
            if wait or unfinished.completion.done():
                unfinished.completion.result()
                self._forget_unfinished()
                self.failure, self.storage.pauses_s = None, LONG_PAUSES_S
                self.last = self.storage.at(unfinished.folder)
        except (StorageError, WorkerError) as error:
            self._forget_unfinished()
            # Repeat it only once, because a full disk would pause the workers again and again.
            self.is_overdue |= self._lease is not None and self.failure is None
            self._report_failure(unfinished.folder, error)
            self._cleanup = background(partial(self._discard, unfinished.folder))
            if wait or self._lease is None:
                self._cleanup.result()

    def finish_soon(self, engine: Engine) -> None:
        """Finalize the pending checkpoint if that takes at most PATIENCE_S."""
        _wait_until(lambda: self.finish(engine, wait=False) or not self.is_writing, PATIENCE_S)

    def _discard(self, folder: str) -> None:
        """Remove the files of a failed checkpoint, to make room for the next one."""
        with suppress(StorageError):
            self._verify_lease()
            self.storage.discard(folder)

    def _check_access(self) -> None:
        """Verify the lease. After a failure, also verify that `checkpoint.path` accepts files."""
        if self._cleanup is not None:
            self._cleanup.result()
        self._verify_lease()
        if self.failure is not None and self.is_overdue:
            try:
                with self.storage.probe():
                    pass
            except UserError as error:
                raise StorageError(error.message) from None

    def _report_failure(self, folder: str, error: Exception) -> None:
        self.storage.pauses_s = SHORT_PAUSES_S  # so that a stop does not wait as long again
        is_repeated = self.failure is not None and self.failure.endswith(f": {error}")
        self.failure = f"no checkpoint {folder}: {error}"
        if not is_repeated:
            warn(self.failure)

    def _forget_unfinished(self) -> None:
        if self._unfinished is not None and self._unfinished.snapshot is not None:
            self._unfinished.snapshot.close()
        self._unfinished = None

    def _verify_lease(self) -> None:
        if self._lease is not None:
            self._lease.verify(lambda: not self._known.issuperset(self._folders()))

    def has_any(self) -> bool:
        """Return whether any checkpoint was completed, even if it has been damaged since."""
        with self._before_training():
            return any(map(self._is_complete, self._folders()))

    def restore(self, coordinator: Coordinator, engine: Engine, step: int) -> None:
        """Load the newest intact checkpoint up to `step`, and warn of damaged ones.

        Raises:
            UserError: If there is no intact checkpoint, or if its format is incompatible. The
                engine is unusable afterwards.
        """

        def load(checkpoint: Checkpoint) -> None:
            if checkpoint.step > step:
                raise Damaged("its records or its best model cannot be restored")
            if (
                not _is_valid_state(checkpoint.state, coordinator)
                or checkpoint.state["step"] != checkpoint.step
            ):
                raise StorageError(NO_STATE)
            coordinator.restore(
                checkpoint.state,
                partial(engine.load, self.storage, checkpoint.folder, checkpoint.files),
            )
            self.last = self.storage.at(checkpoint.folder)

        self.newest(load, warns=True)

    def newest(
        self, use: Callable[[Checkpoint], None] = lambda checkpoint: None, warns: bool = False
    ) -> Checkpoint:
        """Call `use` on the checkpoints, newest first, and return the first one that works.

        A checkpoint is skipped if reading it or `use` raises Damaged. If `warns` is true, each
        skipped checkpoint causes a warning.

        Raises:
            UserError: After any other StorageError, if no checkpoint is intact, or if its format is
                incompatible.
        """
        damaged = []
        with self._before_training():
            folders = self._folders()
        for folder in folders:
            try:
                checkpoint = self._read(folder)
                use(checkpoint)
            except Damaged as error:
                damaged.append(f"checkpoint {folder} is damaged: {error}")
                continue
            except StorageError as error:
                raise UserError(
                    f"cannot load checkpoint {folder}: {error}. Correct that, and repeat the"
                    f" command. To give up this checkpoint, delete {self.storage.at(folder)}",
                    "--resume",
                ) from error
            for line in damaged if warns else ():
                warn(f"{line}; taking {folder}")
            return checkpoint
        if damaged:
            why = f"no intact checkpoint: {'; '.join(damaged)}. Start the run again"
        else:
            why = "no checkpoint; set checkpoint.every in a run that you may resume"
        raise UserError(f"{self.storage.url} holds {why}", "--resume")

    def _complete(self, unfinished: _Unfinished, parts: list[Written]) -> None:
        """Finalize a checkpoint whose worker files, `parts`, have been written.

        Write coordinator.json and checksums.json, then remove old checkpoints.
        """
        folder, storage = unfinished.folder, self.storage
        self._verify_lease()
        state = unfinished.state
        if unfinished.snapshot is not None:
            archive, state["run"] = unfinished.snapshot.upload(storage, folder)
            parts = [*parts, archive]
        content = json.dumps(state).encode()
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
            self._remove_old(folder)
        except StorageError as error:
            warn(f"an old checkpoint stays: {error}")

    def _remove_old(self, newest: str) -> None:
        """Remove all checkpoints except `newest` and the `keep - 1` complete ones before it."""
        # Newer checkpoints can only be damaged ones that a resume skipped, so remove them too.
        others = [other for other in self._folders() if other != newest]
        older = [o for o in others if _step(o) < _step(newest) and self._is_complete(o)]
        kept = older[: self._keep - 1]
        for other in others:
            if other not in kept:
                self.storage.remove(f"{other}/{CHECKSUMS}")
                self.storage.remove(other)
        self._remove_unused_models([newest, *kept])

    def _remove_unused_models(self, kept: list[str]) -> None:
        """Remove the best models that none of the checkpoints in the folders `kept` needs."""
        unused = {*filter(run_archive.STORED_MODEL.fullmatch, self.storage.files())}
        for folder in kept:
            if unused:
                models = run_archive.stored_models(self._read(folder).run)
                unused -= {file.name for file in models.values()}
        for name in unused:
            self.storage.remove(name)

    def _folders(self) -> list[str]:
        """List the folders of all checkpoints, complete or not, newest first."""
        return sorted(filter(FOLDER.fullmatch, self.storage.files()), key=_step, reverse=True)

    @contextmanager
    def _before_training(self) -> Iterator[None]:
        """Convert a StorageError into a UserError.

        Long retries are enabled only after the storage has answered once, so that a wrong URL
        fails within seconds.
        """
        try:
            yield
        except StorageError as error:
            raise UserError(f"{error}; correct that, or name another place", KEY) from None
        self.storage.pauses_s = LONG_PAUSES_S

    def _is_abandoned(self, folder: str) -> bool:
        """Return whether `folder` has only files of a checkpoint that was never completed."""
        return all(map(PART.fullmatch, self.storage.files(folder)))

    def _is_complete(self, folder: str) -> bool:
        """Return whether the checkpoint in `folder` has checksums.json, its last file."""
        return CHECKSUMS in self.storage.files(folder)

    def _files(self, folder: str) -> dict[str, Written]:
        """Return the file metadata of a checkpoint. Raise Damaged if it is incomplete."""
        sizes = self.storage.files(folder)
        if CHECKSUMS not in sizes:
            raise Damaged(f"{CHECKSUMS} is missing: it was never completed")
        files = _parse(self.storage.read(f"{folder}/{CHECKSUMS}"))
        for name, file in files.items():
            if name not in sizes:
                raise Damaged(f"{name} is missing")
            if sizes[name] != file.size:
                raise Damaged(f"{name} is not what was written")
        return files

    def _read(self, folder: str) -> Checkpoint:
        """Read a checkpoint's metadata and coordinator state, but not the workers' states.

        Raises:
            StorageError: If the checkpoint is `Damaged`, or cannot be read.
            UserError: If its format is incompatible.
        """
        files = self._files(folder)
        content = _json(self.storage.read(f"{folder}/{COORDINATOR}", files[COORDINATOR]))
        if not isinstance(content, dict):
            raise StorageError(NO_STATE)
        stored_format = content.get("format", 0)
        content = data.coordinator_state(content, FORMAT)
        if content.get("format") != FORMAT:
            writer = "an older version of decentral"
            if "version" in content:
                writer = f"decentral {content['version']!r:.40}"
            raise UserError(
                f"checkpoint {folder} was written by {writer}, and decentral"
                f" {VERSION} cannot read it. Resume the run with"
                " that version, or start it again",
                "--resume",
            )
        config, run = content.get("config"), content.pop("run", {})
        # No run stores `scale_lr`. Loading a config with it would import the optimizer.
        is_valid = isinstance(config, dict) and isinstance(run, dict) and "scale_lr" not in config
        if not is_valid or "version" not in content:
            raise StorageError(NO_STATE)
        state = {key: content[key] for key in content.keys() - {"format", "version", "config"}}
        return Checkpoint(folder, files, content["config"], state, stored_format, run)


def _wait_until(is_done: Callable[[], bool], timeout_s: float) -> bool:
    """Poll `is_done` for up to `timeout_s`, and return its last result."""
    deadline = time.monotonic() + timeout_s
    while not (result := is_done()) and time.monotonic() < deadline:
        time.sleep(POLL_S)
    return result


def _folder(step: int) -> str:
    """Return the folder name of the checkpoint at `step`, such as `step-00000400`."""
    return f"step-{step:08d}"


def _step(folder: str) -> int:
    """Return the step number in a checkpoint's folder name."""
    return int(folder.removeprefix("step-"))


def _json(content: bytes) -> Any:
    """Parse JSON, and return None if it is invalid."""
    try:
        return json.loads(content)
    except (ValueError, RecursionError):
        return None


def _parse(checksums: bytes) -> dict[str, Written]:
    """Parse checksums.json into file metadata by name. Raise Damaged if it is invalid."""
    files = {}
    rows = _json(checksums)
    if not isinstance(rows, dict) or COORDINATOR not in rows:
        raise Damaged(f"{CHECKSUMS} is unreadable")
    for name, row in rows.items():
        if not FILE.fullmatch(name):
            raise Damaged(f"{CHECKSUMS} names {name!r}, no file of a checkpoint")
        if not isinstance(row, dict) or row.keys() != {"size", "sha256"}:
            raise Damaged(f"{CHECKSUMS} is unreadable")
        files[name] = Written(name, row["size"], row["sha256"])
    return files


def _is_valid_state(state: dict[str, Any], coordinator: Coordinator) -> bool:
    """Return whether a checkpoint's `state` is well-formed for `coordinator.restore`.

    The state may come from a run with a different number of workers.
    """
    template = coordinator.state()
    queue = coordinator.queue
    per_worker = {
        "members": [],
        "away": [],
        "clock": [],
        "links": [],
        "order": template["order"] and template["order"] | {"members": []},
        "pace": template["pace"] and [],
        "before_average": {"consensus": [], "metrics": [], "has_metrics": True},
    }
    if not _same_structure(state, template | per_worker):
        return False
    workers = range(len(state["clock"]))
    members, before_average = state["members"], state["before_average"]
    return (
        all(isinstance(seconds, int | float) for seconds in state["clock"])
        and all(isinstance(share, int | float) for share in state["pace"] or ())
        and all(type(i) is int and i in workers for i in (*members, *state["away"]))
        and all(_is_column(item) for item in state["unwritten"])
        and all(_same_structure(item, 0.0) for item in before_average["consensus"])
        and all(_same_structure(item, ["", 0, 0.0]) for item in before_average["metrics"])
        and (state["order"] is None or _is_valid_order(state["order"], state["drawn"]))
        and len(members) > 0
        and members == sorted(set(members))
        and (queue is None or queue.knows_events(state["queue"], workers))
    )


def _is_valid_order(order: dict[str, Any], batches: int) -> bool:
    """Return whether `order` can be the state of a `DataOrder` after that number of `batches`."""
    first, split = order["first_change"], order["split"]
    return (
        all(type(worker) is int for worker in order["members"])
        and UNCHANGED <= first <= order["since"] <= batches
        and split > 0
        and order["drawn"] >= max(0, first * split)
    )


def _is_column(item: Any) -> bool:
    """Return whether `item` is the name and the value of a column of a record."""
    return _same_structure(item, ["", 0.0]) or _same_structure(item, ["", None])


def _same_structure(state: Any, template: Any) -> bool:
    """Return whether `state` has the same keys, list lengths and value types as `template`.

    An empty list in `template` matches a list of any length.
    """
    if isinstance(template, dict):
        return (
            isinstance(state, dict)
            and state.keys() == template.keys()
            and all(_same_structure(state[key], value) for key, value in template.items())
        )
    if isinstance(template, list):
        grown = not template or (isinstance(state, list) and len(state) == len(template))
        return isinstance(state, list) and grown and all(map(_same_structure, state, template))
    if isinstance(template, float):
        return isinstance(state, int | float)
    return isinstance(state, type(template))
