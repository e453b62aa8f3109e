"""Cuts tensors into blocks, and packs the blocks into pieces that pass through Ray one at a time.

The object store of a local cluster is smaller than many models. A process that handles one piece at
a time also needs no further copy of the model.
"""

import itertools
import math
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decentral.tasks.batches.nests import tensors_in
from decentral.utils.states import copy_to_host, pickled_as_arrays

PIECE_BYTES = 2**22


class Block(NamedTuple):
    """A part of a tensor, or any other value as a whole.

    Attributes:
        key: Identifies the tensor or the value.
        position: The index of the part in the tensor. It is empty for a whole value.
        values: A copy of the part in host memory.
    """

    key: Any
    position: tuple[int | slice, ...]
    values: Any


class Piece(NamedTuple):
    """The blocks that are sent together, and whether they are the last ones."""

    blocks: list[Block]
    is_last: bool

    def __reduce__(self) -> tuple[Any, ...]:
        blocks = [block._replace(values=pickled_as_arrays(block.values)) for block in self.blocks]
        return Piece, (blocks, self.is_last)


def is_dense(value: object) -> bool:
    """Return whether `value` is an ordinary tensor, which can be cut into blocks."""
    if type(value) is not Tensor or value.layout is not torch.strided:
        return False
    return not (value.is_nested or value.is_quantized or value.is_meta)


def blocks_of(key: Any, value: Any, max_bytes: int) -> Iterator[Block]:
    """Yield the blocks of `value`. Only a value that is not `is_dense` may exceed `max_bytes`."""
    if not is_dense(value) or value.nbytes <= max_bytes:
        yield Block(key, (), copy_to_host(value))
        return
    # Slices of an axis need no copy of the whole tensor, even if it is not contiguous.
    axis = 0
    while (row_bytes := math.prod(value.shape[axis + 1 :]) * value.itemsize) > max_bytes:
        axis += 1
    rows = max_bytes // row_bytes
    for outer in itertools.product(*map(range, value.shape[:axis])):
        for start in range(0, value.shape[axis], rows):
            index = (*outer, slice(start, start + rows))
            yield Block(key, index, copy_to_host(value[index]))


def in_pieces(blocks: Iterable[Block], max_bytes: int) -> Iterator[Piece]:
    """Pack consecutive blocks into pieces of at most `max_bytes`. Yield at least one piece."""
    packed: list[Block] = []
    packed_bytes = 0
    for block in blocks:
        size = sum(tensor.numel() * tensor.element_size() for tensor in tensors_in(block.values))
        if size and packed_bytes and packed_bytes + size > max_bytes:
            yield Piece(packed, is_last=False)
            packed = []
            packed_bytes = 0
        packed.append(block)
        packed_bytes += size
    yield Piece(packed, is_last=True)
