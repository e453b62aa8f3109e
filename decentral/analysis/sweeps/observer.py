"""The interface through which a sweep reports its progress, and the file that `watch` reads."""

import json
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from decentral.records.run_directory import read_json, read_summary, write_atomically

if TYPE_CHECKING:  # `decentral watch` imports no torch
    from decentral.analysis.sweeps.spec import Point

PROGRESS = "progress.json"


class Observer:
    """Receives progress updates from a sweep. The methods of this base class do nothing."""

    def begin(self, points: int, done: int) -> None:
        """Handle the start of a sweep with `points` runs, of which `done` finished earlier."""

    def advance(self, done: int, running: int, failed: int, left_s: float | None) -> None:
        """Handle a progress update.

        Args:
            done: Number of runs that have finished successfully.
            running: Number of runs in progress.
            failed: Number of runs that have failed.
            left_s: Estimated remaining time in seconds, or None if unknown.
        """

    def failure(self, point: Point, error: str) -> None:
        """Handle the failure of the run `point`. The sweep continues with the other runs."""

    def end(self) -> None:
        """Handle the end of the runs. With `compare.finalists`, `begin` is called once more."""


class Recording(Observer):
    """Passes all updates to `observer`, and writes the progress to the sweep's `directory`."""

    def __init__(self, observer: Observer, directory: Path):
        self._observer = observer
        self._path = directory / PROGRESS
        self._path.unlink(missing_ok=True)

    def begin(self, points: int, done: int) -> None:
        self._points = points
        self._observer.begin(points, done)

    def advance(self, done: int, running: int, failed: int, left_s: float | None) -> None:
        counts = {"points": self._points, "done": done, "running": running, "failed": failed}
        with suppress(OSError):  # the runs will report a full disk
            write_atomically(self._path, json.dumps(counts | {"left_s": left_s}).encode())
        self._observer.advance(done, running, failed, left_s)

    def failure(self, point: Point, error: str) -> None:
        self._observer.failure(point, error)

    def end(self) -> None:
        self._observer.end()


def was_interrupted(directory: Path, names: Iterable[str]) -> bool:
    """Return whether the sweep in `directory` has ended early. One with failed runs has not.

    `names` are its `StoredSweep.points`, which are empty until it has ended once.
    """
    with suppress(OSError, ValueError, KeyError, TypeError):
        progress = read_json(directory / PROGRESS)
        if progress["done"] + progress["failed"] < progress["points"]:
            return True
    runs = [directory / "points" / name for name in names]
    statuses = {read_summary(run).get("status") for run in runs if run.exists()}
    return not runs or not statuses <= {"done", "failed"}
