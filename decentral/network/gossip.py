"""A real worker's exchange with its neighbours, in one part or in several.

`NeighbourExchange` moves messages of any kind, and `InPlaceGossip` averages a flat tensor with it.
Nothing is applied before all parts have arrived, so a failure leaves the worker's values unchanged.
"""

import math
from collections import deque
from collections.abc import Sequence
from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple

import torch
from torch import Tensor

from decentral.core.comm import BLOCK_BYTES, Decode, Mix, accumulation_dtype, is_finite, nbytes
from decentral.network.transport import Exchange, Receive
from decentral.network.weighted_sum import WeightedSum

if TYPE_CHECKING:  # peer.py imports this module
    from decentral.network.peer import PeerComm

# A large message travels in pieces, so that averaging overlaps with the transfer.
GOSSIP_PIECE_BYTES = 2**20  # the minimum of the mean size of a piece
MAX_GOSSIP_PIECES = 16
# With `scratch` and several neighbours, only a window of small pieces is in flight.
WINDOW = 4
MIN_SMALL_PIECE_BYTES, MAX_SMALL_PIECE_BYTES = 2**18, 2**24
# The share of x that the window's buffers may take. During a backward pass, they must hold a
# gradient bucket, or else the pass would wait for the link.
WINDOW_SHARE, WINDOW_SHARE_IN_PARTS = 1 / 16, 1 / 4
# NCCL launches a kernel for each piece, so it always has the larger share, and larger pieces.
MAX_NCCL_PIECE_BYTES = 2**26
ALIGNMENT = 16  # bytes; NCCL copies a message at any other address one byte at a time
# A GPU averages this share of x at a time, and at least this many bytes.
BLOCK_SHARE, MIN_BLOCK_BYTES = 1 / 32, 2**22


class NeighbourExchange:
    """Exchanges a message with the neighbours of `step`. Call `send` for each part, then `confirm`.

    Args:
        comm: The connection to the other workers.
        step: The step, which selects the mixing matrix.
        is_queued: Whether `send` returns without waiting for the GPU: see `Transport`.

    Attributes:
        weighted_sum: Averages with the received messages, which are in the order of its weights.
        parts: The parts that have started.
    """

    def __init__(self, comm: PeerComm, step: int, is_queued: bool = False):
        self._comm = comm
        self._step = step
        self._is_queued = is_queued
        self._links = links = comm.links(step)
        self.parts: list[Exchange] = []
        self._bytes = 0
        self._has_arrived = True
        masks = comm.mixing.masks_non_finite
        self.weighted_sum = WeightedSum(links.self_weight, links.weights, masks, comm.note_masked)

    @property
    def senders(self) -> int:
        """The number of messages that this worker receives."""
        return len(self._links.sources)

    def send(
        self,
        part: Tensor,
        into: Sequence[Tensor] = (),
        repeats: bool = True,
        staging: Tensor | None = None,
    ) -> Receive:
        """Send the next `part` of the message. Return a function that waits for the neighbours'.

        `Transport.start_exchange` describes the other arguments.
        """

        def start() -> Exchange:
            exchange = self._comm.transport.start_exchange(
                part,
                self._links.targets,
                self._links.sources,
                into=into,
                label=len(self.parts),
                repeats=repeats,
                is_queued=self._is_queued,
                staging=staging,
            )
            self.parts.append(exchange)
            return exchange

        wait = self._comm.start_part(self._step, "neighbours", start)
        self._bytes += nbytes(part)

        def receive() -> list[Tensor] | None:
            received = wait()
            self._has_arrived &= received is not None
            return received

        return receive

    def confirm(self) -> bool:
        """After waiting for all parts, count the traffic and return whether they may be used."""
        if not (self._has_arrived and self._comm.confirm(self._step, "neighbours")):
            return False
        sent = len(self._links.targets) * self._bytes
        self._comm.count_exchange("neighbours", self._step, self._bytes, sent)
        return True

    def mix_of(self, sent: Tensor, received: Sequence[Tensor] | None) -> Mix:
        """Return the `Mix` of whole messages. `received` is None if the exchange has failed."""

        def mix(decode: Decode, masks: bool = True) -> tuple[Tensor, Tensor]:
            local = decode(sent)
            local = local.to(accumulation_dtype(local.dtype))
            if received is None:
                return local, local.clone()
            return local, self.weighted_sum.masking(masks).of(local, [*map(decode, received)])

        return mix


