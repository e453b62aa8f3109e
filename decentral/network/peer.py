"""`PeerComm`, the connection of one worker to its peers. It also handles failed exchanges.

gossip.py and collectives.py implement the exchanges. headers.py verifies that all workers start
the same exchange, and transport.py moves the tensors.
"""

import io
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from decentral.core.comm import Comm, Finish, Left, Mix, Pending, PendingMean, all_finite, nbytes
from decentral.core.mixing import Links, Mixing, PerMatrix, links_of
from decentral.errors import PeerError, UserError
from decentral.network.collectives import DirectExchange, MeanExchange, count_all_reduce
from decentral.network.gossip import InPlaceGossip, NeighbourExchange
from decentral.network.headers import HeaderChecks, Partners
from decentral.network.relay import relay_mean_
from decentral.network.transport import Exchange, Receive, Transport, TransportError
from decentral.utils.states import load_safely


class PeerComm(Comm):
    """Communication of one worker, which exchanges tensors with the others over `transport`.

    Messages that a scripted fault loses are not sent, because both ends know them from `mixing`.
    Workers verify that they exchange for the same purpose, and raise UserError otherwise.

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
        self.own_group = own_group
        self._on_any_process = on_any_process
        self._links_in = PerMatrix(
            partial(links_of, rank=self.rank), mixing.matrices if mixing else ()
        )
        group_ranks = None
        if own_group is not None:
            first = self.rank - own_group.rank()  # groups have consecutive workers
            group_ranks = range(first, first + own_group.size())
        links_in = self._links_in  # a reference to `self` would delay closing the connections
        links = None if mixing is None else lambda step: links_in(mixing.matrix(step))
        self._headers = HeaderChecks(self.transport, links, group_ranks)

    @contextmanager
    def doing(self, purpose: str) -> Iterator[None]:
        """Label the exchanges within the context with `purpose`, such as "step" or "save".

        Workers compare their labels, and raise UserError if they differ. PURPOSES lists the labels.
        """
        self.start_deferred()
        with self._headers.doing(purpose):
            yield

    def start_nccl(self, step: int) -> None:
        """Create the NCCL communicators of all workers and of this worker's group.

        Call this before the first exchange, which would otherwise create a communicator in a wait
        that nothing can end. Point-to-point messages are batched, so they need no further one.
        """
        self._unless_failed(step, self.transport.start_nccl, self.transport.group)
        if self.own_group is not None:
            self._unless_failed(step, self.transport.start_nccl, self.own_group)

    def start_deferred(self) -> None:
        """Start the `deferred` exchange, if there is one."""
        start, self.deferred = self.deferred, None
        if start is not None:
            start()

    def free_buffers(self) -> None:
        self.transport.free_buffers()

    def expect_parameters(self, number: int) -> None:
        """Set `number`, the hash of parameter names and shapes that all workers must share."""
        self._headers.parameters = number

    def links(self, step: int) -> Links:
        """Return this worker's neighbours and weights at `step`."""
        return self._links_in(self.mixing.matrix(step))

    def start_gossip(self, message: Tensor, step: int) -> Callable[[], Mix]:
        """Send `message` to the neighbours, and return a function that waits for their messages."""
        exchange = NeighbourExchange(self, step)
        receive = exchange.send(message)

        def finish() -> Mix:
            received = receive()
            if received is None or not exchange.confirm():
                return exchange.mix_of(message, None)
            return exchange.mix_of(message, [*map(self.transport.to_device, received)])

        return finish

    def start_mix_(self, x: Tensor, step: int) -> Finish:
        """Send `x` to the neighbours; return a function that waits and averages in place."""
        gossip = InPlaceGossip(self, x, step)
        gossip.send(slice(0, len(x)))
        return gossip.finish

    def note_masked(self, values: Tensor) -> None:
        """Record that a gossip average has left out some of this worker's own `values`."""
        self._note_not_finite(self.rank, values)
        self.masked = torch.tensor(True, device=values.device)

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
        exchange = MeanExchange(self, x, step, counted, self.own_group if of_group else None, among)
        exchange.send()
        return exchange.finish

    def note_left_out(self, values: Tensor) -> None:
        """Record that a global average has left out a worker. This worker has sent `values`."""
        self._leave_out(None if all_finite(values) else self.rank, values)

    def _leave_out(self, worker: int | None, message: Tensor) -> None:
        """Record that a global average left out `worker`, whose `message` is not finite.

        `worker` is None for an unknown other worker. Details are kept only for this worker.
        """
        if self.left_out is None:
            self.left_out = torch.tensor(False, device=message.device)
        if worker == self.rank:
            self.left_out.fill_(True)
            self._note_not_finite(self.rank, message)

    def mean_of_others(self, x: Tensor, new: Tensor) -> Tensor:
        """Return the mean of `x` over the workers that pass False as `new`, a bool scalar."""
        self._before_all_reduce(0)
        exchange = MeanExchange(self, x, 0, counted=False, takes_part=not new)
        exchange.send()
        return exchange.finish()

    def give_mean_(self, tensors: Sequence[Tensor], new: Tensor) -> None:
        """Give the workers that pass True as `new` the mean of the others' flat `tensors`."""
        transport = self.transport

        def start(message: Tensor, send_to: Sequence[int], receive_from: Sequence[int]) -> Receive:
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
        self.transport.timeout.reset()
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
            count_all_reduce(self, x, step)
        return self.transport.to_device(received[0]).to(x)

    def start_scatter(self, messages: Tensor, step: int) -> Pending:
        """Send row j of `messages` to worker j; return a function that waits for their rows."""
        exchange = DirectExchange(self)
        wait = exchange.start_scatter(messages, step)
        return partial(_finish_direct, exchange, wait, messages[self.rank], step)

    def start_gather(self, message: Tensor, step: int) -> Pending:
        """Send `message` to all workers; return a function that waits for all messages, [n, M]."""
        exchange = DirectExchange(self)
        wait = exchange.start_gather(message, step)
        return partial(_finish_direct, exchange, wait, message, step)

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
        sent, rows = messages.contiguous(), range(len(peers))
        received = self._start(step, "neighbours", start, sent, peers, peers, rows)()
        if received is None:
            return messages
        self.count_exchange("neighbours", step, nbytes(messages[:1]), nbytes(messages))
        answers = torch.empty_like(messages)
        for row, theirs in zip(answers, received, strict=True):
            row.copy_(theirs)
        return answers

    def close(self) -> None:
        """Release the process groups. Their connections close when no reference remains."""
        self.transport.close()
        self.own_group = self.deferred = None

    @property
    def _static_neighbours(self) -> list[int]:
        """The sorted ranks of this worker's neighbours, in a topology that never changes."""
        return self._links_in(self.mixing.matrices[0]).targets

    def _send_header(self, step: int, partners: Partners) -> Callable[[], object]:
        """Send the header of an exchange, and return a function that verifies the peers'."""
        self.start_deferred()
        check = self._unless_failed(step, self._headers.send, step, partners)
        if check is None:  # an exchange has failed
            return lambda: None
        return partial(self._unless_failed, step, check)

    def _verify_headers(self, step: int) -> None:
        """Raise UserError unless the peers are about to exchange for the same step and purpose.

        Call this before a collective of all workers: gloo aborts if their tensors differ in size.
        """
        self._send_header(step, "everyone")()

    def _before_all_reduce(self, step: int) -> None:
        """Verify that the peers are at the same step and purpose, before an all-reduce starts.

        Does nothing if workers are distant, where waiting for the check costs a long round trip.
        """
        # The pipelined all-reduce tags its messages by size, so different sizes cannot meet.
        if not self.transport.is_far:
            self._verify_headers(step)

    def _start[**P](
        self,
        step: int,
        partners: Partners | None,
        start: Callable[P, Exchange],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Receive:
        """Start an exchange that has a single part. See `start_part`."""
        wait = self.start_part(step, partners, start, *args, **kwargs)

        def wait_and_confirm() -> list[Tensor] | None:
            received = wait()
            return received if self.confirm(step, partners) else None

        return wait_and_confirm

    def start_part[**P](
        self,
        step: int,
        partners: Partners | None,
        start: Callable[P, Exchange],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Receive:
        """Start a part of an exchange with `start(*args, **kwargs)`, a method of `transport`.

        Returns:
            A function that waits for the received tensors. It returns None if this or an earlier
            exchange has failed. Unless `partners` is None, it first verifies that they are at the
            same step and purpose. Call `confirm` after the last part has arrived.
        """
        verify = None if partners is None else self._send_header(step, partners)
        exchange = self._unless_failed(step, start, *args, **kwargs)

        def wait() -> list[Tensor] | None:
            if verify is not None:
                verify()
            return None if exchange is None else self._unless_failed(step, exchange.wait)

        return wait

    def confirm(self, step: int, partners: Partners | None) -> bool:
        """End an exchange with `partners`, and return whether its results may be used."""
        transport = self.transport
        if self.failure is None and partners is not None and transport.needs_confirmation:
            if partners == "neighbours":
                links = self.links(step)
                peers = links.targets, links.sources
            else:
                peers = self.own_group if partners == "group" else None
            self._unless_failed(step, transport.confirm, peers or transport.group)
        if self.failure is None:
            transport.timeout.reset()
        return self.failure is None

    def _unless_failed[**P, T](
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


def _finish_direct(exchange: DirectExchange, wait: Pending, local: Tensor, step: int) -> Tensor:
    """Wait for the only part of `exchange`. After a failure, all messages equal `local`."""
    received = wait()
    if not exchange.confirm(step):
        return local.expand_as(received)
    exchange.count(nbytes(local), step)
    return received
