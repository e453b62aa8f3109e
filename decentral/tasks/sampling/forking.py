"""Separates a forked reader process from its worker. `Reader` in reader.py forks them.

A fork has all the worker's code and settings, wherever they were made, so it reads the same
batches. It also shares the worker's connections and file positions, which it must not use.
"""

import gc
import io
import os
import pickle
import socket
import stat
import sys
import threading
import time
from contextlib import suppress
from functools import cache
from multiprocessing.reduction import ForkingPickler
from typing import Any, NamedTuple

import torch

MIN_SHARED_BYTES = 2**17
WATCH_S = 0.5  # between two checks whether the worker is alive


class OpenFile(NamedTuple):
    """A file, pipe or socket of the worker. Only a regular file has a `position`."""

    descriptor: int
    status: os.stat_result
    position: int | None


def open_files() -> list[OpenFile]:
    """List this process's files, pipes and sockets, except the standard streams. Linux only."""
    files = []
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):  # it was closed meanwhile
            status = os.fstat(descriptor)
            if stat.S_ISREG(status.st_mode):
                files.append(OpenFile(descriptor, status, os.lseek(descriptor, 0, os.SEEK_CUR)))
            elif stat.S_ISSOCK(status.st_mode) or stat.S_ISFIFO(status.st_mode):
                files.append(OpenFile(descriptor, status, None))
    return [file for file in files if file.descriptor > 2]


def separate_from(worker: int, files: list[OpenFile]) -> None:
    """Make this forked process independent of the process `worker`, which had `files` open.

    Pipes and sockets appear closed by their other end. Otherwise the peers of a dead worker would
    see open connections, and several readers would mix their requests on one connection.
    """
    gc.freeze()  # destructors of the worker's garbage may wait for its threads, or call CUDA
    # A reader notices the death of its worker only between two batches.
    threading.Thread(target=_exit_after, args=(worker,), daemon=True).start()
    files = [file for file in files if _is_open(file)]
    closed, other_end = socket.socketpair()
    other_end.close()
    with closed:
        for file in files:
            if file.position is None:
                os.dup2(closed.fileno(), file.descriptor, inheritable=False)
            else:
                _reopen(file.descriptor, file.position)


def _exit_after(parent: int) -> None:
    while os.getppid() == parent:
        time.sleep(WATCH_S)
    os._exit(0)


def _is_open(file: OpenFile) -> bool:
    """Return whether `file` is still open. Another thread may have closed it before the fork."""
    try:
        return os.path.samestat(os.fstat(file.descriptor), file.status)
    except OSError:
        return False


def _reopen(descriptor: int, position: int) -> None:
    """Give this process its own position in a file, unless the file is only written, like a log."""
    import fcntl  # only on Unix

    flags = fcntl.fcntl(descriptor, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND)
    if flags & os.O_ACCMODE != os.O_WRONLY:
        own = os.open(f"/proc/self/fd/{descriptor}", flags)
        os.lseek(own, position, os.SEEK_SET)
        os.dup2(own, descriptor, inheritable=False)
        os.close(own)


class Pickled:
    """Unpickles as `value` in the process that has forked this one.

    The constructor pickles, so that its errors are not taken for those of the connection.
    """

    def __init__(self, value: Any):
        file = io.BytesIO()
        _Pickler(file).dump(value)
        self._content = file.getvalue()

    def __reduce__(self) -> tuple[Any, ...]:
        return pickle.loads, (self._content,)


class _Pickler(ForkingPickler):
    """Refers to classes that a worker cannot import by their address, which a fork preserves.

    Small tensors are copied, because sharing a tensor's memory takes a connection and a file.
    """

    def reducer_override(self, obj: Any) -> Any:
        if type(obj) is torch.Tensor:
            with suppress(TypeError, RuntimeError):  # NumPy lacks its dtype or layout
                if obj.nbytes < MIN_SHARED_BYTES and obj.is_contiguous():
                    return torch.from_numpy, (obj.numpy(),)
        if isinstance(obj, type) and not _is_importable(obj):
            return _class_at, (id(obj), obj.__qualname__)
        return NotImplemented


def _is_importable(kind: type) -> bool:
    module = sys.modules.get(kind.__module__)
    return kind.__module__ == "builtins" or getattr(module, kind.__qualname__, None) is kind


@cache
def _class_at(address: int, name: str) -> type:
    """Return the class `name` whose id is `address`."""
    pending: list[type] = [object]
    while pending:
        kind = pending.pop()
        if id(kind) == address and kind.__qualname__ == name:
            return kind
        pending += type.__subclasses__(kind)
    raise pickle.UnpicklingError(f"the class {name} exists only in the reader process")
