"""Cuts a flat gradient or model into the chunks that are quantized together.

No group of the codec spans two rows of a matrix, so a row without a gradient stays zero. The result
does not depend on the order of the tensors, or on which of them are averaged together.
"""

import math
from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from decentral.network.codecs.encoding import (
    Encoding,
    concatenate,
    count_pieces,
    encoding_for_mean,
    ordered_mean,
)
from decentral.network.codecs.quantization import (
    BFLOAT16_BITS,
    MessageBits,
    Quantizer,
    round_up,
)

# Biases and the gains of norms are a tiny part of a model, and their numbers differ widely in size.
# They are sent in bfloat16. A longer vector is quantized, like one row of a matrix.
MAX_VECTOR_SIZE = 2**16
# Numbers to encode at a time. On a CPU they stay in the cache; on a GPU, kernel launches are few.
CPU_CHUNK_SIZE = 2**20
GPU_CHUNK_SIZE = 2**24
# The chunks determine the layout of a message. Messages about models are stored in checkpoints, and
# pass between CPUs and GPUs, so this size is the same on all devices and must not change.
MODEL_CHUNK_SIZE = 2**20
MIN_MESSAGE_BYTES = 2**17  # below this size, the fixed cost of a message matters
MIN_PRUNED_SHARE = 0.1


class _BFloat16(NamedTuple):
    """The codec for 16 bits, for vectors, and for rows that are too short for a `Quantizer`."""

    size: int = 1
    record_bytes: int = 2

    def encode(self, groups: Tensor) -> Tensor:
        """Round `groups` to bfloat16, and return the bytes."""
        return groups.to(torch.bfloat16, memory_format=torch.contiguous_format).view(torch.uint8)

    def decode(self, records: Tensor) -> Tensor:
        """Read the bytes `records` as bfloat16 values, and return them as float32."""
        aligned = records.clone(memory_format=torch.contiguous_format)
        return aligned.view(torch.bfloat16).float()


class _Rows(NamedTuple):
    """`height` rows of `width` numbers each, from position `start` of the flat gradient."""

    start: int
    height: int
    width: int

    def of(self, flat: Tensor) -> Tensor:
        """Return a view of these rows in the flat gradient, [..., height * width]."""
        return flat.narrow(-1, self.start, self.height * self.width)


class Chunk:
    """Rows of a flat gradient, [..., D], that one codec encodes together.

    Attributes:
        groups: Number of the codec's groups in these rows.
    """

    def __init__(self, codec: Quantizer | _BFloat16):
        self.codec = codec
        self.groups = 0
        self._rows: list[_Rows] = []
        self._sizes: list[int] = []  # of each entry of `_rows`, with its padding

    @property
    def start(self) -> int:
        """The position of its first row in the flat gradient."""
        return self._rows[0].start

    def add(self, rows: _Rows) -> None:
        """Append `rows` to the chunk, each padded to a multiple of the codec's group size."""
        size = rows.height * round_up(rows.width, self.codec.size)
        self._rows.append(rows)
        self._sizes.append(size)
        self.groups += size // self.codec.size

    def piece_bytes(self, pieces: int) -> int:
        """Return the bytes per piece when the encoded chunk is cut into `pieces` equal pieces."""
        return round_up(self.groups, pieces) // pieces * self.codec.record_bytes

    def read(self, flat: Tensor, pieces: int) -> Tensor:
        """Extract the chunk's values from the flat gradient, padded and split into equal pieces.

        Returns:
            [..., pieces, M], in float32 or a wider dtype. A piece has whole groups of the codec.
        """
        size = self.codec.size
        parts = []
        for rows in self._rows:
            part = rows.of(flat)
            if rows.width % size:
                part = pad(part.unflatten(-1, (rows.height, -1)), (0, -rows.width % size))
                part = part.flatten(-2)
            parts.append(part)
        if missing := -self.groups % pieces:
            # Not plain zeros: if the whole gradient is NaN, every piece must be NaN too.
            parts.append((parts[0][..., :1] * 0).expand(*flat.shape[:-1], missing * size))
        dtype = torch.promote_types(flat.dtype, torch.float32)
        return concatenate(parts).to(dtype).unflatten(-1, (pieces, -1))

    def write(self, values: Tensor, flat: Tensor) -> None:
        """Write decoded `values`, [..., M], to the chunk's positions in the gradient `flat`.

        This is the inverse of `read`, and drops its padding.
        """
        parts = values[..., : sum(self._sizes)].split(self._sizes, dim=-1)
        unpadded = [
            part.unflatten(-1, (rows.height, -1))[..., : rows.width].flatten(-2)
            if rows.width % self.codec.size
            else part
            for rows, part in zip(self._rows, parts, strict=True)
        ]
        torch._foreach_copy_([rows.of(flat) for rows in self._rows], unpadded)

    def encode(self, values: Tensor) -> Tensor:
        """Encode [..., M] as a message, uint8 [..., B]."""
        return self.codec.encode(values.float().unflatten(-1, (-1, self.codec.size))).flatten(-2)

    def decode(self, message: Tensor) -> Tensor:
        """Decode a message, uint8 [..., B], to float32 [..., M]."""
        return self.codec.decode(message.unflatten(-1, (-1, self.codec.record_bytes))).flatten(-2)

    def decode_mean(self, messages: Tensor) -> Tensor:
        """Return the `ordered_mean` of the decoded messages, uint8 [..., n, B], as [..., M]."""
        if messages.shape[-2] != 2 or not isinstance(self.codec, Quantizer):
            return ordered_mean(self.decode(messages))
        records = messages.unflatten(-1, (-1, self.codec.record_bytes))
        return self.codec.decode_mean(*records.unbind(-3)).flatten(-2)


