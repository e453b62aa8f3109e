"""Supervises the workers of a run on a Ray cluster.

A `WorkerGroup` starts the worker processes, detects failures, replaces failed workers, and runs the
rendezvous server (network/rendezvous/). `decentral.launch` calls one user function on each process;
`decentral run` requests the segments of the run one after another.
"""

from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from typing import Any, NamedTuple

from ray.exceptions import RayError

from decentral.config.schema import Config
from decentral.core.coordinator.failures import Failure
from decentral.engines.cluster.processes import call_errors
from decentral.engines.cluster.processes.actor import ProcessActor
from decentral.engines.cluster.processes.call_errors import CallError, Cause, converting_ray_errors
from decentral.engines.cluster.processes.ray_cluster import CHECK_S
from decentral.engines.cluster.processes.ray_processes import (
    PLACEMENT_TIMEOUT_S,
    Needs,
    RayProcesses,
)
from decentral.engines.cluster.processes.stop_requests import StopRequests
from decentral.engines.cluster.processes.watchdog import Watchdog
from decentral.engines.cluster.processes.worker_handle import WorkerHandle
from decentral.errors import StepError, WorkerError
from decentral.network.rendezvous import heartbeat
from decentral.network.rendezvous.rendezvous_server import RendezvousResult, RendezvousServer
from decentral.utils.messages import receiver, say, warn
from decentral.utils.wall_clock import REAL_TIME, WallClock

POLL_S = 0.02  # polling interval for answers and messages
GRACE_S = 3.0  # delay before an error is handled: another process of the worker may have died
MAX_RETRIES = 10  # consecutive failures of one worker that are tolerated without a finished step
SETTLED_S = 60.0  # a replacement that fails this soon after it joined counts as a failed attempt
MAX_PAUSE_S = 300.0  # before the next replacement starts; the pause doubles with each failure


def needs_of(config: Config) -> Needs:
    """Return the resource requirements and the failure policy of the workers of `config`."""
    ray = config.ray
    policy = config.on_worker_failure
    if config.min_workers is not None and policy == "shrink" and config.engine == "ray":
        policy = "replace"  # further workers join when resources become free
    return Needs(
        config.workers,
        ray.processes(config.workers),
        ray.cpus_per_worker / ray.processes_per_worker,
        ray.gpus_per_worker / ray.processes_per_worker,
        ray.cpu_workers,
        policy,
        config.min_workers or 1,
        {name: need / ray.processes_per_worker for name, need in (ray.resources or {}).items()},
        ray.env or (),
        ray.backend != "gloo",
        timeout_s=ray.timeout_s,
        is_elastic=config.min_workers is not None,
    )


@dataclass
class FailedWorkers:
    """The workers that have failed since the last rendezvous.

    Attributes:
        since: The time at which the first failure was detected.
        workers: The numbers of the failed workers.
        descriptions: The message for each failure.
        dead: The workers of which a process has exited.
    """

    since: float
    workers: list[int] = field(default_factory=list)
    descriptions: list[str] = field(default_factory=list)
    dead: set[int] = field(default_factory=set)


class LostWorker(NamedTuple):
    """A failed worker.

    Attributes:
        worker: The worker's number.
        step: The step at which its peers noticed the failure, or None if they did not.
        has_died: Whether one of its processes exited. Otherwise it hangs or is unreachable.
    """

    worker: int
    step: int | None
    has_died: bool


