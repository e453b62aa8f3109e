"""Finds out which worker processes can read and write the storage of the checkpoints.

A process uses the storage itself only after it has passed this check. All others use file_relay.py.
A worker that joins later is checked before its first transfer, so an outage cannot stall a join.
"""

import threading
import uuid
from collections.abc import Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import contextmanager
from typing import Any

from decentral.engines.cluster.processes.worker_group import WorkerGroup
from decentral.engines.cluster.processes.worker_handle import WorkerHandle
from decentral.errors import StorageError, UserError
from decentral.records.storage import Damaged, Storage, background
from decentral.utils.messages import say

PHASE = "the checkpoint"
NOT_SHARED = "it is not shared"


class StorageAccess:
    """Checks the members of `group`, and remembers the results."""

    def __init__(self, group: WorkerGroup):
        self._group = group
        # Both are by incarnation, because a replacement may be on another node.
        self._checked: dict[str, str] = {}  # the address of the storage
        self._obstacles: dict[str, Sequence[str | None]] = {}  # one for each process
        self._reported_nodes: set[str] = set()

    def check(self, storage: Storage, timeout_s: float) -> None:
        """Check the members that are new, unless the driver cannot write to `storage` either.

        `timeout_s` limits each wait for the storage, on the driver and on the workers.
        """
        group = self._group
        handles = {
            worker: group.workers[worker]
            for worker in group.members
            if self._checked.get(group.workers[worker].incarnation) != storage.address
        }
        if not handles:
            return
        with _test_file(storage, timeout_s) as name:
            if name is None:
                return
            arguments = storage.address, name, timeout_s
            answers = group.ask(handles, why_unusable, *arguments, phase=PHASE, keeps_state=True)
        by_node: dict[str, str] = {}
        for worker, obstacles in answers.items():
            handle = handles[worker]
            self._checked[handle.incarnation] = storage.address
            self._obstacles[handle.incarnation] = obstacles
            for obstacle in filter(None, obstacles):
                by_node[handle.node] = obstacle
        if nodes := sorted(by_node.keys() - self._reported_nodes):
            self._reported_nodes.update(nodes)
            where = f"node {nodes[0]}" if len(nodes) == 1 else f"{len(nodes)} nodes"
            say(
                f"workers on {where} send their checkpoints through the driver, because they"
                f" cannot use {storage.url} ({by_node[nodes[0]]})"
            )

    def check_again(self, handle: WorkerHandle) -> None:
        """Include a worker in the next `check`, for example because its credentials may be gone."""
        self._checked.pop(handle.incarnation, None)

    def has_access(self, handle: WorkerHandle, process: int) -> bool:
        """Return whether a process of a worker has passed its last check."""
        obstacles = self._obstacles.get(handle.incarnation)
        return obstacles is not None and obstacles[process] is None


@contextmanager
def _test_file(storage: Storage, timeout_s: float) -> Iterator[str | None]:
    """Yield the name of a `Storage.probe`, or None if it is not written within `timeout_s`."""
    written: Future[Any] = Future()
    is_over = threading.Event()

    def keep_file() -> None:
        with storage.probe() as name:
            written.set_result(name)
            is_over.wait()
            for other in storage.files():  # workers need no permission to delete
                if other.startswith(f"{name}-"):
                    storage.discard(other)

    keeping = background(keep_file)
    try:
        wait([written, keeping], timeout_s, FIRST_COMPLETED)
        yield written.result() if written.done() else None
    finally:
        is_over.set()
        if written.done():
            wait([keeping], timeout_s)


def why_unusable(process: object, address: str, name: str, timeout_s: float) -> str | None:
    """Read the driver's test file `name` at `address` in a worker's process, and write another.

    Return None if both succeed within `timeout_s`, and the reason otherwise.
    """

    def attempt() -> str | None:
        try:
            storage = Storage(address)
            if storage.read(name) != name.encode():
                return NOT_SHARED
            storage.write(f"{name}-{uuid.uuid4().hex}", lambda file: file.write(name.encode()))
        except Damaged:
            return NOT_SHARED
        except (StorageError, UserError) as error:
            return str(error)
        return None

    result = background(attempt)
    wait([result], timeout_s)
    return result.result() if result.done() else f"no answer within {timeout_s:.0f} s"
