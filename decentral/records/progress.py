"""Display the progress of a run: as a progress bar on a terminal, and as plain lines elsewhere.

A run reports its progress to a `Watcher`, and asks the watcher whether to stop.
"""

import math
import re
import textwrap
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from threading import Timer
from typing import TYPE_CHECKING, Any

from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, RenderableType
from rich.markup import escape
from rich.progress import (
    BarColumn,
    MofNCompleteColumn,
    Progress,
    SpinnerColumn,
    TaskID,
    TextColumn,
    TimeElapsedColumn,
    TimeRemainingColumn,
)
from rich.segment import Segment

from decentral.utils.wall_clock import REAL_TIME, WallClock

if TYPE_CHECKING:
    from decentral.core.coordinator.columns import Record

LONG_S = 5.0  # without a progress bar, print a line if an evaluation takes longer than this
PLAIN_LINES = 20  # approximate number of progress lines per run if the output is not a terminal
LINE_INTERVAL_S = 60.0  # without a terminal, a progress line is due after this time
MIN_WIDTH = 50  # with less room, as after a run's long name, a record is not broken into lines
MAX_PLAIN = 1e6  # larger numbers, as in a run that diverges, have an exponent
METRIC_FORMATS = {
    "loss": "loss {}",
    "consensus_distance": "consensus {}",
    "validation_loss": "validation loss {}",
    "validation_accuracy": "validation accuracy {}",
    "eval_loss": "eval loss {}",
    "eval_accuracy": "accuracy {}",
    "eval_accuracy_workers": "(workers' own {})",
}
# Advice to copy: an indented command on its own line, or a command at the end of a sentence.
COMMAND = re.compile(r"^  (decentral|mkdir) .*|(decentral (run|launch|compare)|wandb sync) [^,;]*$")
# The columns that `launch` itself records.
LAUNCH_COLUMNS = ("step", "period", "lr", "bytes_sent", "time_s", "workers")
LAUNCH_COLUMNS += ("workers_lost", "workers_waiting")


class SafeConsole(Console):
    """A console that prints escape codes as text, because they may come from untrusted runs.

    Escape codes could move the cursor, rename the window or fill the clipboard. Rich's markup, such
    as [red], is also printed literally unless `markup=True` is passed.
    """

    def __init__(self, **options: Any):
        super().__init__(markup=False, **options)

    def render(
        self, renderable: RenderableType, options: ConsoleOptions | None = None
    ) -> Iterator[Segment]:
        """Render `renderable` for the console, with the control characters in its text escaped."""
        for segment in super().render(renderable, options):
            yield segment if segment.control else segment._replace(text=visible(segment.text))


def visible(text: str) -> str:
    """Escape the control characters in `text`, except newlines and tabs."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() or c in "\n\t" else ascii(c)[1:-1] for c in text)


class Watcher:
    """Receives progress updates from a run. This base class displays nothing."""

    def say(self, line: str) -> None:
        """Display a message about the run."""

    def showing_wait(self, activity: str) -> AbstractContextManager[None]:
        """Return a context in which the run waits for `activity`, such as the start of Ray."""
        return nullcontext()

    def begin(self, steps: int, step: int) -> None:
        """Handle the start of a run of `steps` steps, of which `step` are already finished."""

    def resize(self, steps: int) -> None:
        """Handle a new total of `steps`, which other workers need for the run's `epochs`."""

    def evaluate(self) -> None:
        """Handle the start of an evaluation, which ends before the next call to `advance`."""

    def advance(self, step: int, record: "Record | None") -> None:  # noqa: UP037 is public
        """Handle progress up to `step`. `record` holds that step's metrics, or is None."""

    def end(self) -> None:
        """Handle the end of training."""

    def wants_stop(self) -> bool:
        """Return whether the run should write a checkpoint and stop at the next opportunity."""
        return False


class Bars(Progress):
    """Progress bars for runs. They are disabled if the console is not a terminal."""

    def __init__(self, console: Console):
        super().__init__(
            TextColumn("{task.fields[name]}step"),
            MofNCompleteColumn(),
            BarColumn(bar_width=None),
            TextColumn("{task.description}"),
            TimeRemainingColumn(),
            console=console,
            disable=not console.is_terminal,
            redirect_stdout=_may_redirect(console),
        )

    def stop(self) -> None:
        if not self.disable:  # otherwise rich prints an empty line
            super().stop()


def _may_redirect(console: Console) -> bool:
    """Return whether standard output may be shown above a live display. That of a pipe may not."""
    return not console.stderr or Console().is_terminal


