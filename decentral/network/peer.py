"""`PeerComm`, with which one worker averages with its peers and counts the bytes it sends."""

import io
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import pairwise
from typing import Any, Literal, ParamSpec, TypeVar

import torch
import torch.distributed as dist
from scipy.sparse import csr_array
from torch import Tensor

from decentral.errors import PeerError, UserError
from decentral.network.comm import (
    BLOCK_BYTES,
    Comm,
    Decode,
    Finish,
    Left,
    Mix,
    Pending,
    PendingMean,
    accumulation_dtype,
    all_finite,
    all_reduce_bytes,
    identity,
    masked_average,
    nbytes,
    summed_bytes,
)
from decentral.network.headers import Header
from decentral.network.mixing import Mixing, PerMatrix
from decentral.network.relay import Wait, relay_mean_
from decentral.network.tcp.messages import ends
from decentral.network.transport import Exchange, Transport, TransportError
from decentral.states import load_safely

# A large gossip message travels in pieces, so that averaging overlaps with the transfer.
GOSSIP_PIECE_BYTES = 2**20  # the minimum of the mean size of a piece
MAX_GOSSIP_PIECES = 16

P = ParamSpec("P")
T = TypeVar("T")
Terms = Sequence[tuple[float, Tensor]]  # the weight and the message of each neighbour
SendPart = Callable[[slice], None]  # sends a range of a tensor, which must then stay unchanged
Receive = Callable[[], list[Tensor] | None]  # waits for messages, and returns None on failure
Partners = Literal["neighbours", "group", "everyone"]


