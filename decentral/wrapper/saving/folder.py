"""The folder of `decentral.save`, in which several processes write a checkpoint together.

    path/checkpoint.json               how many workers there were, and the `id` of the parts
    path/parts-3f9ac10d/worker-3/      what the processes of worker 3 have written

When all parts are there, checkpoint.json is replaced, and then older parts are removed. So a
process that is killed at any moment leaves the older checkpoint or the new one.

If machines have disks of their own, the first process on each disk, its keeper, does this there,
once all keepers have said that their parts are written. So if one disk names the new checkpoint,
all have their parts of it. checkpoint_disks.py finds the keepers, and the parts for `load`.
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

from decentral.network.agreement import LEAVING_S
from decentral.records.run_directory import write_atomically
from decentral.released import data

FOLDER = "decentral"  # has the workers' states, in or beside a checkpoint of another library
FORMAT = 3  # 1: every worker has all tensors; 2: the workers' folders are beside checkpoint.json


class WorkersChanged(RuntimeError):
    """A checkpoint is incomplete, because other workers train now. The next one will have them."""


class NotWrittenError(RuntimeError):
    """A worker could not write its part of a checkpoint, for example because the disk is full."""


class Disks(NamedTuple):
    """Where the processes write. The defaults are those of one folder that all share.

    keepers: the first rank on each disk.
    here: if there are several disks, the worker and process of all that have this one as keeper.
    common_in: the workers that write what all have alike, one on each disk.
    number: of the new checkpoint: one more than any disk has.
    store: that of the default process group, if there are several disks.
    """

    keepers: Sequence[int] = (0,)
    here: Sequence[tuple[int, int]] = ()
    common_in: Sequence[int] = (0,)
    number: int = 0
    rank: int = 0
    store: dist.Store | None = None


@dataclass
class Unfinished:
    """A checkpoint at `path` that `processes` of each of the `workers` write.

    processes: a number for each worker, if they differ.
    id: the same on all processes, and another one for each checkpoint.
    timeout_s: how long a process waits for the others.
    has_changed: whether other workers train than when it began.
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
        self._failed = self._parts / "failed"  # tells the others not to wait
        self._key = f"decentral/save/{self.id}"  # the keepers count there who is how far

    def write(self, worker: int, process: int, write_part: Callable[[Path], None]) -> None:
        """Write the part of a process, and wait until the checkpoint is complete.

        `write_part` gets the folder of the worker. The last file that it writes there is
        process-3.pt, if this is the worker's process 3.

        Raises NotWrittenError, WorkersChanged, or TimeoutError if some parts do not come.
        """
        own = self._parts / f"worker-{worker}"
        try:
            own.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise self._give_up(own, error) from error
        is_written = False
        try:
            write_part(own)
            is_written = True
            if self.disks.here or (self.disks.store is None and worker == process == 0):
                self._complete()
            self._wait(lambda: _read(self.path).get("id") == self.id)
        except (WorkersChanged, TimeoutError):
            raise
        except Exception as error:  # safetensors and torch have errors of their own
            if self._parts.exists():
                raise self._give_up(own, error, is_written) from error
            raise WorkersChanged("other workers have written a newer one") from error

    def _complete(self) -> None:
        """Wait for the parts of all, and let them replace the older checkpoint."""
        each, disks = self.processes, self.disks
        count = self.workers * each if isinstance(each, int) else sum(each)
        if disks.store is None:
            self._wait(lambda: len(places_in(self._parts)) == count)
        else:
            self._wait(lambda: {*disks.here} <= places_in(self._parts))
            self._wait_for_keepers(disks.store)
        about = {"workers": self.workers, "processes": self.processes, "id": self.id}
        about |= {"steps": self.steps, "number": disks.number, "common_in": [*disks.common_in]}
        describe(self.path, about | {"keepers": [*disks.keepers]})
        of_release = data.replaced(self.path), *self.path.glob("worker-*")
        for older in {*self.path.glob("parts-*"), *of_release} - {self._parts}:
            shutil.rmtree(older, ignore_errors=True)

    def _wait_for_keepers(self, store: dist.Store) -> None:
        """Say that this disk has its parts, and wait until all have."""
        count = len(self.disks.keepers)

        def have_written() -> bool:
            if store.check([f"{self._key}/failed"]):
                self._failed.touch()
            return store.add(f"{self._key}/written", 0) == count

        store.add(f"{self._key}/written", 1)
        self._wait(have_written)
        knowing, end = store.add(f"{self._key}/know", 1), time.monotonic() + LEAVING_S
        # The store may live in rank 0, whose process may end when this returns.
        while self.disks.rank == 0 and knowing < count and time.monotonic() < end:
            time.sleep(0.01)
            knowing = store.add(f"{self._key}/know", 0)

    def _give_up(self, own: Path, error: Exception, is_written: bool = False) -> NotWrittenError:
        # Another disk may name the new checkpoint already, if this one has said that it is written.
        if self.disks.store is None or not is_written:
            shutil.rmtree(own, ignore_errors=True)  # which makes room for the next file
        with suppress(OSError):
            self._failed.touch()
        if self.disks.store is not None:
            with suppress(dist.DistError):
                self.disks.store.set(f"{self._key}/failed", "1")
        return NotWrittenError(f"cannot write {self.path}: {error}")

    def _wait(self, is_done: Callable[[], bool]) -> None:
        end = time.monotonic() + self.timeout_s
        while not is_done():
            if self._failed.exists():
                raise NotWrittenError("another worker could not write its part")
            if self.has_changed():
                raise WorkersChanged("a worker failed or joined before all had written")
            if time.monotonic() > end:
                raise TimeoutError(
                    f"after {self.timeout_s:g} s, {self.path} is still incomplete: a process has"
                    " ended, or writing takes longer. Then give wrap a larger timeout_s"
                )
            time.sleep(0.05)


