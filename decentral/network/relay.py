"""Sends the mean of the existing workers to joining workers only, along a chain.

Each worker receives a running mean, adds its own values, and passes the result on, piece by piece.
So each link carries the state once, where an all-reduce sends it twice. A running mean of equal
values is exact, so whatever all workers share, such as the anchor, is copied bit for bit.
"""

from collections import deque
from collections.abc import Callable, Sequence
from itertools import islice

import torch
from torch import Tensor

from decentral.core.comm import all_finite
from decentral.network.transport import Receive

MIN_PIECE_BYTES, MAX_PIECE_BYTES = 2**14, 2**20
PIECES_PER_WORKER = 32  # filling the chain then adds 3% to the time
WINDOW = 4  # pieces in flight on a link

Start = Callable[[Tensor, Sequence[int], Sequence[int]], Receive]  # message, receivers, senders


def relay_mean_(tensors: Sequence[Tensor], is_new: Sequence[bool], rank: int, start: Start) -> None:
    """Overwrite the flat `tensors` of new workers with the mean of the other workers' tensors.

    A tensor that is not finite is left out, unless it is so on all workers.

    Args:
        tensors: This worker's tensors, [M] each.
        is_new: For each rank, whether the worker is new.
        rank: This worker's rank.
        start: Starts an exchange.
    """
    chain = sorted(range(len(is_new)), key=is_new.__getitem__)
    place = chain.index(rank)
    source, target = chain[:place][-1:], chain[place + 1 :][:1]
    size = sum(tensor.nbytes for tensor in tensors) // (PIECES_PER_WORKER * len(chain))
    size = min(max(size, MIN_PIECE_BYTES), MAX_PIECE_BYTES)
    pieces = [
        (piece, is_finite)
        for tensor, is_finite in zip(tensors, map(all_finite, tensors), strict=True)
        for piece in tensor.split(size // tensor.itemsize)
    ]
    receives = (start(_blank_message(piece), [], source) for piece, _ in pieces)
    incoming, outgoing = deque(islice(receives, WINDOW)), deque[Receive]()
    for piece, is_finite in pieces:
        if (received := incoming.popleft()()) is None:
            return
        message = received[0].to(piece.device, copy=True) if source else _blank_message(piece)
        mean, count = message[:-1], float(message[-1])
        if is_new[rank]:
            piece.copy_(mean)
        elif count == 0:
            mean.copy_(piece)
            message[-1] = is_finite
        elif is_finite:
            mean.lerp_(piece.to(mean.dtype), 1 / (count + 1))
            message[-1] += 1
        outgoing.append(start(message, target, []))
        incoming.extend(islice(receives, 1))
        if len(outgoing) > WINDOW:
            outgoing.popleft()()
    for wait in outgoing:
        wait()


def _blank_message(piece: Tensor) -> Tensor:
    """Return zeros for the running mean of `piece`, followed by the number of workers in it."""
    dtype = torch.promote_types(piece.dtype, torch.float32)
    return piece.new_zeros(len(piece) + 1, dtype=dtype)
