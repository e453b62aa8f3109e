"""Averages encoded tensors, over all workers or with neighbours. All codecs go through this module.

A flat tensor is encoded in `Part`s, so that only one part at a time exists in decoded form.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial, reduce
from itertools import accumulate, pairwise, starmap
from typing import TYPE_CHECKING, NamedTuple, Protocol

import torch
from torch import Tensor
from torch.nn.functional import pad

from decentral.errors import PeerError
from decentral.network.comm import Comm, Mix, Pending, all_finite

if TYPE_CHECKING:
    from decentral.training.interfaces import Compressor

Mean = Callable[[Tensor], Tensor]  # averages decoded messages, [..., n, M], over the n workers


class Exchanges(Protocol):
    """The part of `Comm` that a mean over all workers requires."""

    n: int
    failure: PeerError | None

    def start_scatter(self, messages: Tensor, step: int) -> Pending:
        """Start sending message j to worker j. The result holds one message from each worker."""
        ...

    def start_gather(self, message: Tensor, step: int) -> Pending:
        """Start an all-gather of `message`. The result holds the message of every worker."""
        ...


class Part(Protocol):
    """Some elements of a flat tensor, [..., D], together with their codec."""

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
    """A whole tensor like `like` as a single `Part`, in a fixed number of `pieces`.

    `key` holds the random bits for `codec`.
    """

    def __init__(self, codec: "Compressor", like: Tensor, key: Tensor, pieces: int = 1):
        self._codec = codec
        self._key = key
        self._piece = like.new_zeros(()).expand(-(-like.shape[-1] // pieces))

    def read(self, flat: Tensor, pieces: int) -> Tensor:
        missing = -flat.shape[-1] % pieces
        return (pad(flat, (0, missing)) if missing else flat).unflatten(-1, (pieces, -1))

    def write(self, values: Tensor, flat: Tensor) -> None:
        flat.copy_(values[..., : flat.shape[-1]])

    def encode(self, values: Tensor) -> Tensor:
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
    """

    parts: Sequence[Part]
    pieces: int | None = None

    def read(self, part: Part, flat: Tensor) -> Tensor:
        """Return the padded elements of `part`, laid out like decoded values, [..., M]."""
        return part.read(flat, self.pieces or 1).flatten(-2)

    def encode(self, flat: Tensor) -> Tensor:
        """Return the message for `flat`, [..., D]."""
        return self.encode_parts(self.read(part, flat) for part in self.parts)

    def encode_parts(self, values: Iterable[Tensor]) -> Tensor:
        """Return the message for the `values` of each part, which are laid out as by `read`."""
        if (pieces := self.pieces) is not None:
            values = (each.unflatten(-1, (pieces, -1)) for each in values)
        return self._encode(values)

    def decode(self, message: Tensor) -> Iterator[Tensor]:
        """Yield the decoded values of each part of `message`, [..., M]."""
        for values in self._decode(message):
            yield values if self.pieces is None else values.flatten(-2)

    def write(self, values: Iterable[Tensor], flat: Tensor) -> Tensor:
        """Write the decoded `values` of each part into `flat`, and return `flat`."""
        for part, each in zip(self.parts, values, strict=True):
            part.write(each, flat)
        return flat

    def start_mean(self, comm: Exchanges, message: Tensor, step: int) -> Pending:
        """Start the first stage of a mean. The second, if any, is a gather of `reduce`'s result."""
        return (comm.start_gather if self.pieces is None else comm.start_scatter)(message, step)

    def reduce(self, received: Tensor, mean: Mean) -> Tensor:
        """Average the pieces `received` in the first stage, and encode them for the second."""
        return self._encode(map(mean, self._decode(received)))

    def means(self, received: Tensor, mean: Mean) -> Iterator[Tensor]:
        """Yield each part's mean over all workers, given the messages of the last stage."""
        if self.pieces is None and mean is ordered_mean:  # a codec may do this in one pass
            return (part.decode_mean(received[..., place]) for part, place in self._places())
        values = self.decode(received)
        return map(mean, values) if self.pieces is None else values

    def mixed(self, mix: Mix) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield each part's decoded local values and their gossip average."""
        return map(mix, self._decoders())

    def _encode(self, values: Iterable[Tensor]) -> Tensor:
        pairs = zip(self.parts, values, strict=True)
        return concatenate([part.encode(each) for part, each in pairs])

    def _decode(self, messages: Tensor) -> Iterator[Tensor]:
        return (decode(messages) for decode in self._decoders())

    def _decoders(self) -> list[Callable[[Tensor], Tensor]]:
        """Return for each part a function that decodes it from a message of all parts."""

        def decode(part: Part, place: slice, message: Tensor) -> Tensor:
            return part.decode(message[..., place])

        return [partial(decode, part, place) for part, place in self._places()]

    def _places(self) -> Iterator[tuple[Part, slice]]:
        """Yield each part with the range of its bytes in a message of all parts."""
        ends = accumulate(part.piece_bytes(self.pieces or 1) for part in self.parts[:-1])
        return zip(self.parts, starmap(slice, pairwise([None, *ends, None])), strict=True)


