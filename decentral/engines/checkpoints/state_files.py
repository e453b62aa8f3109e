"""Write the workers' state to checkpoint files while training continues."""

import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import IO, Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map_only

from decentral.compat import workers
from decentral.errors import StorageError, first_line, is_device_fault
from decentral.records.storage import (
    MAX_COPY_BYTES,
    StateStorage,
    Storage,
    Written,
    background,
    copy_file,
)
from decentral.utils.states import copy_to_host, save_state

CHANGED = "changed_tensors"  # the key in a saved state; see model/changed_tensors.py


def start_writing(
    storage: StateStorage, folder: str, state: Any, contents: Mapping[str, Any], processes: int = 1
) -> Future[list[Written]]:
    """Copy the `contents` of some files now, and write them to `folder` in a background thread.

    The files hold a replica's `state`. If it is not finite, the future raises StorageError instead,
    so that it cannot replace an earlier checkpoint. `processes` is the number of processes that
    each write such a state to this checkpoint.
    """
    if not is_resumable(state):
        return _failed(StorageError("the model is not finite"))
    checkpoint_bytes = processes * state_bytes(dict(contents))
    try:
        with ExitStack() as on_error:
            writes = [
                _copy(storage, f"{folder}/{name}", content, checkpoint_bytes, on_error)
                for name, content in contents.items()
            ]
            spools = on_error.pop_all()
    except StorageError as error:
        if isinstance(error.__cause__, Exception) and is_device_fault(error.__cause__):
            raise error.__cause__ from None
        return _failed(StorageError(str(error)))  # the traceback would keep the state alive

    def write_all() -> list[Written]:
        with spools:
            return [write() for write in writes]

    return background(write_all)


def _failed(error: StorageError) -> Future[list[Written]]:
    future: Future[list[Written]] = Future()
    future.set_exception(error)
    return future


def _copy(
    storage: StateStorage, name: str, content: Any, checkpoint_bytes: int, spools: ExitStack
) -> Callable[[], Written]:
    """Copy `content`, and return a function that completes the file `name` from that copy.

    A large state is copied to a disk instead of memory, but never into a temporary file that takes
    room which the checkpoint needs. Temporary files are added to `spools`.
    """
    size = state_bytes(content)
    if size > MAX_COPY_BYTES:
        total_bytes, free_bytes = _temporary_space()
        # Unlike the device number, the capacity also identifies a disk through a container's mount.
        is_same_disk = storage.disk_bytes() == total_bytes
        if is_same_disk and isinstance(storage, Storage):
            return storage.begin_write(name, partial(_save_without_copy, content))
        # The same disk must hold all temporary files, this checkpoint, and an unfinished older one.
        needed_bytes = 3 * checkpoint_bytes if is_same_disk else size
        if needed_bytes < free_bytes and (spool := _spool(content)) is not None:
            return partial(_write_spool, storage, name, spools.enter_context(spool))
    return partial(storage.write, name, partial(save_state, copy_to_host(content)))


def _temporary_space() -> tuple[int, int]:
    """Return the total and the free bytes of the disk for temporary files."""
    try:
        usage = shutil.disk_usage(tempfile.gettempdir())
    except OSError:  # no folder is writable
        return 0, 0
    return usage.total, usage.free


def _write_spool(storage: StateStorage, name: str, spool: IO[bytes]) -> Written:
    with spool:
        return storage.write(name, partial(copy_file, spool))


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
        apply(state)
    except Exception as error:  # a state can be wrong in many ways
        if is_device_fault(error):
            raise
        cause = _cause_of(error)
        raise StorageError(f"this run cannot use the state in {name} ({cause})") from error


def current_state(state: dict[str, Any], replica: Any, model: Any) -> dict[str, Any]:
    """Return a `state` from a file in the form that `replica` and its flat `model` load."""
    return workers.convert(state, replica, model)


def _save_without_copy(state: Any, file: IO[bytes]) -> None:
    """Save `state`, and copy only those tensors that are views of others."""
    seen: set[int] = set()

    def with_own_storage(tensor: Tensor) -> Tensor:  # torch saves storages, and keeps them shared
        storage = tensor.untyped_storage()
        is_shared = storage.data_ptr() in seen or storage.nbytes() != tensor.nbytes
        seen.add(storage.data_ptr())
        return copy_to_host(tensor) if is_shared else tensor.detach()

    save_state(tree_map_only(Tensor, with_own_storage, state), file)


def _spool(state: Any) -> IO[bytes] | None:
    """Save a state to a temporary file. Return None if the disk is full."""
    with suppress(OSError), ExitStack() as on_error:
        file = on_error.enter_context(tempfile.TemporaryFile())
        _save_without_copy(state, file)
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
    unchecked = "buffers", "ema_buffers", CHANGED
    leaves = tree_leaves({name: value for name, value in state.items() if name not in unchecked})
    floats = [t for t in leaves if isinstance(t, Tensor) and t.is_floating_point() and t.numel()]
    return not any(t.amax().isnan() for t in floats)
