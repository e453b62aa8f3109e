"""The all-reduce of workers that are far apart: reduce-scatter and all-gather, in pieces.

gloo's own all-reduce waits for a round trip before each message. Here all receives are posted at
the start, and each piece travels on as soon as it has been added up. One worker finishes the sum of
each shard, so all get the same bits. `Transport` uses this for a group of `for_distance`.
"""

import atexit
import threading
from contextlib import suppress
from datetime import timedelta
from typing import NamedTuple
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor

from decentral.network.tcp.distance import connections_to_each, pieces_of
from decentral.network.tcp.messages import first_tag, parts

Operation = dist.ReduceOp.RedOpType
COMBINE = {dist.ReduceOp.SUM: torch.add, dist.ReduceOp.MIN: torch.minimum}
EXIT_S = 10.0  # a process that ends waits so long for an all-reduce in flight


class Stage(NamedTuple):
    """The shards that a worker sends and receives at the same time, each as (peer, shard).

    reduces: whether it adds what it receives to its own shard, or takes that in its place.
    """

    sends: list[tuple[int, int]]
    receives: list[tuple[int, int]]
    reduces: bool


def direct_stages(rank: int, n: int) -> list[Stage]:
    """Worker j gets shard j from all others, and sends them the sum: one round trip in all."""
    theirs = [(peer, peer) for peer in range(n) if peer != rank]
    own = [(peer, rank) for peer, _ in theirs]
    return [Stage(theirs, own, reduces=True), Stage(own, theirs, reduces=False)]


def ring_stages(rank: int, n: int) -> list[Stage]:
    """Shards go twice around a ring. Between groups of near workers, that sends far less."""
    after, before = (rank + 1) % n, (rank - 1) % n
    return [
        Stage([(after, (rank - hop) % n)], [(before, (before - hop) % n)], reduces=hop < n - 1)
        for hop in range(2 * (n - 1))
    ]


class _Receive(NamedTuple):
    """A piece on its way from a peer into `memory`."""

    peer: int
    memory: Tensor
    works: list[dist.Work]


Receives = list[list[_Receive]]  # of a stage: for each piece, one from each peer


class Reduction:
    """An all-reduce in flight."""

    def __init__(self, thread: threading.Thread, errors: list[str]):
        self._thread, self._errors = thread, errors

    def wait(self, timeout: timedelta | None = None) -> None:
        """Raises RuntimeError if it has failed, as gloo does. It has its own timeout."""
        self._thread.join()
        if self._errors:
            raise RuntimeError(self._errors[0])


class PipelinedAllReduce:
    """The all-reduces of one group. They run one after the other, while the worker computes.

    It refers to the group only while one is in flight, so that the group's connections can close.
    """

    def __init__(self, stages: list[Stage], connections: int):
        self._stages, self._connections = stages, connections
        # The first stage of the next all-reduce of each kind, by tag. gloo sends a message only
        # when it has heard that it is expected, which would take half a round trip.
        self._expected: dict[int, Receives] = {}
        self._last: threading.Thread | None = None
        self._in_flight: list[dist.ProcessGroup] = []  # the group, once for each all-reduce
        self._failure: str | None = None  # after one, messages would get out of order

    def start(
        self, group: dist.ProcessGroup, total: Tensor, operation: Operation, timeout: timedelta
    ) -> Reduction:
        """Start to reduce `total` in place. `timeout`: for each message."""
        before, errors = self._last, []

        def run() -> None:
            if before is not None:
                before.join()
            try:
                if self._failure is None:
                    self._reduce(self._in_flight[0], total.view(-1), operation, timeout)
            except Exception as error:  # only its text: the traceback would keep the connections
                self._failure = self._failure or str(error)
            if self._failure is not None:
                errors.append(self._failure)
            self._in_flight.pop()

        self._in_flight.append(group)
        self._last = threading.Thread(target=run, name="decentral-all-reduce", daemon=True)
        self._last.start()
        return Reduction(self._last, errors)

    def abandon(self) -> None:
        """End the all-reduces in flight at once. No others can follow."""
        self.end_thread(0.0)
        self._failure = self._failure or "this worker has stopped averaging"
        self._expected.clear()

    def end_thread(self, patience_s: float) -> None:
        """Wait so long for the all-reduces in flight, and then let them fail."""
        if self._last is not None:
            self._last.join(patience_s)
            for group in self._in_flight[:1]:
                self._close_connections(group)
            self._last.join()

    def _close_connections(self, group: dist.ProcessGroup) -> None:
        """Wake the thread. Nothing interrupts a wait of gloo, but a timeout ends all of them."""
        never = first_tag(self._connections, "never sent")
        for connection in range(self._connections):
            for peer in set(range(group.size())) - {group.rank()}:
                with suppress(RuntimeError):
                    work = group.recv([torch.empty(1)], peer, never + connection)
                    work.wait(timedelta(milliseconds=1))

    @torch.inference_mode()  # the caller may have made `total` in that mode
    def _reduce(
        self, group: dist.ProcessGroup, total: Tensor, operation: Operation, timeout: timedelta
    ) -> None:
        n, stages = group.size(), self._stages
        tag = first_tag(self._connections, "all-reduce", len(total), total.dtype)
        connections = connections_to_each(self._connections, len(stages[0].sends))
        pieces = pieces_of(total.nbytes / n)
        shards = [shard.tensor_split(pieces) for shard in total.tensor_split(n)]
        sent: list[dist.Work] = []

        def post(send: bool, peer: int, piece: Tensor) -> list[dist.Work]:
            call, each = group.send if send else group.recv, parts(piece, connections)
            return [call([part], peer, tag + k) for k, part in enumerate(each) if len(part)]

        def expect(peer: int, memory: Tensor) -> _Receive:
            return _Receive(peer, memory, post(False, peer, memory))

        def expect_all(stage: Stage) -> Receives:
            # A finished shard can arrive in place: it comes only after the own one has been sent.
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
        for stage, following, heard in zip(stages, [*stages[1:], None], receives, strict=True):
            for number in range(pieces):
                for (_, shard), receive in zip(stage.receives, heard[number], strict=True):
                    for work in receive.works:
                        work.wait(timeout)
                    if stage.reduces:
                        own = shards[shard][number]
                        COMBINE[operation](own, receive.memory, out=own)
                if heard is first:
                    first[number] = [expect(peer, memory) for peer, memory, _ in first[number]]
                if following is not None:
                    send(following, number)
        for work in sent:
            work.wait(timeout)
        self._expected[tag] = first


# It belongs to the group and not to a transport, because receives stay posted between all-reduces.
_of_groups: WeakKeyDictionary[dist.ProcessGroup, PipelinedAllReduce] = WeakKeyDictionary()


def use_for(group: dist.ProcessGroup, connections: int, around_ring: bool) -> None:
    """From now on, transports take this all-reduce in `group`. All its processes must call it."""
    stages = (ring_stages if around_ring else direct_stages)(group.rank(), group.size())
    _of_groups[group] = PipelinedAllReduce(stages, connections)


def of(group: dist.ProcessGroup) -> PipelinedAllReduce | None:
    return _of_groups.get(group)


@atexit.register
def _end_threads() -> None:
    """A thread that comes back from gloo while Python shuts down would abort the process."""
    for all_reduce in list(_of_groups.values()):
        all_reduce.end_thread(EXIT_S)