class MergedChunk(Chunk):
    """Consecutive chunks of one `Quantizer`, which a GPU encodes in one call, to the same bytes.

    Each chunk is padded and cut into `pieces` separately, so the groups have to be reordered.
    """

    def __init__(self, chunks: Sequence[Chunk], pieces: int, device: torch.device):
        super().__init__(chunks[0].codec)
        places = []
        for chunk in chunks:
            groups = torch.arange(self.groups, self.groups + chunk.groups, device="cpu")
            places.append(pad(groups, (0, -chunk.groups % pieces), value=-1).view(pieces, -1))
            for rows in chunk._rows:
                self.add(rows)
        order = torch.cat(places, dim=1).flatten()
        self._pieces = pieces
        self._order = order.clamp(min=0).to(device)
        self._padding, self._inverse = order.argsort().to(device).tensor_split([-self.groups])

    def piece_bytes(self, pieces: int) -> int:
        return len(self._order) // pieces * self.codec.record_bytes

    def read(self, flat: Tensor, pieces: int) -> Tensor:
        assert pieces == self._pieces, "the order of the groups depends on it"
        groups = super().read(flat, 1).view(-1, self.codec.size)
        if pieces > 1:
            groups = groups.index_select(0, self._order).index_fill_(0, self._padding, 0)
        return groups.view(pieces, -1)

    def write(self, values: Tensor, flat: Tensor) -> None:
        if self._pieces > 1:
            values = values.reshape(-1, self.codec.size).index_select(0, self._inverse).flatten()
        super().write(values, flat)


def model_encoding(
    bits: MessageBits,
    shapes: tuple[tuple[int, ...], ...],
    unbiased: bool,
    x: Tensor,
    workers: int = 1,
    start: int = 0,
) -> Encoding:
    """Return the encoding of the flat model `x`: for a mean over `workers`, or else for gossip.

    `shapes` lists the tensors to encode, which begin at the index `start` of `x`.
    """
    chunks = split_model(bits, shapes, unbiased, start)
    if not x.is_cpu and x.dim() == 1:  # a chunk of stacked workers is large enough already
        chunks = merge_chunks(chunks, count_pieces(workers), x.device)
    return encoding_for_mean(chunks, workers)


@lru_cache(maxsize=64)
def merge_chunks(chunks: tuple[Chunk, ...], pieces: int, device: torch.device) -> tuple[Chunk, ...]:
    """Merge the chunks of `split_model` to about GPU_CHUNK_SIZE, without changing the messages."""
    merged: list[list[Chunk]] = []
    for chunk in chunks:
        is_alike = merged and merged[-1][0].codec == chunk.codec
        groups = chunk.groups + sum(each.groups for each in merged[-1]) if is_alike else math.inf
        if isinstance(chunk.codec, Quantizer) and groups * chunk.codec.size <= GPU_CHUNK_SIZE:
            merged[-1].append(chunk)
        else:
            merged.append([chunk])
    return tuple(MergedChunk(each, pieces, device) if each[1:] else each[0] for each in merged)


