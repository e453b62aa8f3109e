"""The queue of events for a simulated run through a bucket that release 0.2 has begun.

There, who contributes to a round and when it is closed depends on time alone.
"""

import copy
import sys
from collections.abc import Callable, Sequence
from typing import Any

from decentral.clock.event_heap import EventHeap
from decentral.clock.timeline import Timeline
from decentral.sites import Bucket
from decentral.sites.plan import Turn
from decentral.training.segment import AsyncEvent

NO_FRAGMENT, NEVER = -1, -1.0


class SiteQueue1(EventHeap):
    """The order of steps and rounds.

    turns: of each fragment of the model, at the start. period: steps between two contributions.
    compute_s(worker, m): seconds of a worker's m-th step. link_s(worker, bytes): seconds that these
        take between a worker and the bucket. Each worker has a link of its own.
    sizes: bytes of a message with each fragment.
    """

    kinds = "start", "finish", "go on", "arrive", "look"
    remembers = (
        "rounds",
        "blocked",
        "blocked_s",
        "open",
        "coming",
        "there",
        "ready_s",
        "closed_s",
        "sends_until_s",
        "reads_until_s",
        "counted",
    )

    def __init__(
        self,
        n: int,
        turns: Sequence[Turn],
        period: int,
        over: Bucket,
        compute_s: Callable[[int, int], float],
        link_s: Callable[[int, int], float],
        sizes: Sequence[int],
        timeline: Timeline | None = None,
    ):
        super().__init__(n, compute_s, timeline)
        self._period, self._over, self._link_s, self._sizes = period, over, link_s, sizes
        # A sync thread looks now and then, so it sees a file half an interval late, on average.
        self._grace_s = 10.0 if over.grace_s is None else over.grace_s
        self._late_s = min(1.0, self._grace_s / 5 + 0.02) / 2
        fragments = range(len(turns))
        self._turns = [copy.deepcopy([*turns]) for _ in range(n)]
        self._rounds = [[0 for _ in fragments] for _ in range(n)]  # that each worker is in
        self._blocked = [NO_FRAGMENT] * n  # the fragment that each worker waits for
        self._blocked_s = [0.0] * n  # and since when
        self._open = [0 for _ in fragments]  # the round that is not closed yet
        self._coming = [0 for _ in fragments]  # contributions to it that are on their way
        self._there: list[list[int]] = [[] for _ in fragments]  # who has uploaded to it
        self._ready_s = [NEVER for _ in fragments]  # when sync threads saw its quorum
        # When each worker has read the closed rounds that it has not taken yet.
        self._closed_s: list[list[list[float]]] = [[[] for _ in fragments] for _ in range(n)]
        self._sends_until_s, self._reads_until_s = [0.0] * n, [0.0] * n
        self._counted = 0  # contributions, in all closed rounds

    @property
    def rounds(self) -> int:
        """Closed rounds of the first fragment."""
        return self._open[0]

    @property
    def workers_per_round(self) -> float:
        """Mean number of workers whose contribution has counted."""
        return self._counted / max(1, sum(self._open))

    def run(self, stop: int, together: bool = False) -> list[AsyncEvent]:
        """The next events in order, until n * stop steps have finished since the start.

        A step includes the wait for a round, unless other workers must train on before it closes.
        together: as in EventQueue, but these workers never average at a common step.
        """
        assert not together
        target, async_events = self._n * stop, list[AsyncEvent]()
        if not self._ahead and not self._started:
            for worker in range(self._n):
                self._plan(0.0, "start", worker, 0, 0)
        while self._ahead:
            if self._finished == target and (
                self._ahead[0][2] == "finish" or self._blocked.count(NO_FRAGMENT) == self._n
            ):
                break
            now, kind, worker, fragment, number = self._pop()
            self.time_s = now
            if kind == "start":
                async_events.append(AsyncEvent("start", worker, 0, self._started / self._n))
                self._start(worker, now)
            elif kind == "finish":
                async_events.append(
                    AsyncEvent("finish", worker, self._finished, self._started / self._n)
                )
                self._finished += 1
                for turn in self._turns[worker]:
                    turn.steps += 1
                self._exchange(worker, now, 0, async_events)
            elif kind == "go on":
                self._draw(worker, "wait", self._of_each[worker], self._blocked_s[worker], now)
                self._blocked[worker] = NO_FRAGMENT
                self._take(worker, fragment, now, async_events)
                self._exchange(worker, now, fragment + 1, async_events)
            elif number == self._open[fragment]:  # not for a round that is over
                if kind == "arrive":
                    self._arrive(worker, fragment, now)
                self._close(fragment, now, async_events)
        return async_events

    def _ranges(self, workers: range) -> Sequence[range]:
        return range(len(self._open)), range(sys.maxsize)  # a fragment and its round, or 0

    def _start(self, worker: int, now: float) -> None:
        step = self._of_each[worker]
        end = self._start_step(worker, now)
        self._draw(worker, "compute", step, now, end)
        self._plan(end, "finish", worker, 0, 0)

    def _exchange(
        self, worker: int, now: float, first: int, async_events: list[AsyncEvent]
    ) -> None:
        """Take closed rounds and contribute to the next ones, from fragment `first` on. Then train
        on, unless the worker must wait."""
        for fragment in range(first, len(self._open)):
            self._take(worker, fragment, now, async_events)
            turn, ready_s = self._turns[worker][fragment], self._ready_s[fragment]
            is_open = self._rounds[worker][fragment] == self._open[fragment]
            others_are_ready = is_open and ready_s != NEVER and ready_s <= now
            if turn.is_due(self._period, others_are_ready):
                self._send(worker, fragment, now, async_events)
            if turn.must_wait(self._over.delay):
                self._blocked[worker], self._blocked_s[worker] = fragment, now
                if closed_s := self._closed_s[worker][fragment]:
                    self._plan(closed_s[0], "go on", worker, fragment, 0)
                return
        self._plan(now, "start", worker, 0, 0)

    def _send(self, worker: int, fragment: int, now: float, async_events: list[AsyncEvent]) -> None:
        turn, number = self._turns[worker][fragment], self._rounds[worker][fragment]
        turn.steps, turn.is_sent = 0, True
        async_events.append(AsyncEvent("send", worker, fragment, self._started / self._n, number))
        began = max(now, self._sends_until_s[worker])
        there = self._sends_until_s[worker] = began + self._link_s(worker, self._sizes[fragment])
        if number == self._open[fragment]:
            self._coming[fragment] += 1
        self._plan(there, "arrive", worker, fragment, number)
        self._draw(worker, "exchange", self._of_each[worker], began, there)

    def _arrive(self, worker: int, fragment: int, now: float) -> None:
        there = self._there[fragment]
        there.append(worker)
        self._coming[fragment] -= 1
        if len(there) == self._over.quorum:
            since = self._ready_s[fragment] = now + self._late_s
            for wait_s in (self._grace_s, self._over.patience_s):
                self._plan(since + wait_s, "look", 0, fragment, self._open[fragment])

    def _close(self, fragment: int, now: float, async_events: list[AsyncEvent]) -> None:
        """Close the open round of a fragment, if it is complete, and let all workers read it."""
        ready_s, there, number = (
            self._ready_s[fragment],
            {*self._there[fragment]},
            self._open[fragment],
        )
        wait_s = self._over.patience_s if self._coming[fragment] else self._grace_s
        if ready_s == NEVER or now < ready_s + wait_s:
            return
        for worker in sorted(there):
            async_events.append(
                AsyncEvent("count", worker, fragment, self._started / self._n, number)
            )
        self._counted += len(there)
        for worker in range(self._n):
            others = len(there) - (worker in there)
            began = max(now + self._late_s, self._reads_until_s[worker])
            end = began + self._link_s(worker, others * self._sizes[fragment])
            self._reads_until_s[worker] = end
            self._closed_s[worker][fragment].append(end)
            if self._blocked[worker] == fragment and len(self._closed_s[worker][fragment]) == 1:
                self._plan(end, "go on", worker, fragment, 0)
        self._open[fragment] += 1
        self._coming[fragment], self._there[fragment], self._ready_s[fragment] = 0, [], NEVER

    def _take(self, worker: int, fragment: int, now: float, async_events: list[AsyncEvent]) -> None:
        """Take the rounds that a worker has read."""
        closed_s = self._closed_s[worker][fragment]
        while closed_s and closed_s[0] <= now:
            closed_s.pop(0)
            number = self._rounds[worker][fragment]
            async_events.append(
                AsyncEvent("take", worker, fragment, self._started / self._n, number)
            )
            self._rounds[worker][fragment] += 1
            self._turns[worker][fragment].is_sent = False

    def state(self) -> dict[str, Any]:
        turns = [[[t.steps, t.is_sent] for t in turns] for turns in self._turns]
        return super().state() | {"turns": turns}

    def restore(self, state: dict[str, Any]) -> None:
        super().restore(state)
        self._turns = [[Turn(*each) for each in turns] for turns in state["turns"]]
