"""The simulated time of asynchronous workers, as a queue of events.

Each worker starts a gradient as soon as its last one is done, so fast workers compute more of them.
Meanwhile neighbours exchange. Partners are drawn in rounds, and a round starts after a fixed number
of gradients. The coordinator runs the queue before each segment. The simulator then carries out the
events, and both engines report the queue's time as `sim_time_s`.
"""

import copy
import heapq
from collections.abc import Callable
from typing import Any

import numpy as np

from decentral.clock.timeline import Slice, Timeline
from decentral.network.matchings import Matchings, rounds
from decentral.training.segment import AsyncEvent

STATE = ("of_each", "started", "finished", "free", "ready", "ahead", "planned")


class EventQueue:
    """The order of gradients and exchanges of asynchronous workers.

    compute_s(worker, m): seconds of a worker's m-th gradient. link_s(i, j): seconds of an exchange.
    exchanges: rounds per step.

    A worker takes part in one exchange at a time, in the order of rounds. It starts no gradient
    while it is more than one round behind.
    """

    def __init__(
        self,
        matchings: Matchings,
        exchanges: float,
        compute_s: Callable[[int, int], float],
        link_s: Callable[[int, int], float],
        timeline: Timeline | None = None,
    ):
        self.time_s = 0.0
        self._n = matchings.n
        self._matchings = matchings
        self._exchanges = exchanges
        self._compute_s, self._link_s = compute_s, link_s
        self._timeline = timeline
        self._of_each = [0] * self._n  # gradients that each worker has started
        self._started = self._finished = 0  # gradients, of all workers together
        self._free = [0.0] * self._n  # when each worker's last exchange is over
        self._ready = [0.0] * self._n  # when its exchanges before the last round are over
        self._ahead: list[list[Any]] = []  # time, order, kind, worker, other
        self._planned = 0  # orders events at the same time

    def run(self, stop: int, together: bool = False) -> list[AsyncEvent]:
        """The next events in order, until n * stop gradients have finished since the start.

        What is in flight then continues in the next run. together: finish everything in flight and
        start nothing new, as before a global average.
        """
        target = self._n * stop
        async_events: list[AsyncEvent] = []
        if not self._ahead:  # at the start, and after a global average
            for worker in range(self._n):
                self._plan(self.time_s, "start", worker)
        while self._ahead and (together or self._finished < target):
            now, _, kind, worker, other = heapq.heappop(self._ahead)
            if kind == "start":
                if together and self._started == target:
                    continue
                self._start(worker, now)
            elif kind == "finish":
                other = self._finished
                self._finished += 1
                self._plan(max(now, self._ready[worker]), "start", worker)
            self.time_s = now
            async_events.append(AsyncEvent(kind, worker, other, self._started / self._n))
        return async_events

    def _plan(self, time_s: float, kind: str, worker: int, other: int = 0) -> None:
        heapq.heappush(self._ahead, [time_s, self._planned, kind, worker, other])
        self._planned += 1

    def _start(self, worker: int, now: float) -> None:
        """Plan the end of a worker's gradient, and the exchanges of rounds that start with it."""
        n = self._n
        end = now + self._compute_s(worker, self._of_each[worker])
        self._plan(end, "finish", worker)
        self._draw(worker, "compute", self._started // n, now, end, {})
        opened = rounds(self._started, n, self._exchanges)
        self._of_each[worker] += 1
        self._started += 1
        for turn in range(opened, rounds(self._started, n, self._exchanges)):
            self._ready = list(self._free)
            partner = self._matchings.partners(turn)
            for i in np.flatnonzero(partner > np.arange(n)).tolist():
                j = int(partner[i])
                begin_s = max(now, self._free[i], self._free[j])
                self._free[i] = self._free[j] = end_s = begin_s + self._link_s(i, j)
                self._plan(begin_s, "meet", i, j)
                self._plan(end_s, "part", i, j)
                for one, other in ((i, j), (j, i)):
                    facts = {"with worker": other}
                    self._draw(one, "exchange", self._started // n, begin_s, end_s, facts)

    def _draw(
        self, worker: int, kind: str, step: int, start: float, end: float, facts: dict[str, int]
    ) -> None:
        if self._timeline is not None and self._timeline.covers(step):
            hidden = kind == "exchange"
            self._timeline.add(Slice(worker, kind, step, start, end, facts, hidden))

    def state(self) -> dict[str, Any]:
        """The state between two runs for `restore`, as plain numbers and lists."""
        return copy.deepcopy({name: getattr(self, f"_{name}") for name in STATE}) | {
            "time_s": self.time_s
        }

    def restore(self, state: dict[str, Any]) -> None:
        self.time_s = state["time_s"]
        for name in STATE:
            setattr(self, f"_{name}", copy.deepcopy(state[name]))