@lru_cache(maxsize=1024)
def split_into_chunks(
    shapes: tuple[tuple[int, ...], ...], bits: MessageBits, is_cpu: bool = True
) -> tuple[Chunk, ...]:
    """Divide a flat gradient into chunks: sets of rows that one codec encodes together.

    `shapes` lists the gradient's tensors in order. `bits` is the number of bits per quantized
    value. `is_cpu` selects smaller chunks, which fit into a CPU's cache.
    """
    return _split(shapes, bits, CPU_CHUNK_SIZE if is_cpu else GPU_CHUNK_SIZE, unbiased=True)


@lru_cache(maxsize=1024)
def split_into_messages(
    shapes: tuple[tuple[int, ...], ...], bits: MessageBits, is_cpu: bool
) -> list[list[Chunk]]:
    """Return the chunks of the hook's mean, grouped so that small chunks share a message."""
    chunks = split_into_chunks(shapes, bits, is_cpu)
    large = [[chunk] for chunk in chunks if chunk.piece_bytes(1) >= MIN_MESSAGE_BYTES]
    small = [chunk for chunk in chunks if chunk.piece_bytes(1) < MIN_MESSAGE_BYTES]
    return [*large, small] if small else large


@lru_cache(maxsize=64)
def split_model(
    bits: MessageBits, shapes: tuple[tuple[int, ...], ...], unbiased: bool, start: int = 0
) -> tuple[Chunk, ...]:
    """Divide a flat model from the index `start` into chunks. See `Quantizer` for `unbiased`."""
    return _split(shapes, bits, MODEL_CHUNK_SIZE, unbiased, start)


def _split(
    shapes: Sequence[tuple[int, ...]],
    bits: MessageBits,
    chunk_size: int,
    unbiased: bool,
    start: int = 0,
) -> tuple[Chunk, ...]:
    """Divide tensors of `shapes`, the first at `start`, into chunks of about `chunk_size`."""
    chunks: dict[Quantizer | _BFloat16, list[Chunk]] = {}
    for shape in shapes:
        size = math.prod(shape)
        if size == 0:
            continue
        width = size // shape[0] if len(shape) > 1 else size
        is_vector = len(shape) < 2 and size <= MAX_VECTOR_SIZE
        codec = _BFloat16() if is_vector else _codec_for_rows(bits, width, unbiased)
        if isinstance(codec, _BFloat16):
            width = 1
        same_codec = chunks.setdefault(codec, [Chunk(codec)])
        count = size // width
        max_rows = max(1, chunk_size // width)
        for first in range(0, count, max_rows):
            rows = _Rows(start + first * width, min(max_rows, count - first), width)
            used = same_codec[-1].groups * codec.size
            if used and used + rows.height * width > chunk_size:
                same_codec.append(Chunk(codec))
            same_codec[-1].add(rows)
        start += size
    return tuple(chunk for same_codec in chunks.values() for chunk in same_codec)


def _codec_for_rows(bits: MessageBits, width: int, unbiased: bool) -> Quantizer | _BFloat16:
    """Return the quantizer for rows of `width` numbers, unless bfloat16 is as small."""
    if bits == BFLOAT16_BITS:
        return _BFloat16()
    codec = Quantizer.for_rows(bits, width)._replace(unbiased=unbiased)
    return codec if codec.row_bytes(width) < width * torch.bfloat16.itemsize else _BFloat16()


def encoded_size(chunks: Sequence[Chunk], workers: int) -> int:
    """Return the size in bytes of the encoded `chunks`, padded to split evenly among `workers`."""
    pieces = count_pieces(workers)
    return pieces * sum(chunk.piece_bytes(pieces) for chunk in chunks)


def looks_pruned(tensor: Tensor) -> bool:
    """Return whether `tensor` is a matrix with many zeros that a chunk cannot keep.

    A chunk keeps only whole rows at zero.
    """
    if tensor.dim() < 2:
        return False
    rows = tensor.detach().flatten(1)
    nonzero = torch.count_nonzero(rows, dim=1)
    zeros = ((rows.shape[1] - nonzero) * (nonzero > 1)).sum()  # an identity is not pruned
    return bool(zeros > MIN_PRUNED_SHARE * rows.numel())
