"""The folder layout of `decentral.save`, in which several processes write one checkpoint.

    path/checkpoint.json               the number of workers, and the `id` of the parts
    path/parts-3f9ac10d/worker-3/      the files written by the processes of worker 3

Once all parts are written, checkpoint.json is replaced atomically, and then older parts are
removed. A process that is killed at any moment therefore leaves the old or the new checkpoint.

If machines have separate disks, the first process on each disk, its keeper, commits the checkpoint
there after all keepers have reported that their parts are written. So if checkpoint.json on one
disk refers to the new checkpoint, all disks have their parts of it. disks.py finds the keepers, and
the parts for `load`.
"""

import json
import re
import shutil
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import torch.distributed as dist

from decentral.compat import loops
from decentral.network.agreement import LEAVING_S
from decentral.records.retention import remove_superseded
from decentral.records.run_directory import write_atomically

FOLDER = "decentral"  # holds the workers' states, in or beside another library's checkpoint
FAILED = "failed"  # a file among the parts, which ends the waiting of other processes
FORMAT = 3  # 1: every worker has all tensors; 2: the workers' folders are beside checkpoint.json


class WorkersChanged(RuntimeError):
    """A checkpoint is incomplete because the set of workers changed while it was written."""


class NotWrittenError(RuntimeError):
    """A worker could not write its part of a checkpoint, for example because the disk is full."""


class Disks(NamedTuple):
    """The disks that the processes write to. The defaults stand for one shared folder.

    Attributes:
        keepers: The first rank on each disk.
        here: With several disks, the (worker, process) pairs whose keeper is this process.
        common_in: The workers, one per disk, that write the tensors identical on all workers.
        number: The new checkpoint's sequence number, one more than the highest on any disk.
        rank: With several disks, the rank of this process.
        store: With several disks, the store of the default process group.
    """

    keepers: Sequence[int] = (0,)
    here: Sequence[tuple[int, int]] = ()
    common_in: Sequence[int] = (0,)
    number: int = 0
    rank: int = 0
    store: dist.Store | None = None


@dataclass
class Unfinished:
    """A checkpoint that is being written.

    Attributes:
        path: The checkpoint's folder.
        id: Unique to this checkpoint, and equal on all processes.
        workers: Number of workers.
        processes: Number of processes per worker, or a list of these numbers if they differ.
        steps: Number of completed steps.
        disks: Which processes share a disk.
        timeout_s: Maximum time that a process waits for the other processes.
        has_changed: Returns whether the set of workers has changed since writing began.
    """

    path: Path
    id: str
    workers: int
    processes: int | list[int]
    steps: int
    disks: Disks
    timeout_s: float
    has_changed: Callable[[], bool]

    def __post_init__(self) -> None:
        self._parts = self.path / f"parts-{self.id}"
        self._failed = self._parts / FAILED
        self._key = f"decentral/save/{self.id}"  # store prefix of the keepers' progress counters

    def write(self, worker: int, process: int, write_part: Callable[[Path], None]) -> None:
        """Write this process's part, and wait until the checkpoint is complete.

        `write_part` writes into the worker's folder, which it receives. It must write
        `process-{process}.pt` last, because that file marks the part as complete.

        Raises:
            NotWrittenError: If a process could not write its part.
            WorkersChanged: If a worker failed or joined in the meantime.
            TimeoutError: If parts are still missing after `timeout_s`.
        """
        folder = self._parts / f"worker-{worker}"
        if self.disks.store is None:  # otherwise, another disk may have committed such parts
            for parts in _uncommitted(self.path):
                if parts != self._parts and (parts / FAILED).exists():
                    _remove(parts)
        try:
            folder.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise self._give_up(folder, error) from error
        is_written = False
        try:
            write_part(folder)
            is_written = True
            if self.disks.here or (self.disks.store is None and worker == process == 0):
                self._complete()
            self._wait(self._is_committed)
        except WorkersChanged, TimeoutError:
            raise
        except Exception as error:  # safetensors and torch have errors of their own
            if self._parts.exists():
                raise self._give_up(folder, error, is_written) from error
            raise WorkersChanged("other workers have written a newer one") from error

    def _complete(self) -> None:
        """Wait until all processes have written, commit the checkpoint, and remove older ones."""
        processes = self.processes
        disks = self.disks
        count = self.workers * processes if isinstance(processes, int) else sum(processes)
        if disks.store is None:
            self._wait(lambda: len(places_in(self._parts)) == count)
        else:
            self._wait(lambda: {*disks.here} <= places_in(self._parts))
            self._wait_for_keepers(disks.store)
        metadata = {"workers": self.workers, "processes": self.processes, "id": self.id}
        metadata |= {"steps": self.steps, "number": disks.number, "common_in": [*disks.common_in]}
        write_metadata(self.path, metadata | {"keepers": [*disks.keepers]})
        legacy = loops.replaced(self.path), *self.path.glob("worker-*")
        older = {*self.path.glob("parts-*"), *legacy} - {self._parts}
        remove_superseded(older, _remove, self._is_committed)

    def _is_committed(self) -> bool:
        return _read(self.path).get("id") == self.id

    def _wait_for_keepers(self, store: dist.Store) -> None:
        """Report in `store` that this disk's files are written, and wait for all disks."""
        count = len(self.disks.keepers)

        def have_written() -> bool:
            if store.check([f"{self._key}/failed"]):
                self._failed.touch()
            return store.add(f"{self._key}/written", 0) == count

        store.add(f"{self._key}/written", 1)
        self._wait(have_written)
        acknowledged = store.add(f"{self._key}/know", 1)
        deadline = time.monotonic() + LEAVING_S
        # Rank 0 may host the store and exit after this returns, so it waits for the other keepers.
        while self.disks.rank == 0 and acknowledged < count and time.monotonic() < deadline:
            time.sleep(0.01)
            acknowledged = store.add(f"{self._key}/know", 0)

    def _give_up(self, folder: Path, error: Exception, is_written: bool = False) -> NotWrittenError:
        """Signal a failed write to the other processes, and return the error to raise.

        The worker's `folder` is deleted. With several disks it is kept if `is_written` says that
        this process had already written its files.
        """
        # Keep a part that was reported as written: another disk may have committed the checkpoint.
        if self.disks.store is None or not is_written:
            _remove(folder)  # frees space for the marker file
        with suppress(OSError):
            self._failed.touch()
        if self.disks.store is not None:
            with suppress(dist.DistError):
                self.disks.store.set(f"{self._key}/failed", "1")
        return NotWrittenError(f"cannot write {self.path}: {error}")

    def _wait(self, is_done: Callable[[], bool]) -> None:
        """Poll until `is_done()`. Raise on a failed write, a change of workers, or a timeout."""
        deadline = time.monotonic() + self.timeout_s
        while not is_done():
            if self._failed.exists():
                raise NotWrittenError("another worker could not write its part")
            if self.has_changed():
                raise WorkersChanged("a worker failed or joined before all had written")
            if time.monotonic() > deadline:
                raise TimeoutError(
                    f"after {self.timeout_s:g} s, {self.path} is still incomplete: a process has"
                    " exited, or writing is slow. In the latter case, give wrap a larger timeout_s"
                )
            time.sleep(0.05)


