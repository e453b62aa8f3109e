"""Runs the steps and exchanges of gradient buckets beside the backward pass of a CPU worker."""

from collections.abc import Callable, Iterator
from concurrent import futures
from contextlib import contextmanager

from decentral.network.stopwatch import Stopwatch

Job = Callable[[], None]


class Background:
    """One thread, which runs functions in the order in which they are started.

    All steps use the same thread, because each new thread would keep its own freed memory.
    """

    def __init__(self) -> None:
        self._thread = futures.ThreadPoolExecutor(1, thread_name_prefix="buckets")

    @contextmanager
    def running(self, waits: Stopwatch) -> Iterator[Callable[[Job], Job]]:
        """Yield a function that starts a job, and returns a function that waits for that job.

        No job outlives the context. Within it, `waits` measures only how long the caller waits for
        jobs. Their own waits delay nobody, because the caller computes meanwhile.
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
