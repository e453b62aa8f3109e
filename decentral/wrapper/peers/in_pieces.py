"""Averages a large model one piece at a time, so that a plain average needs no copy of the model.

If an exchange fails, the remaining pieces keep their local values. The model then lies between the
worker's own and the average, and training can continue from it.
"""

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from decentral.core.comm import Averaging, is_finite
from decentral.core.segment import Segment
from decentral.core.synchronous import SynchronousReplica
from decentral.training.model.flat_model import copy_tensors, local
from decentral.wrapper.core.model import UserModel

PIECES = 16  # the maximum
MIN_PIECE_BYTES = 2**25  # each piece waits for the latency of the link


def has_pieces(replica: SynchronousReplica, model: UserModel, segment: Segment) -> bool:
    """Return whether the step of `segment` may use `average_in_pieces`, equally on all workers."""
    is_large = replica.x.nbytes > MIN_PIECE_BYTES and model.replica_groups.have_same_shards
    is_in_groups = replica.method.averaging_at(segment.start, segment) is Averaging.GROUP
    needs_whole = is_in_groups or segment.informs_schedule or replica.is_warmup(segment.start)
    return is_large and replica.averages_elementwise and not needs_whole


def average_in_pieces(replica: SynchronousReplica, model: UserModel, segment: Segment) -> bool:
    """Average the parameters and buffers after the local step of `segment`.

    Returns:
        False, without averaging, if a global average has to leave out a worker that is not finite.
    """
    x, comm, step = replica.x, replica.comm, segment.start
    replica.prepare_step(segment, step)
    parameters = [*map(local, model.named.values())]
    tensors = [each.contiguous() for each in parameters]
    if segment.global_average:
        broken = sum(~is_finite(each.view(-1)).to(x.device) for each in tensors)
        if comm.mean(torch.as_tensor(broken).float(), step, counted=False) > 0:
            return False
    size = max(MIN_PIECE_BYTES // x.itemsize, -(-len(x) // PIECES))
    flat = x.new_empty(size)
    model.gather(parameters=False)
    with replica.averaging_buffers():
        for parts in _pieces(tensors, size):
            sizes = [*map(len, parts)]
            piece = flat[: sum(sizes)]
            copy_tensors(parts, piece.split(sizes))
            replica.mix_(piece)
            copy_tensors(piece.split(sizes), parts)
    copy_tensors(tensors, parameters)  # only those that are not contiguous are copies
    model.scatter(parameters=False)
    model.reshard()
    replica.repair_and_anchor(step, has_averaged=False)
    return True


def _pieces(tensors: Sequence[Tensor], size: int) -> Iterator[list[Tensor]]:
    """Yield flat views of `tensors`, in lists of `size` values. Equal sizes share their buffers."""
    parts, room = [], size
    for tensor in tensors:
        rest = tensor.view(-1)
        while len(rest) >= room:
            yield [*parts, rest[:room]]
            parts, rest, room = [], rest[room:], size
        parts.append(rest)
        room -= len(rest)
    if room < size:
        yield parts
