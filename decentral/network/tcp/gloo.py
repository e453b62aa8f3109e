"""Keeps the threads of torch's gloo backend from slowing down the worker's own thread.

Each process group has a thread that waits for its sockets. While the worker posts a message, the
connection is locked, and a socket thread that wakes up spins on the lock
(https://github.com/pytorch/gloo/issues/246). If it wakes up on the worker's core, it preempts the
worker and spins until its time slice ends, which wastes 3 ms.
"""

import os
from contextlib import suppress
from pathlib import Path

THREAD_NAME = "gloo_tcp_loop"  # in torch 2.13
THREADS = Path("/proc/self/task")


def socket_threads() -> list[int]:
    """Return the ids of gloo's socket threads in this process. Only Linux lists them."""
    ids = []
    for thread in THREADS.iterdir() if THREADS.exists() else ():
        with suppress(OSError):  # it may have ended
            if (thread / "comm").read_text().strip() == THREAD_NAME:
                ids.append(int(thread.name))
    return ids


def never_preempt() -> None:
    """Schedule gloo's socket threads as batch work, which never preempts another thread."""
    for thread in socket_threads():
        with suppress(OSError):  # it may have ended; a container may forbid it
            if os.sched_getscheduler(thread) == os.SCHED_OTHER:
                os.sched_setscheduler(thread, os.SCHED_BATCH, os.sched_param(0))
