"""Send the records of a run to its directory and its loggers. Used by `run` and `launch`."""

import json
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

from decentral.config.changes import adjustable_values
from decentral.config.schema import Config
from decentral.config.storing import masks_of
from decentral.core.coordinator.columns import Record
from decentral.core.coordinator.failures import Failure
from decentral.errors import RunError
from decentral.records.loggers import Loggers, build
from decentral.records.run_directory import INCIDENTS, RunDirectory, read_json, write_atomically
from decentral.utils.masking import masked, without
from decentral.utils.messages import keep_warning, receiver

UNREADABLE = OSError, ValueError, KeyError, TypeError, RecursionError, OverflowError


class RecordWriter:
    """Collects the records of a run, and forwards them to the run directory and the loggers.

    `path` is the run directory, or None to write no files.

    Attributes:
        directory: The writer of the run directory, or None if `path` is None.
        records: All records so far, including those from before the run was resumed.
        warnings: The run's warnings so far. `start` adds those from before the run was resumed.
        changes: The settings that resumes have changed, each with `step`, `key`, `old` and `new`.
    """

    def __init__(self, path: Path | None):
        self.directory = None if path is None else RunDirectory(path)
        self.records: list[Record] = []
        self.warnings = receiver().warnings
        self.changes: list[dict[str, Any]] = []
        self._saved = 0, 0, 0  # the numbers of failures, warnings and changes in INCIDENTS
        self._failures: list[Any] = []  # from before the run was resumed
        self._lost = 0  # workers lost before the run was resumed
        self._path = path
        self._secrets: dict[str, str] = {}  # each with the text that replaces it
        self._loggers = Loggers({})

    def open_loggers(self, config: Config) -> None:
        """Create the loggers in `config`. Raise UserError if one of them is misconfigured."""
        self._loggers = Loggers(build(config, self._path))

    def note_changes(
        self, config: Config, step: int, changes: Mapping[str, tuple[Any, Any]]
    ) -> None:
        """Add the old and new values of a resume at `step` to those of earlier resumes.

        Call this before `start`, which removes the previous summary.
        """
        assert self._path is not None, "a resumed run has a directory"
        values = adjustable_values(config)
        for change in _earlier_changes(self._path):
            if change["step"] < step:
                self.changes.append(change)
            elif change["key"] not in changes and values.get(change["key"]) == change["new"]:
                # The newest checkpoint is damaged, so its settings now apply from an earlier step.
                self.changes.append(change | {"step": step})
        for key, (old, new) in changes.items():
            self.changes.append({"step": step, "key": key, "old": old, "new": new})

    def start(self, config: Config, step: int, *details: Any) -> None:
        """Open the run directory and start the loggers, for a run that has finished `step` steps.

        `details` are the remaining arguments of `RunDirectory.start`.
        """
        self._secrets = {os.environ.get(name, ""): f"${name}" for name in config.ray.env or ()}
        self._secrets |= masks_of(config)
        if self.directory is not None:
            self._failures, warnings = _incidents_until(self.directory.path, step)
            of_this_start = list(self.warnings)
            self.warnings.clear()
            for text in warnings:
                keep_warning(self.warnings, text)
            earlier = len(self.warnings)
            for text in of_this_start:
                keep_warning(self.warnings, text)
            self.records += self.directory.start(config, step, *details)
            self._saved = 0, len(self.warnings) - earlier, 0  # each start repeats its warnings
            (self.directory.path / INCIDENTS).unlink(missing_ok=True)
            self.save_incidents([])
        recorded = self.records[-1].get("workers_lost") if self.records else None
        listed = sum(len(failure["lost"]) for failure in self._failures)
        self._lost = max(listed, recorded if isinstance(recorded, int) else 0)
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

    def save_incidents(self, failures: Sequence[Failure]) -> None:
        """Write new worker `failures` and warnings, because a killed run writes no summary."""
        counts = len(self._failures) + len(failures), len(self.warnings), len(self.changes)
        if counts != self._saved and self.directory is not None and self.directory.started:
            listed = [*self._failures, *map(asdict, failures)]
            content = self._without_secrets({"failures": listed, "warnings": self.warnings})
            if self.changes:
                content["changes"] = self.changes
            with suppress(OSError):  # writing a record or a checkpoint will report the disk error
                write_atomically(self.directory.path / INCIDENTS, json.dumps(content).encode())
                self._saved = counts

    def finish(self, summary: Mapping[str, Any]) -> dict[str, Any]:
        """Add the warnings and earlier failures to `summary`, write summary.json, and return it."""
        summary = {**summary, "failures": [*self._failures, *summary["failures"]]}
        summary |= {"warnings": [*self.warnings]} if self.warnings else {}
        if self.changes:
            summary["changes"] = self.changes
        if self.directory is not None and self.directory.started:
            # Do not mask the error that ended the run, which the caller raises.
            with suppress(*[RunError] if "error" in summary else []):
                self.directory.finish(self._without_secrets(summary))
                (self.directory.path / INCIDENTS).unlink(missing_ok=True)
        return summary

    def _without_secrets(self, value: Any) -> Any:
        """Mask secrets, and name the values of `ray.env`, in case an error has quoted them."""
        if isinstance(value, Mapping):
            return {key: self._without_secrets(each) for key, each in value.items()}
        if isinstance(value, list):
            return [self._without_secrets(each) for each in value]
        return masked(without(self._secrets, value)) if isinstance(value, str) else value


def _incidents_until(path: Path, step: int) -> tuple[list[Any], list[str]]:
    """Read the worker failures up to `step`, and the warnings, of the run in `path`."""
    for name in ("summary.json", INCIDENTS) if step else ():
        with suppress(*UNREADABLE):
            stored = read_json(path / name)
            failures = [each | {"lost": [*each["lost"]]} for each in stored["failures"]]
            warnings = [*map(str, stored.get("warnings", ()))]
            return [each for each in failures if each["step"] <= step], warnings
    return [], []


def _earlier_changes(path: Path) -> list[dict[str, Any]]:
    """Read the settings that earlier resumes of the run in `path` have changed."""
    for name in (INCIDENTS, "summary.json"):
        with suppress(*UNREADABLE):
            return [
                each | {"step": int(each["step"]), "key": str(each["key"]), "new": each["new"]}
                for each in read_json(path / name)["changes"]
            ]
    return []
