"""One worker of a cluster in an asynchronous method: one thread computes, another one exchanges."""

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
import torch.distributed as dist

from decentral.network.matchings import Matchings, rounds
from decentral.network.peer import PeerComm
from decentral.training.asynchronous import AsynchronousReplica
from decentral.training.segment import Report, Segment

POLL_S = 0.002  # seconds after which a waiting thread checks again
SWITCH_S = 1e-4  # with Python's default, 5 ms, exchanges would fall behind short steps


class PeerReplica(AsynchronousReplica):
    """One worker. All workers count the gradients that they start in a common `store`.

    The main thread computes gradients on a copy of the model. The other thread exchanges, round by
    round, with the partners that `matchings` draws. Both hold a lock while they change the model,
    which takes no longer than an addition. On a GPU each thread has a stream of its own, or
    exchanges would wait until a gradient is computed. Computing waits only for exchanges that take
    longer than gradients: a worker starts no gradient while it is more than one round behind, as in
    the event queue of the simulator. At the end of a segment all workers wait for each other.
    """

    comm: PeerComm

    def __init__(self, *args: Any, matchings: Matchings, store: dist.Store, **options: Any):
        super().__init__(*args, **options)
        self._matchings, self._store = matchings, store
        self._lock = threading.Lock()
        on_gpu = self.x.is_cuda
        self._stream = torch.cuda.Stream(self.x.device) if on_gpu else None  # of the other thread
        self._changed = torch.cuda.Event() if on_gpu else None  # the last change, in its stream
        self._news = threading.Event()  # set when a gradient starts, or when there are no more
        self._through = 0  # rounds of exchanges that this worker has finished
        self._next = threading.Event()  # set when it has finished one more
        self._over = False  # whether the main thread has finished or failed
        self._failure: Exception | None = None

    def run(self, segment: Segment) -> Report:
        self._failure, self._over = None, False
        exchanging = threading.Thread(target=self._exchange, args=(segment,), daemon=True)
        with self._changing():  # the other stream waits for what this one has done so far
            pass
        switch_s = sys.getswitchinterval()
        sys.setswitchinterval(SWITCH_S)
        exchanging.start()
        try:
            with torch.no_grad():
                self._compute(segment)
            exchanging.join()
        finally:
            self._over = True
            self._news.set()
            sys.setswitchinterval(switch_s)
        if self._failure is not None:
            raise self._failure
        self.step = segment.stop - 1  # as on all other workers
        with self._changing():
            return self.report(segment)

    @contextmanager
    def _changing(self) -> Iterator[None]:
        """Inside, this thread may read and change the model, and the other one does neither."""
        with self._lock:
            if self._changed is not None:
                torch.cuda.current_stream(self.x.device).wait_event(self._changed)
            yield
            if self._changed is not None:
                self._changed.record(torch.cuda.current_stream(self.x.device))

    def _compute(self, segment: Segment) -> None:
        """Compute gradients until all workers together have started those of the segment."""
        n, gradient = self.comm.n, self._gradient
        key = _counter(segment)
        while self._failure is None:
            number = n * segment.start + self._store.add(key, 1) - 1
            if number >= n * segment.stop:
                return
            self.step = number // n
            self._news.set()
            with self._changing():
                gradient.parameters.copy_(self.x)
                gradient.buffers.copy_(self.buffers)
            before = gradient.buffers.clone()
            loss = gradient(int(self._finished))
            begun = self._begun(segment)
            with self._changing():
                buffers = before, gradient.buffers
                self.finish(0, loss, gradient.value, buffers, number, begun / n)
            opened = rounds(begun, n, self._rule.exchanges)
            while self._through < opened - 1 and self._failure is None:
                self._next.wait(POLL_S)
                self._next.clear()

    def _exchange(self, segment: Segment) -> None:
        """Exchange in all rounds that start in the segment."""
        n, exchanges, (own,) = self.comm.n, self._rule.exchanges, self._own
        first, last = (rounds(n * step, n, exchanges) for step in (segment.start, segment.stop))
        try:
            stream = nullcontext() if self._stream is None else torch.cuda.stream(self._stream)
            with torch.no_grad(), stream:
                for turn in range(first, last):
                    self._through = turn
                    self._next.set()
                    while rounds(self._begun(segment), n, exchanges) <= turn:
                        self._news.wait(POLL_S)
                        self._news.clear()
                        if self._over:
                            return
                    partner = int(self._matchings.partners(turn)[self.comm.rank])
                    if partner == self.comm.rank:
                        continue
                    with self._changing():
                        message = self.message(own)
                    difference = self.comm.difference(message, partner, self.step)
                    with self._changing():
                        self.meet(own, difference, self._begun(segment) / n)
            self._through = last
        except Exception as error:  # raised again by the main thread
            self._failure = error

    def _begun(self, segment: Segment) -> int:
        """How many gradients all workers have started since the start of the run."""
        n = self.comm.n
        counted = self._store.add(_counter(segment), 0)
        return min(n * segment.start + counted, n * segment.stop)


def _counter(segment: Segment) -> str:
    """The key in the store that counts gradients of a segment.

    The count can exceed the segment: a worker notices its end by counting one gradient too many.
    """
    return f"begun/{segment.start}"
