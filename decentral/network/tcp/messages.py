"""How a message is cut: into pieces that follow each other, and parts for several connections."""

import zlib
from collections.abc import Sequence

from torch import Tensor

HEADER = 2**10  # the tag of headers
MIN_BYTES = 2**14  # of a message that each of several connections carries


def first_tag(connections: int, *kind: object) -> int:
    """The tag of a kind of message on the first connection; on the next ones it counts up.

    It is the same on all workers, and above HEADER. gloo takes a connection by the rest of the tag,
    and ends the process if a message has another size than the receive that waits for it.
    """
    return (2 * HEADER + zlib.crc32(repr(kind).encode()) % 2**20) * connections


def parts(message: Tensor, connections: int) -> Sequence[Tensor]:
    """What each connection carries of a message."""
    if connections == 1:
        return [message]
    whole = message.view(-1)
    most = whole.numel() * whole.element_size() // MIN_BYTES
    return whole.tensor_split(max(1, min(connections, most)))


def cut(message: Tensor, pieces: int) -> Sequence[Tensor]:
    """The pieces in which a message travels."""
    return message.tensor_split(ends(len(message), pieces)[:-1]) if pieces > 1 else [message]


def ends(length: int, pieces: int) -> list[int]:
    """Where each piece of a message ends.

    The first and the last piece are small, because nothing travels while a worker prepares the
    first one, or averages the last one.
    """
    return [length * k**2 * (3 * pieces - 2 * k) // pieces**3 for k in range(1, pieces + 1)]
