"""An all-reduce for distant workers: a reduce-scatter and an all-gather, pipelined in pieces.

gloo's all-reduce waits for a round trip before each message. Here all receives are posted at the
start, and each piece is forwarded as soon as it has been reduced. One worker finishes the sum of
each shard, so all get the same bits. `Transport` uses it for groups from `for_distance`.
"""

import atexit
import threading
import time
from contextlib import suppress
from datetime import timedelta
from typing import NamedTuple
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor

from decentral.network.tcp.messages import first_tag, parts
from decentral.topology.timing.tcp import connections_to_each, pieces_of

Operation = dist.ReduceOp.RedOpType
COMBINE = {dist.ReduceOp.SUM: torch.add, dist.ReduceOp.MIN: torch.minimum}
EXIT_S = 10.0  # how long an exiting process waits for an all-reduce in flight
ABORT_S = 0.5  # timeout for joining an aborted all-reduce, which may stay blocked (waiter.py)


class Stage(NamedTuple):
    """The shards that a worker sends and receives at the same time.

    Attributes:
        sends: Pairs (peer, shard) to send.
        receives: Pairs (peer, shard) to receive.
        reduces: Whether a received shard is combined with the local shard, or replaces it.
    """

    sends: list[tuple[int, int]]
    receives: list[tuple[int, int]]
    reduces: bool


def direct_stages(rank: int, n: int) -> list[Stage]:
    """Return the two stages (sets of sends and receives) of `rank` in a direct all-reduce.

    First each of the `n` workers sends shard j to worker j. Then worker j sends back the sum.
    Together the stages take one round trip.
    """
    theirs = [(peer, peer) for peer in range(n) if peer != rank]
    local = [(peer, rank) for peer, _ in theirs]
    return [Stage(theirs, local, reduces=True), Stage(local, theirs, reduces=False)]


def ring_stages(rank: int, n: int) -> list[Stage]:
    """Return the 2 (n-1) stages (one send and one receive) of `rank` in a ring all-reduce."""
    after, before = (rank + 1) % n, (rank - 1) % n
    return [
        Stage([(after, (rank - hop) % n)], [(before, (before - hop) % n)], reduces=hop < n - 1)
        for hop in range(2 * (n - 1))
    ]


class _Receive(NamedTuple):
    """A posted receive of one piece from `peer` into `memory`."""

    peer: int
    memory: Tensor
    works: list[dist.Work]


Receives = list[list[_Receive]]  # of a stage: for each piece, one from each peer


class Reduction:
    """An all-reduce that runs in `thread`, which appends to `errors` if it fails."""

    def __init__(self, thread: threading.Thread, errors: list[str]):
        self._thread = thread
        self._errors = errors

    def wait(self, timeout: timedelta | None = None) -> None:
        """Wait for the all-reduce, and raise RuntimeError if it has failed, as gloo does.

        `timeout` is ignored, because the all-reduce got its timeout when it started.
        """
        self._thread.join()
        if self._errors:
            raise RuntimeError(self._errors[0])


