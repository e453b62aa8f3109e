"""`decentral watch`: follow runs by the files that they write, from any machine that sees them."""

import json
import os
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from rich import box
from rich.console import Console
from rich.table import Table

from decentral.errors import UserError
from decentral.records.progress import Bars, RunDisplay
from decentral.records.run_directory import (
    MAX_METRICS,
    has_ended,
    is_restarting,
    is_run,
    open_file,
    parse,
    read,
    read_config,
    read_summary,
)

POLL_S = 0.5


def watch(
    directories: Sequence[Path],
    console: Console,
    wait: Callable[[], None] = lambda: time.sleep(POLL_S),
) -> None:
    """Show the progress of runs until all have ended, calling `wait` between polls.

    Raises:
        UserError: If a directory holds no run, or if its records cannot be read.
    """
    bars = Bars(console)
    try:
        runs = [_Run(path, bars, str(path) if len(directories) > 1 else "") for path in directories]
        while runs := [run for run in runs if not run.update()]:
            wait()
    finally:
        bars.stop()


def runs_in(folder: Path) -> Table | None:
    """Return a table of the runs and sweeps in `folder`, or None if it is no folder of runs."""
    if is_run(folder) or not folder.is_dir():
        return None
    table = Table("directory", "status", "step", "loss", box=box.SIMPLE_HEAD)
    for path in sorted(folder.iterdir()):
        if (path / "compare.yaml").is_file():
            table.add_row(path.name, "sweep" if has_ended(path) else "sweep, running")
        elif is_run(path):
            table.add_row(path.name, *_state_of(path))
    table.caption = "to follow a run, name its directory"
    return table if table.row_count else None


def _state_of(directory: Path) -> tuple[str, str, str]:
    """Return the status, the step and the last loss of a run, as texts."""
    summary = read_summary(directory) if has_ended(directory) else {"status": "running"}
    try:
        last = next(reversed(read(directory / "metrics.jsonl")), {})
        steps = read_config(directory).steps
    except OSError, UserError:
        return "unreadable", "", ""
    loss = f"{last['loss']:.4f}" if isinstance(last.get("loss"), float) else ""
    step = summary.get("step", last.get("step", 0))
    return str(summary.get("status", "killed")), f"{step}/{steps}", loss


class _Run:
    """Displays the records of the run in `directory` as they are written.

    The run gets a progress bar in `bars`, labelled with `name`.
    """

    def __init__(self, directory: Path, bars: Bars, name: str):
        if not is_run(directory):
            raise UserError(
                f"{directory} holds no run: it has no config.yaml. A run writes it when its workers"
                " have started",
                "DIR",
            )
        self._directory = directory
        self._inode, self._position = 0, 0  # inode of the metrics file, and bytes read from it
        last = None
        for record in self._new_records():
            last = record
        step = self._step = last["step"] if last else 0
        self._display = RunDisplay(bars, name)
        self._display.begin(read_config(directory).steps, step)
        self._display.advance(step, last)
        if is_restarting(directory):
            self._display.say("the run has been started again; waiting for its records")

    def update(self) -> bool:
        """Show the new records, and return whether the run has ended."""
        if is_restarting(self._directory):
            return False
        end = self._end()  # first, so that no record of a finished run is missed
        records = list(self._new_records())
        if records and records[0]["step"] <= self._step:  # a resume has rewritten the file
            records = [record for record in records if record["step"] > self._step] or records[-1:]
            self._display.resize(read_config(self._directory).steps)
        for record in records:
            self._step = record["step"]
            self._display.advance(self._step, record)
        if end is not None:
            self._display.say(end)
        return end is not None

    def _new_records(self) -> Iterator[dict[str, Any]]:
        """Yield the records appended to metrics.jsonl since the last call.

        If a resumed run has replaced the file, yield all records of the new file.
        """
        metrics = self._directory / "metrics.jsonl"
        try:
            # Reopen each time: on a shared file system, an open file may not show new writes.
            with open_file(metrics, MAX_METRICS) as file:
                inode = os.fstat(file.fileno()).st_ino
                if inode != self._inode:
                    self._inode, self._position = inode, 0
                file.seek(self._position)
                yield from parse(file)
                self._position = file.tell()
        except FileNotFoundError:
            return
        except OSError as error:
            raise UserError(f"cannot read {metrics}: {error.strerror}", "DIR") from None

    def _end(self) -> str | None:
        """Return a line that says how the run has ended, or None if it is still running."""
        path = self._directory / "summary.json"
        ended = has_ended(self._directory)
        try:
            with open_file(path) as file:
                summary = json.loads(file.read())
            step = summary["final"]["step"] if summary["final"] else 0
            step = summary.get("step", step)
            line = f"{summary['status']} at step {step}, after {summary['seconds']:.1f} s"
            return line + (f": {summary['error']}" if "error" in summary else "")
        except FileNotFoundError:
            return "ended without a summary: its process was killed" if ended else None
        except OSError as error:
            return f"ended, but {path} cannot be read: {error.strerror}"
        except ValueError, TypeError, LookupError, ArithmeticError, RecursionError:
            return f"ended, but {path} is damaged"