def count_pieces(workers: int) -> int:
    """Return the number of pieces that a quantized tensor is cut into for a mean over `workers`.

    Up to two workers exchange whole messages. With more, each worker averages one piece.
    """
    return 1 if workers <= 2 else workers


def encoding_for_mean(parts: Sequence[Part], workers: int) -> Encoding:
    """Return the encoding of `parts` with `count_pieces(workers)` pieces."""
    return Encoding(parts, workers if count_pieces(workers) > 1 else None)


def ordered_mean(values: Tensor) -> Tensor:
    """Return the mean over the workers of [..., n, M], added up in the order of the workers."""
    return reduce(torch.add, values.unbind(-2)).mul_(1 / values.shape[-2])


def finite_mean(comm: Comm, values: Tensor) -> Tensor:
    """Return `ordered_mean(values)` without non-finite workers, which `comm` records."""
    mean = ordered_mean(values)
    return mean if all_finite(mean) else comm.mean_of(values)


def average_in_stages(
    flat: Tensor, parts: Sequence[Part], comm: Exchanges, step: int = 0, mean: Mean = ordered_mean
) -> Iterator[None]:
    """Replace the `parts` of each worker's tensor by the mean of the encoded tensors.

    This generator has three stages, so that the caller can compute between them. The first starts
    to send. The second averages a piece and sends it on, if there are more than two workers. The
    third waits for the result and writes it. If an exchange fails, `flat` stays unchanged.

    Args:
        flat: The tensor of one worker, [D], or of all workers, [n, D].
        parts: The parts to average.
        comm: The connection between at least two workers.
        step: The step under which `comm` counts the exchanges.
        mean: Averages decoded messages, [..., n, M], over the workers.
    """
    encoding = encoding_for_mean(parts, comm.n)
    pending = encoding.start_mean(comm, encoding.encode(flat), step)
    yield
    if encoding.pieces is not None:
        pending = comm.start_gather(encoding.reduce(pending(), mean), step)
    yield
    received = pending()
    if comm.failure is None:
        encoding.write(encoding.means(received, mean), flat)


def start_change(comm: Comm, v: Tensor, step: int, codec: "Compressor", key: Tensor) -> Pending:
    """Start gossiping `v` with `codec`. The result is sum_j W(step)_ij (Q(v_j) - Q(v_i))."""
    whole = Whole(codec, v, key)
    wait = comm.start_gossip(whole.encode(v), step)

    def finish() -> Tensor:
        local, mixed = wait()(whole.decode)
        return mixed - local

    return finish


def concatenate(parts: Sequence[Tensor]) -> Tensor:
    """Concatenate along the last axis, without a copy if there is only one part."""
    return parts[0] if len(parts) == 1 else torch.cat([*parts], dim=-1)
