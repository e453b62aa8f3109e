"""Transfers the averaged model from a worker to the driver, in pieces.

The driver receives the pieces into the tensors of one module. It first sends checksums of that
module's frozen parameters and buffers, and the worker omits each block that has the same checksum.
So a frozen base is only transferred where training has changed it.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from decentral.core.averaging.checksums import digest
from decentral.engines.cluster.pieces import (
    PIECE_BYTES,
    Block,
    Piece,
    blocks_of,
    in_pieces,
    is_dense,
)


class TensorSpec(NamedTuple):
    """The name of a dense tensor in a state_dict, with its shape and dtype."""

    name: str
    shape: torch.Size
    dtype: torch.dtype


type Checksums = Mapping[TensorSpec, Sequence[int]]  # one for each block


def model_pieces(entries: Iterable[tuple[list[str], Any]], known: Checksums) -> Iterator[Piece]:
    """Yield the result of `FlatModel.state_entries` in pieces, for a `ReceivedModel`.

    Blocks that match `known`, the receiver's `checksums`, are sent without values.
    """

    def blocks() -> Iterator[Block]:
        for names, value in entries:
            spec = TensorSpec(names[0], value.shape, value.dtype) if is_dense(value) else None
            for number, block in enumerate(blocks_of((names, spec), value, PIECE_BYTES)):
                if spec and spec in known and known[spec][number] == digest(block.values):
                    yield block._replace(values=None)
                else:
                    yield block

    return in_pieces(blocks(), PIECE_BYTES)


class ReceivedModel:
    """Assembles a state_dict from the result of `model_pieces`.

    Args:
        into: A module whose parameters and buffers are overwritten and become part of `state`.
            Without it, `state` has only new tensors.

    Attributes:
        checksums: The checksums of the tensors of `into` that are not trained.
        state: The state_dict. It is complete after the last piece.
    """

    def __init__(self, into: nn.Module | None):
        self._reused: dict[TensorSpec, Tensor] = {}
        self.checksums: dict[TensorSpec, list[int]] = {}
        self.state: dict[str, Any] = {}
        for name, original in _reusable_tensors(into) if into is not None else ():
            spec = TensorSpec(name, original.shape, original.dtype)
            tensor = self._reused[spec] = original.detach()
            if not original.requires_grad:
                blocks = blocks_of(name, tensor, PIECE_BYTES)
                self.checksums[spec] = [digest(block.values) for block in blocks]

    def add(self, piece: Piece) -> None:
        """Copy the values of `piece` into `state`."""
        for (names, spec), index, values in piece.blocks:
            if spec is None:
                self.state |= dict.fromkeys(names, values)
                continue
            if spec.name not in self.state:
                tensor = self._reused.get(spec)
                if tensor is None:
                    tensor = torch.empty(spec.shape, dtype=spec.dtype, device="cpu")
                self.state |= dict.fromkeys(names, tensor)
            if values is not None:
                self.state[spec.name][index].copy_(values)


def _reusable_tensors(module: nn.Module) -> Iterator[tuple[str, Tensor]]:
    """Yield the dense parameters and buffers by name, but only the first one of each storage."""
    storages = set()
    for name, tensor in (*module.named_parameters(), *module.named_buffers()):
        if is_dense(tensor.detach()):
            storage = tensor.untyped_storage().data_ptr()
            if storage not in storages:
                storages.add(storage)
                yield name, tensor
