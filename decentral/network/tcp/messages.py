"""Splits messages into consecutive pieces, and pieces into parts for parallel connections."""

import zlib
from collections.abc import Sequence

from torch import Tensor

HEADER = 2**10  # the tag of headers
CONFIRMATION = HEADER + 2  # the tag of `Transport.confirm` between neighbours
BARRIER = HEADER + 3  # the tag of `Transport.confirm` after a collective
MIN_BYTES = 2**14  # per connection, when a message is split across several


def first_tag(connections: int, *kind: object) -> int:
    """Return the gloo tag that sends a message over the first of `connections` connections.

    Add k to the tag to use connection k: gloo selects the connection by tag modulo `connections`.
    `kind` describes the message, for example by shape and dtype, and is hashed into the tag. That
    keeps messages of different sizes apart, which would make gloo abort. All workers get the same
    tag, and it is greater than HEADER.
    """
    return (2 * HEADER + zlib.crc32(repr(kind).encode()) % 2**20) * connections


def parts(message: Tensor, connections: int) -> Sequence[Tensor]:
    """Split `message` into at most `connections` views, to be sent in parallel.

    A small message gets fewer views, so that none is split below MIN_BYTES.
    """
    if connections == 1:
        return [message]
    whole = message.view(-1)
    max_parts = whole.numel() * whole.element_size() // MIN_BYTES
    return whole.tensor_split(max(1, min(connections, max_parts)))


def cut(message: Tensor, pieces: int) -> Sequence[Tensor]:
    """Split `message` into `pieces` views that are sent one after the other."""
    return message.tensor_split(ends(len(message), pieces)[:-1]) if pieces > 1 else [message]


def ends(length: int, pieces: int) -> list[int]:
    """Return the end index of each piece when a message of `length` is cut into `pieces`.

    The first and the last piece are small, because the link is idle while a worker prepares the
    first piece and while it averages the last.
    """
    return [length * k**2 * (3 * pieces - 2 * k) // pieces**3 for k in range(1, pieces + 1)]
