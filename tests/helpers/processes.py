"""Run a function on n processes that form a gloo group.

A process takes seconds to import torch, so the processes stay for the next call. On Linux they are
forked from one that has imported it. CUDA does not survive a fork, so with CUDA they start anew.
"""

import gc
import multiprocessing
import os
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from multiprocessing.connection import Connection, wait
from multiprocessing.context import ForkServerContext, SpawnContext
from pathlib import Path
from typing import Any
from unittest import mock

import psutil
import torch
import torch.distributed as dist

from decentral.network.tcp.sockets import LOCAL, open_store

PATIENCE_S = 240.0
CLEAN_S = 3.0  # for a process to collect the garbage of a call
MAX_THREADS = 12  # of a process that stays: a group that is left over has three
IMPORTED = [
    "pytest",
    "pandas",
    "torch._dynamo",
    "decentral.engines.cluster.worker",
    "decentral.wrapper.wrapping",
]


class _Process:
    """A process that is one rank in each call of `run_on_ranks`."""

    def __init__(self) -> None:
        context = new_context()
        self.connection, theirs = context.Pipe()
        self._process = context.Process(target=_serve, args=(theirs,), daemon=True)
        self._is_forked = isinstance(context, ForkServerContext)
        self._process.start()
        theirs.close()

    def is_clean(self) -> bool:
        """Whether it has collected the garbage of its last call, and can take the next one."""
        try:
            return self.connection.poll(CLEAN_S) and self.connection.recv()
        except EOFError, OSError:
            return False

    def is_worn(self) -> bool:
        """Whether a new fork costs less than the threads of the groups that torch keeps alive."""
        return self._is_forked and psutil.Process(self._process.pid).num_threads() > MAX_THREADS

    def end(self) -> None:
        self._process.kill()
        self._process.join()
        self.connection.close()


def new_context() -> ForkServerContext | SpawnContext:
    """The multiprocessing context that starts the processes, with imports done if possible."""
    if sys.platform != "linux" or torch.cuda.is_available():
        return multiprocessing.get_context("spawn")
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(IMPORTED)
    return context


_PROCESSES: list[_Process] = []


def run_on_ranks(
    n: int, function: Callable[..., Any], *arguments: Any, timeout_s: float = PATIENCE_S
) -> list[Any]:
    """`function(rank, *arguments)` on every rank, in a gloo group; its results by rank.

    `function` must be importable; an error on any rank is raised here with its traceback.
    """
    while len(_PROCESSES) < n:
        _PROCESSES.append(_Process())
    # The store listens before any rank connects. Else torch sleeps, and tries again.
    _store, port = open_store(LOCAL, timedelta(seconds=timeout_s))
    deadline = time.monotonic() + timeout_s
    ranks = {process.connection: rank for rank, process in enumerate(_PROCESSES[:n])}
    results: dict[int, Any] = {}
    try:
        for connection, rank in ranks.items():
            connection.send((rank, n, port, function, arguments))
        while len(results) < n:
            awaited = [connection for connection in ranks if ranks[connection] not in results]
            ready = wait(awaited, deadline - time.monotonic())
            assert ready, f"only ranks {sorted(results)} have finished"
            for connection in ready:
                assert isinstance(connection, Connection)
                rank = ranks[connection]
                try:
                    results[rank], error = connection.recv()
                except EOFError:
                    error = "its process died"
                if error:
                    raise AssertionError(f"rank {rank} failed:\n{error}")
                connection.send("received")
    except BaseException:  # the other ranks may wait forever
        _end_all()
        raise
    if not all(process.is_clean() for process in _PROCESSES[:n]):
        _end_all()
    for rank, process in enumerate(_PROCESSES):
        if process.is_worn():  # the others keep their ranks, which are in the caches of DTensor
            process.end()
            _PROCESSES[rank] = _Process()
    return [results[rank] for rank in range(n)]


def _end_all() -> None:
    while _PROCESSES:
        _PROCESSES.pop().end()


def _serve(connection: Connection) -> None:
    """Answer calls, and collect garbage between them.

    Each old group has a thread that wakes up a hundred times a second, so groups must go. But to
    destroy one whose exchange was given up can take minutes. Then the caller ends this process.
    """
    gc.disable()
    gc.freeze()
    torch.set_num_threads(1)
    while True:
        try:
            call = connection.recv()
        except EOFError:
            return
        connection.send(_answer(*call))
        connection.recv()  # the caller fetches tensors from a thread, which a collection blocks
        gc.collect()
        connection.send(True)


def _answer(rank, n, port, function, arguments):
    try:
        # Groups meet under a number that each process counts up by itself, in other groups too.
        dist.distributed_c10d._world.group_count = 0
        store = dist.TCPStore(LOCAL, port, is_master=False)
        dist.init_process_group("gloo", store=store, rank=rank, world_size=n)
        result = function(rank, *arguments)
        wait_for_all(store, rank, n)  # without the group, which the function may have broken
        dist.destroy_process_group()
        return result, None
    except BaseException:
        return None, traceback.format_exc()


def torchrun_environment(rank: int, world_size: int, per_machine: int = 1) -> dict[str, str]:
    """Return the variables that torchrun sets for `rank`, with `per_machine` ranks on a machine."""
    variables = {
        "RANK": rank,
        "WORLD_SIZE": world_size,
        "GROUP_RANK": rank // per_machine,
        "LOCAL_RANK": rank % per_machine,
        "LOCAL_WORLD_SIZE": per_machine,
        "TORCHELASTIC_RUN_ID": "test",
        "MASTER_ADDR": LOCAL,
        "MASTER_PORT": 1,  # unused if the process group exists already
        "OMP_NUM_THREADS": 1,
    }
    return {name: str(value) for name, value in variables.items()}


def with_accelerate(rank: int, function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a function that uses Accelerate in the group of this process, as under torchrun."""
    from accelerate.state import AcceleratorState

    n = dist.get_world_size()
    AcceleratorState._reset_state(reset_partial_state=True)  # it remembers the last test's group
    with mock.patch.dict(os.environ, torchrun_environment(rank, n, per_machine=n)):
        result = function(*arguments)
    AcceleratorState._reset_state(reset_partial_state=True)
    return result


@contextmanager
def working_in(folder: Path) -> Iterator[None]:
    """A relative path inside is as on a machine whose own disk is `folder`."""
    before = Path.cwd()
    folder.mkdir(exist_ok=True)
    os.chdir(folder)
    try:
        yield
    finally:
        os.chdir(before)


def wait_for_all(store, rank, n):
    store.set(f"here {rank}", "")
    store.wait([f"here {other}" for other in range(n)])
