"""Writes the checkpoints of a run, and resumes a run from them.

A checkpoint is a folder, such as `step-00000400`, in the run directory or in any other storage:

| file | content |
|---|---|
| `workers.pt`, or `worker-0.pt`, ... | parameters, optimizer and method state |
| `coordinator.json` | schedule, simulated time, config and version |
| `checksums.json` | size and SHA-256 of all other files |

checksums.json is written last. Without it a checkpoint does not count, so an incomplete one is
never loaded. Workers continue as soon as their state is copied, while the files are being written.
"""

import importlib.metadata
import json
import re
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from decentral.config.schema import CheckpointConfig
from decentral.errors import UserError, WorkerError
from decentral.records.storage import KEY, Storage, StorageError, Written, background
from decentral.released import data
from decentral.runs.coordinator import Coordinator
from decentral.runs.engine import Engine

CHECKSUMS = "checksums.json"
COORDINATOR = "coordinator.json"
# Increase this when the content changes, for example when a key is renamed, and let
# released/data.py convert the checkpoints of releases.
FORMAT = 5
FOLDER = re.compile(r"step-(\d{8,})")
FILE = re.compile(r"\w[\w.-]*")
NO_STATE = f"{COORDINATOR} is no state of this run"


class Checkpoint(NamedTuple):
    """A complete checkpoint.

    config: with which it was written. Empty if it is so old that only the run directory has it.
    state: of the coordinator.
    version: of decentral, which wrote it.
    """

    folder: str
    files: dict[str, Written]
    config: dict[str, Any]
    state: dict[str, Any]
    version: str

    @property
    def step(self) -> int:
        return _step(self.folder)


@dataclass
class _Unfinished:
    """A checkpoint that is being written.

    `state` is the content of coordinator.json. `completion` is there once the workers have written
    their files.
    """

    folder: str
    state: bytes
    completion: "Future[None] | None" = None


