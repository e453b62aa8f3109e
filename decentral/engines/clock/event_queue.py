"""The simulated time of asynchronous workers, as a queue of events.

Each worker starts a gradient as soon as its last one is done, so fast workers compute more of them.
Meanwhile neighbours exchange. Partners are drawn in rounds, and a round starts after a fixed number
of gradients. The coordinator runs the queue before each segment. The simulator then carries out the
events, and both engines report the queue's time as `sim_time_s`.
"""

from collections.abc import Callable, Sequence

import numpy as np

from decentral.core.segment import AsyncEvent
from decentral.engines.clock.event_heap import EventHeap
from decentral.network.matchings import Matchings, rounds
from decentral.topology.timing.timeline import Timeline


class EventQueue(EventHeap):
    """Orders the gradients and exchanges of asynchronous workers in simulated time.

    A worker takes part in one exchange at a time, in the order of rounds. It starts no gradient
    while it is more than one round behind.

    Args:
        matchings: The pairs of each round.
        exchanges: Number of rounds per step.
        compute_s: Maps (worker, m) to the seconds of that worker's m-th gradient.
        link_s: Maps two workers to the seconds of their exchange.
        timeline: Receives the activities of the workers.
        shared_s: Maps the pairs of a round to the seconds that each needs on shared links.
    """

    kinds = "start", "finish", "meet", "part"
    remembers = "free", "ready"

    def __init__(
        self,
        matchings: Matchings,
        exchanges: float,
        compute_s: Callable[[int, int], float],
        link_s: Callable[[int, int], float],
        timeline: Timeline | None = None,
        shared_s: Callable[[list[tuple[int, int]]], list[float]] = lambda pairs: [0.0] * len(pairs),
    ):
        super().__init__(matchings.n, compute_s, timeline)
        self._matchings = matchings
        self._exchanges = exchanges
        self._link_s = link_s
        self._shared_s = shared_s
        self._free = [0.0] * self._n  # when each worker's last exchange is over
        self._ready = [0.0] * self._n  # when its exchanges before the last round are over

    def run(self, stop: int, together: bool = False) -> list[AsyncEvent]:
        """Return the next events in order, until n * `stop` gradients have finished in total.

        By default, gradients and exchanges in flight continue in the next call. If `together` is
        True, as before a global average, they finish in this call and no further gradient starts.
        """
        target = self._n * stop
        async_events: list[AsyncEvent] = []
        if not self._ahead:  # at the start, and after a global average
            for worker in range(self._n):
                self._plan(self.time_s, "start", worker, 0)
        while self._ahead and (together or self._finished < target):
            now, kind, worker, other = self._pop()
            if kind == "start":
                if together and self._started == target:
                    continue
                self._start(worker, now)
            elif kind == "finish":
                other = self._finished
                self._finished += 1
                self._plan(max(now, self._ready[worker]), "start", worker, 0)
            self.time_s = now
            async_events.append(AsyncEvent(kind, worker, other, self._started / self._n))
        return async_events

    def _ranges(self, workers: range) -> Sequence[range]:
        """Return the valid range of an event's only argument, the partner's worker id."""
        return [workers]  # the partner in an exchange; 0 in other events

    def _start(self, worker: int, now: float) -> None:
        """Start a gradient of `worker` at time `now`, and schedule its end.

        Also schedule any round of pairwise exchanges that becomes due with this gradient.
        """
        n, before = self._n, self._started
        end = self._start_step(worker, now)
        self._plan(end, "finish", worker, 0)
        self._add_to_timeline(worker, "compute", before // n, now, end)
        opened = rounds(before, n, self._exchanges)
        for turn in range(opened, rounds(self._started, n, self._exchanges)):
            self._ready = list(self._free)
            partner = self._matchings.partners(turn)
            pairs = [(i, int(partner[i])) for i in np.flatnonzero(partner > np.arange(n)).tolist()]
            for (i, j), shared_s in zip(pairs, self._shared_s(pairs), strict=True):
                begin_s = max(now, self._free[i], self._free[j])
                self._free[i] = self._free[j] = end_s = begin_s + max(self._link_s(i, j), shared_s)
                self._plan(begin_s, "meet", i, j)
                self._plan(end_s, "part", i, j)
                for one, other in ((i, j), (j, i)):
                    facts = {"with worker": other}
                    self._add_to_timeline(
                        one, "exchange", self._started // n, begin_s, end_s, facts
                    )
