"""Sends the records of a run to its directory and to its loggers, for `run` and for `launch`."""

import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from decentral.config.schema import Config
from decentral.errors import RunError
from decentral.records.loggers import Loggers, build
from decentral.records.run_directory import Record, RunDirectory, open_file


class RecordWriter:
    """Without a `path` it writes no file, and only keeps the records.

    records: all so far, with those from before the run was resumed.
    """

    def __init__(self, path: Path | None, notify: Callable[[str], None]):
        self.directory = None if path is None else RunDirectory(path, notify)
        self.records: list[Record] = []
        self._failures: list[Any] = []  # from before the run was resumed
        self._lost = 0  # workers, by then
        self._path, self._notify, self._loggers = path, notify, Loggers({}, notify)

    def open_loggers(self, config: Config) -> None:
        """Make the loggers that the config names. Raises UserError if one cannot work."""
        self._loggers = Loggers(build(config, self._path), self._notify)

    def start(self, config: Config, step: int, *about: Any) -> None:
        """Begin with the records after `step`. `about`: see `RunDirectory.start`."""
        if self.directory is not None:
            self._failures = _failures_until(self.directory.path, step)
            self.records += self.directory.start(config, step, *about)
        recorded = self.records[-1].get("workers_lost") if self.records else None
        self._lost = recorded if isinstance(recorded, int) else 0
        self._loggers.start(step)

    def add(self, record: Record, own: dict[str, Any] | None = None) -> None:
        """Write a record, and the metrics of each worker if it has an evaluation."""
        if self._lost and isinstance(lost := record.get("workers_lost"), int):
            record["workers_lost"] = self._lost + lost
        self.records.append(record)
        self._loggers.log(record)
        if self.directory is not None:
            self.directory.append(record, own)

    def close_loggers(self, status: str) -> None:
        """Tell the loggers whether the run is done, stopped or failed."""
        self._loggers.close(status)

    def finish(self, summary: Mapping[str, Any]) -> None:
        """Write the summary. That of a run with an error is written as far as possible."""
        if self.directory is None or not self.directory.started:
            return
        summary = {**summary, "failures": [*self._failures, *summary["failures"]]}
        # The caller raises the error that has ended the run.
        with suppress(*[RunError] if "error" in summary else []):
            self.directory.finish(summary)


def _failures_until(path: Path, step: int) -> list[Any]:
    """The failures in the summary of a run that goes on from `step`; none if it has no summary."""
    try:
        with open_file(path / "summary.json") as file:
            return [each for each in json.loads(file.read())["failures"] if each["step"] <= step]
    except (OSError, ValueError, KeyError, TypeError, RecursionError):
        return []


def bytes_of_absent(recorded: int, of_present: int) -> int:
    """What workers had sent that a resumed run does not have: `bytes_sent` must not fall.

    recorded: by all workers, when the run stopped. of_present: by those that go on.
    """
    return max(0, recorded - of_present)
