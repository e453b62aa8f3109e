"""Moves tensors between the processes of a group, over torch.distributed.

`PeerComm` uses it. Nothing is averaged or counted here.
"""

from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import NamedTuple, ParamSpec

import torch
import torch.distributed as dist
from torch import Tensor

from decentral.network.comm import accumulation_dtype, all_finite, is_finite
from decentral.network.stopwatch import Stopwatch
from decentral.network.tcp import gloo, pipelined
from decentral.network.tcp.groups import connections_of, sends_from_host
from decentral.network.tcp.messages import HEADER, cut, first_tag, parts
from decentral.network.timeout import AdaptiveTimeout

P = ParamSpec("P")
Work = dist.Work | pipelined.Reduction

# Messages in flight. They must be kept: gloo drops a message whose tensor no longer exists, and the
# receiver would then take the next message for it.
_in_flight: set["Exchange"] = set()

Messages = Sequence[tuple[int, Tensor]]  # with the rank at the other end


class TransportError(Exception):
    """An exchange with `peer` failed; None: with one of several."""

    def __init__(self, peer: int | None, reason: str):
        super().__init__(reason)
        self.peer = peer


class _Kind(NamedTuple):
    """What two messages must have in common to arrive in each other's place."""

    shape: torch.Size
    dtype: torch.dtype
    pieces: int


