"""Turns Ctrl-C, SIGTERM and a closed terminal into a stop with a checkpoint.

`decentral run`, `decentral.run`, `launch` and sweeps wrap their watcher in an `Interruptible`.
"""

import os
import signal
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import partial
from types import FrameType
from typing import TYPE_CHECKING, Any, TextIO

from decentral.records.progress import Watcher

if TYPE_CHECKING:
    from decentral.core.coordinator.columns import Record

# Sent by Ctrl-C, by schedulers, and when a terminal is closed.
STOPPING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class Interruptible(Watcher):
    """Forwards to `watcher` and, as a context manager, turns signals into a graceful stop.

    A signal in STOPPING requests a stop with a checkpoint. Before the first step, it raises
    KeyboardInterrupt instead, as does a second Ctrl-C. Only the main thread receives signals.

    Args:
        watcher: Displays the run.
        in_script: Whether to pass the signal on. The script's own handler is then called at once,
            and the context ends with that handler's exception, or else with SystemExit. If a
            handler of SIGHUP returns, as one that reopens a log does, the run continues.
    """

    def __init__(self, watcher: Watcher, in_script: bool = False):
        self._watcher = watcher
        self._in_script = in_script
        self._has_begun = self._stop = self._is_signalled = False
        self._exception: BaseException | None = None  # for the script
        self._is_handled = False  # whether the script's handler has returned
        self._has_callbacks = self._awaits_callbacks = False

    def __enter__(self) -> Interruptible:
        self._before = {number: signal.getsignal(number) for number in STOPPING}
        # Under nohup, keep ignoring SIGHUP, so that the run continues when the terminal closes.
        may_ignore = STOPPING if self._in_script else [signal.SIGHUP]
        numbers = [
            number
            for number, handler in self._before.items()
            if handler is not None and not (handler is signal.SIG_IGN and number in may_ignore)
        ]
        self._process = os.getpid()
        self._installed = ExitStack()
        if is_main_thread():
            self._installed.enter_context(handling(numbers, self._handle))
            self._installed.enter_context(ignoring_closed_output())
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._installed.close()
        if self._exception is not None and kind in (None, KeyboardInterrupt):
            raise self._exception from None

    def say(self, line: str) -> None:
        self._watcher.say(line)

    def showing_wait(self, activity: str) -> AbstractContextManager[None]:
        return self._watcher.showing_wait(activity)

    def begin(self, steps: int, step: int) -> None:
        self._has_begun = True
        self._stop = self._is_signalled  # a run in a race may begin several times
        self._watcher.begin(steps, step)

    def resize(self, steps: int) -> None:
        self._watcher.resize(steps)

    def evaluate(self) -> None:
        self._watcher.evaluate()

    def advance(self, step: int, record: Record | None) -> None:
        self._watcher.advance(step, record)

    def end(self) -> None:
        self._watcher.end()
        self._stop = True  # from now on, only Ctrl-C interrupts writing the results

    def wants_stop(self) -> bool:
        return self._script_stops(self._watcher.wants_stop()) or (
            self._stop and not self._awaits_callbacks
        )

    def last_callback(self) -> Callable[[Any], None]:
        """Return a callback to run after the script's callbacks, which may react to its handler."""

        def after_callbacks(progress: Any) -> None:
            self._script_stops(progress.stopped)
            self._awaits_callbacks = False

        self._has_callbacks = True
        return after_callbacks

    def _script_stops(self, stops: bool) -> bool:
        """Return `stops`. A script that handles a signal and stops the run expects its result."""
        if stops and self._is_handled:
            self._exception = None
        return stops

    def _handle(self, number: int, frame: FrameType | None) -> None:
        if os.getpid() != self._process:  # a fork, such as a worker of a pool, must still end
            self._installed.close()
            signal.raise_signal(number)
            return
        if self._in_script and self._exception is None:
            self._pass_on(signal.Signals(number), frame)
            if self._exception is None:
                return
        if not self._has_begun or (self._stop and number == signal.SIGINT):
            raise KeyboardInterrupt
        self._is_signalled = True
        if not self._stop:  # closing a terminal sends several signals
            self._stop = True
            with suppress(RuntimeError):  # the signal came while another line was being written
                self.say("stopping soon; Ctrl-C again stops at once")

    def _pass_on(self, number: signal.Signals, frame: FrameType | None) -> None:
        """Call the script's handler, and keep its exception until the checkpoint is written."""
        self._exception = SystemExit(128 + number)
        if callable(handler := self._before[number]):
            try:
                handler(number, frame)
                if number == signal.SIGHUP:
                    self._exception = None
                else:
                    self._is_handled, self._awaits_callbacks = True, self._has_callbacks
            except BaseException as exception:
                self._exception = exception


def is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


@contextmanager
def handling(numbers: Iterable[signal.Signals], handler: Any) -> Iterator[None]:
    """Install `handler` for the signals `numbers` within the context, if on the main thread."""
    if not is_main_thread():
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
    """Defer the Python handlers of SIGINT, SIGTERM and SIGHUP until the context exits."""
    received: list[int] = []
    numbers = [number for number in STOPPING if callable(signal.getsignal(number))]
    try:
        with handling(numbers, lambda number, _: received.append(number)):
            yield
    finally:
        for number in received[:1]:
            signal.raise_signal(number)


def ignoring_interrupts() -> AbstractContextManager[None]:
    """Ignore Ctrl-C within the context, so that child processes started there ignore it too."""
    return handling([signal.SIGINT], signal.SIG_IGN)


def init_loader_process(worker_init_fn: Callable[[int], None] | None, number: int) -> None:
    """Make a DataLoader's process outlive SIGTERM, so that its worker can finish a step and save.

    The process still exits with its loader, or with its parent.
    """
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    if worker_init_fn is not None:
        worker_init_fn(number)


@contextmanager
def ignoring_closed_output() -> Iterator[None]:
    """Suppress errors from writing to a closed stdout or stderr within the context."""
    before = sys.stdout, sys.stderr
    sys.stdout, sys.stderr = (stream and _NeverFailing(stream) for stream in before)
    try:
        yield
    finally:
        sys.stdout, sys.stderr = before


class _NeverFailing:
    """A text stream wrapper that discards output once the underlying stream is closed."""

    def __init__(self, stream: TextIO):
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._stream, name)
        return partial(self._call, method) if name in ("write", "flush") else method

    def _call(self, method: Callable[..., Any], *arguments: str) -> Any:
        """Call the stream's `method`. If it raises OSError, redirect the stream to /dev/null."""
        try:
            return method(*arguments)
        except OSError:
            # Redirect the file descriptor, because Python flushes its buffer again at exit.
            nowhere = os.open(os.devnull, os.O_WRONLY)
            os.dup2(nowhere, self._stream.fileno())
            os.close(nowhere)
