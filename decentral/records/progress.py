"""What the user sees of a run: a progress bar on a terminal, plain lines elsewhere.

A run tells a `Watcher` how far it is, and asks it whether to stop. Signals such as Ctrl-C are
handled here too.
"""

import os
import signal
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from threading import Timer
from types import FrameType
from typing import TYPE_CHECKING, Any, TextIO

from rich.console import Console, ConsoleOptions, RenderableType
from rich.markup import escape
from rich.progress import (
    BarColumn,
    MofNCompleteColumn,
    Progress,
    TaskID,
    TextColumn,
    TimeRemainingColumn,
)
from rich.segment import Segment

if TYPE_CHECKING:
    from decentral.records.run_directory import Record

# Sent by Ctrl-C, by schedulers, and when a terminal is closed.
STOPPING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
LONG_S = 5.0  # an evaluation that takes longer gets a line
PLAIN_LINES = 20  # about this many lines for a run if the output is not a terminal
METRIC_FORMATS = {
    "loss": "loss {}",
    "consensus_distance": "consensus {}",
    "eval_loss": "eval loss {}",
    "eval_accuracy": "accuracy {}",
    "eval_accuracy_workers": "(workers' own {})",
}
# The columns that `launch` itself records.
OF_LAUNCH = ("step", "period", "lr", "bytes_sent", "time_s", "workers")
OF_LAUNCH += ("workers_lost", "workers_waiting")


class SafeConsole(Console):
    """A console that prints escape codes as text, because they may come from other people's runs.

    They could move the cursor, rename the window or fill the clipboard. Rich's own markup, such as
    [red], is also printed as text, unless markup=True is given.
    """

    def __init__(self, **options: Any):
        super().__init__(markup=False, **options)

    def render(
        self, renderable: RenderableType, options: ConsoleOptions | None = None
    ) -> Iterator[Segment]:
        for segment in super().render(renderable, options):
            yield segment if segment.control else segment._replace(text=visible(segment.text))


def visible(text: str) -> str:
    """The text with control characters spelled out, except line ends and tabs."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() or c in "\n\t" else ascii(c)[1:-1] for c in text)


class Watcher:
    """Follows a run. This base class shows nothing."""

    def say(self, line: str) -> None:
        """Show a line about the run."""

    def begin(self, steps: int, step: int) -> None:
        """A run of `steps` steps begins, or continues after `step` of them."""

    def evaluate(self) -> None:
        """An evaluation begins, and may take long. It ends before the next `advance`."""

    def advance(self, step: int, record: "Record | None") -> None:
        """`step` steps are finished. `record` is their record, if there is one."""

    def end(self) -> None:
        """The last step is finished."""

    def wants_stop(self) -> bool:
        """Whether to stop after this segment, with a checkpoint."""
        return False


class Bars(Progress):
    """The progress bars of runs on a terminal. Elsewhere there are none."""

    def __init__(self, console: Console):
        super().__init__(
            TextColumn("{task.fields[name]}step"),
            MofNCompleteColumn(),
            BarColumn(bar_width=None),
            TextColumn("{task.description}"),
            TimeRemainingColumn(),
            console=console,
            disable=not console.is_terminal,
        )

    def stop(self) -> None:
        if not self.disable:  # or rich prints an empty line
            super().stop()


class RunDisplay(Watcher):
    """Shows a run by a bar on a terminal, and by lines of text elsewhere. The `name` of the run is
    at the beginning of each."""

    def __init__(self, bars: Bars, name: str = ""):
        self._bars, self._name = bars, f"{name}  " if name else ""
        self._bar: TaskID | None = None
        self._long_evaluation = Timer(0, lambda: None)

    def say(self, line: str) -> None:
        print_line(self._bars.console, self._name + line)

    def begin(self, steps: int, step: int) -> None:
        self._steps, self._next_line = steps, step
        self._bars.start()
        self._bar = self._bars.add_task("", total=steps, completed=step, name=escape(self._name))

    def evaluate(self) -> None:
        """Without a bar, only an evaluation that takes long needs a line."""
        self._update(description="evaluating")
        if self._bars.disable:
            self._long_evaluation = Timer(LONG_S, self.say, ["evaluating"])
            self._long_evaluation.daemon = True
            self._long_evaluation.start()

    def advance(self, step: int, record: "Record | None") -> None:
        self._update(completed=step)
        if record is None:
            return
        self._update(description="  ".join(_metrics(record)[:2]))
        if "eval_loss" in record or (self._bars.disable and step >= self._next_line):
            self.say(record_line(record, self._steps))
            self._next_line = step + max(1, self._steps // PLAIN_LINES)

    def end(self) -> None:
        self._long_evaluation.cancel()
        self._bars.stop()

    def _update(self, **shown: Any) -> None:
        assert self._bar is not None, "begin comes first"
        self._long_evaluation.cancel()
        self._bars.update(self._bar, **shown)


class Terminal(RunDisplay):
    """Shows a run on the console, and stops it when a signal of STOPPING arrives inside `with`.

    Before the first step such a signal raises KeyboardInterrupt, and so does a second Ctrl-C later.
    """

    def __init__(self, console: Console):
        super().__init__(Bars(console))
        self._stop = False

    def __enter__(self) -> "Terminal":
        # With nohup, SIGHUP is ignored, and the run goes on when the terminal is closed.
        is_nohup = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
        numbers = [n for n in STOPPING if not (is_nohup and n == signal.SIGHUP)]
        self._signals = handling(numbers, self._handle)
        self._signals.__enter__()
        return self

    def __exit__(self, *_: object) -> None:
        self._signals.__exit__(None, None, None)

    def end(self) -> None:
        super().end()
        self._stop = True  # only Ctrl-C interrupts the writing of the results

    def wants_stop(self) -> bool:
        return self._stop

    def _handle(self, number: int, frame: FrameType | None) -> None:
        if self._bar is None or (self._stop and number == signal.SIGINT):
            raise KeyboardInterrupt
        if not self._stop:  # a closed terminal sends several
            self._stop = True
            with suppress(RuntimeError):  # the signal came while another line was being written
                self.say("stopping soon; Ctrl-C again stops at once")


@contextmanager
def handling(numbers: Iterable[signal.Signals], handler: Any) -> Iterator[None]:
    """Handle these signals with `handler` inside. Only the main thread can do this."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = {number: signal.signal(number, handler) for number in numbers}
    try:
        yield
    finally:
        for number, old in before.items():
            signal.signal(number, old)


