"""Copies, saves and loads the states of models, optimizers and similar objects.

Loading never runs code. torch's safe loader accepts tensors and plain data. This module also allows
numpy scalars, which occur in the state of a scheduler that computes with numpy.
"""

import copy
import os
import pickle
import zipfile
from collections.abc import Callable
from typing import IO, Any, cast

import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import tree_map

from decentral.utils.activity import note_activity

BLOCK_BYTES = 2**20
MAX_SHARING = 10  # maximum number of tensors that may share memory, as tied parameters do


def copy_to_host(state: Any) -> Any:
    """Return a deep copy of `state` with all tensors on the CPU."""

    def copied(value: Any) -> Any:
        if isinstance(value, Tensor):
            return value.detach().to("cpu", copy=True)
        return copy.deepcopy(value)

    return tree_map(copied, state)


def pickled_as_arrays(state: Any) -> Any:
    """Return a stand-in that unpickles as `state`, whose tensors must be on the CPU.

    Pickling a tensor copies it twice. Ray reads the memory of a numpy array directly.
    """

    def replace(value: Any) -> Any:
        is_plain = type(value) is Tensor and value.layout is torch.strided
        return (
            _AsArray(value)
            if is_plain and value.is_floating_point() and value.numel() > 1
            else value
        )

    return tree_map(replace, state)


class _AsArray:
    """Pickles a tensor as an array of its bytes."""

    def __init__(self, tensor: Tensor):
        self._tensor = tensor

    def __reduce__(self) -> tuple[Any, ...]:
        tensor = self._tensor
        return _from_array, (_bytes_of(tensor.contiguous()), tensor.shape, tensor.dtype)


def _from_array(array: np.ndarray, shape: torch.Size, dtype: torch.dtype) -> Tensor:
    tensor = torch.empty(shape, dtype=dtype)
    _bytes_of(tensor)[:] = array
    return tensor


def _bytes_of(tensor: Tensor) -> np.ndarray:
    return tensor.view(-1).view(torch.uint8).numpy()


def save_state(state: Any, file: IO[bytes]) -> None:
    """Write `state` with `torch.save`, re-raising the I/O error behind torch's RuntimeError."""

    def write_block(block: memoryview) -> None:
        file.write(block)
        note_activity()  # so that a slow disk shows progress within a large tensor

    try:
        torch.save(state, cast("IO[bytes]", BlockWriter(write_block, BLOCK_BYTES)))
        file.flush()
    except RuntimeError as error:
        raise error.__context__ or error from None


class BlockWriter:
    """A file object that passes its data to `write_block`, at most `block_bytes` at a time."""

    def __init__(self, write_block: Callable[[memoryview], None], block_bytes: int):
        self._write_block = write_block
        self._block_bytes = block_bytes
        self._position = 0

    def write(self, data: bytes | memoryview) -> int:
        view = memoryview(data)
        for start in range(0, len(view), self._block_bytes):
            self._write_block(view[start : start + self._block_bytes])
        self._position += len(view)
        return len(view)

    def seek(self, position: int) -> None:
        assert position == self._position, "a download continues where it has failed"

    def flush(self) -> None:
        """Do nothing, because no data is buffered."""


def load_safely(file: IO[bytes], shared: float = MAX_SHARING) -> Any:
    """Load a state without running code, with tensors on the CPU.

    For malformed files, torch raises many other types of errors besides those below.

    Args:
        file: A seekable file written by `torch.save`.
        shared: The maximum ratio of the state's size in memory to the file's size.

    Raises:
        pickle.UnpicklingError: If the file contains anything but tensors, numbers, strings, and
            lists and dictionaries of them.
        ValueError: If the file is compressed, or the state exceeds the ratio `shared`. A forged
            file could otherwise exhaust memory, for example by repeating one number in a huge
            tensor.
    """
    size = file.seek(0, os.SEEK_END)
    with zipfile.ZipFile(file) as archive:
        unpacked = sum(entry.file_size for entry in archive.infolist())
    if unpacked > size:
        raise ValueError(f"its {size} bytes unpack to {unpacked}")
    state = _load(file)
    pending = [state]
    total_bytes = 0
    while pending:
        item = pending.pop()
        if isinstance(item, Tensor):
            total_bytes += item.numel() * item.element_size()
        elif isinstance(item, dict | list | tuple):
            total_bytes += len(item)
            pending += item.values() if isinstance(item, dict) else item
        elif isinstance(item, _DType):
            raise pickle.UnpicklingError("numpy.dtype is not a number")
        if total_bytes > shared * size:
            raise ValueError(f"its {size} bytes expand to more than {shared} times as many")
    return state


def _load(file: IO[bytes]) -> Any:
    """Load with `weights_only`, and retry with numpy scalars allowed if that fails."""
    file.seek(0)
    try:
        return torch.load(file, map_location="cpu", weights_only=True)
    except pickle.UnpicklingError:
        file.seek(0)
    scalars = [(_scalar, f"numpy.{core}.multiarray.scalar") for core in ("core", "_core")]
    with torch.serialization.safe_globals([*scalars, (_DType, "numpy.dtype")]):
        return torch.load(file, map_location="cpu", weights_only=True)


class _DType:
    """A safe replacement for numpy.dtype, which would accept unchecked item sizes from the file."""

    def __init__(self, name: str, align: bool, copy: bool):
        self.real = np.dtype(name)

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        """Restore only the byte order from the pickled state of a numpy.dtype."""
        self.real = self.real.newbyteorder(state[1])


def _scalar(dtype: _DType, data: bytes) -> np.generic:
    """Rebuild a pickled NumPy scalar from its bytes. Raise UnpicklingError if not numeric."""
    if dtype.real.kind not in "biufc":
        raise pickle.UnpicklingError(f"numpy.{dtype.real} is not a number")
    return np.frombuffer(data, dtype.real)[0]
