"""Moves tensors between the processes of a group, over torch.distributed.

`PeerComm` uses it. Nothing is averaged or counted here.
"""

import os
import sys
import threading
from collections.abc import Callable, Sequence
from concurrent import futures
from contextlib import suppress
from datetime import timedelta
from functools import cache, partial
from itertools import zip_longest
from multiprocessing.util import Finalize
from typing import NamedTuple, cast

import torch
import torch.distributed as dist
from torch import Tensor

from decentral.core.comm import accumulation_dtype, all_finite, is_finite
from decentral.network.copy_queue import CopyQueue
from decentral.network.stopwatch import Stopwatch
from decentral.network.tcp import gloo, pipelined
from decentral.network.tcp.groups import (
    connections_of,
    is_aborted,
    sends_from_host,
    start_communicator,
)
from decentral.network.tcp.messages import BARRIER, CONFIRMATION, HEADER, first_tag, parts
from decentral.network.tcp.waiter import Disconnected, Waiter
from decentral.network.timeout import AdaptiveTimeout, FixedTimeout

Work = dist.Work | pipelined.Reduction
# Pairs of a peer's rank and an operation. The rank is None if the operation has no single peer.
Works = list[tuple[int | None, Work | futures.Future[Work]]]

# Keeps the exchanges in flight alive. gloo drops a message whose tensor has been freed, and the
# receiver would then mistake the next message for it.
_in_flight: set[Exchange] = set()

MAX_POSTED_BYTES = 2**20  # see `Transport._posts_ahead`
MIN_NCCL_START_S = 60.0  # the minimum timeout of NCCL's start, which takes longer than an exchange

Messages = Sequence[tuple[int, Tensor]]  # pairs of the peer's rank and a tensor
Receive = Callable[[], list[Tensor] | None]  # waits for tensors, and returns None after a failure


class TransportError(Exception):
    """An exchange with `peer` has failed. `peer` is None if it is unknown which peer failed."""

    def __init__(self, peer: int | None, reason: str, remaining_s: float = 0.0):
        super().__init__(reason)
        self.peer = peer
        self.remaining_s = remaining_s  # of the timeout


class _Kind(NamedTuple):
    """The layout of a message. A posted receive accepts any message of the same kind."""

    shape: torch.Size
    dtype: torch.dtype
    label: int


