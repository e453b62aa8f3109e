"""Runs the steps and exchanges of gradient buckets beside the backward pass of a CPU worker."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from decentral.network.stopwatch import Stopwatch


class Background:
    """A context with one thread, which runs functions in the order in which they are started.

    Args:
        waits: Within the context, it measures only how long the caller waits for these functions.
            Their own waits delay nobody, because the caller computes meanwhile.
    """

    def __init__(self, waits: Stopwatch):
        self._waits = waits
        self._caller_waits = Stopwatch()
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="buckets")

    def __enter__(self) -> None:
        self._earlier_s = self._waits.take()

    def __exit__(self, *_: object) -> None:
        self._thread.shutdown(cancel_futures=True)
        self._waits.reset(self._earlier_s + self._caller_waits.take())

    def start(self, function: Callable[[], None]) -> Callable[[], None]:
        """Start `function`, and return a function that waits for it and raises its exception."""
        future = self._thread.submit(function)

        def wait() -> None:
            with self._caller_waits:
                future.result()

        return wait
