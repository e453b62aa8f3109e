"""Averages quantized gradients over workers, for the DDP hook and `parallel_sgd(bits)`.

Two workers send each other their quantized gradients. With more, each worker averages one piece of
all gradients, and sends the quantized mean to the others. So no worker sends more than twice the
size of its quantized gradient, and all decode the same bytes.

No group of the codec spans two rows of a matrix, so a row without a gradient stays zero. The result
does not depend on the order of the tensors, or on which of them are averaged together.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache, reduce
from typing import NamedTuple, Protocol

import torch
from torch import Tensor
from torch.nn.functional import pad

from decentral.algorithms.quantization import Bits, Quantizer, round_up
from decentral.errors import PeerError
from decentral.network.comm import Pending

# Biases and the gains of norms are a tiny part of a model, and their numbers differ widely in size.
# They are sent in bfloat16. A longer vector is quantized, like one row of a matrix.
MAX_VECTOR_SIZE = 2**16
# Numbers to encode at a time. On a CPU they stay in the cache; on a GPU, kernel launches are few.
CPU_CHUNK_SIZE = 2**19
GPU_CHUNK_SIZE = 2**24


class Exchanges(Protocol):
    """The part of `Comm` that the mean requires."""

    n: int
    failure: PeerError | None

    def start_scatter(self, messages: Tensor, step: int) -> Pending:
        """Start sending message j to worker j. The result holds one message from each worker."""
        ...

    def start_gather(self, message: Tensor, step: int) -> Pending:
        """Start an all-gather of `message`. The result holds the message of every worker."""
        ...


class _BFloat16(NamedTuple):
    """A bfloat16 codec for vectors, and for rows that are too short to gain from a `Quantizer`."""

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
            float32 [..., pieces, groups, size]. A group is the unit that the codec encodes.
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
        return _concatenate(parts).float().unflatten(-1, (pieces, -1, size))

    def write(self, values: Tensor, flat: Tensor) -> None:
        """Write decoded `values`, [..., M], to the chunk's positions in the gradient `flat`.

        This is the inverse of `read`, and drops its padding.
        """
        parts = values[..., : sum(self._sizes)].split(self._sizes, dim=-1)
        for rows, part in zip(self._rows, parts, strict=True):
            if rows.width % self.codec.size:
                part = part.unflatten(-1, (rows.height, -1))[..., : rows.width].flatten(-2)
            rows.of(flat).copy_(part)

    def encode(self, groups: Tensor) -> Tensor:
        """Encode float32 [..., groups, size] as a message, uint8 [..., B]."""
        return self.codec.encode(groups).flatten(-2)

    def decode(self, message: Tensor) -> Tensor:
        """Decode a message, uint8 [..., B], to float32 [..., M]."""
        return self.codec.decode(message.unflatten(-1, (-1, self.codec.record_bytes))).flatten(-2)


@lru_cache(maxsize=1024)
def split_into_chunks(
    shapes: tuple[tuple[int, ...], ...], bits: Bits, is_cpu: bool = True
) -> tuple[Chunk, ...]:
    """Divide a flat gradient into chunks: sets of rows that one codec encodes together.

    `shapes` lists the gradient's tensors in order. `bits` is the number of bits per quantized
    value. `is_cpu` selects smaller chunks, which fit into a CPU's cache.
    """
    chunk_size = CPU_CHUNK_SIZE if is_cpu else GPU_CHUNK_SIZE
    chunks: dict[Quantizer | _BFloat16, list[Chunk]] = {}
    start = 0
    for shape in shapes:
        size = math.prod(shape)
        if size == 0:
            continue
        width = size // shape[0] if len(shape) > 1 else size
        codec = Quantizer.for_rows(bits, width)
        is_vector = len(shape) < 2 and size <= MAX_VECTOR_SIZE
        if is_vector or codec.row_bytes(width) >= width * torch.bfloat16.itemsize:
            codec, width = _BFloat16(), 1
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


def count_pieces(workers: int) -> int:
    """Return the number of pieces that a gradient is cut into for averaging over `workers`.

    Up to two workers exchange their whole gradients. With more, each worker averages one piece.
    """
    return 1 if workers <= 2 else workers


def encoded_size(chunks: Sequence[Chunk], workers: int) -> int:
    """Return the size in bytes of the encoded `chunks`, padded to split evenly among `workers`."""
    pieces = count_pieces(workers)
    return pieces * sum(chunk.piece_bytes(pieces) for chunk in chunks)


def ordered_mean(values: Tensor) -> Tensor:
    """Return the mean over the workers of [..., n, M], added up in the order of the workers."""
    return reduce(torch.add, values.unbind(-2)).mul_(1 / values.shape[-2])


def average_in_stages(
    flat: Tensor,
    chunks: Sequence[Chunk],
    comm: Exchanges,
    step: int = 0,
    mean: Callable[[Tensor], Tensor] = ordered_mean,
) -> Iterator[None]:
    """Replace the chunks of each worker's gradient by the mean of the quantized gradients.

    This generator has three stages, so that the caller can compute between them. The first starts
    to send. The second averages a piece and sends it on, if there are more than two workers. The
    third waits for the result and writes it. If an exchange fails, `flat` stays unchanged.

    Args:
        flat: The gradient of one worker, [D], or of all workers, [n, D].
        chunks: Some or all results of `split_into_chunks`.
        comm: The connection between at least two workers.
        step: The step under which `comm` counts the exchanges.
        mean: Averages decoded messages, [..., n, M], over the workers.
    """
    pieces = count_pieces(comm.n)
    sizes = [chunk.piece_bytes(pieces) for chunk in chunks]

    def decode(messages: Tensor) -> Iterator[tuple[Chunk, Tensor]]:
        for chunk, part in zip(chunks, messages.split(sizes, dim=-1), strict=True):
            yield chunk, chunk.decode(part)

    messages = _concatenate([chunk.encode(chunk.read(flat, pieces)) for chunk in chunks])
    if pieces == 1:
        pending = comm.start_gather(messages.squeeze(-2), step)
        yield
    else:
        pending = comm.start_scatter(messages, step)
        yield
        means = [
            chunk.encode(mean(values).unflatten(-1, (-1, chunk.codec.size)))
            for chunk, values in decode(pending())
        ]
        pending = comm.start_gather(_concatenate(means), step)
    yield
    received = pending()
    if comm.failure is None:
        for chunk, values in decode(received):
            chunk.write(mean(values) if pieces == 1 else values.flatten(-2), flat)


def _concatenate(parts: Sequence[Tensor]) -> Tensor:
    """Concatenate along the last axis, without a copy if there is only one part."""
    return parts[0] if len(parts) == 1 else torch.cat([*parts], dim=-1)