@contextmanager
def delayed_signals() -> Iterator[None]:
    """Signals of STOPPING that arrive inside are handled at the end."""
    came: list[int] = []
    numbers = [number for number in STOPPING if callable(signal.getsignal(number))]
    try:
        with handling(numbers, lambda number, _: came.append(number)):
            yield
    finally:
        for number in came[:1]:
            signal.raise_signal(number)


def deaf_to_interrupts() -> AbstractContextManager[None]:
    """Processes that start inside ignore Ctrl-C, so that only this process handles it."""
    return handling([signal.SIGINT], signal.SIG_IGN)


@contextmanager
def ignoring_closed_output() -> Iterator[None]:
    """Inside, writing to standard output or error never fails, even if nobody reads it."""
    before = sys.stdout, sys.stderr
    sys.stdout, sys.stderr = (stream and _NeverFailing(stream) for stream in before)
    try:
        yield
    finally:
        sys.stdout, sys.stderr = before


class _NeverFailing:
    """A text stream that drops its text when nobody reads it any more."""

    def __init__(self, stream: TextIO):
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._stream, name)
        return partial(self._call, method) if name in ("write", "flush") else method

    def _call(self, method: Callable[..., Any], *arguments: str) -> Any:
        try:
            return method(*arguments)
        except OSError:
            # Redirect the file itself, because Python writes the rest of its buffer when it ends.
            nowhere = os.open(os.devnull, os.O_WRONLY)
            os.dup2(nowhere, self._stream.fileno())
            os.close(nowhere)


def print_line(console: Console, line: str) -> None:
    """Print a line as it is. Without a terminal use `print`, which is faster than rich."""
    if console.is_terminal:
        console.print(line, highlight=False, markup=False, soft_wrap=True)
    else:
        print(visible(line), file=console.file, flush=True)


def record_line(record: "Record", steps: int) -> str:
    """A record as one line of text."""
    step = f"step {record['step']:>{len(str(steps))}}/{steps}"
    return "  ".join([step, *_metrics(record)])


def _metrics(record: "Record") -> list[str]:
    # Records have null in place of numbers that are not finite.
    numbers = {name: "nan" if value is None else f"{value:.4f}" for name, value in record.items()}
    if "sim_time_s" not in record:  # of `launch`, where users choose what to log
        return [f"{name} {number}" for name, number in numbers.items() if name not in OF_LAUNCH]
    known = [text.format(numbers[name]) for name, text in METRIC_FORMATS.items() if name in numbers]
    return known + [f"{title} {numbers[name]}" for name, title in own_metrics(record).items()]


def own_metrics(record: "Record") -> dict[str, str]:
    """The columns of the averaged model that are metrics of the user's task, with their titles."""

    def is_of_workers(name: str) -> bool:
        return name.endswith("_workers") or f"{name.removesuffix('worst')}workers" in record

    return {
        name: name.removeprefix("eval_").replace("_", " ")
        for name in record
        if name.startswith("eval_") and name not in METRIC_FORMATS and not is_of_workers(name)
    }


def summary_title(summary: Mapping[str, Any]) -> str:
    return f"{summary['name']}: {summary['algorithm']}"


def summary_rows(summary: Mapping[str, Any]) -> list[tuple[str, str]]:
    """The results of a run, each with its name."""
    final = summary["final"] or {}
    rows = {
        "steps": (final.get("step"), "{}"),
        "loss": (final.get("loss"), "{:.4f}"),
        "consensus distance": (final.get("consensus_distance"), "{:.4f}"),
        "optimality gap": (final.get("optimality_gap"), "{:.3g}"),
        "eval loss": (final.get("eval_loss"), "{:.4f}"),
        "accuracy, averaged model": (final.get("eval_accuracy"), "{:.4f}"),
        "accuracy, workers' own": (final.get("eval_accuracy_workers"), "{:.4f}"),
        **{title: (final[name], "{:.4f}") for name, title in own_metrics(final).items()},
        "sent by all workers": (final.get("bytes_sent", 0) / 1e6, "{:.1f} MB"),
        "simulated time": (final.get("sim_time_s"), "{:.2f} s"),
        "training time": (final.get("time_s"), "{:.1f} s"),
        "evaluation time": (summary["evaluation_s"], "{:.1f} s"),
        "with start-up": (summary["seconds"], "{:.1f} s"),
    }
    return [(name, text.format(value)) for name, (value, text) in rows.items() if value is not None]
