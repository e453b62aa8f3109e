"""A process that imports torch once and forks the workers of a local cluster.

Importing torch takes seconds in each worker. The fork server imports it while Ray starts. For each
worker Ray runs worker_script.py (the *launcher*), which requests a process from the fork server.
The fork server must have a single thread, because a fork copies only one. It does not import Ray,
which reads the environment on import.

Python's own fork server does not fit: it serves only the process that started it.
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

from decentral.utils.imports import without_garbage_collection

REQUEST_S = 10.0  # timeout for a launcher to send its request
REMOVAL_S = 60.0  # timeout for Ray's processes to exit and stop writing to the folder
# What to import for the workers of `decentral run`, and for those of `decentral launch`.
WORKER = "decentral.engines.cluster.calls"
LAUNCHED = "decentral.wrapper.wrapping"
RAY_IMPORTS = "google.protobuf.json_format", "jsonschema", "requests"  # each Ray worker needs them
THREADS = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS")  # OpenBLAS starts threads on import

# Started by `start_early` and not yet in use, by module.
_early: dict[str, tuple[subprocess.Popen[bytes], socket.socket]] = {}


def start_early(module: str = WORKER) -> None:
    """Start a fork server now, so that it imports `module` while this process does other work.

    The next `fork_server` context for the same module uses this server.
    """
    if sys.platform == "linux" and module not in _early:
        _early[module] = _start(module)
        atexit.register(_end_early, module)


def _end_early(module: str) -> None:
    """Kill a fork server from `start_early` that was never used, as when a config is rejected."""
    if module in _early:
        process, listener = _early.pop(module)
        with listener, process:
            process.kill()


@contextmanager
def fork_server(folder: str, module: str = WORKER) -> Iterator[str | None]:
    """Run a fork server for the cluster that is started in this context.

    Args:
        folder: The cluster's private folder, which holds the socket. If this process is killed, the
            fork server removes the folder.
        module: The module that the fork server imports before it forks.

    Yields:
        The address of the socket for worker_script.py, or None on systems other than Linux.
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
    """Start a fork server that imports `module`. Return its process and its unbound socket.

    The server waits for one byte on its standard input before it accepts requests. It exits when
    its standard input closes, that is, when this process exits.
    """
    listener = socket.socket(socket.AF_UNIX)
    number = listener.fileno()
    with signals_blocked(signal.SIGINT, signal.SIGHUP, signal.SIGTERM, signal.SIGTSTP):
        process = subprocess.Popen(
            [
                sys.executable,
                "-m",
                "decentral.engines.cluster.processes.fork_server",
                str(number),
                module,
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            pass_fds=[number],
            env=os.environ | dict.fromkeys(THREADS, "1"),
        )
    return process, listener


@contextmanager
def signals_blocked(*signals: signal.Signals) -> Iterator[None]:
    """Block `signals` in this context. Processes started meanwhile keep them blocked.

    This process receives pending signals when the context ends. Blocking protects child processes
    from a terminal's SIGINT and SIGHUP, and from the SIGTERM that SLURM and systemd send to every
    process, so that they survive until the last checkpoint is written.
    It also keeps Ctrl-Z (SIGTSTP) from suspending Ray's head. The workers have their own process
    groups, so they would keep running, and exit after eight minutes without an answer of the head.
    """
    before = signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def main() -> None:
    """Run the fork server: import the module named in `sys.argv`, then fork workers on demand."""
    with socket.socket(fileno=int(sys.argv[1])) as listener:
        with without_garbage_collection():
            importlib.import_module(sys.argv[2])
            with suppress(ImportError):  # other versions of Ray may not install them
                for module in RAY_IMPORTS:
                    importlib.import_module(module)
        gc.collect()
        gc.freeze()  # otherwise a collection in a worker writes to, and so copies, all shared pages
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # reaps children automatically
        if not os.read(sys.stdin.fileno(), 1):  # the driver has ended before it needed workers
            return
        request, files = _serve(listener)
    _run_worker(request, files)


def _serve(listener: socket.socket) -> tuple[dict[str, Any], list[int]]:
    """Accept requests for new workers on `listener`, and fork a process for each request.

    The parent never returns. Each child returns its request, and the file descriptors that it
    should use as stdin, stdout and stderr.
    """
    # The listener keeps its number from the driver, and `select.select` refuses those above 1023.
    sources = select.poll()
    sources.register(listener, select.POLLIN)
    sources.register(sys.stdin, select.POLLIN)
    while True:
        ready = [descriptor for descriptor, _ in sources.poll()]
        if sys.stdin.fileno() in ready:  # the driver has died
            _remove_for_good(os.path.dirname(listener.getsockname()))
            os._exit(0)
        connection, _ = listener.accept()
        with connection:
            files: list[int] = []
            try:
                request = _receive(connection, files)
                # A fork would inherit the locks of other threads, but not the threads.
                if len(os.listdir("/proc/self/task")) == 1 and os.fork() == 0:
                    _confirm(connection, request["group"])
                    return request, files
            except OSError, ValueError:
                pass  # the launcher gets no answer, and becomes the worker itself
            for file in files:
                os.close(file)


def _remove_for_good(folder: str) -> None:
    """Remove the folder of a cluster whose driver has died.

    Removal is repeated, because workers and Ray processes that exit late may recreate the folder.
    """
    with suppress(ChildProcessError):  # raised when the last worker has exited
        os.wait()
    for _ in range(6):
        remove_folder(folder)
        time.sleep(0.5)


def remove_folder(folder: str) -> None:
    """Remove `folder`, retrying while exiting processes still write to it."""
    end = time.monotonic() + REMOVAL_S
    while os.path.exists(folder) and time.monotonic() < end:
        shutil.rmtree(folder, ignore_errors=True)
        time.sleep(0.1)


def _receive(connection: socket.socket, files: list[int]) -> dict[str, Any]:
    """Read and return a JSON request for a new worker from `connection`.

    The sender's stdin, stdout and stderr descriptors arrive with it, and are appended to `files`.
    """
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
    """Join process group `group`, and tell the requesting script that the fork succeeded.

    Exit if the script does not acknowledge. It has then timed out, and starts the worker itself.
    """
    with suppress(OSError):
        os.setpgid(0, group)  # Ray kills the whole group when a worker ends
        connection.sendall(b"1")
        if connection.recv(1):
            return
    os._exit(1)


def _run_worker(request: dict[str, Any], files: list[int]) -> None:
    """Run Ray's worker script in this forked process, with the environment in `request`.

    The descriptors in `files` become stdin, stdout and stderr.
    """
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
