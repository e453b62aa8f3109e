"""Connects a worker to its neighbours when NCCL starts. `ElasticGroup` calls this.

NCCL allocates the buffers of a link at its first message, outside of torch's allocator. In a step,
torch's cache may already have filled the GPU.
"""

from collections.abc import Sequence
from functools import partial

import torch
from scipy.sparse import csr_array

from decentral.core.mixing import Links, links_of
from decentral.network.peer import PeerComm
from decentral.network.tcp.waiter import Disconnected
from decentral.network.timeout import FixedTimeout
from decentral.network.transport import MIN_NCCL_START_S, Exchange, Transport, TransportError

MAX_MEAN_NEIGHBOURS = 32  # each link takes GPU memory, and a short run may not use all of them


def connect_neighbours(
    comm: PeerComm, matrices: Sequence[csr_array], step: int, to_everyone: bool = False
) -> None:
    """Send one number over the `first_links` of `matrices`, or `to_everyone`, without counting it.

    All workers must call this. Each posts its sends and receives as one batch, so no graph can
    cause a deadlock. An error is stored in `comm.failure`.
    """
    if to_everyone:
        targets = sources = [rank for rank in range(comm.n) if rank != comm.rank]
    elif matrices:
        links = first_links(matrices, comm.rank)
        targets, sources = links.targets, links.sources
    else:
        return
    wait = comm.start_part(step, None, _start, comm.transport, targets, sources)
    wait()


def first_links(matrices: Sequence[csr_array], rank: int) -> Links:
    """Return the links of `rank` in the first `matrices`, until `MAX_MEAN_NEIGHBOURS` is reached.

    The limit applies to the whole graph, so both ends of a link agree on it.
    """
    union = abs(matrices[0])
    workers = len(union.diagonal())
    for W in matrices[1:]:
        if union.nnz - workers >= MAX_MEAN_NEIGHBOURS * workers:
            break
        union = union + abs(W)
    return links_of(union, rank)


def _start(transport: Transport, targets: Sequence[int], sources: Sequence[int]) -> Exchange:
    """Post the messages in a thread that can be abandoned, since NCCL blocks while it connects."""
    assert transport.waiter is not None, "the transport has a `disconnected` event"
    message = torch.zeros(1, device=transport.device)
    post = partial(transport.start_exchange, message, targets, sources)
    timeout = FixedTimeout(max(MIN_NCCL_START_S, transport.timeout.seconds))
    try:
        with timeout:
            return transport.waiter.wait(post, timeout)
    except Disconnected:
        raise TransportError(None, "the group was aborted while NCCL was connecting") from None
    except TimeoutError:
        reason = f"NCCL did not connect the neighbours within {timeout.seconds:.0f} s"
        raise TransportError(None, reason) from None
