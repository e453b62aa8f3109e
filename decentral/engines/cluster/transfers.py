"""The driver's side of writing and reading checkpoints. worker_files.py is the workers' side.

A worker may finish writing while it trains, and then cannot answer a call. So it leaves its result
in the driver's store, where a thread of the driver waits for it. The files of a process that cannot
use the storage pass through a relay of the driver.
"""

import json
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, wait
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, count
from typing import Any

import ray

from decentral.engines.checkpoints.shared_tensors import Digests, in_common
from decentral.engines.cluster.calls import saving
from decentral.engines.cluster.file_relay import FileRelay
from decentral.engines.cluster.processes.watchdog import STALL_FACTOR
from decentral.engines.cluster.processes.worker_group import WorkerGroup
from decentral.engines.cluster.processes.worker_handle import WorkerHandle
from decentral.engines.cluster.storage_access import PHASE, StorageAccess
from decentral.engines.cluster.worker_files import Route
from decentral.engines.cluster.worker_start import on_worker
from decentral.errors import StorageError, WorkerError
from decentral.records.storage import Storage, Written, background
from decentral.utils.wall_clock import WallClock

POLL_S = 0.02
# Timeouts for the storage in a check of the workers: at the start, and while training waits.
FIRST_CHECK_S = 30.0
LATER_CHECK_S = 10.0
CLEANUP_S = 1.0  # for the relay of an abandoned checkpoint to remove its partial files

Call = Callable[..., dict[int, list[Any]]]  # calls a function of calls/ on all members


@dataclass
class _Transfer:
    """The files of one checkpoint that workers write or read.

    Attributes:
        folder: The folder of the checkpoint.
        workers: The workers that take part.
        route: How their processes reach the storage.
        relay: Serves the processes that cannot use the storage, if there are any.
        changed_at: The time at which `progress` has last changed.
        progress: The bytes that each unfinished process has transferred.
        error: Why the driver has given up on the transfer, or None.
    """

    folder: str
    workers: Sequence[WorkerHandle]
    route: Route
    relay: FileRelay | None
    changed_at: float
    progress: list[int] = field(default_factory=list)
    error: str | None = None

    def close_relay(self) -> None:
        """Fail the files that are still passing through the driver."""
        if self.relay is not None:
            self.relay.close()

    def wait_for_relay(self) -> None:
        """Wait until the closed relay no longer writes, or until the driver has given up."""
        if self.relay is not None:
            while wait(self.relay.threads, CLEANUP_S).not_done:
                if self.error is not None:
                    return


