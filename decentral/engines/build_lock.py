"""Lets one process of a machine build a user's task first, because it may download files."""

import fcntl
import os
import tempfile
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from socket import gethostname


def lock_name() -> str:
    """Return the name of the lock that the processes of this driver share."""
    return f"{gethostname()}-{os.getpid()}"


def build_in_turn[T](lock: str, build: Callable[[], T], is_collective: bool = False) -> T:
    """Return `build()`. The first process builds alone, and the others then build together.

    A build that fails beside others is repeated alone. `lock` is the driver's `lock_name`.
    `is_collective` means that `build` may wait for other processes, so that none can go first.
    """
    path = Path(tempfile.gettempdir(), f"decentral-{lock}-{gethostname()}.lock")
    with ExitStack() as stack:
        file = None
        with suppress(OSError):  # the folder may be full, or its file system may lack locks
            opened = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
            stack.callback(os.close, opened)
            fcntl.flock(opened, fcntl.LOCK_UN)
            file = opened
        if file is None or os.fstat(file).st_uid != os.geteuid():
            return build()
        stack.callback(path.unlink, missing_ok=True)
        stack.callback(fcntl.flock, file, fcntl.LOCK_UN)  # a forked child may keep the file open
        if not is_collective and _try_to_lock(file):
            return build()
        fcntl.flock(file, fcntl.LOCK_SH)
        with suppress(Exception):
            return build()
        fcntl.flock(file, fcntl.LOCK_UN)
        fcntl.flock(file, fcntl.LOCK_EX)
        return build()


def _try_to_lock(file: int) -> bool:
    """Lock `file` exclusively without waiting, and return whether that has succeeded."""
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
