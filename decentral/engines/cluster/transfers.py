"""The driver's side of writing and reading checkpoints. worker_files.py is the workers' side.

A worker may finish writing while it trains, and then cannot answer a call. So it leaves its result
in the driver's store, where a thread of the driver waits for it.
"""

import json
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, count
from typing import Any

from decentral.engines.checkpoints.shared_tensors import Digests, in_common
from decentral.engines.cluster.processes.watchdog import STALL_FACTOR
from decentral.engines.cluster.processes.worker_group import WorkerGroup
from decentral.engines.cluster.processes.worker_handle import WorkerHandle
from decentral.engines.cluster.worker import ClusterWorker
from decentral.engines.cluster.worker_start import on_worker
from decentral.errors import UserError, WorkerError
from decentral.records.storage import Storage, StorageError, Written, background
from decentral.utils.wall_clock import WallClock

POLL_S = 0.02
PHASE = "the checkpoint"

Call = Callable[..., dict[int, list[Any]]]  # calls a method of `ClusterWorker` on all members


@dataclass
class _Transfer:
    """The files of one checkpoint that workers write or read.

    Attributes:
        folder: The folder of the checkpoint.
        workers: The workers that take part.
        changed_at: The time at which `progress` has last changed.
        progress: The bytes that each unfinished process has transferred.
        error: Why the driver has given up on the transfer, or None.
    """

    folder: str
    workers: Sequence[WorkerHandle]
    changed_at: float
    progress: list[int] = field(default_factory=list)
    error: str | None = None


class Transfers:
    """Makes the workers write and read checkpoints, and watches their progress.

    Args:
        group: The workers.
        call: Calls a method on all members, and returns the results of each worker's processes.
        timeout_s: `ray.timeout_s`. A transfer without progress fails after a multiple of it.
        clock: Measures that time.
    """

    def __init__(self, group: WorkerGroup, call: Call, timeout_s: float, clock: WallClock):
        self._group = group
        self._call = partial(call, phase=PHASE)
        self._limit_s = STALL_FACTOR * timeout_s
        self._clock = clock
        self._saves: list[tuple[_Transfer, Future[list[Written]]]] = []
        self._numbers = count()

    def check_storage(self, storage: Storage) -> None:
        """Raise UserError if a worker cannot read a test file that is written to `storage`."""
        group = self._group
        nodes = {worker: group.workers[worker].node for worker in group.members}
        with storage.probe() as name:
            answers = group.ask(nodes, on_worker, why_unreadable, storage.address, name)
        for worker, (reason, *_) in answers.items():
            if reason is not None:
                raise UserError(
                    f"worker {worker} on node {nodes[worker]} does not see the files in"
                    f" {storage.url} ({reason}); use storage that all nodes share, or set"
                    " checkpoint.path=s3://bucket/run",
                    "checkpoint.path",
                )

    def checkpoint_bytes(self) -> int:
        """Estimate the size of a checkpoint. Raise StorageError if a state cannot be saved."""
        shared = self._find_shared(None)
        answers = self._call(ClusterWorker.file_bytes, shared, len(self._group.members))
        return sum(chain(*answers.values()))

    def save(self, storage: Storage, folder: str) -> "Future[list[Written]]":
        """Make each worker start writing its state to `folder`. See `Engine.save`."""
        candidates = self._find_shared(None)  # compares samples, so that few are hashed whole
        shared = self._find_shared(candidates) if any(candidates) else candidates
        transfer = self._begin(folder)
        note = f"saved/{next(self._numbers)}"
        self._call(ClusterWorker.save, storage, folder, shared, self._group.members, note)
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
        self._call(ClusterWorker.load, storage, folder, files, sources)
        transfer = self._begin(folder)
        while True:
            states = self._poll(transfer)
            if transfer.error is not None:
                raise StorageError(transfer.error)
            if not transfer.progress:
                break
            time.sleep(POLL_S)
        _raise_first_error(states)

    def _begin(self, folder: str) -> _Transfer:
        workers = [self._group.workers[worker] for worker in self._group.members]
        return _Transfer(folder, workers, self._clock.now())

    def _find_shared(self, only: list[Digests] | None) -> list[Digests]:
        """Return the tensors that are equal on all workers, for each process of a worker."""
        by_worker = self._call(ClusterWorker.digests, only).values()
        _raise_first_error([*chain(*by_worker)])
        return [in_common(digests) for digests in zip(*by_worker, strict=True)]

    def _poll(self, transfer: _Transfer) -> list[Any]:
        """Update the progress of `transfer`, and return the `transferred` of its processes."""
        group = self._group
        workers = [handle.worker for handle in transfer.workers if group.is_present(handle)]
        answers = group.ask(
            workers,
            on_worker,
            ClusterWorker.transferred,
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
        results = [
            self._wait_for(transfer, handle, f"{note}/{handle.worker}/{process}")
            for handle in transfer.workers
            for process in range(handle.processes)
        ]
        _raise_first_error(results)
        return [file for files in results if isinstance(files, list) for file in files]

    def _wait_for(
        self, transfer: _Transfer, handle: WorkerHandle, key: str
    ) -> list[Written] | StorageError:
        """Return the result that a process of the worker `handle` leaves in the note `key`."""
        while True:
            error = transfer.error  # read first, so that a note from before the error counts
            if not self._group.is_present(handle):
                error = f"worker {handle.worker} failed before it had written its file"
            if text := self._group.read_note(key):
                result = json.loads(text)
                is_error = isinstance(result, str)
                return StorageError(result) if is_error else [Written(*file) for file in result]
            if error is not None:
                return StorageError(error)
            time.sleep(POLL_S)


def why_unreadable(worker: ClusterWorker, address: str, name: str) -> str | None:
    """Read the driver's test file `name` from the storage at `address`, on a worker's node.

    Return None if the file is there with the expected content, and the reason otherwise.
    """
    try:
        if Storage(address).read(name) == name.encode():
            return None
        return "another file is there"
    except (StorageError, UserError) as error:
        return str(error)


def _raise_first_error(results: Sequence[Any]) -> None:
    for result in results:
        if isinstance(result, StorageError):
            raise result