class PeerComm(Comm):
    """Communication of one worker, which exchanges tensors with the others over `transport`.

    Messages that a scripted fault loses are not sent, because both ends know them from `mixing`.
    Averaging in place needs memory for one message from each neighbour. Workers verify that they
    exchange for the same purpose, and raise UserError otherwise: see headers.py.

    Args:
        mixing: The mixing matrices, or None if neighbours do not average.
        transport: Moves the tensors. Defaults to one over the default process group.
        own_group: The process group of this worker's group, if the method averages in groups.
        on_any_process: Computes the logical OR of a flag over the processes of this worker. Each of
            those processes has a `PeerComm` for its shard of the model.
        survives_failure: If False, a failed exchange raises PeerError. If True, it sets
            `failure`, and the worker is alone from then on: W is I, and every mean is the local
            value. So the current step finishes without averaging.
        advice: Text for the user that is prepended to the reason of each PeerError.
    """

    def __init__(
        self,
        mixing: Mixing | None,
        transport: Transport | None = None,
        own_group: dist.ProcessGroup | None = None,
        on_any_process: Callable[[bool], bool] = bool,
        *,
        survives_failure: bool = False,
        advice: str = "",
    ):
        self.transport = transport or Transport()
        super().__init__(self.transport.n, mixing)
        self.rank = self.transport.rank
        self._survives_failure = survives_failure
        self._advice = advice
        self.deferred: Callable[[], None] | None = None  # starts an exchange before all others
        self._parameters = 0  # the hash in headers
        self._purpose = "step"  # the current key of PURPOSES
        self._is_in_parts = False
        self._calls = 0  # number of calls of `doing`
        self._occasion = (-1, "", 0)  # step, purpose and `_calls` at the last exchange
        self._checks: dict[Partners, Callable[[], None]] = {}  # header checks of that occasion
        self._own_group = own_group
        self._on_any_process = on_any_process
        self._masks_non_finite = mixing is not None and mixing.masks_non_finite
        self._neighbours_in = PerMatrix(
            partial(_neighbours, rank=self.rank), mixing.matrices if mixing else ()
        )

    @contextmanager
    def doing(self, purpose: str) -> Iterator[None]:
        """Label the exchanges within the context with `purpose`, such as "step" or "save".

        Workers compare their labels, and raise UserError if they differ. PURPOSES lists the labels.
        """
        self.start_deferred()
        before, self._purpose = self._purpose, purpose
        self._calls += 1
        try:
            yield
        finally:
            self._purpose = before

    def start_nccl(self, step: int) -> None:
        """Create the NCCL communicators of all workers and of this worker's group.

        Call this before the first exchange, which would otherwise create a communicator in a wait
        that nothing can end. Point-to-point messages are batched, so they need no further one.
        """
        self._unless_failed(step, self.transport.start_nccl, self.transport.group)
        if self._own_group is not None:
            self._unless_failed(step, self.transport.start_nccl, self._own_group)

    def start_deferred(self) -> None:
        """Start the `deferred` exchange, if there is one."""
        start, self.deferred = self.deferred, None
        if start is not None:
            start()

    def expect_parameters(self, number: int) -> None:
        """Set `number`, the hash of parameter names and shapes that all workers must share."""
        self._parameters = number

    def start_gossip(self, message: Tensor, step: int) -> Callable[[], Mix]:
        """Send `message` to the neighbours, and return a function that waits for their messages."""
        return self._gossip(message, *self._start_messages(message, step), join=identity)

    def start_gossip_in_parts(
        self, message: Tensor, step: int, parts: Sequence[slice], join: Decode
    ) -> tuple[SendPart, Callable[[], Mix]]:
        """Prepare `start_gossip` for a `message` whose `parts` become final one after the other.

        `join` converts each complete message, including the worker's own, before it is decoded.

        Returns:
            A function to call with each part in order, and a function that waits for all messages.
        """
        send, self_weight, weights, receive = self._start_messages_in_parts(message, step, parts)
        return send, self._gossip(message, self_weight, weights, receive, join)

    def _gossip(
        self,
        message: Tensor,
        self_weight: float,
        weights: Sequence[float],
        receive: Receive,
        join: Decode,
    ) -> Callable[[], Mix]:
        """Return a function that waits for the neighbours' messages, and returns their `Mix`."""

        def mix(
            sent: Tensor, received: list[Tensor] | None, decode: Decode, masks: bool = True
        ) -> tuple[Tensor, Tensor]:
            local = decode(sent)
            local = local.to(accumulation_dtype(local.dtype))
            if received is None:
                return local, local.clone()
            terms = [*zip(weights, map(decode, received), strict=True)]
            return local, self._mixed(local, self_weight, terms, masks=masks)

        def finish() -> Mix:
            received = receive()
            received = received and [join(self.transport.to_device(each)) for each in received]
            return partial(mix, join(message), received)

        return finish

    def start_mix_(self, x: Tensor, step: int) -> Finish:
        """Send `x` to the neighbours; return a function that waits and averages in place."""
        # Each piece is averaged while the next pieces are in flight.
        pieces = max(1, min(MAX_GOSSIP_PIECES, nbytes(x) // GOSSIP_PIECE_BYTES)) if x.is_cpu else 1
        parts = [*pairwise([0, *ends(len(x), pieces)])]
        self_weight, weights, receive = self._start_messages(x, step, pieces)

        def finish(local: Tensor) -> None:
            old: list[Tensor] = []  # backups of the averaged parts, restored after a failure
            try:
                for start, stop in parts:
                    received = receive()
                    if received is None:
                        return
                    part, messages = (
                        local[start:stop],
                        [message[start:stop] for message in received],
                    )
                    if stop < len(x):  # a later part may fail
                        # The first message is not needed after averaging, so it holds the backup.
                        old.append(messages[0] if messages else torch.empty_like(part))
                    terms = [*zip(weights, messages, strict=True)]
                    sent = None if local is x else x[start:stop]
                    self._mix_(part, self_weight, terms, sent, old[-1] if stop < len(x) else None)
                old.clear()
            finally:
                for (start, stop), values in zip(parts, old, strict=False):
                    local[start:stop] = values

        return finish

    def start_mix_in_parts(
        self, x: Tensor, step: int, parts: Sequence[slice]
    ) -> tuple[SendPart, Finish]:
        """Prepare `start_mix_` for an `x` whose `parts` become final one after the other.

        Returns:
            A function to call with each part in order, and a function that waits and averages `x`.
            If any part fails to arrive, `x` stays unchanged.
        """
        send, self_weight, weights, receive = self._start_messages_in_parts(x, step, parts)

        def finish(local: Tensor) -> None:
            if (received := receive()) is not None:
                self._mix_(local, self_weight, [*zip(weights, received, strict=True)])

        return send, finish

    def _start_messages_in_parts(
        self, x: Tensor, step: int, parts: Sequence[slice]
    ) -> tuple[SendPart, float, list[float], Receive]:
        """Prepare to exchange `x` with the neighbours of `step`, one part at a time.

        Returns:
            A function that sends one of `parts`, followed by the values of `_start_messages`.
        """
        transport = self.transport
        self_weight, sources, targets = self._neighbours_in(self._mixing.matrix(step))
        received = {peer: transport.buffer(x.shape, x.dtype) for peer in sources}
        waits = []

        def start(awaited: Sequence[slice], message: Tensor | None = None) -> None:
            incoming = [(peer, whole[part]) for part in awaited for peer, whole in received.items()]
            arguments = incoming, message, targets
            waits.append(self._start_part(step, "neighbours", transport.start_messages, *arguments))

        def send(part: slice) -> None:
            start([] if transport.in_host_memory else [part], x[part])

        def receive() -> list[Tensor] | None:
            has_arrived = all(wait() is not None for wait in waits)
            if not (has_arrived and self.is_confirmed(step, "neighbours")):
                return None
            self._count("neighbours", step, nbytes(x), len(targets) * nbytes(x))
            transport.reuse(*received.values())
            return [*received.values()]

        # gloo sends only to a posted receive. NCCL needs each receive together with its send.
        if transport.in_host_memory:
            start(parts)
        return send, self_weight, [*sources.values()], receive

    def start_mean_in_parts(self, x: Tensor, step: int) -> tuple[SendPart, PendingMean]:
        """Prepare `start_mean` for an `x` whose parts become final in one order on all workers.

        Returns:
            A function to call with each part, and a function that waits for the mean.
        """
        transport = self.transport
        received = transport.buffer(x.shape, accumulation_dtype(x.dtype))
        waits = []

        def send(part: slice) -> None:
            arguments = x[part], received[part]
            waits.append(self._start_part(step, "everyone", transport.start_sum_into, *arguments))

        def finish(into: Tensor | None = None) -> Tensor:
            has_arrived = all(wait() is not None for wait in waits)
            has_arrived = has_arrived and self.is_confirmed(step, "everyone")
            if not (has_arrived and all_finite(total := transport.to_device(received))):
                # All workers have the same sum, so all repeat it without those that are not finite.
                return self.start_mean(x, step)(into)
            self._count_all_reduce(x, step, None)
            if into is None:
                return total.div_(self.n).to(x)
            torch.div(total, self.n, out=into)
            transport.reuse(received)
            return into

        return send, finish

    def _mixed(
        self,
        local: Tensor,
        self_weight: float,
        terms: Terms,
        into: Tensor | None = None,
        masks: bool = True,
    ) -> Tensor:
        """Return `self_weight * local + sum(weight * message for weight, message in terms)`.

        `into` is an optional output buffer. If the mixing has `masks_non_finite`, non-finite values
        are left out of the average, unless `masks` is False.
        """
        mixed = torch.mul(local, self_weight, out=into)
        for weight, theirs in terms:
            mixed.add_(theirs.to(local.device, non_blocking=True), alpha=weight)
        if not (masks and self._masks_non_finite) or all_finite(mixed):
            return mixed
        total, finite_weight = torch.zeros_like(local), torch.zeros_like(local)
        for weight, theirs in ((self_weight, local), *terms):
            theirs = theirs.to(local)
            finite = theirs.isfinite()
            total += weight * torch.where(finite, theirs, 0)
            finite_weight += weight * finite.to(local)
        if (~local.isfinite() & (finite_weight > 0)).any():
            self._note_not_finite(self.rank, local)
            self.masked = torch.tensor(True, device=local.device)
        return masked_average(local, total, finite_weight)

    def _mix_(
        self,
        x: Tensor,
        self_weight: float,
        terms: Terms,
        sent: Tensor | None = None,
        old: Tensor | None = None,
    ) -> None:
        """Replace `x` by its weighted average with the neighbours' messages, block by block.

        Args:
            x: The local values.
            self_weight: The weight of the local values.
            terms: The weight and the message of each neighbour.
            sent: The value of `x` when it was sent, if it has changed since. The change is added to
                the average.
            old: Receives a backup of `x`. It may be one of the messages in `terms`.
        """
        block = BLOCK_BYTES[x.device.type] // x.element_size()  # stays in the cache
        dtype = accumulation_dtype(x.dtype)
        memory = x.new_empty(min(block, x.numel()), dtype=dtype)
        for start in range(0, x.numel(), block):
            part = x[start : start + block]
            block_terms = [(weight, theirs[start : start + block]) for weight, theirs in terms]
            local = part if sent is None else sent[start : start + block]
            mixed = self._mixed(local.to(dtype), self_weight, block_terms, memory[: len(part)])
            if sent is not None:
                change = part - local
                # Discard the change where the model is not finite. A CPU checks first, because
                # masking is slow there. On a GPU, the check would synchronize with the host.
                if not (x.is_cpu and all_finite(local)):
                    change = torch.where(local.isfinite(), change, 0)
                mixed += change
            if old is not None:
                old[start : start + block] = part
            part.copy_(mixed)

    def _start_messages(
        self, message: Tensor, step: int, pieces: int = 1
    ) -> tuple[float, list[float], Receive]:
        """Start exchanging `message` with the neighbours of `step`, in `pieces` pieces.

        Returns:
            The worker's own weight, the weights of the incoming messages, and a function that waits
            for their next piece. That function returns the messages, or None on failure.
        """
        self_weight, sources, targets = self._neighbours_in(self._mixing.matrix(step))
        start, peers = self.transport.start_exchange, (targets, [*sources])
        wait = self._start(step, "neighbours", start, message, *peers, pieces=pieces, repeats=True)
        arrived = 0

        def receive() -> list[Tensor] | None:
            nonlocal arrived
            received = wait()
            if received is not None:
                arrived += 1
                if arrived == pieces:
                    size = nbytes(message)
                    self._count("neighbours", step, size, len(targets) * size)
            return received

        return self_weight, list(sources.values()), receive

    def mean(self, x: Tensor, step: int, counted: bool = True) -> Tensor:
        """Return the mean of `x` over all workers. If `counted`, add the bytes to `bytes_sent`."""
        self._before_all_reduce(step)
        return super().mean(x, step, counted)

    def start_mean(
        self,
        x: Tensor,
        step: int,
        counted: bool = True,
        of_group: bool = False,
        among: int | None = None,
    ) -> PendingMean:
        """Start an all-reduce of `x`, and return a function that waits for the mean.

        Args:
            x: This worker's values.
            step: The current step.
            counted: Whether the exchange counts in `bytes_sent` and `events`.
            of_group: Average within this worker's group only.
            among: Count the bytes of an all-reduce over this number of workers. Defaults to all.
        """
        group = self._own_group if of_group else None
        wait = self._start_sum(x, step, group=group, counted=counted, among=among)
        size = self.n if group is None else group.size()

        def finish(into: Tensor | None = None) -> Tensor:
            received = wait()
            if received is None:
                return x.clone() if into is None else into.copy_(x)
            total, number = received[:-1].view(x.shape), received[-1].item()
            if counted and 0 < number < size:
                self._leave_out(None if all_finite(x) else self.rank, x.reshape(-1))
            if into is None:
                return total.div_(number).to(x)
            torch.div(total, number, out=into)
            self.transport.reuse(received)
            return into

        return finish

    def _leave_out(self, worker: int | None, message: Tensor) -> None:
        """Record that a global average left out `worker`, whose `message` is not finite.

        `worker` is None for an unknown other worker. Details are kept only for this worker.
        """
        if self.left_out is None:
            self.left_out = torch.tensor(False, device=message.device)
        if worker is not None and worker == self.rank:
            self.left_out.fill_(True)
            self._note_not_finite(worker, message)

    def mean_of_others(self, x: Tensor, new: Tensor) -> Tensor:
        """Return the mean of `x` over the workers that pass False as `new`, a bool scalar."""
        self._before_all_reduce(0)
        total = self._start_sum(x, 0, takes_part=not new, counted=False)()
        return x.clone() if total is None else (total[:-1] / total[-1]).view(x.shape).to(x)

    def give_mean_(self, tensors: Sequence[Tensor], new: Tensor) -> None:
        """Give the workers that pass True as `new` the mean of the others' flat `tensors`."""
        transport = self.transport

        def start(message: Tensor, send_to: Sequence[int], receive_from: Sequence[int]) -> Wait:
            if not (send_to or receive_from):
                return list
            message = message.to(transport.device)
            return self._start(0, None, transport.start_exchange, message, send_to, receive_from)

        flags = torch.zeros(self.n, device=transport.device)
        flags[self.rank] = bool(new)
        is_new = (self.mean(flags, 0, counted=False) > 0).tolist()
        if any(is_new) and self.failure is None:
            relay_mean_(tensors, is_new, self.rank, start)
            self.mean(flags, 0, counted=False)  # so that all notice a failure further down

    def share(self, value: Any, root: int, step: int) -> Any:
        """Broadcast `value` from worker `root`, and return it. All workers must call this.

        The value may consist of tensors, numbers and strings in lists and dictionaries. On failure,
        the local `value` is returned. The traffic is not counted.
        """
        data = torch.zeros(0, dtype=torch.uint8)
        if self.rank == root:
            file = io.BytesIO()
            torch.save(value, file)
            data = torch.frombuffer(file.getbuffer(), dtype=torch.uint8)
        size = self.copy_of(torch.tensor(len(data)), root, step)
        data = self.copy_of(data if self.rank == root else data.new_empty(int(size)), root, step)
        if self.failure is not None or self.rank == root:
            return value
        # Workers send a tensor of zeros as one expanded number, so sharing must be unlimited.
        return load_safely(io.BytesIO(data.numpy().tobytes()), shared=math.inf)

    def copy_of(self, x: Tensor, root: int, step: int) -> Tensor:
        """Broadcast the tensor `x` of worker `root`, without counting the traffic.

        Any dtype is allowed. On failure, the local `x` is returned.
        """
        self._verify_headers(0)  # a new worker does not know the step yet
        copy = self._unless_failed(step, self.transport.broadcast, x, root)
        return x if copy is None else copy

    def has_failed(self, step: int) -> bool:
        """Return whether an exchange has failed on any process of this worker (a collective)."""
        if self._on_any_process(self.failure is not None):
            self.leave(step)
        return self.failure is not None

    def leave(self, step: int) -> None:
        """Stop taking part in exchanges, as if one had failed at `step`."""
        if self.failure is None:
            self.failure = Left(self.rank, step, None, "the worker has left")

    def minimum(self, x: Tensor, step: int, counted: bool = True) -> Tensor:
        """Return the element-wise minimum of `x` over all workers.

        If `counted` is True, the traffic is added to `bytes_sent`.
        """
        self._before_all_reduce(step)
        received = self._start(step, "everyone", self.transport.start_minimum, x)()
        if received is None:
            return x.clone()
        if counted:
            self._count_all_reduce(x, step, None)
        return self.transport.to_device(received[0]).to(x)

    def _start_sum(
        self,
        x: Tensor,
        step: int,
        takes_part: bool = True,
        group: dist.ProcessGroup | None = None,
        counted: bool = True,
        among: int | None = None,
    ) -> Callable[[], Tensor | None]:
        """Start an all-reduce of `x`, and return a function that waits for the sum.

        A worker whose `x` is not finite is left out. If that leaves no worker, all are included.

        Args:
            x: This worker's values.
            step: The current step.
            takes_part: If False, this worker contributes nothing to the sum.
            group: The process group. Defaults to all workers.
            counted: Whether the exchange counts in `bytes_sent` and `events`.
            among: Count the bytes of an all-reduce over this number of workers. Defaults to all.

        Returns:
            A function that returns the flat sum followed by the number of contributing workers, as
            one tensor, or None on failure.
        """
        kind = "everyone" if group is None else "group"
        arguments = self.transport.start_sum, x, takes_part, group
        wait = self._start(step, kind, *arguments)

        def finish() -> Tensor | None:
            received = wait()
            # No worker's values are finite. That can be legitimate, as in a mask of infinities.
            if received is not None and received[0][-1] == 0:
                received = self._start(step, kind, *arguments, include_non_finite=True)()
            if received is None:
                return None
            if counted:
                self._count_all_reduce(x, step, group, among)
            return received[0].to(x.device, non_blocking=x.is_cuda)

        return finish

    def _count_all_reduce(
        self, x: Tensor, step: int, group: dist.ProcessGroup | None, among: int | None = None
    ) -> None:
        """Record an all-reduce of `x`, and add this worker's share of it to `bytes_sent`.

        The total is that of a ring of `among` workers, by default all in `group` (None: everyone).
        """
        size, rank = (self.n, self.rank) if group is None else (group.size(), group.rank())
        # This worker's share, rounded so that the shares of all workers add up exactly.
        whole = all_reduce_bytes(summed_bytes(x), among or size)
        share = whole * (rank + 1) // size - whole * rank // size
        self._count("everyone" if group is None else "group", step, summed_bytes(x), share)

    def start_scatter(self, messages: Tensor, step: int) -> Pending:
        """Send row j of `messages` to worker j; return a function that waits for their rows."""
        return self._start_direct(messages, messages[self.rank], step, one_each=True)

    def start_gather(self, message: Tensor, step: int) -> Pending:
        """Send `message` to all workers; return a function that waits for all messages, [n, M]."""
        return self._start_direct(message, message, step, one_each=False)

    @contextmanager
    def in_parts(self) -> Iterator[None]:
        """Treat the scatters and gathers that start in the context as parts of one exchange.

        After the last part, the caller must call `is_confirmed` and `count_direct`.
        """
        self._is_in_parts = True
        try:
            yield
        finally:
            self._is_in_parts = False

    def count_direct(self, size: int, step: int) -> None:
        """Record that this worker has sent `size` bytes to each other worker."""
        self._count("direct", step, size, (self.n - 1) * size)

    def _start_direct(self, sent: Tensor, local: Tensor, step: int, one_each: bool) -> Pending:
        """Start exchanging messages with every other worker.

        Args:
            sent: The tensor to send.
            local: This worker's own entry in the result.
            step: The current step.
            one_each: If True, worker j gets row j of `sent`. Otherwise each gets all of `sent`.

        Returns:
            A function that waits, and returns one message per worker, stacked.
        """
        # Messages leave in this order. If all workers began with worker 0, the last worker's link
        # would be idle until the end, and the exchange would take twice as long.
        others = [(self.rank + shift) % self.n for shift in range(1, self.n)]
        is_part = self._is_in_parts
        start = partial(self.transport.start_exchange, is_queued=is_part)
        sent = sent.roll(-self.rank, 0)[1:] if one_each else sent
        wait = (self._start_part if is_part else self._start)(
            step, "everyone", start, sent, others, others, one_each=one_each, repeats=True
        )

        def finish() -> Tensor:
            received = wait()
            if received is None:
                return local.expand(self.n, *local.shape)
            if not is_part:
                self.count_direct(nbytes(local), step)
            answers = [local, *map(self.transport.to_device, received)]
            return torch.stack([answers[(worker - self.rank) % self.n] for worker in range(self.n)])

        return finish

    def difference(self, x: Tensor, peer: int, step: int) -> Tensor:
        """Exchange `x`, [D], with `peer`, and return the peer's `x` minus ours (0 on failure)."""
        self.bytes_sent += nbytes(x)
        return self.trade(x, peer, step) - x

    def trade(self, x: Tensor, peer: int, step: int) -> Tensor:
        """Send `x` to `peer`, and return the peer's tensor, which is valid until the next exchange.

        On failure, `x` is returned. The traffic is not counted, and the two workers may be at
        different steps.
        """
        received = self._start(step, None, self.transport.start_exchange, x, [peer], [peer])()
        return x if received is None else self.transport.to_device(received[0])

    def spread(self, x: Tensor) -> Tensor:
        """Repeat `x` once for each neighbour: [M] -> [neighbours, M]."""
        return x.expand(len(self._static_neighbours), *x.shape)

    def collect(self, messages: Tensor) -> Tensor:
        """Sum `messages` over the neighbours: [neighbours, M] -> [M]."""
        return messages.sum(dim=0)

    def swap(self, messages: Tensor, step: int) -> Tensor:
        """Send each neighbour its row of `messages`, and return the rows that they sent."""
        start, peers = self.transport.start_exchange, self._static_neighbours
        sent = messages.contiguous()
        received = self._start(step, "neighbours", start, sent, peers, peers, one_each=True)()
        if received is None:
            return messages
        self._count("neighbours", step, nbytes(messages[:1]), nbytes(messages))
        answers = torch.empty_like(messages)
        for row, theirs in zip(answers, received, strict=True):
            row.copy_(theirs)
        return answers

    def close(self) -> None:
        """Release the process groups. Their connections close when no reference remains."""
        self.transport.close()
        self._own_group = self.deferred = None

    @property
    def _static_neighbours(self) -> list[int]:
        """The sorted ranks of this worker's neighbours, in a topology that never changes."""
        return self._neighbours_in(self._mixing.matrices[0])[2]

    def _send_header(self, step: int, partners: Partners) -> Callable[[], None]:
        """Send a header (step, purpose, hash of parameters) for peers to compare with theirs.

        Exchanges of the same step and purpose share one header.

        Args:
            step: The current step.
            partners: Who takes part in the exchange: "neighbours", "group" or "everyone".

        Returns:
            A function that waits for the peers' headers, and raises UserError on a mismatch.
        """
        self.start_deferred()
        occasion = step, self._purpose, self._calls
        if occasion != self._occasion:
            self._occasion, self._checks = occasion, {}
        cached = self._checks.get(partners) or self._checks.get("everyone")
        if cached is not None:
            return cached
        # To keep the cost low, each worker receives headers from only a few peers. The header of an
        # all-reduce also goes to the neighbours, which may be waiting for a gossip message.
        send_to, receive_from = self._partners(step, partners)
        header = Header(step, self._purpose, self._parameters)
        in_flight: Exchange | None = None
        if (send_to or receive_from) and self.transport.header_group is not None:
            start = self.transport.start_header
            in_flight = self._unless_failed(step, start, header.encode(), send_to, receive_from)

        def check() -> None:
            nonlocal in_flight
            exchange, in_flight = in_flight, None
            for number, peer in enumerate(receive_from if exchange else ()):
                assert exchange is not None
                header.compare(exchange.wait()[number], peer)

        self._checks[partners] = check
        return check

    def _verify_headers(self, step: int) -> None:
        """Raise UserError unless the peers are about to exchange for the same step and purpose.

        Call this before a collective of all workers: gloo aborts if their tensors differ in size.
        """
        self._unless_failed(step, self._send_header(step, "everyone"))

    def _before_all_reduce(self, step: int) -> None:
        """Verify that the peers are at the same step and purpose, before an all-reduce starts.

        Does nothing if workers are distant, where waiting for the check costs a long round trip.
        """
        # The pipelined all-reduce tags its messages by size, so different sizes cannot meet.
        if not self.transport.is_far:
            self._verify_headers(step)

    def _partners(self, step: int, partners: Partners) -> tuple[list[int], list[int]]:
        """Return the ranks to send a header to, and the ranks to receive a header from.

        A header states the step and purpose of an exchange. `partners` says who takes part in that
        exchange: "neighbours", "group" or "everyone".
        """
        if self.n == 1:
            return [], []
        if partners == "group":
            assert self._own_group is not None, "the method has groups"
            size, place = self._own_group.size(), self._own_group.rank()
            first = self.rank - place  # groups have consecutive workers
            around = first + (place + 1) % size, first + (place - 1) % size
        else:
            around = (self.rank + 1) % self.n, (self.rank - 1) % self.n
        send_to: list[int] = []
        receive_from: list[int] = []
        if partners != "group" and self._given_mixing is not None:
            _, sources, targets = self._neighbours_in(self._mixing.matrix(step))
            send_to, receive_from = [*targets], [*sources]
        if partners != "neighbours":  # a ring reaches everyone, whatever the topology is
            for others, other in zip((send_to, receive_from), around, strict=True):
                if other not in (self.rank, *others):
                    others.append(other)
        return send_to, receive_from

    def _start(
        self,
        step: int,
        partners: Partners | None,
        start: Callable[P, Exchange],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Receive:
        """Start an exchange with `start(*args, **kwargs)`; return a function that waits for it.

        The function returns the received tensors, or None if this or an earlier exchange has
        failed. It first verifies that `partners` ("neighbours", "group" or "everyone") are at the
        same step and purpose. With `partners=None` it skips that check and `is_confirmed`.
        """
        wait = self._start_part(step, partners, start, *args, **kwargs)

        def confirmed() -> list[Tensor] | None:
            received = wait()
            return received if partners is None or self.is_confirmed(step, partners) else None

        return confirmed

    def is_confirmed(self, step: int, partners: Partners) -> bool:
        """Return whether the results of the exchanges with `partners` so far may be used."""
        if self.failure is None and self.transport.needs_confirmation:
            peers = self._own_group if partners == "group" else None
            if partners == "neighbours":
                peers = self._partners(step, partners)
            self._unless_failed(step, self.transport.confirm, peers or self.transport.group)
        return self.failure is None

    def _start_part(
        self,
        step: int,
        partners: Partners | None,
        start: Callable[P, Exchange],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Receive:
        """Start one part of an exchange. Call `is_confirmed` after all parts have arrived."""
        check = None if partners is None else self._send_header(step, partners)
        exchange = self._unless_failed(step, start, *args, **kwargs)

        def wait() -> list[Tensor] | None:
            if check is not None:
                self._unless_failed(step, check)
            return None if exchange is None else self._unless_failed(step, exchange.wait)

        return wait

    def _unless_failed(
        self, step: int, call: Callable[P, T], *args: P.args, **kwargs: P.kwargs
    ) -> T | None:
        """Return the result of `call`, or None if it or an earlier exchange has failed.

        A transport error is stored in `failure` as a PeerError. It is also raised, unless this
        object was created with `survives_failure=True`.
        """
        if self.failure is not None:
            return None
        try:
            with self.transport.stopwatch, self.transport.timeout:
                return call(*args, **kwargs)
        except UserError:  # headers differ, so no peer will answer the messages in flight
            self.transport.finishes_at_exit = False
            raise
        except TransportError as error:
            reason = f"{self._advice}{error}"
            self.failure = PeerError(self.rank, step, error.peer, reason, error.remaining_s)
            if not self._survives_failure:
                raise self.failure from error
        return None


def _neighbours(W: csr_array, rank: int) -> tuple[float, dict[int, float], list[int]]:
    """Return the links of worker `rank` in the mixing matrix W.

    Returns:
        Its own weight, {sender: weight} for the messages it receives, and the ranks it sends to.
    """
    row = W[[rank], :].tocoo()
    sources = {int(j): float(w) for j, w in zip(row.col, row.data, strict=True)}
    self_weight = sources.pop(rank, 0.0)
    column = W[:, [rank]].tocoo()
    targets = sorted(int(i) for i in column.row if i != rank)
    return self_weight, dict(sorted(sources.items())), targets