class Transfers:
    """Makes the workers write and read checkpoints, and watches their progress.

    `call` calls a method on all members, and returns the results of each worker's processes. A
    transfer without progress fails after a multiple of `timeout_s`, which is `ray.timeout_s`.
    """

    def __init__(self, group: WorkerGroup, call: Call, timeout_s: float, clock: WallClock):
        self._group = group
        self._call = partial(call, phase=PHASE)
        self._limit_s = STALL_FACTOR * timeout_s
        self._clock = clock
        self._saves: list[tuple[_Transfer, Future[list[Written]]]] = []
        self._access = StorageAccess(group)
        self._numbers = count()

    def check_storage(self, storage: Storage) -> None:
        """Find the workers that cannot use `storage`, whose files then pass through the driver."""
        self._access.check(storage, FIRST_CHECK_S)

    def checkpoint_bytes(self) -> int:
        """Estimate the size of a checkpoint. Raise StorageError if a state cannot be saved."""
        shared = self._find_shared(None)
        answers = self._call(saving.size_of_files, shared, len(self._group.members))
        return sum(chain(*answers.values()))

    def save(self, storage: Storage, folder: str) -> Future[list[Written]]:
        """Make each worker start writing its state to `folder`. See `Engine.save`."""
        candidates = self._find_shared(None)  # compares samples, so that few are hashed whole
        shared = self._find_shared(candidates) if any(candidates) else candidates
        transfer = self._begin(storage, folder)
        note = f"saved/{next(self._numbers)}"
        members = self._group.members
        try:
            self._call(saving.save, transfer.route, folder, shared, members, note)
        except BaseException:
            transfer.close_relay()
            raise
        files = background(partial(self._collect, transfer, note))
        self._saves.append((transfer, files))
        return files

    def watch_saves(self, interruption: WorkerError | None) -> None:
        """Ask the writing workers for their progress, which also shows whether they are alive.

        Args:
            interruption: The error that has ended the workers' last call, if it is known.

        Raises:
            WorkerError: If the workers cannot answer. All unfinished saves have then failed.
        """
        group = self._group
        try:
            if any(group.workers[worker].calls for worker in group.members):
                raise interruption or WorkerError("an error has interrupted the workers")
            self._saves = [(transfer, files) for transfer, files in self._saves if not files.done()]
            for transfer, _ in self._saves:
                self._poll(transfer)
        except WorkerError as error:
            self.abandon_saves(str(error))
            raise

    def abandon_saves(self, reason: str) -> None:
        """Fail the saves whose files are not all written yet, and wait for their threads."""
        for transfer, files in self._saves:
            transfer.error = reason
            files.exception()
        self._saves = []

    def load(
        self,
        storage: Storage,
        folder: str,
        files: Mapping[str, Written],
        sources: Mapping[int, int],
    ) -> None:
        """Make each worker load its state, and wait for that. See `Engine.load`."""
        transfer = self._begin(storage, folder)
        try:
            self._call(saving.load, transfer.route, folder, files, sources)
            while True:
                states = self._poll(transfer)
                if transfer.error is not None:
                    raise StorageError(transfer.error)
                if not transfer.progress:
                    break
                time.sleep(POLL_S)
        finally:
            transfer.close_relay()
        _raise_first_error(states)

    def _begin(self, storage: Storage, folder: str) -> _Transfer:
        """Check any new members, and open a relay if a process needs one."""
        self._access.check(storage, LATER_CHECK_S)
        workers = [self._group.workers[worker] for worker in self._group.members]
        relayed = {
            (handle.worker, process)
            for handle in workers
            for process in range(handle.processes)
            if not self._access.has_access(handle, process)
        }
        relay = FileRelay(storage, ray.util.get_node_ip_address()) if relayed else None
        processes = sum(handle.processes for handle in workers)
        client = None if relay is None else relay.client
        route = Route(storage.address, storage.pauses_s, processes, relayed, client)
        return _Transfer(folder, workers, route, relay, self._clock.now())

    def _find_shared(self, only: list[Digests] | None) -> list[Digests]:
        """Return the tensors that are equal on all workers, for each process of a worker."""
        by_worker = self._call(saving.hash_tensors, only).values()
        _raise_first_error([*chain(*by_worker)])
        return [in_common(digests) for digests in zip(*by_worker, strict=True)]

    def _poll(self, transfer: _Transfer) -> list[Any]:
        """Update the progress of `transfer`, and return the `transferred` of its processes."""
        group = self._group
        workers = [handle.worker for handle in transfer.workers if group.is_present(handle)]
        answers = group.ask(
            workers,
            on_worker,
            saving.transferred,
            transfer.folder,
            phase=PHASE,
            keeps_state=True,
        )
        states = [*chain(*answers.values())]
        progress = [state for state in states if isinstance(state, int)]
        if progress != transfer.progress:
            transfer.progress = progress
            transfer.changed_at = self._clock.now()
        elif self._clock.now() - transfer.changed_at > self._limit_s:
            transfer.error = f"a transfer has made no progress for {self._limit_s:.0f} s"
        return states

    def _collect(self, transfer: _Transfer, note: str) -> list[Written]:
        """Wait for the results of all processes. This runs in a background thread.

        Raises:
            StorageError: If a file was not written. It is raised once no process is writing.
        """
        pending = {
            f"{note}/{handle.worker}/{process}": handle
            for handle in transfer.workers
            for process in range(handle.processes)
        }
        files: list[Written] = []
        errors: list[StorageError] = []
        try:
            while pending:
                # Lost workers come first: their connections may keep others waiting for the relay.
                key = min(pending, key=lambda key: self._group.is_present(pending[key]))
                result = self._result_of(transfer, pending[key], key)
                if result is None:
                    time.sleep(POLL_S)
                    continue
                del pending[key]
                if isinstance(result, StorageError):
                    errors.append(result)
                    transfer.close_relay()
                else:
                    files += result
        finally:
            transfer.close_relay()
        transfer.wait_for_relay()
        _raise_first_error(errors)
        return files

    def _result_of(
        self, transfer: _Transfer, handle: WorkerHandle, key: str
    ) -> list[Written] | StorageError | None:
        """Return the result that a process leaves in the note `key`, or None while it writes."""
        error = transfer.error  # read first, so that a note from before the error counts
        if not self._group.is_present(handle):
            error = f"worker {handle.worker} failed before it had written its file"
        if text := self._group.read_note(key):
            result = json.loads(text)
            if not isinstance(result, str):
                return [Written(*file) for file in result]
            error = result
        if error is None:
            return None
        self._access.check_again(handle)
        return StorageError(error)


def _raise_first_error(results: Sequence[Any]) -> None:
    for result in results:
        if isinstance(result, StorageError):
            raise result
