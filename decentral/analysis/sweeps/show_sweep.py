"""Show the progress of a sweep in a terminal or a notebook."""

import time
from typing import TYPE_CHECKING

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn

from decentral.analysis.sweeps.observer import Observer
from decentral.records.notebook import Picture, bar_of
from decentral.records.progress import PLAIN_LINES, print_line
from decentral.utils.units import written

if TYPE_CHECKING:  # `decentral watch` imports no torch
    from decentral.analysis.sweeps.spec import Point

MAX_SILENCE_S = 300.0  # between two lines of a log


class Terminal(Observer):
    """Shows a progress bar on a terminal, and lines of text elsewhere."""

    def __init__(self, console: Console):
        self._console = console
        self._bars = Progress(
            TextColumn("runs"),
            MofNCompleteColumn(),
            BarColumn(bar_width=None),
            TextColumn("{task.description}"),
            console=console,
            disable=not console.is_terminal,
        )

    def begin(self, points: int, done: int) -> None:
        self._points = points
        self._next_line = done + 1
        self._printed_at = time.monotonic()
        print_line(self._console, f"{points} runs, {done} finished before")
        for earlier in self._bars.task_ids:
            self._bars.remove_task(earlier)
        self._bar = self._bars.add_task("starting", total=points, completed=done)
        self._bars.start()

    def advance(self, done: int, running: int, failed: int, left_s: float | None) -> None:
        line = _status_line(running, failed, left_s)
        self._bars.update(self._bar, completed=done + failed, description=line)
        is_overdue = time.monotonic() - self._printed_at > MAX_SILENCE_S
        if self._bars.disable and (done + failed >= self._next_line or is_overdue):
            self._printed_at = time.monotonic()
            print_line(self._console, f"{done}/{self._points} runs done  {line}")
            self._next_line = done + failed + max(1, self._points // PLAIN_LINES)

    def failure(self, point: Point, error: str) -> None:
        print_line(self._console, f"failed: {point.label}: {error}")

    def end(self) -> None:
        if not self._bars.disable:
            self._bars.stop()


class Notebook(Observer):
    """Shows a progress bar in a notebook."""

    def begin(self, points: int, done: int) -> None:
        self._points = points
        self._picture = Picture()

    def advance(self, done: int, running: int, failed: int, left_s: float | None) -> None:
        line = f"{done + failed}/{self._points} runs done  {_status_line(running, failed, left_s)}"
        self._picture.show(bar_of(done + failed, self._points, line), line)

    def failure(self, point: Point, error: str) -> None:
        print(f"failed: {point.label}: {error}")


def _status_line(running: int, failed: int, left_s: float | None) -> str:
    line = f"{running} running"
    if failed:
        line += f"  {failed} failed"
    if left_s and left_s >= 1:
        line += f"  about {written(round(left_s), 'seconds', 2)} left"
    return line