def write_alone(
    path: Path,
    about: Mapping[str, Any],
    steps: int,
    worker: int,
    write_part: Callable[[Path], None],
) -> None:
    """Write the part of one process, without waiting for others. `load` must see whether all are
    there. about: the workers and their processes."""
    about = {**about, "id": f"{steps:08x}", "steps": steps, "common_in": []}
    parts = parts_of(path, about | {"format": FORMAT})
    (parts / f"worker-{worker}").mkdir(parents=True, exist_ok=True)
    write_part(parts / f"worker-{worker}")
    describe(path, about)
    for older in path.glob(f"parts-*/worker-{worker}"):
        if older.parent != parts:
            shutil.rmtree(older, ignore_errors=True)
            with suppress(OSError):  # another worker's part is still there
                older.parent.rmdir()


def describe(path: Path, about: Mapping[str, Any]) -> None:
    """Replace checkpoint.json."""
    write_atomically(path / "checkpoint.json", json.dumps({"format": FORMAT, **about}).encode())


def parts_of(path: Path, about: Mapping[str, Any]) -> Path:
    """The folder with the workers' parts of the checkpoint that `about` describes."""
    return path / f"parts-{about['id']}" if about["format"] >= 3 else path


def places_in(parts: Path) -> set[tuple[int, int]]:
    """The worker and the process of each part that is complete in a folder."""
    names = (f"{file.parent.name}/{file.name}" for file in parts.glob("*/process-*.pt"))
    found = (re.fullmatch(r"worker-(\d+)/process-(\d+)\.pt", name) for name in names)
    return {(int(each[1]), int(each[2])) for each in found if each}


def find(path: Path) -> tuple[Path, dict[str, Any]] | None:
    """The folder with the workers' parts, and what is in checkpoint.json; None if there is none."""
    for place in (path, data.replaced(path)):
        if about := _read(place):
            return parts_of(place, about), about
    return None


def _read(path: Path) -> dict[str, Any]:
    """What is in checkpoint.json; nothing if there is none."""
    try:
        return json.loads((path / "checkpoint.json").read_text())
    except FileNotFoundError:
        return {}
