"""Chooses the tags of messages, and splits messages into parts for parallel connections."""

import threading
import zlib
from collections.abc import Sequence
from weakref import WeakKeyDictionary

import torch.distributed as dist
from torch import Tensor

HEADER = 2**10  # the tag of headers
CONFIRMATION = HEADER + 2  # the tag of `Transport.confirm` between neighbours
BARRIER = HEADER + 3  # the tag of `Transport.confirm` after a collective
MIN_BYTES = 2**14  # per connection, when a message is split across several
SLOTS = 2**27  # a tag has 31 bits, of which 3 select the connection

# The kind of message that has each slot, by group.
_kinds: WeakKeyDictionary[dist.ProcessGroup, dict[int, str]] = WeakKeyDictionary()
_lock = threading.Lock()


def first_tag(group: dist.ProcessGroup, connections: int, *kind: object) -> int:
    """Return the gloo tag that sends a message over the first of `connections` connections.

    Add k to the tag to use connection k: gloo selects the connection by tag modulo `connections`.
    The tag is greater than HEADER.

    `kind` describes the message, for example by shape and dtype. Each kind gets its own tag,
    because gloo aborts if messages of different sizes meet. The tag is a hash of the kind, so that
    it also differs between workers that disagree about the next message. If an earlier kind has
    that hash, the next free tag is used. All workers first use the kinds in the same order.
    """
    name = repr(kind)
    slot = zlib.crc32(name.encode()) % SLOTS
    with _lock:
        kinds = _kinds.setdefault(group, {})
        while kinds.setdefault(slot, name) != name:
            slot += 1
    return (2 * HEADER + slot) * connections


def parts(message: Tensor, connections: int) -> Sequence[Tensor]:
    """Split `message` into at most `connections` views, to be sent in parallel.

    A small message gets fewer views, so that none is split below MIN_BYTES.
    """
    if connections == 1:
        return [message]
    whole = message.view(-1)
    max_parts = whole.nbytes // MIN_BYTES
    return whole.tensor_split(max(1, min(connections, max_parts)))
