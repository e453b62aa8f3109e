"""The simulated time of workers that exchange through a bucket, as a queue of events.

It does for simulated sites what threads do for real ones: it calls their state machines. What these
do depends on what the models learn. So the simulator takes the events one by one, and carries each
out before the next is made.
"""

import math
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from decentral.clock.event_heap import EventHeap
from decentral.clock.timeline import Timeline
from decentral.sites.simulated_store import SimulatedStore
from decentral.sites.site import Site
from decentral.training.segment import AsyncEvent

NEVER = -1.0


class SiteQueue(EventHeap):
    """The order of steps, requests and heartbeats.

    stores: of the sites. steps: of the run, for each worker.
    compute_s(worker, m): seconds of a worker's m-th step. lr(step): the learning rate of the run.
    link_s(worker, bytes): seconds of a request to the bucket. Each worker has a link of its own.
    """

    kinds = "start", "finish", "advance", "beat"
    remembers = "blocked_s", "busy_s", "calls", "rounds", "counted"

    def __init__(
        self,
        sites: Sequence[Site],
        stores: Sequence[SimulatedStore],
        steps: int,
        compute_s: Callable[[int, int], float],
        link_s: Callable[[int, int], float],
        lr: Callable[[int], float],
        timeline: Timeline | None = None,
    ):
        n = len(sites)
        super().__init__(n, compute_s, timeline)
        self._sites, self._stores, self._steps, self._lr = sites, stores, steps, lr
        for worker, store in enumerate(stores):
            store.link_s = partial(link_s, worker)
        self._blocked_s = [NEVER] * n  # since when each worker waits for a round
        self._busy_s = [0.0] * n  # until when its requests take
        self._calls = [0] * n  # of `advance` that were planned; only the last one counts
        self._rounds = [0 for _ in sites[0].rounds]  # closed ones, of each fragment
        self._counted = 0  # contributions, in all of them

    @property
    def rounds(self) -> int:
        """Closed rounds of the first fragment."""
        return self._rounds[0]

    @property
    def workers_per_round(self) -> float:
        """Mean number of workers whose contribution has counted."""
        return self._counted / max(1, sum(self._rounds))

    def run(self, stop: int, together: bool = False) -> Iterator[AsyncEvent]:
        """The next events in order, until n * stop steps have finished since the start.

        A step includes the wait for a round, unless other workers must train on before it closes.
        together: as in EventQueue, but these workers never average at a common step.
        """
        assert not together
        if not self._planned:
            for worker in range(self._n):
                for kind in ("start", "advance", "beat"):
                    self._plan(0.0, kind, worker, 0)
        while self._finished < self._n * stop or (
            self._ahead[0][2] != "finish" and self._blocked_s.count(NEVER) < self._n
        ):
            now, kind, worker, call = self._pop()
            site, store = self._sites[worker], self._stores[worker]
            self.time_s = store.now = now
            if kind == "start":
                yield AsyncEvent("start", worker, 0, self._started / self._n)
                step, end = self._of_each[worker], self._start_step(worker, now)
                self._draw(worker, "compute", step, now, end)
                self._plan(end, "finish", worker, 0)
            elif kind == "finish":
                # The learning rate follows the progress of the run, as far as this site knows it.
                number = min(round(site.trained()[0]), self._n * self._steps - 1)
                yield AsyncEvent("finish", worker, number, self._started / self._n)
                self._finished += 1
                site.count_step(0, math.nan, self._lr(number // self._n))
                yield from self._exchange(worker, now)
            elif kind == "beat":
                self._plan(now + site.beat(), "beat", worker, 0)
            elif call == self._calls[worker]:
                self._advance(worker, now)
                if self._blocked_s[worker] != NEVER and site.has_news:
                    store.now = now
                    yield from self._exchange(worker, now)

    def _ranges(self, workers: range) -> Sequence[range]:
        return (range(sys.maxsize),)  # the number of a call

    def _exchange(self, worker: int, now: float) -> Iterator[AsyncEvent]:
        """Let a worker take and send what is due. Then it trains on, unless it must wait."""
        site, since = self._sites[worker], self._blocked_s[worker]
        if site.has_news:
            yield AsyncEvent("exchange", worker, 0, self._started / self._n)
            self._call(worker, max(now, self._busy_s[worker]))
        if site.must_wait:
            self._blocked_s[worker] = now if since == NEVER else since
            return
        if since != NEVER:
            self._draw(worker, "wait", self._of_each[worker], since, now)
        self._blocked_s[worker] = NEVER
        self._plan(now, "start", worker, 0)

    def _advance(self, worker: int, now: float) -> None:
        site, store = self._sites[worker], self._stores[worker]
        transfers = any(each.due_s() == -math.inf for each in site.rounds)
        pause_s = site.advance()
        self._busy_s[worker] = store.now
        if transfers and store.now > now:
            self._draw(worker, "exchange", self._of_each[worker], now, store.now)
        if math.isfinite(pause_s):
            self._call(worker, store.now + pause_s)
        for fragment, rounds in enumerate(site.rounds):
            closed = rounds.now.closed
            if closed is not None and closed.head.number > self._rounds[fragment]:
                self._rounds[fragment] = closed.head.number
                self._counted += len(closed.counted)

    def _call(self, worker: int, time_s: float) -> None:
        self._calls[worker] += 1
        self._plan(time_s, "advance", worker, self._calls[worker])
