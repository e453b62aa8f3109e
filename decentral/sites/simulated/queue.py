"""The simulated time of workers that exchange through a bucket, as a queue of events.

The queue drives the state machines of simulated sites, as threads do for real sites. What a site
does depends on the trained models. So the simulator takes the events one by one, and executes each
before the next is generated.
"""

import math
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from decentral.core.segment import AsyncEvent
from decentral.engines.clock.event_heap import EventHeap
from decentral.sites.simulated.simulated_store import SimulatedStore
from decentral.sites.site import Site
from decentral.topology.timing.timeline import Timeline
from decentral.utils.messages import warn

NEVER = -1.0


class SiteQueue(EventHeap):
    """Orders the steps, bucket requests and heartbeats of simulated sites in time.

    Args:
        sites: The state machine of each site.
        stores: Each site's view of the simulated bucket.
        steps: The length of the run, in steps per worker.
        compute_s: Maps (worker, m) to the seconds of that worker's m-th step.
        link_s: Maps (worker, bytes) to the seconds of a request. Each worker has its own link.
        lr: Maps a step to the run's learning rate.
        timeline: Receives the activities of the workers.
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
        self._sites = sites
        self._stores = stores
        self._steps = steps
        self._lr = lr
        for worker, store in enumerate(stores):
            store.link_s = partial(link_s, worker)
        self._blocked_s = [NEVER] * n  # since when each worker waits for a round
        self._busy_s = [0.0] * n  # when each worker's requests end
        self._calls = [0] * n  # number of scheduled "advance" events; only the latest is run
        self._rounds = [0 for _ in sites[0].rounds]  # number of closed rounds, per fragment
        self._counted = 0  # number of contributions in all closed rounds

    def metrics(self) -> dict[str, float]:
        """Return the first fragment's closed rounds, and the mean contributions per round."""
        mean = self._counted / max(1, sum(self._rounds))
        return {"rounds_closed": self._rounds[0], "workers_per_round": mean}

    def run(self, stop: int, together: bool = False) -> Iterator[AsyncEvent]:
        """Yield the next events in order, until the n sites have done n * `stop` steps in total.

        Sites that then wait for a round also finish waiting, unless another site would finish a
        step first. `together` must be False, because sites never average at a common step.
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
                step = self._of_each[worker]
                end = self._start_step(worker, now)
                self._add_to_timeline(worker, "compute", step, now, end)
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
        if stop != self._steps:
            return
        yield from self._last_round()
        if self.open_steps:
            warn(
                f"the last round has not closed, so the model lacks {self.open_steps} of the"
                f" workers' {self._n * self._steps} steps"
            )

    def _last_round(self) -> Iterator[AsyncEvent]:
        """Yield the events in which sites contribute their remaining steps, as real sites do.

        Steps in progress are postponed, so that the run can be resumed with more steps.
        """
        if not self.open_steps:
            return
        postponed = []
        for worker, site in enumerate(self._sites):
            self._stores[worker].now = self.time_s
            site.set_leaving(True)
            self._plan_advance(worker, max(self.time_s, self._busy_s[worker]))
        while any(site.open_steps and site.leave_failure() is None for site in self._sites):
            now, kind, worker, call = self._pop()
            site, store = self._sites[worker], self._stores[worker]
            self.time_s = store.now = now
            if kind in ("start", "finish"):
                postponed.append((kind, worker, call))
            elif kind == "beat":
                self._plan(now + site.beat(), "beat", worker, 0)
            elif call == self._calls[worker]:
                if not site.has_news:
                    self._advance(worker, now)
                store.now = now
                is_blocked = self._blocked_s[worker] != NEVER
                yield from (self._exchange if is_blocked else self._take_news)(worker, now)
        for site in self._sites:
            site.set_leaving(False)
        for event in postponed:
            self._plan(self.time_s, *event)

    @property
    def open_steps(self) -> int:
        """The number of steps of all sites that are not in the outer model."""
        return sum(site.open_steps for site in self._sites)

    def _ranges(self, workers: range) -> Sequence[range]:
        """Return the valid range of an event's only argument, a sequence number."""
        return (range(sys.maxsize),)  # the number of a call

    def _take_news(self, worker: int, now: float) -> Iterator[AsyncEvent]:
        """Yield an "exchange" event if `worker` has a round to apply or a contribution to send."""
        if self._sites[worker].has_news:
            yield AsyncEvent("exchange", worker, 0, self._started / self._n)
            self._plan_advance(worker, max(now, self._busy_s[worker]))

    def _exchange(self, worker: int, now: float) -> Iterator[AsyncEvent]:
        """Let `worker` exchange, and schedule its next step unless it must wait for a round."""
        site, since = self._sites[worker], self._blocked_s[worker]
        yield from self._take_news(worker, now)
        if site.must_wait:
            self._blocked_s[worker] = now if since == NEVER else since
            return
        if since != NEVER:
            self._add_to_timeline(worker, "wait", self._of_each[worker], since, now)
        self._blocked_s[worker] = NEVER
        self._plan(now, "start", worker, 0)

    def _advance(self, worker: int, now: float) -> None:
        """Run the bucket requests that are due for `worker`, and schedule its next requests."""
        site, store = self._sites[worker], self._stores[worker]
        transfers = any(each.due_s() == -math.inf for each in site.rounds)
        pause_s = site.advance()
        self._busy_s[worker] = store.now
        if transfers and store.now > now:
            self._add_to_timeline(worker, "exchange", self._of_each[worker], now, store.now)
        if math.isfinite(pause_s):
            self._plan_advance(worker, store.now + pause_s)
        for fragment, rounds in enumerate(site.rounds):
            closed = rounds.now.closed
            if closed is not None and closed.head.number > self._rounds[fragment]:
                self._rounds[fragment] = closed.head.number
                self._counted += len(closed.counted)

    def _plan_advance(self, worker: int, time_s: float) -> None:
        """Schedule the next bucket requests of `worker` at `time_s`, replacing any earlier plan."""
        self._calls[worker] += 1
        self._plan(time_s, "advance", worker, self._calls[worker])
