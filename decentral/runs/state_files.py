"""Write the workers' state to checkpoint files while training continues."""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from decentral.records.storage import Storage, StorageError, Written, background
from decentral.states import copy_to_host, save_state


class Writing:
    """Copies a replica's state immediately, and writes the copy to a file in a background thread.

    A non-finite state is not written, so that it cannot replace an earlier checkpoint.
    """

    def __init__(self, storage: Storage, name: str, state: Any):
        snapshot = copy_to_host(state)

        def write() -> Written:
            if not is_resumable(snapshot):
                raise StorageError("the model is not finite")
            return storage.write(name, lambda file: save_state(snapshot, file))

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