class Transport:
    """Exchanges tensors with the other processes of `group`, by default the group of all.

    Exchanges go on while the worker computes: in a thread of gloo, or in a stream of NCCL. All
    processes must start and await them in the same order.

    With gloo, tensors on a GPU are copied to pinned host memory first, and received there. Buffers
    in host memory are reused: what was received is valid until the next exchange starts.

    device: where the worker's tensors are.
    backend: of the group, where torch does not know it: see `open_group`.
    owns_group: whether only this transport uses the group, so that it may set the group's timeout.
        NCCL knows no other one for an all-reduce.
    header_group: a gloo group of the same processes, if `group` has NCCL alone, which sends nothing
        from host memory. None if there is no such group, and so no `start_header`.
    """

    def __init__(
        self,
        group: dist.ProcessGroup | None = None,
        device: str = "cpu",
        timeout: AdaptiveTimeout | None = None,
        backend: str | None = None,
        owns_group: bool = False,
        header_group: dist.ProcessGroup | None = None,
    ):
        group = group or dist.group.WORLD
        assert group is not None, "torch.distributed is initialised"
        gloo.never_preempt()
        self.rank, self.n = group.rank(), group.size()
        self.device = torch.device(device)
        self.timeout = timeout or AdaptiveTimeout(10.0, 300.0)
        self.stopwatch = Stopwatch(device)  # of the seconds that a `PeerComm` spends in exchanges
        self._group: dist.ProcessGroup | None = group
        self._owns_group = owns_group
        self._connections = connections_of(group)
        self._pipelined = pipelined.of(group)
        self.header_group = group if sends_from_host(group) else header_group
        on_gpu = self.device.type == "cuda"
        # Where no backend was named, torch chooses it by where the tensors are.
        self._in_host_memory = not on_gpu or (backend or dist.get_backend(group)) == "gloo"
        # With a timeout, the host would wait for the GPU in each exchange. A group of `open_group`
        # needs that. In others, torch's watchdog ends the process after the group's timeout.
        self._has_deadlines = self._in_host_memory or backend is not None
        self._copies_from_gpu = on_gpu and self._in_host_memory
        self._unused: dict[tuple[torch.Size, torch.dtype], list[Tensor]] = {}
        self._heard: dict[tuple[int, _Kind], Exchange] = {}  # messages that may come next, by peer

    def start_exchange(
        self,
        message: Tensor,
        send_to: Sequence[int],
        receive_from: Sequence[int],
        one_each: bool = False,
        pieces: int = 1,
        repeats: bool = False,
    ) -> "Exchange":
        """Send `message` to some ranks, and receive a tensor of the same shape from others.

        one_each: `message[i]` is for `send_to[i]`, and what is received has the shape of a row.
        repeats: the same ranks will send such messages again. On a long link, the next ones then
            need not wait until they are expected, but nobody else may use the group from then on.
        pieces: in how many each message travels, between CPUs. `Exchange.wait` waits for one.
        """
        sent = self._copy(message, message.dtype) if self._copies_from_gpu else message
        messages = list(sent) if one_each else [sent] * len(send_to)
        kind = _Kind(sent.shape[1:] if one_each else sent.shape, sent.dtype, pieces)
        timeout, outgoing = self.timeout.start_exchange(), [*zip(send_to, messages, strict=True)]
        if not self._in_host_memory:
            received = [self._buffer(kind.shape, kind.dtype) for _ in receive_from]
            exchange = Exchange(self, received, [], timeout if self._has_deadlines else None)
            _in_flight.add(exchange)
            incoming = [*zip(receive_from, received, strict=True)]
            exchange.add(0, None, self._post_together, incoming, outgoing)
            return exchange
        # Receives first: gloo announces a receive to the other end in the same queue as it sends
        # data. Behind a large message, the two directions would run one after the other.
        heard = [self._heard.pop((p, kind), None) or self._hear(p, kind) for p in receive_from]
        received = [message for each in heard for message in each.received]
        reusable = [*received, sent] if self._copies_from_gpu else received
        exchange = Exchange(self, received, reusable, timeout, pieces)
        _in_flight.add(exchange)
        for number, works in enumerate(exchange.works):
            works += [work for each in heard for work in each.works[number]]
        self._post(exchange, self.group.send, outgoing, kind)
        if repeats and self._connections > 1:
            self._heard |= {(peer, kind): self._hear(peer, kind) for peer in receive_from}
        return exchange

    def _hear(self, peer: int, kind: "_Kind") -> "Exchange":
        """Start to receive the next message of a kind from a peer."""
        message = self._buffer(kind.shape, kind.dtype)
        exchange = Exchange(self, [message], [], pieces=kind.pieces)
        self._post(exchange, self.group.recv, [(peer, message)], kind)
        return exchange

    def start_header(
        self, header: Tensor, send_to: Sequence[int], receive_from: Sequence[int]
    ) -> "Exchange":
        """Send a few numbers in host memory, and receive as many from others.

        `Exchange.wait` waits for one sender after the other.
        """
        assert self.header_group is not None, "the caller has checked it"
        received = [torch.empty_like(header) for _ in receive_from]
        exchange = Exchange(
            self, received, [], self.timeout.next(), len(receive_from) or 1, is_header=True
        )
        _in_flight.add(exchange)
        for number, (peer, answer) in enumerate(zip(receive_from, received, strict=True)):
            exchange.add(number, peer, self.header_group.recv, [answer], peer, HEADER)
        for peer in send_to:
            exchange.add(-1, peer, self.header_group.send, [header], peer, HEADER)
        return exchange

    def _post(
        self,
        exchange: "Exchange",
        call: Callable[[list[Tensor], int, int], dist.Work],
        messages: Messages,
        kind: "_Kind",
    ) -> None:
        """Start to send or to receive `messages`, piece by piece."""
        tag = first_tag(self._connections, *kind) if self._connections > 1 else 0
        in_pieces = [(peer, cut(tensor, len(exchange.works))) for peer, tensor in messages]
        for number in range(len(exchange.works)):
            for peer, pieces in in_pieces:
                for connection, part in enumerate(parts(pieces[number], self._connections)):
                    exchange.add(number, peer, call, [part], peer, tag + connection)

    def _post_together(self, incoming: Messages, outgoing: Messages) -> dist.Work:
        """In one call, as NCCL requires."""
        group = self.group
        group._start_coalescing(self.device)
        for call, messages in ((group.recv, incoming), (group.send, outgoing)):
            for peer, tensor in messages:
                call([tensor], peer, 0)
        return group._end_coalescing(self.device)

    def start_sum(
        self,
        x: Tensor,
        takes_part: bool = True,
        group: dist.ProcessGroup | None = None,
        whatever: bool = False,
    ) -> "Exchange":
        """Start the sum of x over those who take part and whose x is finite, and count them.

        whatever: also what is not finite.
        The one tensor received is flat, with the count at its end. Sums of bfloat16 are float32.
        """
        size, dtype = x.numel(), accumulation_dtype(x.dtype)
        total = self._buffer(torch.Size([size + 1]), dtype)
        self._fill(total[:size], x.reshape(-1))
        total[size] = 1
        if not takes_part:
            total.zero_()
        elif not whatever and total.is_cuda:  # without waiting for the GPU
            total.masked_fill_(~is_finite(total), 0)
        elif not whatever and not all_finite(total):
            total.zero_()
        return self._start_all_reduce(total, dist.ReduceOp.SUM, group or self.group, x.is_cuda)

    def start_minimum(self, x: Tensor) -> "Exchange":
        """Start to find the least of each number of x."""
        copy = self._copy(x, x.dtype)
        return self._start_all_reduce(copy, dist.ReduceOp.MIN, self.group, x.is_cuda)

    def _start_all_reduce(
        self,
        total: Tensor,
        operation: dist.ReduceOp.RedOpType,
        group: dist.ProcessGroup,
        of_gpu: bool,
    ) -> "Exchange":
        """In place. The one tensor received is the caller's to keep: `reuse` takes it back.

        of_gpu: whether `total` is a copy of a tensor on a GPU. If it is in host memory, it is then
            valid until the next exchange starts.
        """
        # The timeout must go with the operation. If only the wait had one, the operation would go
        # on, and the group could not be closed.
        options = dist.AllreduceOptions()
        options.reduceOp = dist.ReduceOp(operation)
        options.timeout = self.timeout.start_exchange()
        if self._owns_group:
            group.set_timeout(options.timeout)
        exchange = Exchange(self, [total], [total] if of_gpu and self._in_host_memory else [])
        if self._pipelined is not None and group is self.group:
            exchange.add(0, None, self._pipelined.start, group, total, operation, options.timeout)
            return exchange
        # gloo takes one connection after the other.
        for part in parts(total, self._connections if group is self.group else 1):
            exchange.add(0, None, group.allreduce, [part], options)
        return exchange

    def broadcast(self, x: Tensor, root: int = 0) -> Tensor:
        """The x of rank `root`, of any dtype. All must call this, with an x of the same shape."""
        device = "cpu" if self._in_host_memory else self.device
        sent = x.to(device, copy=True, memory_format=torch.contiguous_format)
        options = dist.BroadcastOptions()
        options.rootRank, options.timeout = root, self.timeout.start_exchange()
        if self._owns_group:
            self.group.set_timeout(options.timeout)
        # Backends do not support every dtype, but bytes.
        exchange = Exchange(self, [sent], [])
        for part in parts(sent.view(-1).view(torch.uint8), self._connections):
            exchange.add(0, root, self.group.broadcast, [part], options)
        exchange.wait()
        return sent.to(x.device)

    def to_device(self, received: Tensor) -> Tensor:
        """What was received, on the worker's device."""
        return received.to(self.device, non_blocking=True)

    def reuse(self, *buffers: Tensor) -> None:
        """Let the next exchange overwrite these tensors.

        Fresh memory is slow: the system maps each of its pages at the first access.
        """
        for buffer in buffers:
            if buffer.device.type == "cpu":
                self._unused.setdefault((buffer.shape, buffer.dtype), []).append(buffer)

    def close(self) -> None:
        """Forget the group: its connections close once nobody refers to it."""
        self.abandon_messages()
        self._group = self.header_group = None

    def abandon_messages(self) -> None:
        """Do not wait for the messages in flight."""
        self._heard.clear()
        if self._pipelined is not None:
            self._pipelined.abandon()
        for exchange in [each for each in _in_flight if each.transport is self]:
            exchange.abandon()

    @property
    def group(self) -> dist.ProcessGroup:
        assert self._group is not None, "the transport is open"
        return self._group

    @property
    def is_far(self) -> bool:
        """Whether some workers are far apart. No all-reduce then meets one of another size."""
        return self._pipelined is not None

    def _copy(self, x: Tensor, dtype: torch.dtype) -> Tensor:
        """A copy of x where the backend reads it."""
        copy = self._buffer(x.shape, dtype)
        self._fill(copy, x)
        return copy

    def _fill(self, buffer: Tensor, x: Tensor) -> None:
        """Copy x into a buffer.

        It waits until the GPU has copied x, and everything before it. So `to_device` has finished
        with the received buffers before the next exchange overwrites them.
        """
        buffer.copy_(x, non_blocking=True)
        if self._copies_from_gpu and x.is_cuda:
            torch.cuda.current_stream(x.device).synchronize()

    def _buffer(self, shape: torch.Size, dtype: torch.dtype) -> Tensor:
        if not self._in_host_memory:
            return torch.empty(shape, dtype=dtype, device=self.device)
        unused = self._unused.get((shape, dtype))
        if unused:
            return unused.pop()
        return torch.empty(shape, dtype=dtype, pin_memory=self._copies_from_gpu)