class Piece(NamedTuple):
    """A range of x in flight. `buffers` receive the neighbours' values, unless it is empty."""

    place: slice
    buffers: list[Tensor]
    receive: Receive


class InPlaceGossip:
    """Averages `x`, [D], with the neighbours. Call `send` for each part of `x`, then `finish`.

    Without `scratch`, each neighbour's message needs a buffer like `x`. With it, the first message
    arrives in `scratch`, and the others share a few small buffers. A GPU's messages through gloo
    arrive in host memory instead, and are averaged into `scratch`.

    Args:
        comm: The connection to the other workers.
        x: The values to average. A part must not change between `send` and `finish`.
        step: The step, which selects the mixing matrix.
        in_parts: Whether `x` is sent in several parts, while the worker computes.
        scratch: A tensor like `x`, in which `send` may overwrite the range that it is given. After
            a failure, abandoned messages may still write into it. All workers or none must pass it.
    """

    def __init__(
        self,
        comm: PeerComm,
        x: Tensor,
        step: int,
        in_parts: bool = False,
        scratch: Tensor | None = None,
    ):
        self._transport = transport = comm.transport
        self._x = x
        self._in_parts = in_parts
        self._exchange = NeighbourExchange(comm, step, is_queued=in_parts)
        self._in_flight: deque[Piece] = deque()
        self._averaged: list[tuple[slice, Tensor]] = []
        if transport.connections > 1:  # a window would limit the rate of distant workers
            scratch = None
        # The pieces must not depend on the worker's device, or on its number of neighbours.
        self._small_piece_size = None
        if scratch is not None and comm.mixing.max_senders > 1:
            uses_nccl = not transport.in_host_memory
            self._small_piece_size = _small_piece_size(
                x, comm.mixing.max_senders, in_parts, uses_nccl
            )
        self._scratch = scratch
        self._receives_in_scratch = scratch is not None and not transport.copies_from_gpu
        self._whole_buffers: list[Tensor] = []  # one for each neighbour
        self._window: deque[Tensor] = deque()  # each holds a piece of all neighbours but the first
        self._staging: Tensor | None = None  # x in host memory; a global average reuses it
        senders = self._exchange.senders
        if not self._receives_in_scratch and not transport.is_distant:
            # With scratch, copies to the GPU overlap with the transfer, so they need no pinning.
            pins = scratch is None
            self._whole_buffers = [transport.buffer(x.shape, x.dtype, pins) for _ in range(senders)]
            if transport.copies_from_gpu:
                self._staging = transport.buffer(x.shape, x.dtype)
        elif self._receives_in_scratch and self._small_piece_size is not None and senders > 1:
            shape = senders - 1, min(self._small_piece_size, _aligned(len(x), x))
            self._window.extend(x.new_empty(shape) for _ in range(WINDOW))

    def send(self, part: slice) -> None:
        """Start exchanging `x[part]`. If the window is full, this waits for earlier pieces.

        The parts go from the end of x to its beginning. The first few values of a part leave with
        the next part, so that all messages are aligned.
        """
        x = self._x
        start, stop = (min(_aligned(end, x), len(x)) for end in (part.start, part.stop))
        if start == stop > 0:
            return
        for place in self._pieces_of(slice(start, stop)):
            if self._window and len(self._in_flight) == len(self._window):
                self._average_oldest(x)
            into = self._places_for(place)
            staging = None if self._staging is None else self._staging[place]
            receive = self._exchange.send(x[place], into, repeats=not into, staging=staging)
            self._in_flight.append(Piece(place, into, receive))

    def finish(self, target: Tensor) -> None:
        """Wait for all parts, and write the average into `target` unless the exchange has failed.

        `target` is `x`. Without `scratch`, it may be a copy that has changed since `x` was sent.
        The change is then added to the average.
        """
        while len(self._in_flight) > 1 and self._averages_on_arrival(target):
            self._average_oldest(target)
        last, checks = [], []
        for piece in self._in_flight:
            if (messages := piece.receive()) is not None:
                last.append((piece.place, messages))
                if self._exchange.weighted_sum.masks:
                    checks += map(is_finite, [self._x[piece.place], *messages])
        if self._exchange.confirm():
            masks = not _all(checks)
            for place, messages in last:
                self._average(place, messages, target, target[place], masks)
            for place, average in self._averaged:
                target[place] = average
            self._transport.reuse(*self._whole_buffers)
            if self._staging is not None:
                self._transport.reuse(self._staging)
        for held in (self._in_flight, self._averaged, self._whole_buffers, self._window):
            held.clear()

    def _averages_on_arrival(self, target: Tensor) -> bool:
        """Return whether to average while later pieces travel, which costs a copy at the end."""
        senders = self._exchange.senders
        if not target.is_cpu:  # only the copies from the host take time
            return self._scratch is not None and self._transport.copies_from_gpu
        # The average with one neighbour in place takes hardly longer than that copy.
        return senders > 1 or (senders == 1 and target is not self._x)

    def _pieces_of(self, part: slice) -> list[slice]:
        if self._small_piece_size is not None:
            return _equal_pieces(part, self._small_piece_size, self._x)
        if self._in_parts or not self._transport.in_host_memory:
            return [part]
        return tapered_pieces(self._x)

    def _places_for(self, piece: slice) -> list[Tensor]:
        """Return the tensors that receive the neighbours' `piece`, or [] for pooled buffers."""
        if self._scratch is None or not (self._receives_in_scratch and self._exchange.senders):
            return [buffer[piece] for buffer in self._whole_buffers]
        places = [self._scratch[piece]]
        if self._window:
            self._window.rotate()
            places += self._window[0][:, : piece.stop - piece.start].unbind()
        return places

    def _average_oldest(self, target: Tensor) -> None:
        """Wait for the oldest piece in flight, and keep its average until all have arrived."""
        place, _, receive = self._in_flight.popleft()
        if (messages := receive()) is not None:
            out = messages[0] if self._scratch is None else self._scratch[place]
            self._average(place, messages, target, out)
            self._averaged.append((place, out))

    def _average(
        self, piece: slice, messages: list[Tensor], target: Tensor, out: Tensor, masks: bool = True
    ) -> None:
        x = self._x
        changed = None if target is x else target[piece]
        weighted_sum = self._exchange.weighted_sum.masking(masks)
        weighted_sum.write(out, x[piece], messages, block_size(x), changed)


