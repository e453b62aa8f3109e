"""Writes and reads the checkpoint files of one process of a worker, in the background.

Links to a bucket may differ widely in speed. So no call waits for a transfer: the driver
(transfers.py) polls, and can tell a slow transfer from a worker that hangs.
"""

import json
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import Future
from typing import Any, NamedTuple

from decentral.engines.checkpoints import shared_tensors
from decentral.engines.checkpoints.shared_tensors import Digests
from decentral.engines.checkpoints.state_files import (
    apply_state,
    failing_only_the_checkpoint,
    start_writing,
)
from decentral.engines.cluster.file_relay import RelayedStorage
from decentral.errors import StorageError
from decentral.records.storage import StateStorage, Storage, Written, background
from decentral.training.ema import merged_state


class Route(NamedTuple):
    """How the processes reach the storage. Not all of them can create a `Storage` for it.

    Attributes:
        address: See `Storage.address`.
        pauses_s: See `Storage.pauses_s`.
        processes: The number of processes of all workers.
        relayed: The worker and the index of each process that must use `relay`.
        relay: The connection through the driver, if any process needs it.
    """

    address: str
    pauses_s: Sequence[float]
    processes: int
    relayed: Collection[tuple[int, int]]
    relay: RelayedStorage | None

    def storage_of(self, worker: int, process: int) -> StateStorage:
        """Return the storage for one process of `worker`."""
        if self.relay is not None and (worker, process) in self.relayed:
            return self.relay
        storage = Storage(self.address)
        storage.pauses_s = self.pauses_s
        return storage


def stored_workers(files: Collection[str]) -> list[int]:
    """Return the ids of the workers whose states are among the `files` of a checkpoint."""
    matches = (re.fullmatch(r"worker-(\d+)\.pt", name) for name in files)
    return sorted(int(match[1]) for match in matches if match)


class WorkerFiles:
    """The transfers of the process with the index `process` in the worker `number`."""

    def __init__(self, number: int, process: int):
        self._number = number
        self._process = process
        # Both are by folder, because a stop saves while an older checkpoint is still uploading.
        self._transfers: dict[str, tuple[StateStorage, Future[Any], Callable[[Any], None]]] = {}
        self._errors: dict[str, StorageError] = {}

    def save(
        self,
        route: Route,
        folder: str,
        get_state: Callable[[], Any],
        shared: Digests,
        members: Sequence[int],
        report: Callable[[str], None],
    ) -> None:
        """Start writing a state, and a piece of the tensors that are `shared` by all `members`.

        When writing has ended, `report` gets the written files or the error's message, as JSON.
        """
        storage = route.storage_of(self._number, self._process)
        own, common = (self._name(kind, self._number) for kind in ("worker", "shared"))
        names = [self._name("shared", worker) for worker in members]
        try:
            with failing_only_the_checkpoint():
                state = get_state()
                contents = {own: state}
                if shared:
                    pieces = shared_tensors.split(state, shared, names, common)
                    contents[own], contents[common] = pieces
                writing = start_writing(storage, folder, state, contents, route.processes)
        except StorageError as error:
            report(json.dumps(str(error)))
            return

        def write() -> None:
            error = writing.exception()
            report(json.dumps(writing.result() if error is None else str(error)))

        self._transfers[folder] = storage, background(write), lambda _: None

    def load(
        self,
        route: Route,
        folder: str,
        files: Mapping[str, Written],
        source: int,
        apply: Callable[[Any], None],
        merges: Sequence[tuple[int, float]] = (),
    ) -> None:
        """Start reading the state of the worker `source`. `poll` passes it to `apply`.

        `merges` lists the workers whose moving averages are merged into it; see `plan_merges`.
        """
        storage = route.storage_of(self._number, self._process)
        name = self._name("worker", source)

        def merge_ema(state: Any, worker: int, share: float) -> None:
            other_name = self._name("worker", worker)
            stored = shared_tensors.read_state(storage, folder, other_name, files)
            apply_state(
                other_name, stored, lambda other: state.update(merged_state(state, other, share))
            )

        def read() -> Any:
            state = shared_tensors.read_state(storage, folder, name, files)
            for worker, share in merges:
                merge_ema(state, worker, share)
            return state

        reading = background(read)
        self._transfers[folder] = storage, reading, lambda state: apply_state(name, state, apply)

    def poll(self, folder: str) -> int | StorageError | None:
        """Return the bytes transferred so far. At the end, return the error of `load`, or None."""
        if folder in self._transfers:
            storage, future, finish = self._transfers[folder]
            if not future.done():
                return storage.transferred_bytes
            del self._transfers[folder]  # frees a state that was read
            self._errors.pop(folder, None)
            try:
                finish(future.result())
            except StorageError as error:
                self._errors[folder] = type(error)(str(error))  # without the traceback
        return self._errors.get(folder)

    def _name(self, kind: str, worker: int) -> str:
        return f"{kind}-{worker}{f'-{self._process}' if self._process else ''}.pt"
