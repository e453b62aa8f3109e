"""Makes simulated runs in threads take turns, because a process has one set of generators."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

_lock = threading.RLock()  # a callback may start a run of its own


@contextmanager
def exclusive_generators(notify: Callable[[str], None]) -> Iterator[None]:
    """Keep the runs of other threads from seeding the global generators within the context."""
    if not _lock.acquire(blocking=False):
        notify(
            "warning: waiting for a run in another thread, because threads share their random"
            " numbers. Any that your own threads draw still change a run; use processes instead"
        )
        _lock.acquire()
    try:
        yield
    finally:
        _lock.release()
