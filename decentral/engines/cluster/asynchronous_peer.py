"""A cluster worker for asynchronous methods: one thread computes while another exchanges."""

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
import torch.distributed as dist

from decentral.core.segment import Report, Segment
from decentral.network.matchings import Matchings, rounds
from decentral.network.peer import PeerComm
from decentral.training.asynchronous import AsynchronousReplica

POLL_S = 0.002  # polling interval of a waiting thread
SWITCH_S = 1e-4  # with Python's default, 5 ms, exchanges would fall behind short steps


class PeerReplica(AsynchronousReplica):
    """The replica of one asynchronous worker. A shared `store` counts the gradients of all workers.

    The main thread computes gradients on a copy of the model. A second thread exchanges models in
    rounds, with the partner that `matchings` draws for each round. Both threads hold a lock while
    they update the model, which takes no longer than an addition. On a GPU each thread has its own
    stream, because exchanges would otherwise wait for the gradient.

    As in the simulator, a worker starts no gradient while its exchanges are more than one round
    behind. At the end of a segment (a range of steps), all workers wait for each other.
    """

    comm: PeerComm

    def __init__(self, *args: Any, matchings: Matchings, store: dist.Store, **options: Any):
        super().__init__(*args, **options)
        self._matchings = matchings
        self._store = store
        self._lock = threading.Lock()
        on_gpu = self.x.is_cuda
        self._stream = torch.cuda.Stream(self.x.device) if on_gpu else None  # for the exchanges
        self._changed = torch.cuda.Event() if on_gpu else None  # marks the last model update
        self._gradient_started = threading.Event()  # also set when there are no more gradients
        self._rounds_done = 0  # rounds of exchanges that this worker has finished
        self._round_finished = threading.Event()
        self._is_stopped = False  # whether the main thread has finished or failed
        self._failure: Exception | None = None

    def run_steps(
        self, segment: Segment, stops_before: Callable[[int], bool] = lambda step: False
    ) -> Report:
        """Run the steps of `segment`, while a second thread exchanges models with peers.

        Both threads end at the first step for which `stops_before` returns True. That step must be
        the same on all workers.
        """
        self._stops_before = stops_before
        self._failure = None
        self._is_stopped = False
        exchanging = threading.Thread(target=self._exchange, args=(segment,), daemon=True)
        with self._model_lock():  # makes the exchange stream wait for this stream's earlier work
            pass
        switch_s = sys.getswitchinterval()
        sys.setswitchinterval(SWITCH_S)
        exchanging.start()
        try:
            with torch.no_grad():
                self._compute(segment)
            exchanging.join()
        finally:
            self._is_stopped = True
            self._gradient_started.set()
            sys.setswitchinterval(switch_s)
        if self._failure is not None:
            raise self._failure
        stop = next(filter(stops_before, range(segment.start, segment.stop)), segment.stop)
        segment = segment.until(stop)
        self.step = segment.stop - 1  # as on all other workers
        with self._model_lock():
            return self.report(segment)

    @contextmanager
    def _model_lock(self) -> Iterator[None]:
        """Lock the model. On a GPU, also make this thread's stream wait for the last update."""
        with self._lock:
            if self._changed is not None:
                torch.cuda.current_stream(self.x.device).wait_event(self._changed)
            yield
            if self._changed is not None:
                self._changed.record(torch.cuda.current_stream(self.x.device))

    def _compute(self, segment: Segment) -> None:
        """Compute and apply local gradients until the step range `segment` is used up.

        The workers draw from a shared budget of n gradients per step, so fast workers compute more.
        """
        n = self.comm.n
        gradient = self._gradient
        key = _counter_key(segment)
        while self._failure is None:
            number = n * segment.start + self._store.add(key, 1) - 1
            if number >= n * segment.stop or self._stops_before(number // n):
                return
            self.step = number // n
            self._gradient_started.set()
            with self._model_lock():
                gradient.parameters.copy_(self.x)
                gradient.buffers.copy_(self.buffers)
            before = gradient.buffers.clone()
            loss = gradient(int(self._finished))
            begun = self._gradients_started(segment)
            with self._model_lock():
                buffers = before, gradient.buffers
                self.finish(0, loss, gradient.value, buffers, number, begun / n)
            opened = rounds(begun, n, self._rule.exchanges)
            while self._rounds_done < opened - 1 and self._failure is None:
                self._round_finished.wait(POLL_S)
                self._round_finished.clear()

    def _exchange(self, segment: Segment) -> None:
        """Run the communication thread: one pairwise exchange per gossip round of `segment`.

        An error is stored for the main thread to raise.
        """
        n = self.comm.n
        exchanges = self._rule.exchanges
        (own,) = self._local_models
        try:
            stream = nullcontext() if self._stream is None else torch.cuda.stream(self._stream)
            with torch.no_grad(), stream:
                for turn in self._rounds(segment):
                    self._rounds_done = turn
                    self._round_finished.set()
                    while rounds(self._gradients_started(segment), n, exchanges) <= turn:
                        self._gradient_started.wait(POLL_S)
                        self._gradient_started.clear()
                        if self._is_stopped:
                            return
                    partner = int(self._matchings.partners(turn)[self.comm.rank])
                    if partner == self.comm.rank:
                        continue
                    with self._model_lock():
                        message = self.message(own)
                    difference = self.comm.difference(message, partner, self.step)
                    with self._model_lock():
                        self.meet(own, difference, self._gradients_started(segment) / n)
            self._rounds_done = rounds(n * segment.stop, n, exchanges)
        except Exception as error:  # raised again by the main thread
            self._failure = error

    def _rounds(self, segment: Segment) -> Iterator[int]:
        """Yield the gossip rounds of the steps of `segment`, until the run stops."""
        n = self.comm.n
        exchanges = self._rule.exchanges
        for step in range(segment.start, segment.stop):
            if self._stops_before(step):
                return
            yield from range(rounds(n * step, n, exchanges), rounds(n * (step + 1), n, exchanges))

    def _gradients_started(self, segment: Segment) -> int:
        """Return the number of gradients that all workers have started since the run began."""
        n = self.comm.n
        counted = self._store.add(_counter_key(segment), 0)
        # The counter can exceed the total, because a worker detects the end by counting one more.
        return min(n * segment.start + counted, n * segment.stop)


def _counter_key(segment: Segment) -> str:
    return f"begun/{segment.start}"