class PipelinedAllReduce:
    """Runs the all-reduces of one group in background threads; those of one size in order.

    It references the group only during an all-reduce, so that the group's connections can close.

    Args:
        stages: The shards that this worker sends and receives in each stage of an all-reduce.
        connections: Number of TCP connections between each pair of workers.
    """

    def __init__(self, stages: list[Stage], connections: int):
        self._stages = stages
        self._connections = connections
        # Receives posted in advance for the first stage of the next all-reduce, by tag. gloo sends
        # a message only after the receiver has announced itself, which takes half a round trip.
        self._expected: dict[int, Receives] = {}
        self._last: dict[int, threading.Thread] = {}  # by tag
        self._in_flight: list[dist.ProcessGroup] = []  # the group, once for each all-reduce
        self._failure: str | None = None  # permanent, because later messages would be out of order

    def start(
        self, group: dist.ProcessGroup, total: Tensor, operation: Operation, timeout: timedelta
    ) -> Reduction:
        """Start an all-reduce of `total` in place. `timeout` applies to each message."""
        # The offset lets equally large parts of one buffer travel at the same time.
        kind = total.numel(), total.dtype, total.storage_offset()
        tag = first_tag(group, self._connections, "all-reduce", *kind)
        before = self._last.get(tag)
        errors = []

        def run() -> None:
            if before is not None:
                before.join()
            try:
                if self._failure is None:
                    self._reduce(self._in_flight[0], total.view(-1), operation, timeout, tag)
            except Exception as error:  # keep only the text: a traceback would hold the connections
                self._failure = self._failure or str(error)
            if self._failure is not None:
                errors.append(self._failure)
            self._in_flight.pop()

        self._in_flight.append(group)
        thread = threading.Thread(target=run, name="decentral-all-reduce", daemon=True)
        self._last[tag] = thread
        thread.start()
        return Reduction(thread, errors)

    def abandon(self) -> None:
        """Abort the all-reduces in flight, and make all later ones fail."""
        self.end_thread(0.0)
        self._failure = self._failure or "this worker has stopped averaging"
        self._expected.clear()

    def end_thread(self, patience_s: float) -> None:
        """Wait up to `patience_s` for the all-reduces in flight, and then abort them."""
        for thread in self._last.values():
            thread.join(patience_s)
        for group in self._in_flight[:1]:
            self._close_connections(group)
        deadline = time.monotonic() + ABORT_S
        for thread in self._last.values():
            thread.join(max(0.0, deadline - time.monotonic()))

    def _close_connections(self, group: dist.ProcessGroup) -> None:
        """Close the group's connections, to wake the all-reduce thread if it is blocked in gloo.

        gloo has no call for this, so each connection gets a receive that times out immediately.
        """
        never = first_tag(group, self._connections, "never sent")
        for connection in range(self._connections):
            for peer in set(range(group.size())) - {group.rank()}:
                with suppress(RuntimeError):
                    work = group.recv([torch.empty(1)], peer, never + connection)
                    work.wait(timedelta(milliseconds=1))

    @torch.inference_mode()  # the caller may have created `total` in that mode
    def _reduce(
        self,
        group: dist.ProcessGroup,
        total: Tensor,
        operation: Operation,
        timeout: timedelta,
        tag: int,
    ) -> None:
        """Run all stages of one all-reduce on the flat tensor `total`."""
        n, stages = group.size(), self._stages
        connections = connections_to_each(self._connections, len(stages[0].sends))
        pieces = pieces_of(total.nbytes / n)
        shards = [shard.tensor_split(pieces) for shard in total.tensor_split(n)]
        sent: list[dist.Work] = []

        def post(send: bool, peer: int, piece: Tensor) -> list[dist.Work]:
            call = group.send if send else group.recv
            each = parts(piece, connections)
            return [call([part], peer, tag + k) for k, part in enumerate(each) if len(part)]

        def expect(peer: int, memory: Tensor) -> _Receive:
            return _Receive(peer, memory, post(False, peer, memory))

        def expect_all(stage: Stage) -> Receives:
            # A finished shard can be received in place: it arrives after the local one was sent.
            memory_for = torch.empty_like if stage.reduces else lambda piece: piece
            return [
                [expect(peer, memory_for(shards[shard][number])) for peer, shard in stage.receives]
                for number in range(pieces)
            ]

        def send(stage: Stage, number: int) -> None:
            for peer, shard in stage.sends:
                sent.extend(post(True, peer, shards[shard][number]))

        # Receives first: gloo announces them in the same queue in which it sends data.
        first = self._expected.pop(tag, None) or expect_all(stages[0])
        receives = [first, *map(expect_all, stages[1:])]
        for number in range(pieces):
            send(stages[0], number)
        for stage, following, posted in zip(stages, [*stages[1:], None], receives, strict=True):
            for number in range(pieces):
                for (_, shard), receive in zip(stage.receives, posted[number], strict=True):
                    for work in receive.works:
                        work.wait(timeout)
                    if stage.reduces:
                        local = shards[shard][number]
                        COMBINE[operation](local, receive.memory, out=local)
                if posted is first:
                    first[number] = [expect(peer, memory) for peer, memory, _ in first[number]]
                if following is not None:
                    send(following, number)
        for work in sent:
            work.wait(timeout)
        self._expected[tag] = first


# Stored per group, not per transport, because receives stay posted between all-reduces.
_of_groups: WeakKeyDictionary[dist.ProcessGroup, PipelinedAllReduce] = WeakKeyDictionary()


def use_for(group: dist.ProcessGroup, connections: int, around_ring: bool) -> None:
    """Register the pipelined all-reduce for `group`. All processes must call this.

    `connections` is the number of TCP connections per pair of processes. Shards travel around a
    ring if `around_ring` is True, and directly between all pairs otherwise.
    """
    stages = (ring_stages if around_ring else direct_stages)(group.rank(), group.size())
    _of_groups[group] = PipelinedAllReduce(stages, connections)


def of(group: dist.ProcessGroup) -> PipelinedAllReduce | None:
    """Return the pipelined all-reduce of `group`, or None if the group uses the backend's own."""
    return _of_groups.get(group)


@atexit.register
def _end_threads() -> None:
    """Finish or abort all background all-reduces at exit.

    A thread that returns from gloo during interpreter shutdown would abort the process.
    """
    for all_reduce in list(_of_groups.values()):
        all_reduce.end_thread(EXIT_S)
