"""Lets a worker stop waiting for gloo once its connections have been closed.

If a connection closes, gloo fails only the operations that have not begun. A message that is being
sent or received waits for its whole timeout, and Python cannot abort that wait. So `Transport`
leaves the wait to another thread, which it can abandon. It does the same with NCCL's start.
"""

import threading
import weakref
from collections.abc import Callable
from concurrent import futures
from queue import SimpleQueue
from typing import Any

from decentral.network.timeout import AdaptiveTimeout

Jobs = SimpleQueue[tuple[Callable[[], Any], futures.Future[Any]] | None]

THREAD_NAME = "decentral-waiter"
CHECK_S = 0.1  # the interval at which a wait checks for closed connections


class Disconnected(Exception):
    """Raised when the connections were closed before a wait had ended."""


class Waiter:
    """Runs blocking calls in one background thread, in order.

    A call that blocks delays all later calls, so only one thread may use a waiter at a time.

    Args:
        disconnected: An event that is set when the connections have been closed.
    """

    def __init__(self, disconnected: threading.Event):
        self._disconnected = disconnected
        self._jobs: Jobs = SimpleQueue()
        # A ThreadPoolExecutor would delay the process's exit until an abandoned call has ended.
        thread = threading.Thread(
            target=_run_jobs, args=(self._jobs,), name=THREAD_NAME, daemon=True
        )
        thread.start()
        weakref.finalize(self, self._jobs.put, None)

    def submit[T](self, call: Callable[[], T]) -> futures.Future[T]:
        """Start `call` after all earlier calls, without waiting for it."""
        result: futures.Future[T] = futures.Future()
        self._jobs.put((call, result))
        return result

    def wait[T](self, call: Callable[[], T], timeout: AdaptiveTimeout | None = None) -> T:
        """Return the result of `call`.

        Args:
            call: The blocking call.
            timeout: A timeout whose context the caller has entered, if `call` has none of its own.

        Raises:
            Disconnected: If `call` still blocks after the connections have been closed.
            TimeoutError: If `call` still blocks after `timeout`.
        """
        result = self.submit(call)
        while True:
            try:
                result.exception(CHECK_S)  # waits, without raising the error of `call`
            except futures.TimeoutError:
                if self._disconnected.is_set():
                    raise Disconnected from None
                if timeout is not None and timeout.remaining_s == 0:
                    raise TimeoutError from None
            else:
                return result.result()


def _run_jobs(jobs: Jobs) -> None:
    """Run the calls in `jobs` until it yields None."""
    while (job := jobs.get()) is not None:
        call, result = job
        try:
            result.set_result(call())
        except Exception as error:
            result.set_exception(error)
        del job, call, result  # a reference to an operation keeps its connection open
