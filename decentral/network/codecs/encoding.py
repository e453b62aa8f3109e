"""`Codec`, the interface through which averages and sites encode, and the layout of messages.

A flat tensor is encoded in parts, so that only one part at a time exists in decoded form.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial, reduce
from itertools import accumulate, pairwise, starmap
from typing import NamedTuple, Protocol

import torch
from torch import Tensor
from torch.nn.functional import pad

Mean = Callable[[Tensor], Tensor]  # averages decoded messages, [..., n, M], over the n workers


class Compressor:
    """The base class of the codecs in compression.py, and of those that users write."""

    sparse = False
    """Whether only a few elements are sent. Workers then gather whole messages, instead of each
    reducing one slice."""

    def encode(self, x: Tensor, key: Tensor) -> Tensor:
        """Encode a tensor as bytes.

        Args:
            x: The values, [..., D].
            key: Random bits for stochastic codecs, int64 [...].

        Returns:
            The message, uint8 [..., M].
        """
        raise NotImplementedError

    def decode(self, message: Tensor, like: Tensor) -> Tensor:
        """Decode a message.

        Args:
            message: The result of `encode`, uint8 [..., M].
            like: A tensor with the dtype and the last dimension of the result.

        Returns:
            The decoded values, [..., D].
        """
        raise NotImplementedError

    def size(self, like: Tensor) -> int:
        """Return the size in bytes of the message for a tensor of the shape and dtype of `like`."""
        return self.encode(like, torch.zeros((), dtype=torch.int64)).numel()


class Codec(Protocol):
    """Encodes one part of a flat tensor, [..., D]: a `Chunk`, or the `Whole`."""

    def read(self, flat: Tensor, pieces: int) -> Tensor:
        """Return the elements, padded and cut into equal pieces, [..., pieces, M]."""
        ...

    def write(self, values: Tensor, flat: Tensor) -> None:
        """Write the concatenated pieces `values` back into `flat`, without the padding."""
        ...

    def encode(self, values: Tensor) -> Tensor:
        """Encode [..., M] as uint8 [..., B]."""
        ...

    def decode(self, message: Tensor) -> Tensor:
        """Decode uint8 [..., B] to [..., M]."""
        ...

    def decode_mean(self, messages: Tensor) -> Tensor:
        """Return the `ordered_mean` of the decoded messages, uint8 [..., n, B], as [..., M]."""
        ...

    def piece_bytes(self, pieces: int) -> int:
        """Return B, the size of one encoded piece."""
        ...


class Whole:
    """Adapts a `Compressor` to the `Codec` interface, with a fixed number of `pieces`.

    `like` has the shape and dtype of the tensors to encode.
    `key` holds the random bits for `codec`. Decoding needs none.
    """

    def __init__(self, codec: Compressor, like: Tensor, key: Tensor | None = None, pieces: int = 1):
        self._codec = codec
        self._key = key
        self._piece = like.new_zeros(()).expand(-(-like.shape[-1] // pieces))

    def read(self, flat: Tensor, pieces: int) -> Tensor:
        missing = -flat.shape[-1] % pieces
        return (pad(flat, (0, missing)) if missing else flat).unflatten(-1, (pieces, -1))

    def write(self, values: Tensor, flat: Tensor) -> None:
        flat.copy_(values[..., : flat.shape[-1]])

    def encode(self, values: Tensor) -> Tensor:
        assert self._key is not None, "encoding needs a key"
        return self._codec.encode(values, self._key)

    def decode(self, message: Tensor) -> Tensor:
        return self._codec.decode(message, self._piece.expand(*message.shape[:-1], -1))

    def decode_mean(self, messages: Tensor) -> Tensor:
        return ordered_mean(self.decode(messages))

    def piece_bytes(self, pieces: int) -> int:
        return self._codec.size(self._piece)


class Encoding(NamedTuple):
    """The messages that average a flat tensor, and the stages of that average.

    Without `pieces`, workers exchange whole messages, [..., B], with everyone or with neighbours.

    With `pieces`, the number of workers, a message is [..., pieces, B], and a mean has two stages.
    First worker j receives and averages piece j of all messages. Then it sends the encoded mean to
    everyone. So no worker sends more than two messages' size, and all decode the same bytes.

    `encoder` encodes the values of one part. Error feedback replaces it.
    """

    parts: Sequence[Codec]
    pieces: int | None = None
    encoder: Callable[[Codec, Tensor], Tensor] = lambda part, values: part.encode(values)

    @property
    def message_shape(self) -> tuple[int, ...]:
        """The shape of one worker's message."""
        size = sum(part.piece_bytes(self.pieces or 1) for part in self.parts)
        return (size,) if self.pieces is None else (self.pieces, size)

    def read(self, part: Codec, flat: Tensor) -> Tensor:
        """Return the padded elements of `part`, laid out like decoded values, [..., M]."""
        return part.read(flat, self.pieces or 1).flatten(-2)

    def encode(self, flat: Tensor) -> Tensor:
        """Return the message for `flat`, [..., D]."""
        return self.encode_parts(self.read(part, flat) for part in self.parts)

    def encode_parts(self, values: Iterable[Tensor], out: Tensor | None = None) -> Tensor:
        """Return the message for the `values` of each part, which are laid out as by `read`.

        If `out` is given, it receives the message.
        """
        if (pieces := self.pieces) is not None:
            values = (each.unflatten(-1, (pieces, -1)) for each in values)
        if out is None:
            return self._encode(values)
        for (part, place), each in zip(self._places(), values, strict=True):
            out[..., place] = self.encoder(part, each)
        return out

    def decode(self, message: Tensor) -> Iterator[Tensor]:
        """Yield the decoded values of each part of `message`, [..., M]."""
        for values in self._decode(message):
            yield values if self.pieces is None else values.flatten(-2)

    def write(self, values: Iterable[Tensor], flat: Tensor) -> Tensor:
        """Write the decoded `values` of each part into `flat`, and return `flat`."""
        for part, each in zip(self.parts, values, strict=True):
            part.write(each, flat)
        return flat

    def reduce(self, received: Tensor, mean: Mean) -> Tensor:
        """Average the pieces `received` in the first stage, and encode them for the second."""
        return self._encode(map(mean, self._decode(received)))

    def means(self, received: Tensor, mean: Mean) -> Iterator[Tensor]:
        """Yield each part's mean over all workers, given the messages of the last stage."""
        if self.pieces is None and mean is ordered_mean:  # a codec may do this in one pass
            return (part.decode_mean(received[..., place]) for part, place in self._places())
        values = self.decode(received)
        return map(mean, values) if self.pieces is None else values

    def _encode(self, values: Iterable[Tensor]) -> Tensor:
        pairs = zip(self.parts, values, strict=True)
        return concatenate([self.encoder(part, each) for part, each in pairs])

    def _decode(self, messages: Tensor) -> Iterator[Tensor]:
        return (decode(messages) for decode in self.decoders())

    def decoders(self) -> list[Callable[[Tensor], Tensor]]:
        """Return for each part a function that decodes it from a message of all parts."""

        def decode(part: Codec, place: slice, message: Tensor) -> Tensor:
            return part.decode(message[..., place])

        return [partial(decode, part, place) for part, place in self._places()]

    def _places(self) -> Iterator[tuple[Codec, slice]]:
        """Yield each part with the range of its bytes in a message of all parts."""
        ends = accumulate(part.piece_bytes(self.pieces or 1) for part in self.parts[:-1])
        return zip(self.parts, starmap(slice, pairwise([None, *ends, None])), strict=True)


def count_pieces(workers: int) -> int:
    """Return the number of pieces that a quantized tensor is cut into for a mean over `workers`.

    Up to two workers exchange whole messages. With more, each worker averages one piece.
    """
    return 1 if workers <= 2 else workers


def encoding_for_mean(parts: Sequence[Codec], workers: int) -> Encoding:
    """Return the encoding of `parts` with `count_pieces(workers)` pieces."""
    return Encoding(parts, workers if count_pieces(workers) > 1 else None)


def ordered_mean(values: Tensor) -> Tensor:
    """Return the mean over the workers of [..., n, M], added up in the order of the workers."""
    return reduce(torch.add, values.unbind(-2)).mul_(1 / values.shape[-2])


def concatenate(parts: Sequence[Tensor]) -> Tensor:
    """Concatenate along the last axis, without a copy if there is only one part."""
    return parts[0] if len(parts) == 1 else torch.cat([*parts], dim=-1)