class _PeriodicLine:
    """Provides a progress line every `LINE_INTERVAL_S` seconds, for the log of a job."""

    def __init__(self, clock: WallClock):
        self._clock = clock
        self.restart()

    def restart(self) -> None:
        self._due_s = self._clock.now() + LINE_INTERVAL_S
        self._metrics: Record = {}

    def advance(self, step: int, steps: int, record: Record | None) -> str | None:
        """Return a line with the newest metrics of this interval if it has ended, or else None."""
        self._metrics |= record or {}
        if self._clock.now() < self._due_s:
            return None
        line = record_line(self._metrics | {"step": step}, steps)
        self.restart()
        return line


class RunDisplay(Watcher):
    """Shows a run as a progress bar on a terminal, and as lines of text elsewhere.

    The bar and each line are prefixed with `name`.
    """

    def __init__(self, bars: Bars, name: str = ""):
        self._bars = bars
        self._name = f"{name}  " if name else ""
        self._bar: TaskID | None = None
        self._long_evaluation = Timer(0, lambda: None)

    def say(self, line: str) -> None:
        print_message(self._bars.console, self._name + line)

    @contextmanager
    def showing_wait(self, activity: str) -> Iterator[None]:
        """Show a spinner with the elapsed time, or one line if the console is not a terminal."""
        if self._bars.disable:
            self.say(activity)
            yield
            return
        columns = SpinnerColumn(), TextColumn(escape(activity)), TimeElapsedColumn()
        console = self._bars.console
        with Progress(
            *columns, console=console, transient=True, redirect_stdout=_may_redirect(console)
        ) as spinner:
            spinner.add_task("")
            yield

    def begin(self, steps: int, step: int) -> None:
        self._steps = steps
        self._next_line = step
        self._periodic = _PeriodicLine(REAL_TIME)
        self._bars.start()
        self._bar = self._bars.add_task("", total=steps, completed=step, name=escape(self._name))

    def resize(self, steps: int) -> None:
        self._steps = steps
        self._update(total=steps)

    def evaluate(self) -> None:
        """Show "evaluating" on the progress bar.

        If there is no bar, print that word instead, once the evaluation has taken `LONG_S` seconds.
        """
        self._update(description="evaluating")
        if self._bars.disable:
            self._long_evaluation = Timer(LONG_S, self.say, ["evaluating"])
            self._long_evaluation.daemon = True
            self._long_evaluation.start()

    def advance(self, step: int, record: Record | None) -> None:
        """Move the progress bar to `step`, and show the metrics in `record`, if any.

        Evaluations are also printed as lines. Without a bar, so are about `PLAIN_LINES` other
        records, and at least about one line a minute.
        """
        self._update(completed=step)
        if record is not None:
            self._show_record(step, record)
        if self._bars.disable and (line := self._periodic.advance(step, self._steps, record)):
            self.say(line)

    def _show_record(self, step: int, record: Record) -> None:
        self._update(description=escape("  ".join(_metrics(record)[:2])))
        is_evaluation = "eval_loss" in record or "validation_loss" in record
        if is_evaluation or (self._bars.disable and step >= self._next_line):
            console = self._bars.console  # scripts that read a pipe expect one line for each step
            width = console.width - len(self._name) if console.is_terminal else math.inf
            for line in record_lines(record, self._steps, width):
                self.say(line)
            self._next_line = step + max(1, self._steps // PLAIN_LINES)
            self._periodic.restart()

    def end(self) -> None:
        """Stop the progress bar, and cancel any pending "evaluating" message."""
        self._long_evaluation.cancel()
        self._bars.stop()

    def _update(self, **shown: Any) -> None:
        """Pass `shown` to rich's `Progress.update`, and cancel any pending "evaluating" message."""
        assert self._bar is not None, "begin comes first"
        self._long_evaluation.cancel()
        self._bars.update(self._bar, **shown)


class Terminal(RunDisplay):
    """Shows a single run on `console`."""

    def __init__(self, console: Console):
        super().__init__(Bars(console))


class Messages(Watcher):
    """Prints a run's messages and warnings on `console`, and its progress about once a minute."""

    def __init__(self, console: Console, clock: WallClock = REAL_TIME):
        self._console = console
        self._periodic = _PeriodicLine(clock)
        self._steps = 0

    def begin(self, steps: int, step: int) -> None:
        self._steps = steps
        self._periodic.restart()

    def resize(self, steps: int) -> None:
        self._steps = steps

    def advance(self, step: int, record: Record | None) -> None:
        if line := self._periodic.advance(step, self._steps, record):
            with suppress(OSError):  # a closed or full log must not end the run
                self.say(line)

    def say(self, line: str) -> None:
        print_message(self._console, line)


def print_line(console: Console, line: str) -> None:
    """Print a line to `console` without markup or wrapping."""
    if console.is_terminal:
        console.print(line, highlight=False, markup=False, soft_wrap=True)
    else:
        # The built-in `print` is faster than rich.
        print(visible(line), file=console.file, flush=True)


def print_message(console: Console, text: str) -> None:
    """Print a message like `print_line`, but break it between words on a terminal."""
    print_line(console, wrapped(text, console))


def wrapped(text: str, console: Console) -> str:
    """Break the long lines of `text` between words, if `console` is a terminal.

    A command at the end of a line stays in one piece, so that it can be copied.
    """
    if not console.is_terminal:
        return text
    wrap = textwrap.TextWrapper(
        console.width, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False
    )
    lines = (COMMAND.sub(lambda m: m[0].replace(" ", "\xa0"), line) for line in text.split("\n"))
    return "\n".join(map(wrap.fill, lines)).replace("\xa0", " ")


def record_lines(record: Record, steps: int, width: float) -> list[str]:
    """Format a record as lines of at most `width` columns, which break between its metrics.

    If one line is not enough, the metrics of each held-out set begin a new line.
    """
    if cell_len(line := record_line(record, steps)) <= width or width < MIN_WIDTH:
        return [line]
    lines = [_step(record, steps)]
    for metric in _metrics(record):
        begins_set = metric.startswith(("eval loss", "validation loss"))
        if begins_set or cell_len(f"{lines[-1]}  {metric}") > width:
            lines.append(" " * len(_step(record, steps)))
        lines[-1] += f"  {metric}"
    return lines


def record_line(record: Record, steps: int) -> str:
    """Format a record as one line of text. `steps` is the total number of steps of the run."""
    return "  ".join([_step(record, steps), *_metrics(record)])


def _step(record: Record, steps: int) -> str:
    return f"step {record['step']:>{len(str(steps))}}/{steps}"


def _number(value: float | None) -> str:
    """Format a metric. Records have None in place of numbers that are not finite."""
    if value is None:
        return "nan"
    return f"{value:.4f}" if abs(value) < MAX_PLAIN else f"{value:.3e}"


def _metrics(record: Record) -> list[str]:
    """Format the metrics of a record as strings such as `loss 0.1234`."""
    numbers = {name: _number(value) for name, value in record.items()}
    if "sim_time_s" not in record:  # a record of `launch`, where users choose what to log
        return [
            f"{name} {number}" for name, number in numbers.items() if name not in LAUNCH_COLUMNS
        ]
    known = [text.format(numbers[name]) for name, text in METRIC_FORMATS.items() if name in numbers]
    return known + [f"{title} {numbers[name]}" for name, title in custom_metrics(record).items()]


def custom_metrics(record: Record) -> dict[str, str]:
    """Map the name of each user-defined held-out metric in `record` to a title for display.

    Only metrics of the averaged model are included, not those of the workers' local models.
    """

    def is_worker_metric(name: str) -> bool:
        return name.endswith("_workers") or f"{name.removesuffix('worst')}workers" in record

    return {
        name: name.removeprefix("eval_").replace("_", " ")
        for name in record
        if name.startswith(("eval_", "validation_"))
        and name not in METRIC_FORMATS
        and not is_worker_metric(name)
    }


def summary_title(summary: Mapping[str, Any]) -> str:
    """Return the heading `NAME: ALGORITHM` for a run's summary."""
    return f"{summary['name']}: {summary['algorithm']}"


def summary_rows(summary: Mapping[str, Any], with_clock: bool) -> list[tuple[str, str]]:
    """Format a run's summary as (name, value) rows, with its simulated time if `with_clock`."""
    final = summary["final"] or {}
    rows = {
        "steps": (summary.get("step", final.get("step")), "{}"),
        "loss": (final.get("loss"), "{:.4f}"),
        "consensus distance": (final.get("consensus_distance"), "{:.4f}"),
        "optimality gap": (final.get("optimality_gap"), "{:.3g}"),
        "validation loss": (final.get("validation_loss"), "{:.4f}"),
        "validation accuracy": (final.get("validation_accuracy"), "{:.4f}"),
        "eval loss": (final.get("eval_loss"), "{:.4f}"),
        "accuracy, averaged model": (final.get("eval_accuracy"), "{:.4f}"),
        "accuracy, workers' own": (final.get("eval_accuracy_workers"), "{:.4f}"),
        **{title: (final[name], "{:.4f}") for name, title in custom_metrics(final).items()},
        "best model": (summary.get("best"), "{0[metric]} {0[value]:.4f} at step {0[step]}"),
        "sent by all workers": (final.get("bytes_sent", 0) / 1e6, "{:.1f} MB"),
        "worker failures": (len(summary.get("failures", ())) or None, "{}"),
        "simulated time": (final.get("sim_time_s") if with_clock else None, "{:.2f} s"),
        "real time": (summary["seconds"], "{:.1f} s"),
        **{f"  {part}": (value, "{:.1f} s") for part, value in summary.get("time", {}).items()},
    }
    return [
        (name, _number(value) if text == "{:.4f}" else text.format(value))
        for name, (value, text) in rows.items()
        if value is not None
    ]