class Checkpoints:
    """Writes the checkpoints of a run, and keeps the newest `keep` of them.

    At most one is being written at a time. If one cannot be written, or its model is not finite,
    `notify` is told, and `failure` has the reason until a later checkpoint is complete. Older
    checkpoints stay.
    """

    def __init__(
        self, storage: Storage, keep: int, notify: Callable[[str], None] = lambda line: None
    ) -> None:
        self.storage = storage
        self.failure: str | None = None
        self.last: str | None = None  # the newest complete checkpoint
        self._keep = keep
        self._notify = notify
        self._unfinished: _Unfinished | None = None
        self._has_waited = False

    @classmethod
    def of(
        cls, config: CheckpointConfig, run: Path, notify: Callable[[str], None] = lambda line: None
    ) -> "Checkpoints":
        """The checkpoints of the run directory `run`, where the config puts them."""
        own = run / "checkpoints"
        if config.path is None and own.is_symlink():  # in a stranger's directory: to any run
            raise UserError(f"{own} is a link; name the folder that it leads to", KEY)
        return cls(Storage(config.path or own), config.keep, notify)

    def check(self, new: bool) -> None:
        """Raise UserError if the storage cannot be written, or a `new` run would find others."""
        if new and self._listed():
            raise UserError(
                f"{self.storage.url} holds checkpoints of a run; give each run a place of its own,"
                " or continue that run with --resume",
                KEY,
            )
        with self.storage.probe():
            pass

    def begin(self, coordinator: Coordinator, engine: Engine) -> None:
        """Begin a checkpoint of the present step. When this returns, the workers may continue. If
        the last checkpoint is still being written, wait for it. `notify` is told the first time."""
        self.finish(engine, wait=False)
        if self._unfinished is not None:
            if not self._has_waited:
                self._has_waited = True
                self._notify("a checkpoint is due before the last one is written; waiting for it")
            self.finish(engine)
        folder = _folder(coordinator.step)
        about = {
            "format": FORMAT,
            "version": importlib.metadata.version("decentral"),
            "config": coordinator.config.model_dump(mode="json", exclude_none=True),
        }
        state = json.dumps(about | coordinator.state()).encode()
        engine.save(self.storage, folder)
        self._unfinished = _Unfinished(folder, state)

    def finish(self, engine: Engine, wait: bool = True) -> None:
        """Complete the checkpoint that is being written, if its files are there, or `wait`."""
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
                self._unfinished = self.failure = None
                self.last = self.storage.at(unfinished.folder)
        except (StorageError, WorkerError) as error:
            self._unfinished = None
            again = self.failure is not None and self.failure.endswith(f": {error}")
            self.failure = f"no checkpoint {unfinished.folder}: {error}"
            if not again:
                self._notify(f"warning: {self.failure}")
            with suppress(StorageError):  # make room for the next one
                self.storage.remove(unfinished.folder)

    def newest(self) -> Checkpoint:
        """The newest complete checkpoint. The workers' files are not read for this.

        Raises UserError if there is none, or if another version wrote it in another format.
        """
        return self._first_sound(lambda found: None)

    def restore(self, coordinator: Coordinator, engine: Engine) -> None:
        """Load the newest undamaged checkpoint. `notify` is told of damaged newer ones.

        Raises UserError if there is none, or if another version wrote it in another format. The
        engine cannot be used after that.
        """

        def load(found: Checkpoint) -> None:
            if not _fits(found.state, coordinator) or found.state["step"] != found.step:
                raise StorageError(NO_STATE)
            coordinator.restore(
                found.state, lambda: engine.load(self.storage, found.folder, found.files)
            )

        self._first_sound(load, self._notify)

    def _first_sound(
        self, use: Callable[[Checkpoint], None], notify: Callable[[str], None] = lambda line: None
    ) -> Checkpoint:
        """The newest checkpoint that can be read, and that `use` takes without a StorageError."""
        damaged = []
        for folder in self._listed():
            try:
                found = self._read(folder)
                use(found)
            except StorageError as error:
                damaged.append(f"checkpoint {folder} is damaged: {error}")
                continue
            for line in damaged:
                notify(f"{line}; taking {folder}")
            return found
        if damaged:
            why = f"no sound checkpoint: {'; '.join(damaged)}. Start the run again"
        else:
            why = "no checkpoint; set checkpoint.every in a run that you may resume"
        raise UserError(f"{self.storage.url} holds {why}", "--resume")

    def _complete(self, unfinished: _Unfinished, parts: list[Written]) -> None:
        """Write coordinator.json and checksums.json, then remove old checkpoints."""
        folder, storage = unfinished.folder, self.storage
        own = storage.write(f"{folder}/{COORDINATOR}", lambda file: file.write(unfinished.state))
        files = {part.name: {"size": part.size, "sha256": part.sha256} for part in (own, *parts)}
        for name in storage.files(folder).keys() - files.keys():  # from an earlier attempt
            storage.remove(f"{folder}/{name}")
        checksums = json.dumps(files, indent=2).encode()
        storage.write(f"{folder}/{CHECKSUMS}", lambda file: file.write(checksums))
        # Newer checkpoints were damaged when the run was resumed from an older one: remove them.
        others = [other for other in self._folders() if other != folder]
        older = [o for o in others if _step(o) < _step(folder) and self._is_complete(o)]
        try:
            for other in others:
                if other not in older[: self._keep - 1]:
                    storage.remove(f"{other}/{CHECKSUMS}")
                    storage.remove(other)
        except StorageError as error:
            self._notify(f"warning: an old checkpoint stays: {error}")

    def _folders(self) -> list[str]:
        """The folders of all checkpoints, the newest first, complete or not."""
        return sorted(filter(FOLDER.fullmatch, self.storage.files()), key=_step, reverse=True)

    def _listed(self) -> list[str]:
        """As `_folders`, but raises UserError if the storage cannot be read."""
        try:
            return self._folders()
        except StorageError as error:
            raise UserError(f"{error}; correct that, or name another place", KEY) from None

    def _is_complete(self, folder: str) -> bool:
        return CHECKSUMS in self.storage.files(folder)

    def _files(self, folder: str) -> dict[str, Written]:
        """The files of a checkpoint. Raises StorageError if it is incomplete."""
        there = self.storage.files(folder)
        if CHECKSUMS not in there:
            raise StorageError(f"{CHECKSUMS} is missing: it was never completed")
        files = _parse(self.storage.read(f"{folder}/{CHECKSUMS}"))
        for name, file in files.items():
            if name not in there:
                raise StorageError(f"{name} is missing")
            if there[name] != file.size:
                raise StorageError(f"{name} is not what was written")
        if foreign := there.keys() - files.keys() - {CHECKSUMS}:
            raise StorageError(f"{min(foreign)} is not part of it")
        return files

    def _read(self, folder: str) -> Checkpoint:
        """A checkpoint without the workers' states. Raises StorageError if it is damaged, and
        UserError if it has another format."""
        files = self._files(folder)
        content = _json(self.storage.read(f"{folder}/{COORDINATOR}", files[COORDINATOR]))
        if not isinstance(content, dict):
            raise StorageError(NO_STATE)
        content = data.coordinator_state(content, FORMAT)
        if content.get("format") != FORMAT:
            writer = "an older version of decentral"
            if "version" in content:
                writer = f"decentral {content['version']!r:.40}"
            raise UserError(
                f"checkpoint {folder} was written by {writer}, and decentral"
                f" {importlib.metadata.version('decentral')} cannot read it. Resume the run with"
                " that version, or start it again",
                "--resume",
            )
        if not isinstance(content.get("config"), dict) or "version" not in content:
            raise StorageError(NO_STATE)
        state = {key: content[key] for key in content.keys() - {"format", "version", "config"}}
        return Checkpoint(folder, files, content["config"], state, str(content["version"]))


