"""Write the workers' state to checkpoint files while training continues."""

import tempfile
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import IO, Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map_only

from decentral.errors import first_line, is_device_fault
from decentral.records.storage import (
    MAX_COPY_BYTES,
    Storage,
    StorageError,
    Written,
    background,
    copy_file,
)
from decentral.tasks.compiled import with_plain_names
from decentral.utils.states import copy_to_host, save_state

CHANGED = "changed_tensors"  # the key in a saved state; see model/changed_tensors.py


def start_writing(
    storage: Storage, folder: str, state: Any, contents: Mapping[str, Any]
) -> "Future[list[Written]]":
    """Copy the `contents` of some files now, and write them to `folder` in a background thread.

    The files hold a replica's `state`. If it is not finite, the future raises StorageError instead,
    so that it cannot replace an earlier checkpoint.
    """
    is_finite, spools = is_resumable(state), ExitStack()
    fills: dict[str, Callable[[IO[bytes]], None]] = {}
    for name, content in contents.items() if is_finite else ():
        if (spooled := _spool(content)) is None:
            fills[name] = partial(save_state, copy_to_host(content))
        else:
            fills[name] = partial(copy_file, spools.enter_context(spooled))

    def write() -> list[Written]:
        if not is_finite:
            raise StorageError("the model is not finite")
        with spools:
            return [storage.write(f"{folder}/{name}", fill) for name, fill in fills.items()]

    return background(write)


def state_bytes(state: Any) -> int:
    """Return the total size of the tensors in `state`."""
    tensors = [leaf for leaf in tree_leaves(state) if isinstance(leaf, Tensor)]
    return sum(tensor.numel() * tensor.element_size() for tensor in tensors)


@contextmanager
def failing_only_the_checkpoint() -> Iterator[None]:
    """Convert an error in collecting or copying a state into StorageError, so the run continues.

    The fault of a worker's device is raised as it is.
    """
    try:
        yield
    except Exception as error:  # the user's optimizer and scheduler may raise anything
        if is_device_fault(error):
            raise
        raise StorageError(f"cannot copy the state ({_cause_of(error)})") from error


def _cause_of(error: Exception) -> str:
    return f"{type(error).__name__}: {first_line(error)!r:.200}"


def apply_state(name: str, state: Any, apply: Callable[[Any], object]) -> None:
    """Pass the `state` in the file `name` to `apply`, and raise StorageError if that fails."""
    try:
        apply(with_plain_names(state))
    except Exception as error:  # a state can be wrong in many ways
        if is_device_fault(error):
            raise
        cause = _cause_of(error)
        raise StorageError(f"this run cannot use the state in {name} ({cause})") from error


def _spool(state: Any) -> IO[bytes] | None:
    """Save a large state to a temporary file. Return None if it is small or the disk is full."""
    if state_bytes(state) <= MAX_COPY_BYTES:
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
        file.flush()
        on_error.pop_all()
        return file
    return None


def is_resumable(state: dict[str, Any]) -> bool:
    """Return whether training can continue from a replica's state.

    The parameters must be finite, and the method and optimizer state must contain no NaN. Buffers
    are not checked, because an attention mask, for example, may contain infinity.
    """
    x = state["x"]  # a shard may be empty
    if x.numel() and not torch.stack(x.aminmax()).isfinite().all():
        return False
    leaves = tree_leaves(
        {name: value for name, value in state.items() if name not in ("buffers", CHANGED)}
    )
    floats = [t for t in leaves if isinstance(t, Tensor) and t.is_floating_point() and t.numel()]
    return not any(t.amax().isnan() for t in floats)
