"""Keeps the threads of torch's gloo backend from slowing down the worker's own thread.

Each process group has a thread that waits for its sockets. While the worker posts a message, the
connection is locked, and a thread that wakes up for it polls the lock
(https://github.com/pytorch/gloo/issues/246). If it wakes up on the worker's processor, it displaces
the worker and polls in vain until its time slice is over: 3 ms in which nobody works.
"""

import os
from contextlib import suppress
from pathlib import Path

THREAD_NAME = "gloo_tcp_loop"  # in torch 2.13
THREADS = Path("/proc/self/task")


def socket_threads() -> list[int]:
    """The ids of gloo's socket threads in this process. Only Linux lists them."""
    found = []
    for thread in THREADS.iterdir() if THREADS.exists() else ():
        with suppress(OSError):  # it may have ended
            if (thread / "comm").read_text().strip() == THREAD_NAME:
                found.append(int(thread.name))
    return found


def never_preempt() -> None:
    """Schedule gloo's socket threads as batch work, which never preempts another thread."""
    for thread in socket_threads():
        with suppress(OSError):  # it may have ended; a container may forbid it
            if os.sched_getscheduler(thread) == os.SCHED_OTHER:
                os.sched_setscheduler(thread, os.SCHED_BATCH, os.sched_param(0))
