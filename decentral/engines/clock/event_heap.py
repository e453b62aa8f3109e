"""The heap of future events, for simulating workers that do not step in lockstep.

Subclasses define the events and their consequences: `EventQueue` for asynchronous methods, and
`SiteQueue` for workers that exchange through a bucket.
"""

import copy
import heapq
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from decentral.core.segment import AsyncEvent
from decentral.topology.timing.timeline import Slice, Timeline

STATE = ("of_each", "started", "finished", "ahead", "planned")


class EventHeap(ABC):
    """Orders the events of n workers by simulated time, and counts their steps.

    Args:
        n: Number of workers.
        compute_s: Maps (worker, m) to the seconds of that worker's m-th step.
        timeline: Receives the activities of the workers.
    """

    kinds: tuple[str, ...]
    """The kinds of events that the subclass schedules. Checkpoints store these names."""
    remembers: tuple[str, ...]
    """The attributes of the subclass that a checkpoint stores, without their leading underscore."""

    def __init__(self, n: int, compute_s: Callable[[int, int], float], timeline: Timeline | None):
        self.time_s = 0.0
        self._n = n
        self._compute_s = compute_s
        self._timeline = timeline
        self._of_each = [0] * n  # steps that each worker has started
        self._started = self._finished = 0  # steps, of all workers together
        self._ahead: list[list[Any]] = []  # the heap of [time, order, kind, worker, *numbers]
        self._planned = 0  # number of events scheduled so far, which breaks ties in time

    @abstractmethod
    def run(self, stop: int, together: bool = False) -> Iterable[AsyncEvent]:
        """Return the next events in order, until the n workers have done n * `stop` steps in all.

        If `together` is True, steps and exchanges in flight also finish, as a global average needs.
        """

    @abstractmethod
    def _ranges(self, workers: range) -> Sequence[range]:
        """Return the valid range of each integer argument of an event, to validate checkpoints.

        An event is (time, kind, worker, *arguments). `workers` is the range of valid worker ids.
        """

    def _plan(self, time_s: float, kind: str, worker: int, *numbers: int) -> None:
        """Schedule an event of `worker` at `time_s`. `numbers` are the event's arguments."""
        heapq.heappush(self._ahead, [time_s, self._planned, kind, worker, *numbers])
        self._planned += 1

    def _pop(self) -> list[Any]:
        """Remove the earliest event, and return it as [time, kind, worker, *arguments]."""
        time_s, _, *event = heapq.heappop(self._ahead)
        return [time_s, *event]

    def _start_step(self, worker: int, now: float) -> float:
        """Record that `worker` starts a step at time `now`, and return the time when it ends."""
        end = now + self._compute_s(worker, self._of_each[worker])
        self._of_each[worker] += 1
        self._started += 1
        return end

    def _add_to_timeline(
        self,
        worker: int,
        kind: str,
        step: int,
        start: float,
        end: float,
        facts: dict[str, int] | None = None,
    ) -> None:
        """Add an activity of `worker` to the timeline, if the timeline records `step`.

        `kind` is "compute", "wait" or "exchange". `facts` are details to display with the activity.
        """
        if self._timeline is not None and self._timeline.covers(step):
            hidden = kind == "exchange"
            self._timeline.add(Slice(worker, kind, step, start, end, facts or {}, hidden))

    def metrics(self) -> dict[str, float]:
        """Return the columns that this queue adds to a record."""
        return {}

    def state(self) -> dict[str, Any]:
        """Return the queue's state for a checkpoint, as plain numbers and lists.

        Call this only between two calls of `run`.
        """
        state = {name: getattr(self, f"_{name}") for name in STATE + self.remembers}
        return copy.deepcopy(state) | {"time_s": self.time_s}

    def restore(self, state: dict[str, Any]) -> None:
        """Load a state that the method `state` has returned."""
        self.time_s = state["time_s"]
        for name in STATE + self.remembers:
            setattr(self, f"_{name}", copy.deepcopy(state[name]))

    def knows_events(self, state: dict[str, Any], workers: range) -> bool:
        """Return whether all events in a stored `state` are valid for this class and `workers`."""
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