class Transport:
    """Exchanges tensors with the other processes of a process group.

    Exchanges run while the worker computes, in a gloo thread or an NCCL stream. All processes must
    start and await them in the same order.

    With gloo, tensors on a GPU are sent from and received in pinned host memory. Host buffers are
    reused, so a received tensor is valid only until the next exchange starts. A *queued* exchange
    does not wait for the GPU: a `CopyQueue` hands its operations to gloo later. So only this
    transport may use the group until it has been awaited.

    Args:
        group: The process group. Defaults to the default group.
        device: The device of the worker's tensors.
        timeout: Provides the timeout of each exchange.
        backend: The backend of a group from `open_group`, which torch cannot look up.
        owns_group: Whether only this transport uses the group, and may set the group's timeout.
        header_group: A gloo group of the same processes, for `start_header`. It is needed if
            `group` has only NCCL, which cannot send from host memory.
        disconnected: Set when the group's connections have been closed after a worker failure.
            An exchange through gloo then fails without waiting for its timeout.
    """

    def __init__(
        self,
        group: dist.ProcessGroup | None = None,
        device: str = "cpu",
        timeout: AdaptiveTimeout | None = None,
        backend: str | None = None,
        owns_group: bool = False,
        header_group: dist.ProcessGroup | None = None,
        disconnected: threading.Event | None = None,
    ):
        group = group or dist.group.WORLD
        assert group is not None, "torch.distributed is initialised"
        gloo.never_preempt()
        self.rank, self.n = group.rank(), group.size()
        self.device = torch.device(device)
        self.timeout = timeout or AdaptiveTimeout(10.0, 600.0)
        self.stopwatch = Stopwatch(device)  # times the exchanges of a `PeerComm`
        self._group: dist.ProcessGroup | None = group
        self._owns_group = owns_group
        self.waiter = None if disconnected is None else Waiter(disconnected)
        self.finishes_at_exit = False
        self.connections = connections_of(group)
        self._pipelined = pipelined.of(group)
        self.header_group = group if sends_from_host(group) else header_group
        on_gpu = self.device.type == "cuda"
        # If no backend was named, torch chooses it by the device of the tensors.
        self.in_host_memory = not on_gpu or (backend or dist.get_backend(group)) == "gloo"
        # A timeout makes the host wait for the GPU in each exchange. Only groups from `open_group`
        # need that. In other groups, torch's watchdog ends the process after the group's timeout.
        self._has_deadlines = self.in_host_memory or backend is not None
        self.needs_confirmation = self._has_deadlines and not self.in_host_memory
        self.copies_from_gpu = on_gpu and self.in_host_memory
        self._queue: CopyQueue | None = None
        self._unused: dict[tuple[int, torch.dtype], list[Tensor]] = {}  # by size and dtype
        self._posted: dict[tuple[int, _Kind], Exchange] = {}  # receives posted in advance
        self._posted_headers: dict[int, Exchange] = {}

    def start_nccl(self, group: dist.ProcessGroup) -> None:
        """Create the NCCL communicator of `group`. All of its processes must call this.

        Raises:
            TransportError: If NCCL fails or times out, or the worker is disconnected meanwhile.
        """
        assert self.waiter is not None, "the transport has a `disconnected` event"
        timeout = FixedTimeout(max(MIN_NCCL_START_S, self.timeout.seconds))
        start = partial(start_communicator, group, self.device, timeout.duration)
        aborted = "the group was aborted while NCCL was starting"
        try:
            with timeout:
                self.waiter.wait(start, timeout)
        except Disconnected:
            raise TransportError(None, aborted) from None
        except TimeoutError:
            reason = f"NCCL did not start within {timeout.seconds:.0f} s"
            raise TransportError(None, reason) from None
        except RuntimeError as error:
            raise TransportError(None, aborted if is_aborted(group) else str(error)) from None
        if is_aborted(group):
            raise TransportError(None, aborted)

    def start_exchange(
        self,
        message: Tensor,
        send_to: Sequence[int],
        receive_from: Sequence[int],
        rows: Sequence[int] | None = None,
        into: Sequence[Tensor] = (),
        label: int = 0,
        repeats: bool = False,
        is_queued: bool = False,
        staging: Tensor | None = None,
    ) -> Exchange:
        """Start sending `message` to some ranks, and receiving tensors like it from others.

        Args:
            message: The tensor to send. It must stay unchanged until the exchange has been awaited.
            send_to: The ranks to send to.
            receive_from: The ranks to receive from.
            rows: If given, `message[rows[i]]` goes to `send_to[i]`, and each received tensor has
                the shape of one row.
            into: Contiguous tensors for the first of the received messages. The others get buffers.
            label: Distinguishes messages of one shape that are in flight at the same time.
            repeats: Whether the same ranks will send such messages again. The next receives may
                then be posted in advance, and no other code may use the group afterwards.
            is_queued: Whether to return without waiting for the GPU.
            staging: The pinned memory from which gloo sends a GPU's message. Defaults to a buffer.
        """
        queue = self._open_queue() if is_queued else None
        if queue is None:
            self._flush_queue()
        sent = message
        if self.copies_from_gpu:
            sent = self.buffer(message.shape, message.dtype) if staging is None else staging
            copy = self._fill if queue is None else queue.copy
            copy(sent, message)
        messages = [sent] * len(send_to) if rows is None else [sent[row] for row in rows]
        outgoing = [*zip(send_to, messages, strict=True)]
        kind = _Kind(sent.shape if rows is None else sent.shape[1:], sent.dtype, label)
        sources = [*zip_longest(receive_from, into)]
        timeout = self.timeout.duration
        if not self.in_host_memory:
            incoming = [(peer, self._place(kind, wanted)) for peer, wanted in sources]
            received = [place for _, place in incoming]
            timeout = timeout if self._has_deadlines else None
            exchange = Exchange(self, received, [], timeout, into=into)
            _in_flight.add(exchange)
            if incoming or outgoing:  # for an empty batch, torch returns None instead of a Work
                exchange.add(0, None, self._post_together, incoming, outgoing)
            return exchange
        # Receives first: gloo announces a receive to the other end in the same queue as it sends
        # data. Behind a large message, the two directions would run one after the other.
        receives = [
            self._posted.pop((peer, kind), None) or self._receive(peer, kind, queue, wanted)
            for peer, wanted in sources
        ]
        reusable = [sent] if self.copies_from_gpu and staging is None else []
        exchange = Exchange(self, [], reusable, timeout, queue=queue, into=into)
        _in_flight.add(exchange)
        for posted in receives:
            exchange.adopt(posted)
        self._post(exchange, self.group.send, outgoing, kind)
        if repeats and self._posts_ahead(kind):
            self._posted |= {(p, kind): self._receive(p, kind, queue) for p in receive_from}
        return exchange

    def _posts_ahead(self, kind: _Kind) -> bool:
        """Return whether the next receive of such a message is posted before it is needed.

        gloo sends only after the receiver has announced its receive. That takes a round trip on a
        long link, and waits behind other messages on a slow one. The price is a buffer for each
        peer, so nearby workers do this only for small encoded messages.
        """
        is_small = kind.dtype == torch.uint8 and kind.shape.numel() <= MAX_POSTED_BYTES
        return self.is_distant or (self._owns_group and is_small)

    def _receive(
        self, peer: int, kind: _Kind, queue: CopyQueue | None, wanted: Tensor | None = None
    ) -> Exchange:
        """Start receiving the next message of `kind` from `peer`, into `wanted` if possible."""
        message = self._place(kind, wanted)
        exchange = Exchange(self, [message], [] if message is wanted else [message], queue=queue)
        self._post(exchange, self.group.recv, [(peer, message)], kind)
        return exchange

    def _place(self, kind: _Kind, wanted: Tensor | None) -> Tensor:
        """Return `wanted` if the backend can write into it, and a buffer otherwise."""
        if wanted is not None and wanted.is_cpu == self.in_host_memory:
            return wanted
        return self.buffer(kind.shape, kind.dtype)

    def start_header(
        self, header: Tensor, send_to: Sequence[int], receive_from: Sequence[int]
    ) -> Exchange:
        """Start sending a small CPU tensor to `send_to`, and receiving one from `receive_from`.

        Each call of `Exchange.wait` waits for the next sender.
        """
        assert self.header_group is not None, "the caller has checked it"
        # An owner posts its receives in advance. They must not take another transport's headers.
        tag = HEADER + self._owns_group

        def receive(peer: int) -> Exchange:
            assert self.header_group is not None
            posted = Exchange(self, [torch.empty_like(header)], [])
            posted.add(0, peer, self.header_group.recv, posted.received, peer, tag)
            return posted

        exchange = Exchange(
            self, [], [], self.timeout.duration, len(receive_from) or 1, is_header=True
        )
        _in_flight.add(exchange)
        for number, peer in enumerate(receive_from):
            exchange.adopt(self._posted_headers.pop(peer, None) or receive(peer), number)
        for peer in send_to:
            exchange.add(-1, peer, self.header_group.send, [header], peer, tag)
        for peer in receive_from if self._owns_group else ():
            self._posted_headers[peer] = receive(peer)
        return exchange

    def _post(
        self,
        exchange: Exchange,
        call: Callable[[list[Tensor], int, int], dist.Work],
        messages: Messages,
        kind: _Kind,
    ) -> None:
        """Start sending or receiving `messages`, and add the operations to `exchange`.

        Args:
            exchange: Collects the operations, so that the caller can wait for them.
            call: The process group's `send` or `recv`.
            messages: Pairs of a peer's rank and the tensor to send or to receive into.
            kind: The layout of each message.
        """
        tag = first_tag(self.group, self.connections, *kind) if self._posts_ahead(kind) else 0
        for peer, message in messages:
            for connection, part in enumerate(parts(message, self.connections)):
                exchange.add(0, peer, call, [part], peer, tag + connection)

    def _post_together(self, incoming: Messages, outgoing: Messages) -> dist.Work:
        """Post all receives and sends as one coalesced operation, as NCCL requires."""
        group = self.group
        if self._owns_group:  # a batch also expires at this timeout, but each wait has its own
            group.set_timeout(timedelta(days=1))
        group._start_coalescing(self.device)
        try:
            for call, messages in ((group.recv, incoming), (group.send, outgoing)):
                for peer, tensor in messages:
                    call([tensor], peer, 0)
        except BaseException:
            # An open batch would swallow later calls.
            with suppress(RuntimeError):
                group._end_coalescing(self.device)
            raise
        return group._end_coalescing(self.device)

    def confirm(self, peers: tuple[Sequence[int], Sequence[int]] | dist.ProcessGroup) -> None:
        """Verify through gloo that the senders of an NCCL exchange have finished it without error.

        A peer that aborts stops waiting for its inputs, and may pass on memory that never arrived.

        Args:
            peers: The ranks that were sent to and received from, or the group of a collective.
        """
        if isinstance(peers, tuple):
            self.start_flags(True, *peers).wait()
        else:
            self._barrier(peers)

    def start_flags(
        self, flag: bool, send_to: Sequence[int], receive_from: Sequence[int]
    ) -> Exchange:
        """Start sending `flag` through gloo, and receiving a flag from each of `receive_from`."""
        received = [torch.zeros(1) for _ in receive_from]
        exchange = Exchange(self, received, [], self.timeout.duration, is_header=True)
        sent = torch.tensor([float(flag)])
        for peer in send_to:
            exchange.add(0, peer, self.group.send, [sent], peer, CONFIRMATION)
        for peer, place in zip(receive_from, received, strict=True):
            exchange.add(0, peer, self.group.recv, [place], peer, CONFIRMATION)
        return exchange

    def _barrier(self, group: dist.ProcessGroup) -> None:
        """Wait until all n processes of `group` have called this, in ceil(log2 n) rounds.

        This is a dissemination barrier. In round k, each process notifies the rank 2^k after its
        own. It has then heard, directly or through others, from the 2^(k+1) - 1 ranks before it.
        """
        rank, n = group.rank(), group.size()
        distances = [2**k for k in range((n - 1).bit_length())]
        exchange = Exchange(self, [], [], self.timeout.duration, len(distances), is_header=True)
        # No peer is named in an error, because a silent peer may only be waiting for another.
        for k, distance in enumerate(distances):
            exchange.add(k, None, group.recv, [torch.zeros(1)], (rank - distance) % n, BARRIER)
        for distance in distances:
            exchange.add(-1, None, group.send, [torch.zeros(1)], (rank + distance) % n, BARRIER)
            exchange.wait()

    def start_sum(
        self,
        x: Tensor,
        takes_part: bool = True,
        group: dist.ProcessGroup | None = None,
        include_non_finite: bool = False,
        into: Tensor | None = None,
    ) -> Exchange:
        """Start an all-reduce that sums `x` and counts the contributing workers.

        Args:
            x: The local values. bfloat16 is summed in float32.
            takes_part: If False, this worker contributes nothing.
            group: The process group. Defaults to the transport's.
            include_non_finite: If False, a worker whose `x` is not finite contributes nothing.
            into: A tensor for the result, on the device of `x`. By default it gets a buffer.

        Returns:
            An exchange that receives one flat tensor: the sum, followed by the count.
        """
        size, dtype = x.numel(), accumulation_dtype(x.dtype)
        if into is not None and into.is_cpu == self.in_host_memory:
            total = into
        else:
            total = self._memory(size + 1, dtype, self.copies_from_gpu)
        self._fill(total[:size], x.reshape(-1))
        total[size].fill_(1)  # an assignment would copy from the host, and wait for the GPU
        if not takes_part:
            total.zero_()
        elif not include_non_finite and total.is_cuda:  # without waiting for the GPU
            total.masked_fill_(~is_finite(total), 0)
        elif not include_non_finite and not all_finite(total):
            total.zero_()
        group = group or self.group
        return self._start_all_reduce(total, dist.ReduceOp.SUM, group, x.is_cuda, into=into)

    def start_sum_into(self, x: Tensor, into: Tensor) -> Exchange:
        """Start a queued all-reduce that sums `x` into the tensor `into`, without a count.

        `x` must stay unchanged until the exchange has been awaited.
        """
        total = self._place(_Kind(into.shape, into.dtype, 0), into)
        if (queue := self._open_queue()) is None:
            self._fill(total, x)
        else:
            queue.copy(total, x)
        is_copy = total is not into
        return self._start_all_reduce(total, dist.ReduceOp.SUM, self.group, is_copy, queue, into)

    def start_minimum(self, x: Tensor) -> Exchange:
        """Start an all-reduce for the element-wise minimum of `x`."""
        copy = self.buffer(x.shape, x.dtype)
        self._fill(copy, x)
        return self._start_all_reduce(copy, dist.ReduceOp.MIN, self.group, x.is_cuda)

    def _start_all_reduce(
        self,
        total: Tensor,
        operation: dist.ReduceOp.RedOpType,
        group: dist.ProcessGroup,
        from_gpu: bool,
        queue: CopyQueue | None = None,
        into: Tensor | None = None,
    ) -> Exchange:
        """Start an all-reduce of `total` in place. The result is copied to `into`, if given.

        `from_gpu` says that `total` was copied from a GPU tensor. If that copy is in host memory,
        it is valid only until the next exchange starts. Otherwise the caller owns the result.
        `queue` is given if it is still filling `total`.
        """
        if queue is None:
            self._flush_queue()
        # The operation itself must have the timeout. If only the wait had one, the operation would
        # keep running, and the group could not be closed.
        options = dist.AllreduceOptions()
        options.reduceOp = dist.ReduceOp(operation)
        options.timeout = self.timeout.duration
        reusable = [total] if from_gpu and self.in_host_memory else []
        places = [] if into is None else [into]
        exchange = Exchange(self, [total], reusable, queue=queue, group=group, into=places)
        if self.finishes_at_exit or queue is not None or self.waiter is not None:
            _in_flight.add(exchange)
        pipeline = self._pipelined if group is self.group else None

        def start(part: Tensor) -> Work:
            if queue is not None:  # the GPU has computed since the timeout was chosen
                options.timeout = max(options.timeout, self.timeout.duration)
            if pipeline is not None:
                return pipeline.start(group, part, operation, options.timeout)
            return group.allreduce([part], options)

        # gloo assigns consecutive collectives to its connections in turn.
        for part in parts(total, self.connections if group is self.group and not pipeline else 1):
            exchange.add(0, None, start, part)
        return exchange

    def broadcast(self, x: Tensor, root: int = 0) -> Tensor:
        """Return the tensor `x` of rank `root`, of any dtype.

        All ranks must call this with tensors of the same shape.
        """
        self._flush_queue()
        device = "cpu" if self.in_host_memory else self.device
        sent = x.to(device, copy=True, memory_format=torch.contiguous_format)
        options = dist.BroadcastOptions()
        options.rootRank = root
        options.timeout = self.timeout.duration
        # Send bytes, because backends do not support every dtype.
        exchange = Exchange(self, [sent], [], group=self.group)
        for part in parts(sent.view(-1).view(torch.uint8), self.connections):
            exchange.add(0, root, self.group.broadcast, [part], options)
        exchange.wait()
        if self.needs_confirmation:
            self.confirm(self.group)
        return sent.to(x.device)

    def to_device(self, received: Tensor) -> Tensor:
        """Move a received tensor to the worker's device, without blocking."""
        return received.to(self.device, non_blocking=True)

    def free_buffers(self) -> None:
        """Release the memory that `reuse` has kept."""
        self._unused.clear()

    def reuse(self, *buffers: Tensor) -> None:
        """Return `buffers` to the pool, so that later exchanges may overwrite them.

        Fresh memory is slow, because each of its pages faults at the first access.
        """
        for buffer in buffers:
            if buffer.device.type == "cpu":
                size = buffer.untyped_storage().nbytes() // buffer.itemsize
                memory = buffer.as_strided((size,), (1,), 0)
                self._unused.setdefault((size, buffer.dtype), []).append(memory)

    def finish_at_exit(self) -> None:
        """Make the process wait for its messages in flight when it ends: peers may need them."""
        self.finishes_at_exit = True
        _register_exit(os.getpid())

    def close(self) -> None:
        """Release the process groups. Their connections close when no reference remains."""
        self.abandon_messages()
        self._group = self.header_group = None

    def abandon_messages(self) -> None:
        """Abandon all of this transport's exchanges in flight, without waiting for them."""
        if self._queue is not None:
            self._queue.stop("this worker has stopped averaging")
            self._queue = None
        self._posted.clear()
        self._posted_headers.clear()
        if self._pipelined is not None:
            self._pipelined.abandon()
        for exchange in [each for each in _in_flight.copy() if each.transport is self]:
            exchange.abandon()

    @property
    def group(self) -> dist.ProcessGroup:
        assert self._group is not None, "the transport is open"
        return self._group

    @property
    def is_far(self) -> bool:
        """Whether workers are so distant that the group uses the pipelined all-reduce."""
        return self._pipelined is not None

    @property
    def is_distant(self) -> bool:
        """Whether messages use several connections, or the group `is_far`."""
        return self.connections > 1 or self.is_far

    def _open_queue(self) -> CopyQueue | None:
        """Return the queue for messages from a GPU through gloo, or None if there are none."""
        if self._queue is None and self.copies_from_gpu:
            self._queue = CopyQueue(self.device)
        return self._queue

    def _flush_queue(self) -> None:
        """Wait until the queued operations have started. gloo pairs operations by their order."""
        if self._queue is not None:
            self._queue.flush()
            if (failure := self._queue.failure) is not None:
                self.abandon_messages()
                raise TransportError(None, failure)

    def _fill(self, buffer: Tensor, x: Tensor) -> None:
        """Copy `x` into `buffer`. A copy from GPU to host blocks until it has finished."""
        buffer.copy_(x, non_blocking=True)
        if self.copies_from_gpu and x.is_cuda:
            # This also waits until earlier calls of `to_device` have read their buffers, which the
            # next exchange may overwrite.
            torch.cuda.current_stream(x.device).synchronize()

    def buffer(self, shape: torch.Size, dtype: torch.dtype, pins: bool = True) -> Tensor:
        """Return an uninitialized tensor to send from or receive into, reused if possible.

        If `pins` is True, the host memory of a worker with a GPU is pinned.
        """
        size, is_pinned = shape.numel(), pins and self.copies_from_gpu
        # A spare element lets `start_sum`, which appends a count, reuse the same memory.
        return self._memory(size if is_pinned else size + 1, dtype, is_pinned)[:size].view(shape)

    def _memory(self, size: int, dtype: torch.dtype, is_pinned: bool) -> Tensor:
        """Return a flat tensor from the pool, or a new one, where the backend can access it."""
        if not self.in_host_memory:
            return torch.empty(size, dtype=dtype, device=self.device)
        # torch pins a power of two anyway, which then serves messages of other sizes too.
        capacity = 2 ** (size - 1).bit_length() if is_pinned else size
        if unused := self._unused.get((capacity, dtype)):
            return unused.pop()[:size]
        return torch.empty(capacity, dtype=dtype, pin_memory=is_pinned)[:size]


