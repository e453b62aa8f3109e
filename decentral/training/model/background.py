"""Runs the steps and exchanges of gradient buckets beside the backward pass of a CPU worker."""

from collections.abc import Callable, Iterator
from concurrent import futures
from contextlib import contextmanager

from decentral.network.stopwatch import Stopwatch

Job = Callable[[], None]


class Background:
    """A background thread that runs jobs in the order of submission.

    All steps use the same thread, because each new thread would keep its own freed memory.
    """

    def __init__(self) -> None:
        self._thread = futures.ThreadPoolExecutor(1, thread_name_prefix="buckets")

    @contextmanager
    def running(self, waits: Stopwatch) -> Iterator[Callable[[Job], Job]]:
        """Yield a function that starts a job, and returns a function that waits for that job.

        On exit, pending jobs are cancelled and the running job is awaited.

        Args:
            waits: The stopwatch of the worker's waiting time. Within the context, it counts only
                the time for which the caller is blocked, not the waits inside the jobs.
        """
        earlier_s, caller_waits = waits.take(), Stopwatch()
        started: list[futures.Future[None]] = []

        def start(job: Job) -> Job:
            started.append(future := self._thread.submit(job))

            def wait() -> None:
                with caller_waits:
                    future.result()

            return wait

        try:
            yield start
        finally:
            futures.wait([future for future in started if not future.cancel()])
            waits.reset(earlier_s + caller_waits.take())
