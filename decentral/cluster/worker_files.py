"""Writes and reads the checkpoint files of one process of a worker, in the background.

Links to a bucket may differ widely in speed. So no call waits for a transfer: the driver polls, and
can tell a slow transfer from a worker that hangs.
"""

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from typing import Any

from decentral.records.storage import Storage, StorageError, Written, background
from decentral.runs import shared_tensors
from decentral.runs.shared_tensors import Digests
from decentral.runs.state_files import apply_state, start_writing


class WorkerFiles:
    """The transfers of the process with the index `process` in the worker `number`."""

    def __init__(self, number: int, process: int):
        self._number = number
        self._process = process
        # Both are by folder, because a stop saves while an older checkpoint is still uploading.
        self._transfers: dict[str, tuple[Storage, Future[Any], Callable[[Any], Any]]] = {}
        self._results: dict[str, list[Written] | StorageError] = {}

    def save(
        self, storage: Storage, folder: str, state: Any, shared: Digests, members: Sequence[int]
    ) -> None:
        """Start writing `state`, and a piece of the tensors that are `shared` by all `members`."""
        own, common = (self._name(kind, self._number) for kind in ("worker", "shared"))
        contents = {own: state}
        if shared:
            names = [self._name("shared", worker) for worker in members]
            contents[own], contents[common] = shared_tensors.split(state, shared, names, common)
        self._transfers[folder] = storage, start_writing(storage, folder, state, contents), list

    def load(
        self,
        storage: Storage,
        folder: str,
        files: Mapping[str, Written],
        source: int,
        apply: Callable[[Any], None],
    ) -> None:
        """Start reading the state of the worker `source`. `poll` passes it to `apply`."""
        name = self._name("worker", source)
        reading = background(lambda: shared_tensors.read_state(storage, folder, name, files))
        self._transfers[folder] = (
            storage,
            reading,
            lambda state: apply_state(name, state, apply) or [],
        )

    def poll(self, folder: str) -> int | list[Written] | StorageError:
        """Return the bytes transferred so far, or at the end, the written files or the error."""
        if folder in self._transfers:
            storage, future, finish = self._transfers[folder]
            if not future.done():
                return storage.transferred_bytes
            del self._transfers[folder]  # frees a state that was read
            try:
                self._results[folder] = finish(future.result())
            except StorageError as error:
                self._results[folder] = type(error)(str(error))  # without the traceback
        if folder not in self._results:  # this process is a replacement
            return StorageError(f"worker {self._number} failed before it had written its file")
        return self._results[folder]

    def _name(self, kind: str, worker: int) -> str:
        return f"{kind}-{worker}{f'-{self._process}' if self._process else ''}.pt"
