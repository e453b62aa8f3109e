"""A real worker's exchanges with all other workers, in one part or in several.

`MeanExchange` is an all-reduce. `DirectExchange` sends a message to each worker, for means of
encoded values. As in gossip.py, nothing is applied before all parts have arrived.
"""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import torch
import torch.distributed as dist
from torch import Tensor

from decentral.core.comm import Pending, accumulation_dtype, all_finite, summed_bytes
from decentral.core.events import all_reduce_bytes
from decentral.errors import PeerError
from decentral.network.headers import Partners
from decentral.network.transport import Receive

if TYPE_CHECKING:  # peer.py imports this module
    from decentral.network.peer import PeerComm


class MeanExchange:
    """Averages `x` over the workers. Call `send` for each part of `x`, then `finish`.

    A worker whose `x` is not finite is left out. If that leaves no worker, all are included.

    Args:
        comm: The connection to the other workers.
        x: This worker's values. They must be flat to be sent in parts, or to use `scratch`.
        step: The current step.
        counted: Whether the exchange counts in `bytes_sent` and `events`.
        group: The process group of a whole message. Defaults to all workers.
        among: Count the bytes of an all-reduce over this number of workers. Defaults to all.
        takes_part: If False, this worker's whole message contributes nothing to the mean.
        scratch: A tensor like `x` with one more element, which may hold the sum in place of a new
            buffer. `send` overwrites the range that it is given. After a failure, an abandoned
            all-reduce may still write into it.
    """

    def __init__(
        self,
        comm: PeerComm,
        x: Tensor,
        step: int,
        counted: bool = True,
        group: dist.ProcessGroup | None = None,
        among: int | None = None,
        takes_part: bool = True,
        scratch: Tensor | None = None,
    ):
        self._comm = comm
        self._x = x
        self._step = step
        self._counted = counted
        self._group = group
        self._among = among
        self._takes_part = takes_part
        self._partners: Partners = "everyone" if group is None else "group"
        self._workers = comm.n if group is None else group.size()
        self._dtype = accumulation_dtype(x.dtype)
        self._scratch = scratch if self._dtype == x.dtype else None
        self._sum_of_parts: Tensor | None = None
        self._in_flight: list[Receive] = []

    def send(self, part: slice | None = None) -> None:
        """Start the all-reduce of `x[part]`, by default of all of `x`."""
        comm, x = self._comm, self._x
        if part is None or part.stop - part.start == x.numel():
            self._send_whole()
            return
        if self._scratch is not None and not comm.transport.copies_from_gpu:
            self._sum_of_parts = self._scratch[:-1]
        elif self._sum_of_parts is None:
            self._sum_of_parts = comm.transport.buffer(x.shape, self._dtype)
        start = comm.transport.start_sum_into
        wait = comm.start_part(self._step, "everyone", start, x[part], self._sum_of_parts[part])
        self._in_flight.append(wait)

    def finish(self, into: Tensor | None = None) -> Tensor:
        """Wait for the mean, and return it. After a failure, the mean equals `x`.

        The result is `into` if that is given. Otherwise it is a new tensor, unless there is
        `scratch`: it may then be a view of that, or `x` itself.
        """
        comm, x = self._comm, self._x
        if (result := self._wait_for_sum()) is None:
            if into is not None:
                return into.copy_(x)
            return x.clone() if self._scratch is None else x
        total, workers = result
        if self._counted:
            count_all_reduce(comm, x, self._step, self._group, self._among)
            if workers < self._workers:
                comm.note_left_out(x.reshape(-1))
        if into is None:
            return total.div_(workers).to(x)
        torch.div(total, workers, out=into)
        if self._scratch is None:
            comm.transport.reuse(total)
        return into

    def _send_whole(self, include_non_finite: bool = False) -> None:
        wait = self._comm.start_part(
            self._step,
            self._partners,
            self._comm.transport.start_sum,
            self._x,
            self._takes_part,
            self._group,
            include_non_finite,
            self._scratch,
        )
        self._in_flight.append(wait)

    def _wait(self) -> Tensor | None:
        """Wait for all parts in flight. Return the last part's sum, or None after a failure."""
        parts = [wait() for wait in self._in_flight]
        self._in_flight.clear()
        sums = [received[0] for received in parts if received is not None]
        if len(sums) < len(parts) or not self._comm.confirm(self._step, self._partners):
            return None
        return sums[-1]

    def _wait_for_sum(self) -> tuple[Tensor, float] | None:
        """Return the sum on the device of `x` and the number of workers in it, or None."""
        x = self._x
        received = self._wait()
        if received is not None and self._sum_of_parts is not None:
            total = self._on_device(self._sum_of_parts)
            if total is not self._sum_of_parts:
                self._comm.transport.reuse(self._sum_of_parts)
            if all_finite(total):
                return total, self._workers
            # A part leaves before its worker knows whether all of x is finite. All workers have
            # the same sum, so all repeat the exchange.
            del total
            self._send_whole()
            received = self._wait()
        # No worker's values are finite. That can be legitimate, as in a mask of infinities.
        if received is not None and received[-1] == 0:
            self._send_whole(include_non_finite=True)
            received = self._wait()
        if received is None:
            return None
        received = received.to(x.device, non_blocking=x.is_cuda)
        return received[:-1].view(x.shape), received[-1].item()

    def _on_device(self, total: Tensor) -> Tensor:
        if self._scratch is None or total.device == self._x.device:
            return total.to(self._x.device, non_blocking=self._x.is_cuda)
        return self._scratch[:-1].copy_(total, non_blocking=True)


