"""A process that has imported torch, and forks the workers of a local cluster.

Importing torch takes seconds in each worker. The fork server does it once, while Ray starts. For
each worker Ray runs launcher.py, which asks the fork server for a process. The fork server must
have one thread, because a fork copies only one. It does not import Ray itself, which reads the
environment when it is imported.

Python's own fork server serves only the process that started it, and here the launchers ask.
"""

import atexit
import gc
import importlib
import json
import os
import runpy
import select
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from decentral.imports import without_garbage_collection

REQUEST_S = 10.0  # for a launcher to send its request
REMOVAL_S = 60.0  # for Ray's processes to end, and to stop writing to the folder
# What to import for the workers of `decentral run`, and for those of `decentral launch`.
WORKER, LAUNCHED = "decentral.cluster.worker", "decentral.wrapper"
RAY_IMPORTS = "google.protobuf.json_format", "jsonschema", "requests"  # Ray needs them in each
THREADS = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS")  # OpenBLAS starts some when it is imported

# Started by `start_early` and not yet in use, by module.
_early: dict[str, tuple[subprocess.Popen[bytes], socket.socket]] = {}


def start_early(module: str = WORKER) -> None:
    """Start the process of the next `fork_server(..., module)` now.

    It imports torch while this process does.
    """
    if sys.platform == "linux" and module not in _early:
        _early[module] = _start(module)
        atexit.register(_end_early, module)


def _end_early(module: str) -> None:
    """End a fork server that nobody took, because the run was refused."""
    if module in _early:
        process, listener = _early.pop(module)
        with listener, process:
            process.kill()


@contextmanager
def fork_server(folder: str, module: str = WORKER) -> Iterator[str | None]:
    """A fork server for the cluster that is started inside. It has imported `module`.

    Its socket is in `folder`, the cluster's private folder. If this process is killed, the fork
    server removes the folder.

    Yields the address of its socket for launcher.py, or None on systems other than Linux.
    """
    if sys.platform != "linux":
        yield None
        return
    address = os.path.join(folder, "fork_server")
    process, listener = _early.pop(module, None) or _start(module)
    with process:
        try:
            with listener:
                listener.bind(address)
                listener.listen()
            # Only the fork server listens now. If it dies, launchers are refused at once.
            assert process.stdin is not None, "it is a pipe"
            with suppress(BrokenPipeError):  # it has died already
                os.write(process.stdin.fileno(), b"1")
            yield address
        finally:
            process.kill()


def _start(module: str) -> tuple[subprocess.Popen[bytes], socket.socket]:
    """Start a fork server. It ends when this process does, which closes its standard input.

    It waits for a byte there, and then for launchers at the socket.
    """
    listener = socket.socket(socket.AF_UNIX)
    number = listener.fileno()
    with signals_blocked(signal.SIGINT, signal.SIGHUP):  # as for Ray's own processes
        process = subprocess.Popen(
            [sys.executable, "-m", "decentral.cluster.fork_server", str(number), module],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            pass_fds=[number],
            env=os.environ | dict.fromkeys(THREADS, "1"),
        )
    return process, listener


@contextmanager
def signals_blocked(*signals: signal.Signals) -> Iterator[None]:
    """Processes started inside never get these signals; this process gets them at the end.

    A terminal sends Ctrl-C, and SIGHUP when it is closed, to all its processes. The driver handles
    them, and needs the other processes for its last checkpoint.
    """
    before = signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def main() -> None:
    with socket.socket(fileno=int(sys.argv[1])) as listener:
        with without_garbage_collection():
            importlib.import_module(sys.argv[2])
            with suppress(ImportError):  # another Ray may do without them
                for module in RAY_IMPORTS:
                    importlib.import_module(module)
        gc.collect()
        gc.freeze()  # else a collection in a worker writes to all shared memory, and so copies it
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # nobody waits for them: no zombies
        if not os.read(sys.stdin.fileno(), 1):  # the driver has ended before it needed workers
            return
        request, files = _serve(listener)
    _run_worker(request, files)


def _serve(listener: socket.socket) -> tuple[dict[str, Any], list[int]]:
    """Fork a process for each launcher that asks. Returns only in the new processes."""
    while True:
        ready, _, _ = select.select([listener, sys.stdin], [], [])
        if sys.stdin in ready:  # the driver has died
            _remove_for_good(os.path.dirname(listener.getsockname()))
            os._exit(0)
        connection, _ = listener.accept()
        with connection:
            files: list[int] = []
            try:
                request = _receive(connection, files)
                # The new process would not have the other threads, but the locks that they hold.
                if len(os.listdir("/proc/self/task")) == 1 and os.fork() == 0:
                    _confirm(connection, request["group"])
                    return request, files
            except (OSError, ValueError):
                pass  # the launcher gets no answer, and becomes the worker itself
            for file in files:
                os.close(file)


def _remove_for_good(folder: str) -> None:
    """Remove the folder of a cluster whose driver has died.

    Processes that end late may create it again: the workers, and Ray's own.
    """
    with suppress(ChildProcessError):  # which says that the last worker has ended
        os.wait()
    for _ in range(6):
        remove_folder(folder)
        time.sleep(0.5)


def remove_folder(folder: str) -> None:
    """Remove a folder to which processes that are about to end may still write."""
    end = time.monotonic() + REMOVAL_S
    while os.path.exists(folder) and time.monotonic() < end:
        shutil.rmtree(folder, ignore_errors=True)
        time.sleep(0.1)


def _receive(connection: socket.socket, files: list[int]) -> dict[str, Any]:
    """A launcher's request. Its standard input, output and error are added to `files`."""
    connection.settimeout(REQUEST_S)
    message, received, _, _ = socket.recv_fds(connection, 2**16, 3)
    files += received
    while not message.endswith(b"\n"):
        more = connection.recv(2**16)
        if not more:
            raise ValueError("the launcher is gone")
        message += more
    return json.loads(message)


def _confirm(connection: socket.socket, group: int) -> None:
    """Tell the launcher that this new process has started, and wait for its answer.

    Without an answer, end: the launcher has given up waiting, and becomes the worker itself.
    """
    with suppress(OSError):
        os.setpgid(0, group)  # Ray kills the whole group when a worker ends
        connection.sendall(b"1")
        if connection.recv(1):
            return
    os._exit(1)


def _run_worker(request: dict[str, Any], files: list[int]) -> None:
    """Take over the launcher's environment and open files, and run Ray's worker script."""
    for standard, file in enumerate(files):
        os.dup2(file, standard)
        os.close(file)
    os.environ.clear()
    os.environ.update(request["environment"])
    os.chdir(request["folder"])
    os.nice(request["niceness"] - os.nice(0))
    with open("/proc/self/oom_score_adj", "w") as file:
        file.write(request["oom_score"])
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, request["blocked"])
    import numpy as np

    np.random.seed()  # it was seeded before the fork; Python's generator is seeded at each fork
    script = request["arguments"][0]
    sys.argv[:] = request["arguments"]
    sys.path[0] = os.path.dirname(script)
    runpy.run_path(script, run_name="__main__")


if __name__ == "__main__":
    main()
