"""Write the workers' state to checkpoint files while training continues."""

import shutil
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import IO, Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map_only

from decentral.records.storage import Storage, StorageError, Written, background
from decentral.states import copy_to_host, save_state

MAX_COPY_BYTES = 2**26  # a larger state is copied to a temporary file instead of memory


class Writing:
    """Copies a replica's state immediately, and writes the copy to a file in a background thread.

    A non-finite state is not written, so that it cannot replace an earlier checkpoint.
    """

    def __init__(self, storage: Storage, name: str, state: Any):
        is_finite = is_resumable(state)
        spooled = _spool(state) if is_finite else None
        snapshot = copy_to_host(state) if is_finite and spooled is None else None

        def write() -> Written:
            if not is_finite:
                raise StorageError("the model is not finite")
            if spooled is None:
                return storage.write(name, lambda file: save_state(snapshot, file))
            with spooled:
                return storage.write(name, partial(shutil.copyfileobj, spooled))

        self._future = background(write)

    def result(self, wait: bool) -> Written | StorageError | None:
        """Return the written file, or the error that prevented writing it.

        If writing is still in progress, block if `wait` is true, and return None otherwise.
        """
        if not wait and not self._future.done():
            return None
        try:
            return self._future.result()
        except StorageError as error:
            return error


def _spool(state: Any) -> IO[bytes] | None:
    """Save a large state to a temporary file. Return None if it is small or the disk is full."""
    if sum(t.nbytes for t in tree_leaves(state) if isinstance(t, Tensor)) <= MAX_COPY_BYTES:
        return None
    seen: set[int] = set()

    def with_own_storage(tensor: Tensor) -> Tensor:  # torch saves storages, and keeps them shared
        storage = tensor.untyped_storage()
        is_shared = storage.data_ptr() in seen or storage.nbytes() != tensor.nbytes
        seen.add(storage.data_ptr())
        return copy_to_host(tensor) if is_shared else tensor.detach()

    with suppress(OSError), ExitStack() as on_error:
        file = on_error.enter_context(tempfile.TemporaryFile())
        save_state(tree_map_only(Tensor, with_own_storage, state), file)
        file.seek(0)
        on_error.pop_all()
        return file
    return None


def all_written(parts: Sequence[Written | StorageError | None]) -> list[Written] | None:
    """Combine the results of several writes: return all files, or None if any is unfinished.

    Raises:
        StorageError: If all writes have ended and one of them failed.
    """
    if None in parts:
        return None
    for part in parts:
        if isinstance(part, StorageError):
            raise part
    return [part for part in parts if isinstance(part, Written)]


def is_resumable(state: dict[str, Any]) -> bool:
    """Return whether training can continue from a replica's state.

    The parameters must be finite, and the method and optimizer state must contain no NaN. Buffers
    are not checked, because an attention mask, for example, may contain infinity.
    """
    if not torch.stack(state["x"].aminmax()).isfinite().all():
        return False
    leaves = tree_leaves({name: value for name, value in state.items() if name != "buffers"})
    floats = [t for t in leaves if isinstance(t, Tensor) and t.is_floating_point() and t.numel()]
    return not any(t.amax().isnan() for t in floats)