class Exchange:
    """Messages in flight. Whoever started the exchange calls `wait` once for each piece of them.

    After a failure no reference to a `dist.Work` may stay, not even in the frames of a traceback:
    it would keep the connection open, and the others would not notice that this worker has left.
    """

    def __init__(
        self,
        transport: Transport,
        received: list[Tensor],
        reusable: list[Tensor],
        timeout: timedelta | None = None,
        pieces: int = 1,
        is_header: bool = False,
    ):
        # Those of each piece that is still in flight, with the peer; None: several.
        self.works: list[list[tuple[int | None, Work]]] = [[] for _ in range(pieces)]
        self.transport, self._timeout, self._waits = transport, timeout, False
        self.received, self._reusable = received, reusable
        self._is_header = is_header  # the timeout of the exchange that follows counts this one too

    def add(
        self,
        number: int,
        peer: int | None,
        start: Callable[P, Work],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> None:
        """Start what belongs to the piece `number`, with `peer` at the other end."""
        try:
            self.works[number].append((peer, start(*args, **kwargs)))
        except RuntimeError as error:
            raise self._failed(peer, error) from error

    def wait(self) -> list[Tensor]:
        """Wait for the next piece of all messages.

        Returns the received messages. Pieces that have not been waited for are not valid yet. By
        default, a message is one piece. See also `Transport.to_device`.
        """
        transport = self.transport
        if not self._waits and not self._is_header:
            self._waits = True
            transport.timeout.start_waiting()
        while self.works[0]:
            peer, work = self.works[0].pop(0)
            try:
                work.wait(*([] if self._timeout is None else [self._timeout]))
            except RuntimeError as error:
                del work
                raise self._failed(peer, error) from error
        del self.works[0]
        if not self.works:
            _in_flight.discard(self)
            if not self._is_header:
                transport.timeout.end_exchange()
            transport.reuse(*self._reusable)
            # Whoever keeps this exchange need not keep what it has received.
            received, self.received, self._reusable = self.received, [], []
            return received
        return self.received

    def abandon(self) -> None:
        _in_flight.discard(self)
        self.works.clear()

    def _failed(self, peer: int | None, error: RuntimeError) -> TransportError:
        self.abandon()
        self.transport.abandon_messages()
        return TransportError(peer, str(error))
