"""Write the workers' state to the files of a checkpoint while they train on."""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from decentral.records.storage import Storage, StorageError, Written, background
from decentral.states import copy_to_host, save_state


class Writing:
    """Copies a replica's state at once, and writes the copy to a file in a thread.

    A state that is not finite is not written, so that it cannot replace an earlier checkpoint.
    """

    def __init__(self, storage: Storage, name: str, state: Any):
        own = copy_to_host(state)

        def write() -> Written:
            if not is_sound(own):
                raise StorageError("the model is not finite")
            return storage.write(name, lambda file: save_state(own, file))

        self._future = background(write)

    def result(self, wait: bool) -> Written | StorageError | None:
        """The file, or why it could not be written; None while it is being written."""
        if not wait and not self._future.done():
            return None
        try:
            return self._future.result()
        except StorageError as error:
            return error


def all_written(parts: Sequence[Written | StorageError | None]) -> list[Written] | None:
    """All files, or None if one is not finished. Raises StorageError if one failed."""
    if None in parts:
        return None
    for part in parts:
        if isinstance(part, StorageError):
            raise part
    return [part for part in parts if isinstance(part, Written)]


def is_sound(state: dict[str, Any]) -> bool:
    """Whether training can continue from a replica's state.

    Its parameters must be finite, and the state of method and optimizer must have no NaN. Buffers
    are not checked: a mask may hold infinity.
    """
    if not torch.stack(state["x"].aminmax()).isfinite().all():
        return False
    leaves = tree_leaves({name: value for name, value in state.items() if name != "buffers"})
    floats = [t for t in leaves if isinstance(t, Tensor) and t.is_floating_point() and t.numel()]
    return not any(t.amax().isnan() for t in floats)
