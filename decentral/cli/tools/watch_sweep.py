"""`decentral watch` for a sweep: follow its progress.json from any machine that sees it."""

import json
import time
from collections.abc import Callable
from pathlib import Path

from rich.console import Console

from decentral.analysis.sweeps.observer import PROGRESS
from decentral.analysis.sweeps.show_sweep import Terminal
from decentral.cli.tools.watch import POLL_S
from decentral.records.progress import print_message
from decentral.records.run_directory import has_ended, open_file
from decentral.utils.quoting import shell_words


def watch_sweep(
    directory: Path, console: Console, wait: Callable[[], None] = lambda: time.sleep(POLL_S)
) -> None:
    """Show the progress of the sweep in `directory` until its end. Call `wait` between polls."""
    display, points = Terminal(console), None
    try:
        while True:
            ended = has_ended(directory)  # first, so that the last progress is not missed
            if (progress := _read_progress(directory)) is not None:
                total, *counts = progress
                if total != points:  # finalists add runs
                    display.begin(points := total, counts[0])
                display.advance(*counts)
            if ended:
                break
            wait()
    finally:
        display.end()
    command = shell_words("decentral", "compare", "--resume", directory)
    if progress is not None and progress[1] + progress[3] < progress[0]:
        print_message(console, f"stopped; to continue: {command}")
    else:
        print_message(console, f"ended; to see its results: {command}")


def _read_progress(directory: Path) -> tuple[int, int, int, int, int] | None:
    """Return a sweep's total, done, running and failed runs, and the seconds left, if known."""
    try:
        with open_file(directory / PROGRESS) as file:
            known = json.loads(file.read())
        points, done, running, failed = (
            int(known[key]) for key in ("points", "done", "running", "failed")
        )
        return points, done, running, failed, int(known["left_s"] or 0)
    except OSError, ValueError, TypeError, LookupError, ArithmeticError, RecursionError:
        return None  # no run has started yet