class Exchange:
    """Messages in flight. The caller must call `wait` once for each round, usually one.

    After a failure, no reference to a `dist.Work` may remain, not even in a traceback's frames. It
    would keep the connection open, and the peers would not notice that this worker has left.

    Args:
        transport: The transport that started the exchange.
        received: The tensors that receive the incoming messages.
        reusable: Buffers to return to the transport's pool when the exchange has finished.
        timeout: The timeout of each wait, or None to use the operation's own.
        rounds: The number of groups of operations, which are awaited one after the other.
        is_header: Whether this is a small check, which gloo carries even beside NCCL.
        queue: Starts the operations after its copies from the GPU. By default, they start at once.
        group: The process group, if the operations are collectives.
        into: Where the caller wants the first of the `received` tensors. A message that has
            arrived elsewhere is copied there.
    """

    def __init__(
        self,
        transport: Transport,
        received: list[Tensor],
        reusable: list[Tensor],
        timeout: timedelta | None = None,
        rounds: int = 1,
        is_header: bool = False,
        queue: CopyQueue | None = None,
        group: dist.ProcessGroup | None = None,
        into: Sequence[Tensor] = (),
    ):
        self.works: list[Works] = [[] for _ in range(rounds)]  # one list per unfinished round
        self._into = into
        self._group = group
        self._queue = queue
        self.transport = transport
        self.received = received
        self._timeout = timeout
        self._reusable = reusable
        self._is_header = is_header
        self._deadline: futures.Future[str | None] | None = None  # see `block_stream`

    def add[**P](
        self,
        number: int,
        peer: int | None,
        start: Callable[P, Work],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> None:
        """Start a send, receive or collective by calling `start(*args, **kwargs)`.

        `number` is the index of the round that the operation belongs to. `peer` is the rank to
        report if the operation fails, or None if unknown.
        """
        if self._queue is not None:
            self.works[number].append((peer, self._queue.submit(partial(start, *args, **kwargs))))
            return
        # A profiled operation that outlives its profiler writes into freed memory when it ends.
        if is_profiled := torch.autograd._profiler_enabled():
            torch.autograd._enable_record_function(False)
        try:
            self.works[number].append((peer, start(*args, **kwargs)))
        except RuntimeError as error:
            reason = "the group was aborted" if is_aborted(self.transport.group) else str(error)
            raise self._failed(peer, reason) from error
        finally:
            if is_profiled:
                torch.autograd._enable_record_function(True)

    def adopt(self, posted: Exchange, number: int = 0) -> None:
        """Take over the receives and the buffers of `posted`, in the round `number`."""
        self.received += posted.received
        self._reusable += posted._reusable
        self.works[number] += posted.works.pop()

    def block_stream(self) -> None:
        """Make the current stream wait for an NCCL exchange. Only `wait` reports a failure."""
        for _, work in self.works[0]:
            cast(dist.Work, work).block_current_stream()
        # If a peer hangs, any later call may block the host. So another thread keeps the deadline,
        # at which torch aborts the communicator.
        if (waiter := self.transport.waiter) is not None:
            timeout = self.transport.timeout.duration
            works = self.works[0]
            # An operation does not keep its group alive, although the wait requires the group.
            self._deadline = waiter.submit(lambda _=self.transport.group: _wait_for(works, timeout))
            self.transport.timeout.watch(self._deadline)

    def wait(self) -> list[Tensor]:
        """Wait for the operations of the next round.

        Returns:
            The received tensors, which are valid once their round has been awaited. They may be in
            host memory: see `Transport.to_device`.

        Raises:
            TransportError: If an operation fails or times out.
        """
        transport = self.transport
        if self._queue is not None:  # until then the GPU computes, which is no wait for the peers
            futures.wait([work for _, work in self.works[0] if isinstance(work, futures.Future)])
        if self._timeout is not None:
            # The worker may have computed since the start, and its peers may take longer for that.
            self._timeout = max(self._timeout, transport.timeout.duration)
        if (reason := self._wait_for_round()) is not None:
            peer = next((peer for peer, _ in self.works[0]), None)
            raise self._failed(peer, reason)
        del self.works[0]
        if not self.works:
            _in_flight.discard(self)
            self._group = None
            # Drop the references, so that keeping this exchange does not keep its buffers.
            received, self.received = self.received, []
            for number, place in enumerate(self._into):
                if received[number] is not place:
                    received[number] = place.copy_(received[number], non_blocking=place.is_cuda)
            transport.reuse(*self._reusable)
            self._reusable, self._into = [], ()
            return received
        return self.received

    def _wait_for_round(self) -> str | None:
        """Wait for the operations of the next round. Return the reason if one of them fails."""
        transport = self.transport
        wait = partial(_wait_for, self.works[0], self._timeout)
        if self._deadline is not None:
            wait = self._deadline.result
        try:
            reason = wait() if self._waiter is None else self._waiter.wait(wait)
        except Disconnected:
            return "the connections were closed during a message"
        if not transport.in_host_memory and is_aborted(transport.group):
            return "the group was aborted before the exchange had finished"
        return reason

    @property
    def _waiter(self) -> Waiter | None:
        """The transport's waiter, unless NCCL is used: its waits affect the caller's stream."""
        uses_gloo = self.transport.in_host_memory or self._is_header
        return self.transport.waiter if uses_gloo else None

    def abandon(self) -> None:
        """Drop the pending operations without waiting for them."""
        _in_flight.discard(self)
        if self._group is not None and self._waiter is not None:
            _keep_until_finished(self._group, [work for works in self.works for work in works])
        self.works.clear()
        self._group = None

    def _failed(self, peer: int | None, reason: str) -> TransportError:
        """Abandon all exchanges of the transport, and return the error to raise."""
        self.abandon()
        self.transport.abandon_messages()
        return TransportError(peer, reason, self.transport.timeout.remaining_s)


def _wait_for(works: Works, timeout: timedelta | None) -> str | None:
    """Wait for `works` in order, and remove those that succeed. Return the first error's text."""
    while works:
        _, work = works[0]
        try:
            if isinstance(work, futures.Future):
                work = work.result()
            work.wait(*([] if timeout is None else [timeout]))
        except RuntimeError as error:
            return str(error)
        del works[0]
    return None


def _keep_until_finished(group: dist.ProcessGroup, collectives: Works) -> None:
    """Keep a reference to `group` in a background thread, until its `collectives` have ended.

    Releasing a gloo group waits for its collectives, which may end only with their timeout.
    """

    def keep(_: dist.ProcessGroup) -> None:
        for collective in collectives:
            _wait_for([collective], None)

    threading.Thread(target=keep, args=(group,), name="decentral-release", daemon=True).start()


@cache
def _register_exit(pid: int) -> None:
    """Register `_finish_exchanges`. Unlike atexit, this also works in a forked `Process`."""
    Finalize(None, _finish_exchanges, exitpriority=0)


def _finish_exchanges() -> None:
    """Wait for the exchanges of `finish_at_exit`, unless the script ends with an exception."""
    for exchange in [] if hasattr(sys, "last_value") else [*_in_flight]:
        with suppress(TransportError):  # the peer has ended, and needs nothing
            while exchange.works and exchange.transport.finishes_at_exit:
                exchange.wait()
