"""One worker's averages with the others: the arithmetic, and the count of what it sends."""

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

from decentral.errors import PeerError
from decentral.network.comm import (
    BLOCK_BYTES,
    Comm,
    Decode,
    Finish,
    Left,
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
from decentral.network.tcp.messages import ends
from decentral.network.transport import Exchange, Transport, TransportError
from decentral.states import load_safely

# Large messages travel in pieces of at least so many bytes.
PIECE_BYTES, MAX_PIECES = 2**20, 16

P = ParamSpec("P")
T = TypeVar("T")
Terms = Sequence[tuple[float, Tensor]]  # what neighbours have sent, with its weight
Partners = Literal["neighbours", "group", "everyone"]


class PeerComm(Comm):
    """One worker of n, which exchanges tensors with the others over `transport`.

    An exchange that fails raises PeerError. With `carries_on` it does not: `failure` is set, and
    from then on the worker is alone. W is I, and every mean is the worker's own value. So the step
    that has begun ends as one without averaging.

    Messages that are lost at a step are not sent: both ends know them from `mixing`. Averaging in
    place needs memory for one message from each neighbour.

    Workers tell each other what an exchange is for, and raise UserError if they do not mean the
    same: see headers.py.

    advice: for users, at the start of each PeerError.
    own_group: the worker's own group, if the method averages in groups.
    on_any_process: whether something is true on any process of this worker, if it has several. Each
        of them has a PeerComm for its shard of the model.
    """

    def __init__(
        self,
        mixing: Mixing | None,
        transport: Transport | None = None,
        own_group: dist.ProcessGroup | None = None,
        on_any_process: Callable[[bool], bool] = bool,
        *,
        carries_on: bool = False,
        advice: str = "",
    ):
        self.transport = transport or Transport()
        super().__init__(self.transport.n, mixing)
        self.rank = self.transport.rank
        self._carries_on, self._advice = carries_on, advice
        self._parameters = 0
        self._purpose, self._calls = "step", 0  # what the worker does now, and how often it began
        self._occasion = (-1, "", 0)  # step, purpose and call of the last exchange
        self._checks: dict[Partners, Callable[[], None]] = {}  # of that occasion
        self._own_group, self._on_any_process = own_group, on_any_process
        self._masks_non_finite = mixing is not None and mixing.masks_non_finite
        self._neighbours_in = PerMatrix(
            partial(_neighbours, rank=self.rank), mixing.matrices if mixing else ()
        )

    @contextmanager
    def doing(self, purpose: str) -> Iterator[None]:
        """Inside, exchanges are for `purpose`, a key of PURPOSES, and not for a step."""
        before, self._purpose = self._purpose, purpose
        self._calls += 1
        try:
            yield
        finally:
            self._purpose = before

    def expect_parameters(self, number: int) -> None:
        """From now on, all workers must average parameters whose names and shapes give `number`."""
        self._parameters = number

    def start_mix(self, message: Tensor, step: int, decode: Decode = identity) -> Pending:
        own_weight, weights, receive = self._start_messages(message, step)

        def finish() -> Tensor:
            own = decode(message)
            dtype = accumulation_dtype(own.dtype)
            received = receive()
            if received is None:
                return own.to(dtype, copy=True)
            own = own.to(dtype)
            heard = [decode(self.transport.to_device(theirs)) for theirs in received]
            return self._mixed(own, own_weight, [*zip(weights, heard, strict=True)])

        return finish

    def start_mix_(self, x: Tensor, step: int) -> Finish:
        # A piece is averaged while the next ones are on their way.
        pieces = max(1, min(MAX_PIECES, nbytes(x) // PIECE_BYTES)) if x.is_cpu else 1
        parts = [*pairwise([0, *ends(len(x), pieces)])]
        own_weight, weights, receive = self._start_messages(x, step, pieces)

        def finish(own: Tensor) -> None:
            old: list[Tensor] = []  # what the finished parts of `own` were
            try:
                for start, stop in parts:
                    received = receive()
                    if received is None:
                        return
                    part, messages = own[start:stop], [message[start:stop] for message in received]
                    if stop < len(x):  # a later part may fail
                        # The first message is no longer needed once it is averaged.
                        old.append(messages[0] if messages else torch.empty_like(part))
                    terms = [*zip(weights, messages, strict=True)]
                    sent = None if own is x else x[start:stop]
                    self._mix_(part, own_weight, terms, sent, old[-1] if stop < len(x) else None)
                old.clear()
            finally:
                for (start, stop), values in zip(parts, old, strict=False):
                    own[start:stop] = values

        return finish

    def _mixed(
        self, own: Tensor, own_weight: float, terms: Terms, into: Tensor | None = None
    ) -> Tensor:
        """own_weight * own + the sum of weighted terms, without what is not finite if the method
        allows that. `into`: memory for it."""
        mixed = torch.mul(own, own_weight, out=into)
        for weight, theirs in terms:
            mixed.add_(theirs.to(own.device, non_blocking=True), alpha=weight)
        if not self._masks_non_finite or all_finite(mixed):
            return mixed
        total, finite_weight = torch.zeros_like(own), torch.zeros_like(own)
        for weight, theirs in ((own_weight, own), *terms):
            theirs = theirs.to(own)
            finite = theirs.isfinite()
            total += weight * torch.where(finite, theirs, 0)
            finite_weight += weight * finite.to(own)
        if (~own.isfinite() & (finite_weight > 0)).any():
            self._note_not_finite(self.rank, own)
            self.masked = torch.tensor(True, device=own.device)
        return masked_average(own, total, finite_weight)

    def _mix_(
        self,
        x: Tensor,
        own_weight: float,
        terms: Terms,
        sent: Tensor | None = None,
        old: Tensor | None = None,
    ) -> None:
        """As `_mixed`, in place, and block by block.

        sent: what x was when it was sent. Its change since then is kept.
        old: receives what x was. It may be one of the terms.
        """
        block = BLOCK_BYTES[x.device.type] // x.element_size()  # stays in the cache
        dtype = accumulation_dtype(x.dtype)
        memory = x.new_empty(min(block, x.numel()), dtype=dtype)
        for start in range(0, x.numel(), block):
            part = x[start : start + block]
            heard = [(weight, theirs[start : start + block]) for weight, theirs in terms]
            own = part if sent is None else sent[start : start + block]
            mixed = self._mixed(own.to(dtype), own_weight, heard, memory[: len(part)])
            if sent is not None:  # of a model that is broken, no change is kept
                mixed += torch.where(own.isfinite(), part - own, 0)
            if old is not None:
                old[start : start + block] = part
            part.copy_(mixed)

    def _start_messages(
        self, message: Tensor, step: int, pieces: int = 1
    ) -> tuple[float, list[float], Callable[[], list[Tensor] | None]]:
        """Exchange messages along W(step). For `pieces` see `Transport.start_exchange`.

        Returns the worker's own weight, those of the messages it receives, and a function that
        waits for the next piece of these and returns them: None if the exchange fails.
        """
        own_weight, heard, hearers = self._neighbours_in(self._mixing.matrix(step))
        start, peers = self.transport.start_exchange, (hearers, [*heard])
        wait = self._start(step, "neighbours", start, message, *peers, pieces=pieces, repeats=True)
        arrived = 0

        def receive() -> list[Tensor] | None:
            nonlocal arrived
            received = wait()
            if received is not None:
                arrived += 1
                if arrived == pieces:
                    size = nbytes(message)
                    self._count("neighbours", step, size, len(hearers) * size)
            return received

        return own_weight, list(heard.values()), receive

    def mean(self, x: Tensor, step: int, counted: bool = True) -> Tensor:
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
        if self.left_out is None:
            self.left_out = torch.tensor(False, device=message.device)
        if worker is not None and worker == self.rank:
            self.left_out.fill_(True)
            self._note_not_finite(worker, message)

    def mean_of_others(self, x: Tensor, new: Tensor) -> Tensor:
        self._before_all_reduce(0)
        total = self._start_sum(x, 0, takes_part=not new, counted=False)()
        return x.clone() if total is None else (total[:-1] / total[-1]).view(x.shape).to(x)

    def share(self, value: Any, root: int, step: int) -> Any:
        """The value of worker `root`: tensors, numbers and texts in lists and dictionaries.

        All must call this. If it fails, the worker's own value. Not counted.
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
        # Workers send tensors of zeros as one number.
        return load_safely(io.BytesIO(data.numpy().tobytes()), shared=math.inf)

    def copy_of(self, x: Tensor, root: int, step: int) -> Tensor:
        """The x of worker `root`, of any dtype; if that fails, x. Not counted."""
        self._agree(0)  # a new worker does not know the step yet
        copy = self._unless_failed(step, self.transport.broadcast, x, root)
        return x if copy is None else copy

    def has_failed(self, step: int) -> bool:
        if self._on_any_process(self.failure is not None):
            self.leave(step)
        return self.failure is not None

    def leave(self, step: int) -> None:
        """Take part in no more exchanges, as if one had failed."""
        if self.failure is None:
            would_wait_s = self.transport.timeout.next().total_seconds()
            self.failure = Left(self.rank, step, None, "the worker has left", would_wait_s)

    def minimum(self, x: Tensor, step: int, counted: bool = True) -> Tensor:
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
        """Returns a function that waits for what `start_sum` receives, on the device of x, or None
        if that fails.

        If x is finite nowhere, it is the sum of all: a mask may hold infinity.
        """
        kind = "everyone" if group is None else "group"
        arguments = self.transport.start_sum, x, takes_part, group
        wait = self._start(step, kind, *arguments)

        def finish() -> Tensor | None:
            received = wait()
            if received is not None and received[0][-1] == 0:
                received = self._start(step, kind, *arguments, whatever=True)()
            if received is None:
                return None
            if counted:
                self._count_all_reduce(x, step, group, among)
            return received[0].to(x.device, non_blocking=x.is_cuda)

        return finish

    def _count_all_reduce(
        self, x: Tensor, step: int, group: dist.ProcessGroup | None, among: int | None = None
    ) -> None:
        size, rank = (self.n, self.rank) if group is None else (group.size(), group.rank())
        # This worker's share, rounded so that the shares of all workers add up exactly.
        whole = all_reduce_bytes(summed_bytes(x), among or size)
        share = whole * (rank + 1) // size - whole * rank // size
        self._count("everyone" if group is None else "group", step, summed_bytes(x), share)

    def start_scatter(self, messages: Tensor, step: int) -> Pending:
        return self._start_direct(messages, messages[self.rank], step, one_each=True)

    def start_gather(self, message: Tensor, step: int) -> Pending:
        return self._start_direct(message, message, step, one_each=False)

    def _start_direct(self, sent: Tensor, own: Tensor, step: int, one_each: bool) -> Pending:
        """Send `sent` to all others, or a row of it to each. The result also has the `own` one."""
        others = [other for other in range(self.n) if other != self.rank]
        start, sent = self.transport.start_exchange, sent[others] if one_each else sent
        wait = self._start(step, "everyone", start, sent, others, others, one_each=one_each)

        def finish() -> Tensor:
            received = wait()
            if received is None:
                return own.expand(self.n, *own.shape)
            self._count("direct", step, nbytes(own), len(others) * nbytes(own))
            answers = [self.transport.to_device(answer) for answer in received]
            return torch.stack([*answers[: self.rank], own, *answers[self.rank :]])

        return finish

    def difference(self, x: Tensor, peer: int, step: int) -> Tensor:
        """The x [D] of `peer` minus this worker's own, when the two exchange; 0 if that fails."""
        self.bytes_sent += nbytes(x)
        return self.trade(x, peer, step) - x

    def trade(self, x: Tensor, peer: int, step: int) -> Tensor:
        """Send x to `peer` and return what it sends, like x, valid until the next exchange.

        Not counted. If the exchange fails, x. The two workers may be at different steps.
        """
        received = self._start(step, None, self.transport.start_exchange, x, [peer], [peer])()
        return x if received is None else self.transport.to_device(received[0])

    def spread(self, x: Tensor) -> Tensor:
        return x.expand(len(self._static_neighbours), *x.shape)

    def collect(self, messages: Tensor) -> Tensor:
        return messages.sum(dim=0)

    def swap(self, messages: Tensor, step: int) -> Tensor:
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
        """Forget the process groups: their connections close once nobody refers to them."""
        self.transport.close()
        self._own_group = None

    @property
    def _static_neighbours(self) -> list[int]:
        return self._neighbours_in(self._mixing.matrices[0])[2]

    def _tell(self, step: int, partners: Partners) -> Callable[[], None]:
        """Tell `partners` what the worker does now, once for all exchanges that belong to it.

        Returns a function that raises UserError if one of them does something else. Each worker
        hears one or a few others, so that it costs little. An all-reduce also tells the neighbours,
        who may be waiting for a message.
        """
        occasion = step, self._purpose, self._calls
        if occasion != self._occasion:
            self._occasion, self._checks = occasion, {}
        known = self._checks.get(partners) or self._checks.get("everyone")
        if known is not None:
            return known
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

    def _agree(self, step: int) -> None:
        """As `_tell` everyone, and wait until they do the same. An exchange that follows at once
        cannot meet one of another size, at which gloo would end the process."""
        self._unless_failed(step, self._tell(step, "everyone"))

    def _before_all_reduce(self, step: int) -> None:
        """As `_agree`, but not between distant workers, where that would take a round trip."""
        if not self.transport.is_far:
            self._agree(step)

    def _partners(self, step: int, partners: Partners) -> tuple[list[int], list[int]]:
        """The workers to tell what this one does, and those to hear it from."""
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
            _, heard, hearers = self._neighbours_in(self._mixing.matrix(step))
            send_to, receive_from = [*hearers], [*heard]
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
    ) -> Callable[[], list[Tensor] | None]:
        """Start an exchange, and return a function that waits for what it receives.

        That is None if the exchange fails, or another one has failed before. It checks first
        whether `partners` do the same: see `_tell`.
        """
        check = None if partners is None else self._tell(step, partners)
        exchange = self._unless_failed(step, start, *args, **kwargs)

        def wait() -> list[Tensor] | None:
            if check is not None:
                self._unless_failed(step, check)
            return None if exchange is None else self._unless_failed(step, exchange.wait)

        return wait

    def _unless_failed(
        self, step: int, call: Callable[P, T], *args: P.args, **kwargs: P.kwargs
    ) -> T | None:
        """What `call` returns; None if it fails, or if an exchange has failed before."""
        if self.failure is not None:
            return None
        try:
            with self.transport.stopwatch:
                return call(*args, **kwargs)
        except TransportError as error:
            remaining_s = self.transport.timeout.remaining_s
            reason = f"{self._advice}{error}"
            self.failure = PeerError(self.rank, step, error.peer, reason, remaining_s)
            if not self._carries_on:
                raise self.failure from error
        return None


def _neighbours(W: csr_array, rank: int) -> tuple[float, dict[int, float], list[int]]:
    """The worker's own weight, the weight of each peer that it hears, and who hears it."""
    row = W[[rank], :].tocoo()
    heard = {int(j): float(w) for j, w in zip(row.col, row.data, strict=True)}
    own_weight = heard.pop(rank, 0.0)
    column = W[:, [rank]].tocoo()
    hearers = sorted(int(i) for i in column.row if i != rank)
    return own_weight, dict(sorted(heard.items())), hearers