def write_alone(
    path: Path,
    metadata: Mapping[str, Any],
    steps: int,
    worker: int,
    write_part: Callable[[Path], None],
) -> None:
    """Write the part of a single-process worker without waiting for the other workers.

    The checkpoint may be incomplete, so `load` must check that all parts exist. `metadata` holds
    the entries `workers` and `processes` of checkpoint.json. The number of completed `steps` also
    determines the checkpoint's id. `write_part` gets the worker's folder.
    """
    metadata = {**metadata, "id": f"{steps:08x}", "steps": steps, "common_in": []}
    parts = parts_of(path, metadata | {"format": FORMAT})
    (parts / f"worker-{worker}").mkdir(parents=True, exist_ok=True)
    write_part(parts / f"worker-{worker}")
    write_metadata(path, metadata)
    for older in path.glob(f"parts-*/worker-{worker}"):
        if older.parent != parts:
            _remove(older)
            with suppress(OSError):  # another worker's part is still there
                older.parent.rmdir()


def write_metadata(path: Path, metadata: Mapping[str, Any]) -> None:
    """Atomically replace checkpoint.json with `metadata` and the format version."""
    write_atomically(path / "checkpoint.json", json.dumps({"format": FORMAT, **metadata}).encode())


def parts_of(path: Path, metadata: Mapping[str, Any]) -> Path:
    """Return the folder that has one subfolder per worker, for the checkpoint at `path`."""
    return path / f"parts-{metadata['id']}" if metadata["format"] >= 3 else path


def places_in(parts: Path) -> set[tuple[int, int]]:
    """Return the (worker, process) pairs that have complete checkpoint files in `parts`."""
    names = (f"{file.parent.name}/{file.name}" for file in parts.glob("*/process-*.pt"))
    matches = (re.fullmatch(r"worker-(\d+)/process-(\d+)\.pt", name) for name in names)
    return {(int(match[1]), int(match[2])) for match in matches if match}


def find(path: Path) -> tuple[Path, dict[str, Any]] | None:
    """Locate the checkpoint at `path`, or return None if there is none.

    Returns:
        The folder that has one subfolder per worker, and the contents of checkpoint.json.
    """
    for candidate in (path, loops.replaced(path)):
        if metadata := _read(candidate):
            return parts_of(candidate, metadata), metadata
    return None


def remove_incomplete(path: Path) -> None:
    """Remove the parts that a killed run has left. All its processes must have shared `path`."""
    for parts in _uncommitted(path):
        _remove(parts)


def _uncommitted(path: Path) -> set[Path]:
    """Return the folders of parts to which checkpoint.json does not refer."""
    folders = set(path.glob("parts-*"))
    try:
        return folders - {path / f"parts-{_read(path).get('id')}"}
    except OSError, ValueError:
        return set()


def _remove(folder: Path) -> None:
    shutil.rmtree(folder, ignore_errors=True)


def _read(path: Path) -> dict[str, Any]:
    """Return the contents of checkpoint.json, or {} if the file does not exist."""
    try:
        return json.loads((path / "checkpoint.json").read_text())
    except FileNotFoundError:
        return {}