def count_all_reduce(
    comm: PeerComm,
    x: Tensor,
    step: int,
    group: dist.ProcessGroup | None = None,
    among: int | None = None,
) -> None:
    """Record an all-reduce of `x`, and add this worker's share of it to `bytes_sent`.

    The total is that of a ring of `among` workers, by default all in `group` (None: everyone).
    """
    size, rank = (comm.n, comm.rank) if group is None else (group.size(), group.rank())
    # This worker's share, rounded so that the shares of all workers add up exactly.
    whole = all_reduce_bytes(summed_bytes(x), among or size)
    share = whole * (rank + 1) // size - whole * rank // size
    comm.count_exchange("everyone" if group is None else "group", step, summed_bytes(x), share)


class DirectExchange:
    """Scatters and gathers that are the parts of one exchange. Call `confirm` after the last.

    Args:
        comm: The connection to the other workers.
        is_queued: Whether a part starts without waiting for the GPU: see `Transport`.
        allocate: Returns an uninitialized tensor of a given shape for the received messages. By
            default they get new memory.
    """

    def __init__(
        self,
        comm: PeerComm,
        is_queued: bool = False,
        allocate: Callable[[Sequence[int]], Tensor] | None = None,
    ):
        self.n = comm.n
        self._comm = comm
        self._is_queued = is_queued
        self._allocate = allocate
        self._has_arrived = True

    @property
    def failure(self) -> PeerError | None:
        return self._comm.failure

    def start_scatter(self, messages: Tensor, step: int) -> Pending:
        """Send row j of `messages` to worker j; return a function that waits for their rows."""
        return self._start(messages, messages[self._comm.rank], step, sends_rows=True)

    def start_gather(self, message: Tensor, step: int) -> Pending:
        """Send `message` to all workers; return a function that waits for all messages, [n, M]."""
        return self._start(message, message, step, sends_rows=False)

    def confirm(self, step: int) -> bool:
        """After waiting for all parts, return whether they may be used."""
        return self._has_arrived and self._comm.confirm(step, "everyone")

    def count(self, size: int, step: int) -> None:
        """Record that this worker has sent `size` bytes to each other worker."""
        self._comm.count_exchange("direct", step, size, (self.n - 1) * size)

    def _start(self, sent: Tensor, local: Tensor, step: int, sends_rows: bool) -> Pending:
        """Start exchanging messages with every other worker.

        Args:
            sent: The tensor to send.
            local: This worker's own entry in the result.
            step: The current step.
            sends_rows: If True, worker j gets row j of `sent`. Otherwise each gets all of `sent`.

        Returns:
            A function that waits, and returns one message per worker, stacked.
        """
        comm = self._comm
        # Messages leave in this order. If all workers began with worker 0, the last worker's link
        # would be idle until the end, and the exchange would take twice as long.
        others = [(comm.rank + shift) % self.n for shift in range(1, self.n)]
        stacked = (self._allocate or local.new_empty)((self.n, *local.shape))
        wait = comm.start_part(
            step,
            "everyone",
            comm.transport.start_exchange,
            sent.contiguous(),
            others,
            others,
            rows=others if sends_rows else None,
            into=[stacked[worker] for worker in others],
            repeats=True,
            is_queued=self._is_queued,
        )

        def finish() -> Tensor:
            if wait() is None:
                self._has_arrived = False
                return local.expand(self.n, *local.shape)
            stacked[comm.rank] = local
            return stacked

        return finish
