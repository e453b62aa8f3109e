"""The one rule by which the driver gives up on a worker whose processes are alive.

A worker hangs if others have waited for it for their whole timeout, while it has neither made
progress nor waited for a peer itself. So a slow worker is never dropped. Dead processes and
machines need no timeout: Ray and TCP keepalive report them. If the run must save soon, a worker
that does not even compute has a shorter timeout.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from decentral.engines.cluster.processes.worker_handle import WorkerHandle
from decentral.network.rendezvous.heartbeat import Status
from decentral.utils.messages import say
from decentral.utils.units import first_few
from decentral.utils.wall_clock import WallClock

CHECK_S = 1.0  # the interval between two checks, and so the delay with which progress is seen
REPORT_S = 30.0  # a wait of this duration is reported, and again whenever its duration has doubled
SILENT_S = 5.0  # a process without a heartbeat for this long may be frozen
# If nobody waits for a stalled worker, dropping it frees nobody. It gets this multiple of the
# timeout, for example while the file server of all workers is down.
STALL_FACTOR = 6
MIN_CPU_SHARE = 0.1  # of one core, for a worker that computes; idle threads use far less
URGENT_S = 15.0  # the minimum timeout for a frozen worker, if the run must save soon
URGENT_RESPONSIVE_S = 30.0  # the same for a worker that sends heartbeats, and may wait for a disk
URGENT_FACTOR = 1.5  # that timeout as a multiple of the longest recent time without progress
MEMORY_FACTOR = 4  # such a time is recent for this multiple of its duration
MAX_ELAPSED_S = 5.0  # between two checks; the driver was suspended for the rest, as by Ctrl-Z
MAX_NAMED = 2  # workers in one message


@dataclass
class _Activity:
    """What is known about a worker during one call.

    Attributes:
        statuses: The latest status of each process that is still running the call.
        silent_s: For how long each of these processes has sent no heartbeat.
        timeout_s: How long the worker would wait for others.
        waiting_s: For how long the worker has been waiting for others, or None if it is not.
        stalled_s: For how long the worker has neither made progress nor waited.
        awaited_s: The part of `stalled_s` in which another worker was waiting.
        idle_s: The last part of `stalled_s`, in which the worker has not computed.
    """

    timeout_s: float
    statuses: dict[str, Status] = field(default_factory=dict)
    silent_s: dict[str, float] = field(default_factory=dict)
    waiting_s: float | None = None
    stalled_s: float = 0.0
    awaited_s: float = 0.0
    idle_s: float = 0.0

    @property
    def is_silent(self) -> bool:
        """Whether a process of the worker has stopped sending heartbeats."""
        return max(self.silent_s.values(), default=0.0) >= SILENT_S

    def update(self, statuses: dict[str, Status], is_waiting: bool, elapsed_s: float) -> None:
        """Add `elapsed_s` seconds. `is_waiting` says that the worker waits for the driver."""
        has_progress = False
        is_computing = False
        silent_s = dict.fromkeys(statuses, 0.0)
        for name, status in statuses.items():
            before = self.statuses.get(name)
            if before is None or status.progress != before.progress:
                has_progress = True
            elif status.beat == before.beat:
                silent_s[name] = self.silent_s[name] + elapsed_s
            elif status.cpu_s - before.cpu_s > MIN_CPU_SHARE * elapsed_s:
                is_computing = True
            is_waiting |= status.is_waiting and silent_s[name] < SILENT_S
            self.timeout_s = status.timeout_s or self.timeout_s
        self.statuses = statuses
        self.silent_s = silent_s
        if not is_waiting:
            self.waiting_s = None
        elif has_progress or self.waiting_s is None:
            self.waiting_s = 0.0
        else:
            self.waiting_s += elapsed_s
        if is_waiting or has_progress:
            self.stalled_s = self.awaited_s = self.idle_s = 0.0
            return
        self.stalled_s += elapsed_s
        # The other processes of a frozen one may use the processor to wait for it.
        self.idle_s = 0.0 if is_computing and not self.is_silent else self.idle_s + elapsed_s

    def describe(self) -> str:
        """Return what a worker that is not waiting does, worded to follow its name."""
        if self.stalled_s < REPORT_S / 2:
            return "is making progress"
        if self.is_silent:
            return "does not respond"
        locations = {status.location for status in self.statuses.values() if status.location}
        if not locations:
            return "is busy outside of your code"
        return f"is in {' and '.join(sorted(locations))}"


class _RecentStalls:
    """The times without progress after which workers have continued, in one phase of a run."""

    def __init__(self) -> None:
        self._stalls: list[tuple[float, float]] = []  # the duration, and the time left to keep it

    @property
    def longest_s(self) -> float:
        return max((stall_s for stall_s, _ in self._stalls), default=0.0)

    def add(self, stall_s: float) -> None:
        if URGENT_FACTOR * stall_s > URGENT_S:
            self._stalls.append((stall_s, MEMORY_FACTOR * stall_s))

    def age(self, elapsed_s: float) -> None:
        """Forget old stalls, such as that of a first step which has compiled the model."""
        aged = [(stall_s, left_s - elapsed_s) for stall_s, left_s in self._stalls]
        self._stalls = [(stall_s, left_s) for stall_s, left_s in aged if left_s > 0]


class Watchdog:
    """Finds workers that hang, and reports long waits to the user.

    Args:
        status_of: Returns the latest status of a process, given its name.
        timeout_s: The timeout, unless the waiting workers report their own.
        clock: Measures the timeouts.
    """

    def __init__(self, status_of: Callable[[str], Status], timeout_s: float, clock: WallClock):
        self._status_of = status_of
        self._timeout_s = timeout_s
        self._clock = clock
        self._reported: set[tuple[str, str, float]] = set()  # phase, cause and duration
        self._stalls = defaultdict[str, _RecentStalls](_RecentStalls)  # by phase
        self.begin("the run")

    def begin(self, phase: str) -> None:
        """Start timing a new call. `phase` names its work in messages, such as "training"."""
        self._phase = phase
        self._report_at_s = REPORT_S  # the duration at which the current wait is reported next
        self._activities: dict[str, _Activity] = {}  # by incarnation
        self._checked_at = self._clock.now()

    def end(self, workers: Sequence[WorkerHandle]) -> None:
        """Note that `workers` have finished the call."""
        stalls = self._stalls[self._phase]
        stalls.age(min(self._clock.now() - self._checked_at, MAX_ELAPSED_S))
        for handle in workers:
            if handle.incarnation in self._activities:
                stalls.add(self._activities[handle.incarnation].stalled_s)

    def check(
        self, workers: Sequence[WorkerHandle], is_starting: bool = False, is_urgent: bool = False
    ) -> list[tuple[WorkerHandle, str]]:
        """Return the workers that hang, each with a description that follows its name.

        Args:
            workers: The workers that depend on each other.
            is_starting: Whether they are building their task. That has no timeout, because a
                replacement would only repeat the same downloads.
            is_urgent: Whether the run must save soon, because it is about to stop.
        """
        now = self._clock.now()
        elapsed_s = min(now - self._checked_at, MAX_ELAPSED_S)
        if elapsed_s < CHECK_S or not workers:
            return []
        self._checked_at = now
        stalls = self._stalls[self._phase]
        stalls.age(elapsed_s)
        waiting: list[_Activity] = []
        busy: list[tuple[WorkerHandle, _Activity]] = []
        for handle in workers:
            activity = self._activities.setdefault(handle.incarnation, _Activity(self._timeout_s))
            statuses = {name: self._status_of(name) for name in handle.busy_processes}
            stalled_s = activity.stalled_s
            activity.update(statuses, handle.is_over or handle.is_waiting, elapsed_s)
            if not activity.stalled_s:
                stalls.add(stalled_s)
            if activity.waiting_s is None:
                busy.append((handle, activity))
            else:
                waiting.append(activity)
        is_users_loop = workers[0].is_last
        if is_users_loop and not waiting:  # it may take any time between two steps
            return []

        if waiting:
            timeout_s = max(activity.timeout_s for activity in waiting)
            waited_s = max(activity.waiting_s or 0.0 for activity in waiting)
        else:
            timeout_s = STALL_FACTOR * self._timeout_s
            waited_s = min(activity.stalled_s for _, activity in busy)
        setting = "timeout_s of wrap" if is_users_loop else "ray.timeout_s"
        if is_starting:
            self._report("the start", busy, waited_s, "A start has no timeout")
            return []
        advice = (
            f"It gives up after {timeout_s:.0f} s without progress; lower {setting} to wait less"
        )
        self._report(self._phase, busy, waited_s, advice)

        hanging = []
        for handle, activity in busy:
            if waiting and activity.stalled_s:
                activity.awaited_s += elapsed_s
            counted_s = activity.awaited_s if waiting else activity.stalled_s
            minimum_s = URGENT_S if activity.is_silent else URGENT_RESPONSIVE_S
            urgent_s = max(minimum_s, URGENT_FACTOR * stalls.longest_s)
            description = f"has not answered for {activity.stalled_s:.0f} s"
            if counted_s > timeout_s + CHECK_S:
                hanging.append((handle, f"{description} (see {setting})"))
            elif is_urgent and waiting and activity.idle_s > urgent_s:
                hanging.append((handle, f"{description}, and the others must save"))
        return hanging

    def _report(
        self,
        phase: str,
        busy: Sequence[tuple[WorkerHandle, _Activity]],
        waited_s: float,
        advice: str,
    ) -> None:
        """Say that `phase` has waited for the `busy` workers, once for each kind of wait."""
        if waited_s < REPORT_S:
            self._report_at_s = REPORT_S
        if waited_s < self._report_at_s:
            return
        longest_first = sorted(busy, key=lambda each: -each[1].stalled_s)
        causes = [f"{handle} {activity.describe()}" for handle, activity in longest_first]
        causes = causes or ["all workers are in an exchange"]
        key = phase, causes[0], self._report_at_s
        self._report_at_s *= 2
        if key in self._reported:
            return
        self._reported.add(key)
        named = first_few(causes, MAX_NAMED, "; ")
        say(f"{phase} has waited for {waited_s:.0f} s: {named}. {advice}")