def _folder(step: int) -> str:
    return f"step-{step:08d}"


def _step(folder: str) -> int:
    return int(folder.removeprefix("step-"))


def _json(content: bytes) -> Any:
    """The content of a JSON file, or None if it is invalid."""
    try:
        return json.loads(content)
    except (ValueError, RecursionError):
        return None


def _parse(checksums: bytes) -> dict[str, Written]:
    """The files that checksums.json names. Raises StorageError if it is invalid."""
    files = {}
    rows = _json(checksums)
    if not isinstance(rows, dict) or COORDINATOR not in rows:
        raise StorageError(f"{CHECKSUMS} is unreadable")
    for name, row in rows.items():
        if not FILE.fullmatch(name):
            raise StorageError(f"{CHECKSUMS} names {name!r}, no file of a checkpoint")
        if not isinstance(row, dict) or row.keys() != {"size", "sha256"}:
            raise StorageError(f"{CHECKSUMS} is unreadable")
        files[name] = Written(name, row["size"], row["sha256"])
    return files


def _fits(state: dict[str, Any], coordinator: Coordinator) -> bool:
    """Whether a state can be of the coordinator's run. The number of workers may differ."""
    other, queue = coordinator.state(), coordinator.queue
    of_workers = {"members": [], "away": [], "clock": [], "pace": other["pace"] and []}
    if not _alike(state, other | of_workers):
        return False
    workers, members = range(len(state["clock"])), state["members"]
    return (
        all(isinstance(seconds, int | float) for seconds in state["clock"])
        and all(isinstance(share, int | float) for share in state["pace"] or ())
        and all(type(i) is int and i in workers for i in (*members, *state["away"]))
        and len(members) > 0
        and members == sorted(set(members))
        and (queue is None or queue.knows_events(state["queue"], workers))
    )


def _alike(one: Any, other: Any) -> bool:
    """Whether two states have the same keys, lengths and types of values. `other` is from the start
    of a run: a list that is empty there may have any length."""
    if isinstance(other, dict):
        return (
            isinstance(one, dict)
            and one.keys() == other.keys()
            and all(_alike(one[key], value) for key, value in other.items())
        )
    if isinstance(other, list):
        grown = not other or (isinstance(one, list) and len(one) == len(other))
        return isinstance(one, list) and grown and all(map(_alike, one, other))
    if isinstance(other, float):
        return isinstance(one, int | float)
    return isinstance(one, type(other))
