"""Sends tensors from a GPU through gloo, without making the caller wait for the GPU.

`Transport` uses it during the backward pass. If the host waited there, the GPU would run out of
kernels at each gradient bucket. This has not run on a real GPU.
"""

import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, NamedTuple

import torch
from torch import Tensor

THREAD_NAME = "decentral-copies"


class _Copy(NamedTuple):
    """A copy in flight. The reference to `source` keeps torch from reusing its memory."""

    finished: torch.cuda.Event
    source: Tensor


class _Operation(NamedTuple):
    """A gloo operation that has not started yet. `started` receives the result of `start`."""

    start: Callable[[], Any]
    started: Future[Any]


class CopyQueue:
    """Copies tensors to the host in a side stream, and starts operations after those copies.

    A thread starts the operations in the order of submission, each as soon as all earlier copies
    have finished. The thread exists only while the queue is not empty.

    Attributes:
        failure: Why the queue has stopped, or None. No operation starts after a failure, because a
            peer would mistake it for the failed one.
    """

    def __init__(self, device: torch.device):
        self.failure: str | None = None
        self._device = device
        self._stream = torch.cuda.Stream(device)
        self._entries: deque[_Copy | _Operation] = deque()
        self._lock = threading.RLock()
        self._thread: threading.Thread | None = None

    def copy(self, buffer: Tensor, source: Tensor) -> None:
        """Copy `source` into the pinned `buffer`, after the work of the current stream so far."""
        self._stream.wait_stream(torch.cuda.current_stream(self._device))
        with torch.cuda.stream(self._stream):
            buffer.copy_(source, non_blocking=True)
        finished = torch.cuda.Event(blocking=True)  # the thread sleeps instead of spinning
        finished.record(self._stream)
        self._add(_Copy(finished, source))

    def submit[T](self, start: Callable[[], T]) -> Future[T]:
        """Call `start` after all earlier entries. If that fails, the future raises RuntimeError."""
        started: Future[T] = Future()
        self._add(_Operation(start, started))
        return started

    def flush(self) -> None:
        """Wait until all submitted operations have started or failed."""
        if (thread := self._thread) is not None:
            thread.join()

    def stop(self, reason: str) -> None:
        """Fail the operations that have not started, and drop their references to the group."""
        with self._lock:
            self.failure = self.failure or reason
            for operation in [each for each in self._entries if isinstance(each, _Operation)]:
                operation.started.set_exception(RuntimeError(self.failure))
            self._entries = deque(each for each in self._entries if isinstance(each, _Copy))

    def _add(self, entry: _Copy | _Operation) -> None:
        with self._lock:
            self._entries.append(entry)
            if self.failure is not None:
                self.stop(self.failure)
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name=THREAD_NAME, daemon=True)
                self._thread.start()

    def _run(self) -> None:
        while True:
            try:
                if not self._advance():
                    return
            except Exception as error:  # keep only the text: a traceback would hold the connections
                self.stop(str(error) or repr(error))

    def _advance(self) -> bool:
        """Wait for the next copy, or start the next operation. Return False if there is none."""
        with self._lock:
            if not self._entries:
                self._thread = None
                return False
            if isinstance(entry := self._entries[0], _Operation):
                entry.started.set_result(entry.start())
            self._entries.popleft()
        if isinstance(entry, _Copy):
            entry.finished.synchronize()
        return True
