"""The heap of future events for workers that have no common steps.

Two policies say which events there are, and what follows from each: `EventQueue` for asynchronous
methods, and `SiteQueue` for workers that exchange through a bucket.
"""

import copy
import heapq
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from decentral.clock.timeline import Slice, Timeline
from decentral.training.segment import AsyncEvent

STATE = ("of_each", "started", "finished", "ahead", "planned")


class EventHeap(ABC):
    """Keeps the events of n workers in the order of simulated time, and counts their steps.

    compute_s(worker, m): seconds of a worker's m-th step.
    """

    kinds: tuple[str, ...]
    """The kinds of events that the policy plans. Checkpoints store them."""
    remembers: tuple[str, ...]
    """The policy's attributes that a checkpoint stores, without their underscore."""

    def __init__(self, n: int, compute_s: Callable[[int, int], float], timeline: Timeline | None):
        self.time_s = 0.0
        self._n, self._compute_s, self._timeline = n, compute_s, timeline
        self._of_each = [0] * n  # steps that each worker has started
        self._started = self._finished = 0  # steps, of all workers together
        self._ahead: list[list[Any]] = []  # time, order, kind, worker, the policy's numbers
        self._planned = 0  # orders events at the same time

    @abstractmethod
    def run(self, stop: int, together: bool = False) -> Iterable[AsyncEvent]:
        """The next events in order, until n * stop steps have finished since the start."""

    @abstractmethod
    def _ranges(self, workers: range) -> Sequence[range]:
        """The possible values of each number that an event has after its worker."""

    def _plan(self, time_s: float, kind: str, worker: int, *numbers: int) -> None:
        heapq.heappush(self._ahead, [time_s, self._planned, kind, worker, *numbers])
        self._planned += 1

    def _pop(self) -> list[Any]:
        """Remove the earliest event, and return its time, kind, worker and numbers."""
        time_s, _, *event = heapq.heappop(self._ahead)
        return [time_s, *event]

    def _start_step(self, worker: int, now: float) -> float:
        """Count a step that a worker starts now, and return when it ends."""
        end = now + self._compute_s(worker, self._of_each[worker])
        self._of_each[worker] += 1
        self._started += 1
        return end

    def _draw(
        self,
        worker: int,
        kind: str,
        step: int,
        start: float,
        end: float,
        facts: dict[str, int] | None = None,
    ) -> None:
        """Add a slice to the timeline. Exchanges are hidden behind computing."""
        if self._timeline is not None and self._timeline.covers(step):
            hidden = kind == "exchange"
            self._timeline.add(Slice(worker, kind, step, start, end, facts or {}, hidden))

    def state(self) -> dict[str, Any]:
        """The state between two runs for `restore`, as plain numbers and lists."""
        state = {name: getattr(self, f"_{name}") for name in STATE + self.remembers}
        return copy.deepcopy(state) | {"time_s": self.time_s}

    def restore(self, state: dict[str, Any]) -> None:
        self.time_s = state["time_s"]
        for name in STATE + self.remembers:
            setattr(self, f"_{name}", copy.deepcopy(state[name]))

    def knows_events(self, state: dict[str, Any], workers: range) -> bool:
        """Whether this policy could have planned all events in a stored state for these workers."""
        ranges = workers, *self._ranges(workers)

        def is_event(event: Any) -> bool:
            match event:
                case [int() | float(), int(), str(kind), *numbers] if len(numbers) == len(ranges):
                    pairs = zip(numbers, ranges, strict=True)
                    return kind in self.kinds and all(
                        isinstance(n, int) and n in r for n, r in pairs
                    )
            return False

        return all(map(is_event, state["ahead"]))