class WorkerGroup:
    """Starts, monitors and replaces the workers of a run.

    Args:
        needs: The workers' resource requirements and failure policy.
        expected: The number of workers at the start, if the cluster is free.
        begin: Issues the first call to a newly started worker.
        ending: Returns advice that is appended to the error if a worker failure ends the run.
        stays_connected: Whether this process stays connected to the cluster after the run.
        clock: Measures the timeouts.
        processes: Starts and stops the processes; by default as Ray actors.

    Attributes:
        failures: One record per recovery, with its cause and duration.
        stop_reason: After `defer_stops`, the failure because of which the run must end, or None.
        stops: Makes the workers stop or pause at the same step.
        is_in_a_hurry: Whether the workers must save soon, although the run does not stop.
        while_waiting: Called repeatedly in `ask`, with the seconds for which it has waited.
    """

    def __init__(
        self,
        needs: Needs,
        expected: int,
        begin: Callable[[WorkerHandle], None],
        ending: Callable[[], str] = str,
        stays_connected: bool = False,
        clock: WallClock = REAL_TIME,
        processes: RayProcesses | None = None,
    ):
        self._needs = needs
        self._begin = begin
        self._ending = ending
        self._clock = clock
        self._processes = processes or RayProcesses(needs, stays_connected)
        store = self._store = self._processes.open_store()
        self.server = RendezvousServer[WorkerHandle](store, expected, self._on_connected, clock)
        self.stops = StopRequests(store)
        self.is_in_a_hurry = False
        self.while_waiting: Callable[[float], None] = lambda waited_s: None
        self._watchdog = Watchdog(self._status_of, needs.timeout_s, clock)
        self._asked: list[WorkerHandle] = []  # the workers for which `ask` waits
        self._call_keeps_state = False  # see `ask`
        self._has_own_error = False  # whether `poll` has met an unexpected exception
        self.failures: list[Failure] = []
        self._lost: list[LostWorker] = []  # before the last rendezvous, until `take_lost`
        self._defers_stops = False
        self.stop_reason: str | None = None
        self._failed: FailedWorkers | None = None  # since the last rendezvous
        self._incarnations = count()
        self._has_begun = False  # whether the first workers have connected
        self._failed_replacements = Counter[int]()  # consecutive ones, by worker
        self._restart_at: dict[int, float] = {}  # when each failed worker is started again
        self._bad_nodes = Counter[str]()  # the number of failed replacements on each node
        self._failures_in_a_row = Counter[int]()  # by worker, while the step stayed at `_lost_at`
        self._lost_at = 0
        self._reasons: deque[str] = deque(maxlen=3)  # messages of the latest failures
        self._unplaced: set[str] = set()  # the incarnations of workers that Ray cannot place
        self._placement_checked_at = self._clock.now()

    @property
    def workers(self) -> dict[int, WorkerHandle]:
        """The handles of the started workers that have not failed, by worker number."""
        return self.server.participants

    @property
    def absent(self) -> dict[str, int]:
        """The metrics `workers_lost` (failed so far) and `workers_waiting` (yet to join)."""
        lost = sum(len(failure.lost) for failure in self.failures)
        waiting = len(self._restart_at) + sum(
            not handle.has_state for handle in self.workers.values()
        )
        return {"workers_lost": lost, "workers_waiting": waiting}

    @property
    def members(self) -> tuple[int, ...]:
        """The sorted numbers of the workers that hold the training state."""
        return tuple(worker for worker in sorted(self.workers) if self.workers[worker].has_state)

    @property
    def can_save(self) -> bool:
        """Whether the members have finished their call, and may save although the run fails."""
        members = [self.workers[worker] for worker in self.members]
        return self._defers_stops and bool(members) and all(handle.is_idle for handle in members)

    def take_lost(self) -> list[LostWorker]:
        """Return the workers that have failed since the last call.

        A failure counts once the other workers have recovered from it, or if no worker is left.
        """
        lost = self._lost
        self._lost = []
        if self._failed is not None and not self.members:
            dead = self._failed.dead
            lost += [LostWorker(worker, None, worker in dead) for worker in self._failed.workers]
            self._failed = None
        return lost

    def defer_stops(self) -> None:
        """Let a fatal failure set `stop_reason` instead of raising, if a healthy worker is left."""
        self._defers_stops = True

    def end_run(self, reason: str) -> None:
        """Raise WorkerError with `reason`. After `defer_stops`, add it to `stop_reason` instead."""
        if not self._defers_stops:
            raise WorkerError(reason)
        self.stop_reason = "; ".join(filter(None, [self.stop_reason, reason]))

    def decide_stop(self, earliest: int = 0) -> None:
        """After a request of `stops`, choose the step at which all members stop or pause.

        This does nothing until every member has proposed a step, so call it after each `poll`.
        """
        if self.stops.is_open:
            members = filter(self.server.is_member, self.workers.values())
            busy = [handle for handle in members if not handle.is_over]
            self.stops.decide((name for each in busy for name in each.busy_processes), earliest)
            # A later worker might pass the step before it learns of it.
            self.server.admits = not self.stops.is_decided

    def end_pause(self) -> None:
        """Let the run continue after a pause, if one was requested."""
        self.stops.end_pause()
        self.server.admits = not self.stops.is_decided

    def write_note(self, key: str, text: str) -> None:
        """Leave `text` for `RendezvousClient.read_note`, replacing the previous note of `key`."""
        self._store.set(key, text)

    def read_note(self, key: str) -> str:
        """Return the text of `RendezvousClient.write_note`, or "" if there is none."""
        return self._store.get(key).decode() if self._store.check([key]) else ""

    def _status_of(self, process: str) -> heartbeat.Status:
        return heartbeat.read_status(self._store, process)

    @converting_ray_errors()
    def reserve(self, before_waiting: Callable[[], None] = lambda: None) -> int:
        """Reserve resources for the initial workers, and return their number.

        The workers that the run requires get their resources at once, when these are free. An
        elastic run then takes what else is free, and does not wait for more.
        """
        expected = self.server.expected
        required = range(self._needs.min_workers if self._needs.is_elastic else expected)

        def on_wait() -> None:
            before_waiting()
            self._report_missing_resources(required)

        self._processes.reserve(required, on_wait)
        reserved = len(required)
        while reserved < expected and self._processes.try_to_reserve(reserved):
            reserved += 1
        self.server.expected = reserved
        return reserved

    @converting_ray_errors()
    def start(self, worker: int) -> None:
        """Start the processes of `worker`. Do nothing during its back-off after a failure."""
        if self._clock.now() < self._restart_at.get(worker, 0.0):
            return
        incarnation = f"worker-{worker}-{next(self._incarnations)}"
        actors = self._processes.start(worker, incarnation)
        handle = WorkerHandle(
            worker, incarnation, len(actors), actors=actors, started_at=self._clock.now()
        )
        handle.is_replacement = self._restart_at.pop(worker, None) is not None
        self.workers[worker] = handle
        self._begin(handle)

    def rename(self, names: Mapping[int, int]) -> None:
        """Renumber workers before their rendezvous.

        `names` maps old numbers to new numbers. It is a permutation, and may name absent workers.
        """
        self._processes.rename(names)
        self._restart_at = {names.get(old, old): at for old, at in self._restart_at.items()}
        renamed = {new: self.workers.pop(old) for old, new in names.items() if old in self.workers}
        for new, handle in renamed.items():
            self.workers[new] = handle
            handle.worker = new

    def keep_states(self, workers: Collection[int]) -> None:
        """Discard the training state of all but `workers`, before a planned rendezvous.

        This makes no worker a member. Only a rendezvous does, at which it receives the state.
        """
        for worker, handle in self.workers.items():
            if worker not in workers:
                handle.has_state = False

    def wait_for(self, workers: Collection[int]) -> None:
        """Wait until the starting `workers`, or their replacements, have answered their call."""
        handles = self.workers
        while any(worker in handles and not handles[worker].has_answered for worker in workers):
            list(self.poll())

    def rendezvous(self, members: Iterable[int], join: Callable[[ProcessActor], None]) -> None:
        """Call `join` on `members`, repeatedly, until all that have not failed are connected."""
        handles = [self.workers[worker] for worker in members]

        def ask_replacements() -> None:
            """Let replacements join the first rendezvous, which waits for all initial workers."""
            if self.members:
                return
            for number, failed in enumerate(handles):
                handle = self.workers.get(failed.worker)
                if handle is not None and handle is not failed and handle.is_idle:
                    handle.call(join)
                    handles[number] = handle
                    self._asked.append(handle)

        while True:
            self.server.awaited = {handle.worker for handle in handles}
            self.ask(self.server.awaited, join, phase="the rendezvous", on_poll=ask_replacements)
            handles = self._present(handles)
            if not self.server.is_requested and all(handle.has_state for handle in handles):
                return

    def ask[*Ts, T](
        self,
        workers: Iterable[int],
        function: Callable[[ProcessActor, *Ts], T],
        *arguments: *Ts,
        phase: str = "the run",
        on_poll: Callable[[], None] = lambda: None,
        keeps_state: bool = False,
    ) -> dict[int, list[T]]:
        """Call `function(process, *arguments)` on all processes of `workers`, and wait for them.

        Workers that fail or hang are dropped. watchdog.py describes how a hang is detected. `phase`
        names the work in the message about a long wait, and `on_poll` is called repeatedly during
        the wait. `keeps_state` says whether a worker can still save after `function` raises.

        Returns:
            The results of each worker that finished the call, in the order of its processes.
        """
        asked = [self.workers[worker] for worker in workers]
        for handle in asked:
            handle.call(function, *arguments)
        self._watchdog.begin(phase)
        self._asked = asked
        self._call_keeps_state = keeps_state
        began = self._clock.now()
        try:
            while pending := [h for h in asked if self.is_present(h) and not h.is_over]:
                self._drop_late_joiners(asked, pending)
                list(self.poll())
                self.while_waiting(self._clock.now() - began)
                on_poll()
        finally:
            self._asked = []
            self._call_keeps_state = False
        self._watchdog.end([handle for handle in asked if handle.is_over])
        return {h.worker: [h.answers[n] for n in sorted(h.answers)] for h in asked if h.is_over}

    def is_present(self, handle: WorkerHandle) -> bool:
        """Return whether the worker of `handle` has been neither dropped nor replaced."""
        return self.workers.get(handle.worker) is handle

    def _present(self, handles: Iterable[WorkerHandle]) -> list[WorkerHandle]:
        return [handle for handle in handles if self.is_present(handle)]

    def _drop_late_joiners(self, asked: list[WorkerHandle], pending: list[WorkerHandle]) -> None:
        """Drop new workers that are still trying to join after their peers finished the call.

        `asked` holds all workers that received the current call, and `pending` those yet to answer.
        """
        only_joiners = all(handle.is_waiting and not handle.has_state for handle in pending)
        if self._has_begun and only_joiners and any(handle.is_idle for handle in asked):
            for handle in pending:
                self.drop(handle, "was too slow to take over the state of the others")

    def _drop_hanging(self) -> None:
        """Show the watchdog the workers that depend on each other, and drop those that hang."""
        unfinished = [handle for handle in self.workers.values() if not handle.has_finished]
        is_urgent = self.stops.is_stopping or self.is_in_a_hurry
        if self._asked:
            hanging = self._watchdog.check(self._present(self._asked), is_urgent=is_urgent)
        elif self._has_begun:
            members = [*filter(self.server.is_member, unfinished)]
            hanging = self._watchdog.check(members, is_urgent=is_urgent)
        else:
            placed = [handle for handle in unfinished if handle.node]
            hanging = self._watchdog.check(placed, is_starting=True)
        for handle, description in hanging:
            self.drop(handle, description)

    def poll(self) -> Iterator[tuple[WorkerHandle, dict[str, Any]]]:
        """Poll the workers once: handle failures, advance the rendezvous, and yield messages."""
        try:
            yield from self._poll()
        except Exception as error:
            is_known = isinstance(error, WorkerError)
            if is_known and not call_errors.is_from_ray(error):
                raise
            reason = str(error) if is_known else call_errors.describe_driver_error(error)
            if self._has_own_error or not (self._defers_stops and self.members):
                raise self._fatal(reason) from error
            self._has_own_error = True  # the workers get one chance to finish their call, and save
            self.end_run(reason)

    def _poll(self) -> Iterator[tuple[WorkerHandle, dict[str, Any]]]:
        self._watch_processes()
        for incarnation in self._processes.vanished():
            for handle in [*self.workers.values()]:
                if handle.incarnation == incarnation:
                    self.drop(handle, "has vanished: its machine does not answer")
        for handle, message in self.server.read():
            if message["kind"] == "message":  # most are the same on all workers
                receiver().once(message["text"], message["is_warning"])
            elif message["kind"] != "here":
                yield handle, message
            elif not handle.node:
                handle.node, handle.pid = message["node"], message["pid"]
            elif message["node"] != handle.node and not handle.is_spread:
                handle.is_spread = True
                warn(
                    f"{handle} also has a process on {message['node']}, because no machine had room"
                    " for the whole worker; its gradients cross the network in every step"
                )
        for worker, description in self.server.complete_rendezvous().items():
            self.drop(self.workers[worker], description)
        if self.server.stop_reason is not None and self.stop_reason is None:
            self.end_run(self.server.stop_reason)
        self._drop_hanging()
        if not self._is_ending:
            for worker in [*self._restart_at]:
                self.start(worker)
        self._report_unplaced_workers()

    def _watch_processes(self) -> None:
        """Wait up to `POLL_S` for calls to finish, and handle their results and failures."""
        calls = {call: handle for handle in self.workers.values() for call in handle.calls}
        if calls:
            done = self._processes.wait(list(calls), POLL_S)
        else:
            done = []
            self._clock.sleep(POLL_S)
        for call in done:
            handle = calls[call]
            process = handle.calls.pop(call)
            try:
                answer = self._processes.result(call)
            except Exception as error:
                answer = call_errors.of_ray(error)
            if isinstance(answer, CallError) and answer.has_died:
                subject = f"process {process} " if len(handle.actors) > 1 else ""
                self.drop(handle, subject + answer.description, has_died=True)
                return
            if not isinstance(answer, CallError):
                handle.answers[process] = answer
                handle.has_finished = handle.is_last and handle.has_answered
                handle.is_idle = handle.has_answered and not handle.is_last
                if handle.step_error is not None:
                    self._on_step_error(handle, handle.step_error)
                    return
            elif handle.failure is None:
                handle.failure = self._clock.now(), answer
        for handle in list(self.workers.values()):
            if handle.failure is not None:
                since, error = handle.failure
                self._on_call_error(handle, error, self._clock.now() - since)

    def _on_call_error(self, handle: WorkerHandle, error: CallError, waited_s: float) -> None:
        """Replace the worker or end the run, `waited_s` seconds after a call has raised `error`."""
        if len(handle.actors) > 1 and waited_s < GRACE_S:
            return  # the death of another process of the worker may be the cause
        error = call_errors.in_run(error, self._has_begun, is_new=not handle.has_state)
        if error.cause is Cause.WORKER:
            self.drop(handle, error.description)
            return
        subject = handle if error.is_node_specific else f"worker {handle.worker}"
        reason = f"{subject} {error.description}"
        if self._call_keeps_state and not any(each.calls for each in self._present(self._asked)):
            for each in self._asked:
                each.failure = None
                each.is_idle = True
            raise self._fatal(reason)
        if self._call_keeps_state and waited_s < GRACE_S:
            return  # unless the others wait for this worker, it can save with them
        if not (self._defers_stops and set(self.members) - {handle.worker}):
            raise self._fatal(reason)
        self.stop_reason = self.stop_reason or reason
        self.drop(handle, "has raised an error")

    def _fatal(self, reason: str) -> WorkerError:
        """Return the error that ends the run at once. An earlier `stop_reason` comes first."""
        return WorkerError(self.stop_reason or reason)

    def _on_step_error(self, handle: WorkerHandle, error: StepError) -> None:
        """Keep other workers from waiting for a worker whose step has raised `error`.

        A worker with one process has closed its connections, so its peers can end their call.
        """
        if len(self.members) <= 1:
            return
        reason = f"worker {handle.worker} failed at step {error.step}: {error.reason}"
        if self._defers_stops:
            self.stop_reason = self.stop_reason or reason
            self.drop(handle, "has raised an error")
        elif len(handle.actors) > 1:  # its other processes are blocked on the failed one
            raise WorkerError(reason)

    def drop(self, handle: WorkerHandle, description: str, has_died: bool = False) -> None:
        """Stop a failed worker, then replace it or continue without it, as the policy says.

        `description` is worded to follow the worker's name, such as "died". `has_died` says whether
        one of the worker's processes exited.

        Raises:
            WorkerError: If the run cannot continue.
            KeyboardInterrupt: If the user is stopping the run and no worker is left.
        """
        needs = self._needs
        worker = handle.worker
        self.server.remove(handle)
        self._processes.kill(handle.actors)
        if handle.has_finished:
            return
        description = f"{handle} {description}"
        if handle.has_state:
            self._failed = self._failed or FailedWorkers(self._clock.now())
            self._failed.workers.append(worker)
            self._failed.descriptions.append(description)
            if has_died:
                self._failed.dead.add(worker)
        if self.server.step != self._lost_at:
            self._failures_in_a_row.clear()
            self._lost_at = self.server.step
        if not (self._has_begun and handle.is_replacement):
            self._failures_in_a_row[worker] += 1
        self._reasons.append(description)
        left = sum(other.has_state for other in self.workers.values())
        if self.stops.is_stopping and not left and self.stop_reason is None:
            raise KeyboardInterrupt("stopped without a checkpoint")
        reasons = []
        if handle.has_state and left < needs.min_workers:
            reasons = [
                f"{left} workers are left, and it needs {needs.min_workers}"
                if left
                else "no workers are left"
            ]
        elif self._failures_in_a_row[worker] > MAX_RETRIES:
            reasons = [
                f"worker {worker} has failed {self._failures_in_a_row[worker]} times without"
                f" finishing a step; the latest failures were: {'; '.join(self._reasons)}"
            ]
        if reasons or needs.on_failure == "stop":
            reason = "; ".join([description, *reasons])
            if not (self._defers_stops and left):
                parts = self.stop_reason, reason, self._ending()
                raise WorkerError("; ".join(filter(None, parts)))
            self.stop_reason = self.stop_reason or reason
        if not self._is_ending and (needs.on_failure == "replace" or not handle.has_state):
            self._replace(handle, description)

    @property
    def _is_ending(self) -> bool:
        """Whether the run will take no further steps for which a replacement could be of use."""
        return self.stops.is_stopping or self.stop_reason is not None

    def _replace(self, handle: WorkerHandle, description: str) -> None:
        """Start a replacement for the worker of `handle`. `description` says how it failed.

        If replacements fail repeatedly, back off exponentially and try another node.
        """
        worker = handle.worker
        now = self._clock.now()
        where = ""
        has_settled = handle.joined_at is not None and now - handle.joined_at > SETTLED_S
        is_failed_attempt = not handle.has_state or (handle.is_replacement and not has_settled)
        self._failed_replacements[worker] = attempts = (
            self._failed_replacements[worker] + 1 if is_failed_attempt else 0
        )
        if is_failed_attempt and handle.node:
            self._bad_nodes[handle.node] += 1
            avoided = [node for node, count in self._bad_nodes.items() if count > 1]
            if handle.node in avoided and self._processes.move(worker, avoided):
                where, attempts = " on another machine", 0
        pause_s = min(2.0 ** min(attempts - 1, 20), MAX_PAUSE_S)
        pause_s = pause_s if self._has_begun and attempts > 1 else 0.0
        self._restart_at[worker] = now + pause_s
        self.start(worker)
        if not handle.has_state:
            when = f" in {pause_s:.0f} s" if pause_s else ""
            say(f"{description}; another will be tried{where}{when}")

    def _on_connected(self, result: RendezvousResult) -> None:
        """Record a completed rendezvous, and report the failures and joins that led to it."""
        step, left = result.step, len(result.members)
        failed = self._failed
        self._has_begun = True
        for handle in (self.workers[worker] for worker in result.new if worker in self.workers):
            handle.joined_at = self._clock.now()
        # Workers disconnect to admit a new worker, and a slower peer sees a failure.
        is_joining = any(h.is_waiting and not h.has_state for h in self.workers.values())
        is_planned = bool(result.new) or is_joining
        if failed is not None or (result.failures and not is_planned):
            failed = failed or FailedWorkers(since=result.since)
            self._failed = None
            missed = [
                LostWorker(i, _missed_at(i, result), i in failed.dead) for i in failed.workers
            ]
            self._lost += missed
            steps = ["" if step is None else f" at step {step}" for _, step, _ in missed]
            lost = [
                description + step
                for description, step in zip(failed.descriptions, steps, strict=True)
            ]
            description = "; ".join(lost) or self._describe_connection_failure(result)
            seconds = self._clock.now() - failed.since
            self.failures.append(Failure(step, sorted(failed.workers), description, left, seconds))
            outcome = f"{left} workers continue" if failed.workers else "reconnected"
            say(f"{description}; {outcome} from step {step} after {seconds:.1f} s")
        if result.new and step:
            say(f"worker {_names(result.new)} joined at step {step} with the others' mean")

    def _describe_connection_failure(self, result: RendezvousResult) -> str:
        worker, failure = min(result.failures, key=lambda entry: entry[1]["step"])
        peer = failure["peer"]
        whom = "the others" if peer is None else str(self.workers.get(peer, f"worker {peer}"))
        return (
            f"{self.workers[worker]} lost the connection to {whom} at step {failure['step']}:"
            f" {failure['reason']}"
        )

    def _report_unplaced_workers(self) -> None:
        """Notify the user, once per worker, when Ray finds no resources for a started worker."""
        now = self._clock.now()
        if now - self._placement_checked_at < CHECK_S:
            return
        self._placement_checked_at = now
        waiting = [
            handle
            for handle in self.workers.values()
            if not (handle.has_state or handle.requests)
            and now - handle.started_at > PLACEMENT_TIMEOUT_S
            and not self._processes.is_reserved(handle.worker)
        ]
        if any(handle.incarnation not in self._unplaced for handle in waiting):
            self._report_missing_resources([handle.worker for handle in waiting])
        self._unplaced = {handle.incarnation for handle in waiting}

    def _report_missing_resources(self, workers: Sequence[int]) -> None:
        per_process = {"CPU": self._needs.cpus, "GPU": self._needs.gpus, **self._needs.resources}
        needs = {
            name: need * self._needs.processes[workers[0]] for name, need in per_process.items()
        }
        free = self._processes.free_resources()
        needed = " and ".join(f"{need:g} {name}" for name, need in needs.items() if need)
        left = " and ".join(f"{free.get(name, 0):g}" for name, need in needs.items() if need)
        say(
            f"waiting for room for worker {_names(workers)}: each worker needs {needed}, and {left}"
            " are free; add machines"
        )

    def close(self) -> None:
        """Stop all workers and release their resources."""
        self.stops.close()
        if any(handle.calls and handle.node for handle in self.workers.values()):
            # torch prints a stack trace if a heartbeat finds the store closed.
            self._clock.sleep(2 * heartbeat.INTERVAL_S)
        self.server.dismiss()
        with suppress(RayError):  # Ray ends the processes when this process disconnects
            for handle in self.workers.values():
                self._processes.kill(handle.actors)
        with suppress(RayError):
            self._processes.close()
        self.server.close()
        del self._store


def _missed_at(worker: int, result: RendezvousResult) -> int | None:
    """Return the first step at which an exchange with `worker` failed.

    If no peer names `worker`, return the first step at which any exchange failed, or None.
    """
    failures = [failure for _, failure in result.failures]
    steps = [failure["step"] for failure in failures if failure["peer"] == worker]
    return min(steps or [failure["step"] for failure in failures], default=None)


def _names(workers: Iterable[int]) -> str:
    return " and ".join(map(str, workers))