def block_size(x: Tensor) -> int:
    """Return the number of values of `x` to average at a time."""
    block_bytes = max(MIN_BLOCK_BYTES, int(BLOCK_SHARE * nbytes(x)))
    return min(block_bytes, BLOCK_BYTES[x.device.type]) // x.itemsize


def _all(flags: list[Tensor]) -> bool:
    """Return whether all bool scalars in `flags` are true, with at most one wait for the GPU."""
    on_gpu = [flag for flag in flags if not flag.is_cpu]
    if on_gpu and not torch.stack(on_gpu).all():
        return False
    return all(flag for flag in flags if flag.is_cpu)


def tapered_pieces(x: Tensor) -> list[slice]:
    """Cut a whole message into pieces, of which the first and the last are small.

    The link is idle while a worker prepares the first piece, and while it averages the last.
    """
    count = max(1, min(MAX_GOSSIP_PIECES, nbytes(x) // GOSSIP_PIECE_BYTES))
    ends = [len(x) * k**2 * (3 * count - 2 * k) // count**3 for k in range(count + 1)]
    return [slice(start, stop) for start, stop in pairwise(ends)]


def _aligned(index: int, x: Tensor) -> int:
    """Round an `index` of x up to a multiple of `ALIGNMENT` bytes."""
    return index + -index % (ALIGNMENT // x.itemsize)


def _small_piece_size(x: Tensor, max_senders: int, in_parts: bool, uses_nccl: bool) -> int:
    """Return the maximum number of values in a piece of a window."""
    share = WINDOW_SHARE_IN_PARTS if in_parts or uses_nccl else WINDOW_SHARE
    size = int(share * nbytes(x)) // (WINDOW * max(2, max_senders - 1))
    max_size = MAX_NCCL_PIECE_BYTES if uses_nccl else MAX_SMALL_PIECE_BYTES
    return _aligned(min(max(size, MIN_SMALL_PIECE_BYTES), max_size) // x.itemsize, x)


def _equal_pieces(part: slice, max_size: int, x: Tensor) -> list[slice]:
    """Cut `part` of x into the fewest aligned pieces of nearly equal size, up to `max_size`."""
    size = part.stop - part.start
    count = max(1, math.ceil(size / max_size))
    starts = [_aligned(part.start + size * k // count, x) for k in range(count)]
    return [slice(start, stop) for start, stop in pairwise([*starts, part.stop])]
