"""Finds, validates and loads the checkpoints of a run. checkpoint_writer.py writes them.

A checkpoint is a folder, such as `step-00000400`, in the run directory or in any other storage:

| file | content |
|---|---|
| `workers.pt`, or `worker-0.pt`, ... | parameters, optimizer and method state |
| `shared-0.pt`, ... | tensors that all workers have, if any: see shared_tensors.py |
| `run.zip` | the records, only at a `checkpoint.path`: see run_archive.py |
| `coordinator.json` | schedule, simulated time, config and version |
| `checksums.json` | size and SHA-256 of the files above |
| `automatic` | marks an automatic checkpoint, and its writer: see checkpoint_folders.py |

checksums.json is written last and marks a checkpoint as complete, so an incomplete checkpoint is
never loaded.

A resume skips a checkpoint only if a file is missing or has a wrong checksum. Any other error ends
the resume, because going back would repeat steps, and later delete an intact checkpoint.
"""

import json
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from decentral.compat import simulated_sites
from decentral.compat.checkpoints import Origin, convert
from decentral.config.schema import CheckpointConfig
from decentral.core.data_order import UNCHANGED, DataOrder
from decentral.engines.coordinator.run_coordinator import RunCoordinator
from decentral.engines.engine import RunEngine
from decentral.errors import StorageError, UserError
from decentral.records.storage import KEY, LONG_PAUSES_S, Damaged, Storage, Written
from decentral.utils.messages import warn
from decentral.utils.version import VERSION

DEFAULT_FOLDER = "checkpoints"  # in the run directory
AUTOMATIC = "automatic"
CHECKSUMS = "checksums.json"
COORDINATOR = "coordinator.json"
# Increase this when the content changes, for example when a key is renamed, and let
# compat/checkpoints.py convert the checkpoints of releases.
FORMAT = 15
FOLDER = re.compile(r"step-(\d{8,})")
FILE = re.compile(r"\w[\w.-]*")
NO_STATE = f"{COORDINATOR} is not a valid state for this run"


class NotResumable(UserError):
    """The storage works, but its checkpoints are damaged or do not match the run."""


class Checkpoint(NamedTuple):
    """A complete checkpoint.

    Attributes:
        folder: The name of its folder, such as `step-00000400`.
        files: The size and hash of each file, by name.
        config: The config of the run that wrote it. Empty for old checkpoints, whose config is only
            in the run directory.
        state: The coordinator's state.
        origin: The release that has written it.
        run: The name of the run directory and its best model, if the checkpoint has run.zip.
    """

    folder: str
    files: dict[str, Written]
    config: dict[str, Any]
    state: dict[str, Any]
    origin: Origin
    run: dict[str, Any]

    @property
    def step(self) -> int:
        return step_of(self.folder)


class Checkpoints:
    """The checkpoints in `storage`."""

    def __init__(self, storage: Storage) -> None:
        self.storage = storage

    @classmethod
    def of(cls, config: CheckpointConfig, run: Path) -> Checkpoints:
        """Open the checkpoints at `config.path`, or by default in the run directory `run`."""
        default_path = run / DEFAULT_FOLDER
        # In an untrusted directory, a link could point to the checkpoints of any other run.
        if config.path is None and default_path.is_symlink():
            raise UserError(f"{default_path} is a link; name the folder that it leads to", KEY)
        return cls(Storage(config.path or default_path))

    def has_any(self) -> bool:
        """Return whether any checkpoint was completed, even if it has been damaged since."""
        with self.before_training():
            return any(map(self.is_complete, self.folders()))

    def has_permanent(self) -> bool:
        """Return whether any checkpoint other than an automatic one was completed."""
        with self.before_training():
            return any(map(self.is_permanent, self.folders()))

    def restore(self, coordinator: RunCoordinator, engine: RunEngine, step: int) -> None:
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
        with self.before_training():
            folders = self.folders()
        for folder in folders:
            try:
                checkpoint = self.read(folder)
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
        raise NotResumable(f"{self.storage.url} holds {why}", "--resume")

    def folders(self) -> list[str]:
        """List the folders of all checkpoints, complete or not, newest first."""
        return sorted(filter(FOLDER.fullmatch, self.storage.files()), key=step_of, reverse=True)

    @contextmanager
    def before_training(self) -> Iterator[None]:
        """Convert a StorageError into a UserError.

        Long retries are enabled only after the storage has answered once, so that a wrong URL
        fails within seconds.
        """
        try:
            yield
        except StorageError as error:
            raise UserError(f"{error}; correct that, or name another place", KEY) from None
        self.storage.pauses_s = LONG_PAUSES_S

    def is_complete(self, folder: str) -> bool:
        """Return whether the checkpoint in `folder` has checksums.json, its last file."""
        return CHECKSUMS in self.storage.files(folder)

    def is_automatic(self, folder: str) -> bool:
        """Return whether `folder` is marked as an automatic checkpoint."""
        return AUTOMATIC in self.storage.files(folder)

    def is_permanent(self, folder: str) -> bool:
        """Return whether the checkpoint in `folder` is complete and not automatic."""
        files = self.storage.files(folder)
        return CHECKSUMS in files and AUTOMATIC not in files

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

    def read(self, folder: str) -> Checkpoint:
        """Read a checkpoint's metadata and coordinator state, but not the workers' states.

        Raises:
            StorageError: If the checkpoint is `Damaged`, or cannot be read.
            UserError: If its format is incompatible.
        """
        files = self._files(folder)
        content = _json(self.storage.read(f"{folder}/{COORDINATOR}", files[COORDINATOR]))
        if not isinstance(content, dict):
            raise StorageError(NO_STATE)
        content, origin = convert(content, FORMAT)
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
        is_valid = (
            isinstance(config, dict) and isinstance(run, dict) and _has_valid_progress(content)
        )
        if not is_valid or "version" not in content or not _has_valid_forms(content):
            raise StorageError(NO_STATE)
        state = {key: content[key] for key in content.keys() - {"format", "version", "config"}}
        return Checkpoint(folder, files, content["config"], state, origin, run)


