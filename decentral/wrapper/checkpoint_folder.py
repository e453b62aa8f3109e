"""The folder of `decentral.save`, in which several processes write a checkpoint together.

    path/checkpoint.json               how many workers there were, and the `id` of the parts
    path/parts-3f9ac10d/worker-3/      what the processes of worker 3 have written

When all parts are there, checkpoint.json is replaced, and then older parts are removed. So a
process that is killed at any moment leaves the older checkpoint or the new one.
"""

import json
import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from decentral.records.run_directory import write_atomically
from decentral.released import data

FORMAT = 3  # 1: every worker has all tensors; 2: the workers' folders are beside checkpoint.json


class WorkersChanged(RuntimeError):
    """A checkpoint is incomplete, because other workers train now. The next one will have them."""


class NotWrittenError(RuntimeError):
    """A worker could not write its part of a checkpoint, for example because the disk is full."""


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
    timeout_s: float
    has_changed: Callable[[], bool]

    def __post_init__(self) -> None:
        self._parts = self.path / f"parts-{self.id}"
        self._failed = self._parts / "failed"  # tells the others not to wait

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
        try:
            write_part(own)
            if worker == process == 0:
                self._complete()
            self._wait(lambda: _read(self.path).get("id") == self.id)
        except (WorkersChanged, TimeoutError):
            raise
        except Exception as error:  # safetensors and torch have errors of their own
            if self._parts.exists():
                raise self._give_up(own, error) from error
            raise WorkersChanged("other workers have written a newer one") from error

    def _complete(self) -> None:
        """Wait for the parts of all, and let them replace the older checkpoint."""
        each = self.processes
        count = self.workers * each if isinstance(each, int) else sum(each)
        self._wait(lambda: len([*self._parts.glob("*/process-*.pt")]) == count)
        about = {"workers": self.workers, "processes": self.processes, "id": self.id}
        content = json.dumps({"format": FORMAT} | about).encode()
        write_atomically(self.path / "checkpoint.json", content)
        of_release = data.replaced(self.path), *self.path.glob("worker-*")
        for older in {*self.path.glob("parts-*"), *of_release} - {self._parts}:
            shutil.rmtree(older, ignore_errors=True)

    def _give_up(self, own: Path, error: Exception) -> NotWrittenError:
        shutil.rmtree(own, ignore_errors=True)  # which makes room for the next file
        with suppress(OSError):
            self._failed.touch()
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
                    " ended, the machines do not share this folder, or writing takes longer. Then"
                    " give wrap a larger timeout_s"
                )
            time.sleep(0.05)


def find(path: Path) -> tuple[Path, dict[str, Any]] | None:
    """The folder with the workers' parts, and what is in checkpoint.json; None if there is none."""
    for place in (path, data.replaced(path)):
        if about := _read(place):
            return place / f"parts-{about['id']}" if about["format"] >= 3 else place, about
    return None


def _read(path: Path) -> dict[str, Any]:
    """What is in checkpoint.json; nothing if there is none."""
    try:
        return json.loads((path / "checkpoint.json").read_text())
    except FileNotFoundError:
        return {}
