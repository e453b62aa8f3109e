"""The event queue for resuming a simulated run over a bucket that release 0.2 started.

In that format, the contributors of a round and its closing time depend only on timing.
"""

import copy
import sys
from collections.abc import Callable, Sequence
from typing import Any

import torch

from decentral.engines.clock.clock import Clock
from decentral.engines.clock.event_heap import EventHeap
from decentral.engines.clock.timeline import Timeline
from decentral.training.segment import AsyncEvent
from decentral.wrapper.bucket import Bucket
from decentral.wrapper.bucket.plan import RoundPlan, Turn

NO_FRAGMENT = -1
NEVER = -1.0


class SiteQueue1(EventHeap):
    """Orders the steps and rounds of simulated sites in time.

    Args:
        n: Number of workers.
        turns: The initial sending schedule of each fragment of the model.
        period: Number of steps between two contributions.
        over: The settings of the bucket.
        compute_s: Maps (worker, m) to the seconds of that worker's m-th step.
        link_s: Maps (worker, bytes) to the seconds of a transfer. Each worker has its own link.
        sizes: Bytes of each fragment's message.
        timeline: Receives the activities of the workers.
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
        self._period = period
        self._over = over
        self._link_s = link_s
        self._sizes = sizes
        # A sync thread polls, so on average it sees a file half a polling interval late.
        self._grace_s = 10.0 if over.grace_s is None else over.grace_s
        self._late_s = min(1.0, self._grace_s / 5 + 0.02) / 2
        fragments = range(len(turns))
        self._turns = [copy.deepcopy([*turns]) for _ in range(n)]
        self._rounds = [[0 for _ in fragments] for _ in range(n)]  # each worker's current rounds
        self._blocked = [NO_FRAGMENT] * n  # the fragment that each worker waits for
        self._blocked_s = [0.0] * n  # and since when
        self._open = [0 for _ in fragments]  # the round that is not closed yet
        self._coming = [0 for _ in fragments]  # contributions to it that are on their way
        self._there: list[list[int]] = [[] for _ in fragments]  # who has uploaded to it
        self._ready_s = [NEVER for _ in fragments]  # when sync threads saw its quorum
        # When each worker finishes downloading each closed round that it has not applied yet.
        self._closed_s: list[list[list[float]]] = [[[] for _ in fragments] for _ in range(n)]
        self._sends_until_s, self._reads_until_s = [0.0] * n, [0.0] * n
        self._counted = 0  # contributions, in all closed rounds

    def metrics(self) -> dict[str, float]:
        """Return the first fragment's closed rounds, and the mean contributions per round."""
        mean = self._counted / max(1, sum(self._open))
        return {"rounds_closed": self._open[0], "workers_per_round": mean}

    def run(self, stop: int, together: bool = False) -> list[AsyncEvent]:
        """Return the next events in order, until the n sites have done n * `stop` steps in total.

        Sites that then wait for a round also finish waiting, unless another site would finish a
        step first. `together` must be False, because sites never average at a common step.
        """
        assert not together
        target = self._n * stop
        async_events: list[AsyncEvent] = []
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
                self._add_to_timeline(
                    worker, "wait", self._of_each[worker], self._blocked_s[worker], now
                )
                self._blocked[worker] = NO_FRAGMENT
                self._take(worker, fragment, now, async_events)
                self._exchange(worker, now, fragment + 1, async_events)
            elif number == self._open[fragment]:  # ignore events of closed rounds
                if kind == "arrive":
                    self._arrive(worker, fragment, now)
                self._close(fragment, now, async_events)
        return async_events

    def _ranges(self, workers: range) -> Sequence[range]:
        """Return the valid ranges of an event's two arguments: model fragment, and round."""
        return range(len(self._open)), range(sys.maxsize)  # a fragment and its round, or 0

    def _start(self, worker: int, now: float) -> None:
        step = self._of_each[worker]
        end = self._start_step(worker, now)
        self._add_to_timeline(worker, "compute", step, now, end)
        self._plan(end, "finish", worker, 0, 0)

    def _exchange(
        self, worker: int, now: float, first: int, async_events: list[AsyncEvent]
    ) -> None:
        """Let `worker` apply the completed rounds and send the contributions that are due.

        This covers the model's fragments from index `first` on, and appends to `async_events`. It
        then schedules the worker's next step, unless the worker must wait for a round.
        """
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
        """Start uploading the update of `worker` to a model `fragment`; schedule its arrival.

        A "send" event is appended to `async_events`.
        """
        turn, number = self._turns[worker][fragment], self._rounds[worker][fragment]
        turn.steps, turn.is_sent = 0, True
        async_events.append(AsyncEvent("send", worker, fragment, self._started / self._n, number))
        began = max(now, self._sends_until_s[worker])
        end = self._sends_until_s[worker] = began + self._link_s(worker, self._sizes[fragment])
        if number == self._open[fragment]:
            self._coming[fragment] += 1
        self._plan(end, "arrive", worker, fragment, number)
        self._add_to_timeline(worker, "exchange", self._of_each[worker], began, end)

    def _arrive(self, worker: int, fragment: int, now: float) -> None:
        """Record that the contribution of `worker` to a model `fragment` has been uploaded.

        If it completes the quorum, schedule the checks for whether the round can close.
        """
        contributors = self._there[fragment]
        contributors.append(worker)
        self._coming[fragment] -= 1
        if len(contributors) == self._over.quorum:
            since = self._ready_s[fragment] = now + self._late_s
            for wait_s in (self._grace_s, self._over.patience_s):
                self._plan(since + wait_s, "look", 0, fragment, self._open[fragment])

    def _close(self, fragment: int, now: float, async_events: list[AsyncEvent]) -> None:
        """Close the round of a model `fragment` if it has a quorum and its waiting time is over.

        This starts every worker's download, and appends a "count" event per contributor.
        """
        ready_s = self._ready_s[fragment]
        contributors = {*self._there[fragment]}
        number = self._open[fragment]
        wait_s = self._over.patience_s if self._coming[fragment] else self._grace_s
        if ready_s == NEVER or now < ready_s + wait_s:
            return
        for worker in sorted(contributors):
            async_events.append(
                AsyncEvent("count", worker, fragment, self._started / self._n, number)
            )
        self._counted += len(contributors)
        for worker in range(self._n):
            others = len(contributors) - (worker in contributors)
            began = max(now + self._late_s, self._reads_until_s[worker])
            end = began + self._link_s(worker, others * self._sizes[fragment])
            self._reads_until_s[worker] = end
            self._closed_s[worker][fragment].append(end)
            if self._blocked[worker] == fragment and len(self._closed_s[worker][fragment]) == 1:
                self._plan(end, "go on", worker, fragment, 0)
        self._open[fragment] += 1
        self._coming[fragment] = 0
        self._there[fragment] = []
        self._ready_s[fragment] = NEVER

    def _take(self, worker: int, fragment: int, now: float, async_events: list[AsyncEvent]) -> None:
        """Append a "take" (apply) event for each round that `worker` has downloaded by `now`.

        Only the rounds of the model fragment with index `fragment` are considered.
        """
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


def queue_of(plan: RoundPlan, over: Bucket, dtype: torch.dtype, clock: Clock) -> SiteQueue1:
    """Build the queue for the workers of `clock`, whose models have the given `dtype`."""
    x = torch.zeros(1, dtype=dtype)
    sizes = [plan.message_size(x.repeat(place.stop - place.start)) for place in plan.places]
    rounds, seconds = (plan.turns(), plan.period, over), (clock.compute_s_of, clock.bucket_s)
    return SiteQueue1(len(clock.now), *rounds, *seconds, sizes, clock.timeline)