def with_current_sites(
    state: dict[str, Any], storage: Storage, folder: str, files: Mapping[str, Written]
) -> dict[str, Any]:
    """Return the simulator's `state` from the checkpoint `folder`, with sites in today's form."""

    def read_queue() -> dict[str, Any]:
        return _json(storage.read(f"{folder}/{COORDINATOR}", files[COORDINATOR]))["queue"]

    return simulated_sites.workers_state(state, read_queue)


def folder_of(step: int) -> str:
    """Return the folder name of the checkpoint at `step`, such as `step-00000400`."""
    return f"step-{step:08d}"


def step_of(folder: str) -> int:
    """Return the step number in a checkpoint's folder name."""
    return int(folder.removeprefix("step-"))


def _json(content: bytes) -> Any:
    try:
        return json.loads(content)
    except ValueError, RecursionError:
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


def _is_valid_state(state: dict[str, Any], coordinator: RunCoordinator) -> bool:
    """Return whether a checkpoint's `state` is well-formed for `coordinator.restore`.

    The state may come from a run with a different number of workers.
    """
    template = coordinator.state()
    queue = coordinator.clock.queue
    per_worker = {
        "members": [],
        "away": [],
        "clock": [],
        "links": [],
        "option_forms": [],
        "values": [],
        "loss_parts": [],
        "order": template["order"] | {"members": []},
        "progress": template["progress"] | {"evaluations": []},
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
        and all(_same_structure(item, ["", 0.0]) for item in state["values"])
        and all(_same_structure(item, ["", 0.0, 0.0]) for item in state["loss_parts"])
        and all(_same_structure(item, 0.0) for item in before_average["consensus"])
        and all(_same_structure(item, ["", 0, 0.0]) for item in before_average["metrics"])
        and len(members) > 0
        and members == sorted(set(members))
        and (queue is None or queue.knows_events(state["queue"], workers))
    )


def _has_valid_progress(state: dict[str, Any]) -> bool:
    """Return whether the parts of `state` that decide the length of a resumed run are valid."""
    progress = state.get("progress", {})
    template = {"epoch": {"data_size": 0, "steps": 0, "samples": 0}, "evaluations": []}
    if not _same_structure(progress, template) or type(state.get("drawn")) is not int:
        return False
    epoch = progress["epoch"]
    return (
        all(type(n) is int and n >= 0 for n in (*epoch.values(), *progress["evaluations"]))
        and (epoch["steps"] > 0 or epoch["samples"] == 0)
        and _is_valid_order(state.get("order"), state["drawn"])
    )


def _has_valid_forms(state: dict[str, Any]) -> bool:
    """Return whether `state` lists the forms of options as pairs of texts."""
    forms = state.get("option_forms")
    return isinstance(forms, list) and all(_same_structure(item, ["", ""]) for item in forms)


def _is_valid_order(order: Any, batches: int) -> bool:
    """Return whether `order` can be the state of a `DataOrder` after that number of `batches`."""
    if not _same_structure(order, DataOrder((), 1).state()):
        return False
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
        has_length = isinstance(state, list) and (not template or len(state) == len(template))
        return has_length and all(map(_same_structure, state, template))
    if isinstance(template, float):
        return isinstance(state, int | float)
    return isinstance(state, type(template))
