"""Send the records of a run to its directory and its loggers. Used by `run` and `launch`."""

import json
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from decentral.config.schema import Config
from decentral.errors import RunError
from decentral.records.loggers import Loggers, build
from decentral.records.run_directory import Record, RunDirectory, open_file

MIN_SECRET_LENGTH = 8  # a shorter value, such as "1", occurs in messages by chance


class RecordWriter:
    """Collects the records of a run, and forwards them to the run directory and the loggers.

    `path` is the run directory, or None to write no files. `notify` receives messages for the user.

    Attributes:
        directory: The writer of the run directory, or None if `path` is None.
        records: All records so far, including those from before the run was resumed.
    """

    def __init__(self, path: Path | None, notify: Callable[[str], None]):
        self.directory = None if path is None else RunDirectory(path, notify)
        self.records: list[Record] = []
        self._failures: list[Any] = []  # from before the run was resumed
        self._lost = 0  # workers lost before the run was resumed
        self._path = path
        self._variables: list[str] = []  # the names of those that workers get
        self._notify = notify
        self._loggers = Loggers({}, notify)

    def open_loggers(self, config: Config) -> None:
        """Create the loggers in `config`. Raise UserError if one of them is misconfigured."""
        self._loggers = Loggers(build(config, self._path), self._notify)

    def start(self, config: Config, step: int, *details: Any) -> None:
        """Open the run directory and start the loggers, for a run that has finished `step` steps.

        `details` are the `shards`, `labels` and `files` arguments of `RunDirectory.start`.
        """
        self._variables = config.ray.env or []
        if self.directory is not None:
            self._failures = _failures_until(self.directory.path, step)
            self.records += self.directory.start(config, step, *details)
        recorded = self.records[-1].get("workers_lost") if self.records else None
        self._lost = recorded if isinstance(recorded, int) else 0
        self._loggers.start(step)

    def add(self, record: Record, worker_metrics: dict[str, Any] | None = None) -> None:
        """Write a record, and the per-worker metrics if the record includes an evaluation."""
        if self._lost and isinstance(lost := record.get("workers_lost"), int):
            record["workers_lost"] = self._lost + lost
        self.records.append(record)
        self._loggers.log(record)
        if self.directory is not None:
            self.directory.append(record, worker_metrics)

    def close_loggers(self, status: str) -> None:
        """Close the loggers with the final status: `done`, `stopped` or `failed`."""
        self._loggers.close(status)

    def finish(self, summary: Mapping[str, Any]) -> None:
        """Write summary.json. If the run has already failed, ignore errors while writing."""
        if self.directory is None or not self.directory.started:
            return
        summary = {**summary, "failures": [*self._failures, *summary["failures"]]}
        # Do not mask the error that ended the run, which the caller raises.
        with suppress(*[RunError] if "error" in summary else []):
            self.directory.finish(self._without_secrets(summary))

    def _without_secrets(self, value: Any) -> Any:
        """Replace the values of `ray.env` by their names, in case an error has quoted them."""
        if isinstance(value, Mapping):
            return {key: self._without_secrets(each) for key, each in value.items()}
        if isinstance(value, list):
            return [self._without_secrets(each) for each in value]
        for name in self._variables if isinstance(value, str) else ():
            if len(secret := os.environ.get(name, "")) >= MIN_SECRET_LENGTH:
                value = value.replace(secret, f"${name}")
        return value


def _failures_until(path: Path, step: int) -> list[Any]:
    """Read the worker failures up to `step` from summary.json in the run directory `path`."""
    try:
        with open_file(path / "summary.json") as file:
            return [each for each in json.loads(file.read())["failures"] if each["step"] <= step]
    except (OSError, ValueError, KeyError, TypeError, RecursionError):
        return []


def bytes_of_absent(recorded: int, of_present: int) -> int:
    """Return the bytes that were sent by workers that a resumed run no longer has.

    The resumed run adds this offset to `bytes_sent`, so that the total does not decrease.

    Args:
        recorded: Bytes that all workers had sent when the run stopped.
        of_present: Bytes sent by the workers that continue.
    """
    return max(0, recorded - of_present)
