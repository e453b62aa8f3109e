"""The workers of a run on a Ray cluster.

A `WorkerGroup` starts their processes, notices who has failed, replaces them, and runs the
rendezvous server (elastic/). `decentral.launch` asks each process to run one function of the user;
`decentral run` asks for one segment of the run after the other.
"""

import importlib.util
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import count
from typing import Any, NamedTuple

from decentral.cluster.actor import Failure
from decentral.cluster.ray_cluster import CHECK_S
from decentral.cluster.ray_processes import ROOM_S, Needs, ProcessDied, RayProcesses
from decentral.config.schema import Config
from decentral.elastic.rendezvous_server import Participant, RendezvousResult, RendezvousServer
from decentral.errors import StepError, WorkerError
from decentral.network.wall_clock import REAL_TIME, WallClock

POLL_S = 0.02  # between looks at messages
GRACE_S = 3.0  # an error may be the first sign that another process of the worker has died
CALLED_S = 10.0  # that a worker whose answer is overdue has to come to a rendezvous instead
RETRIES = 10  # worker failures in a row without a step
NOBODY = "nobody is left"
SETTLED_S = 60.0  # after which a worker that has joined no longer counts as a failed replacement
MAX_PAUSE_S = 300.0  # before another replacement starts; it doubles with each that fails
STALL_S = 3600.0  # that all workers may stand still together
ON_ALL_NODES = (
    "install it on all machines, start from a folder that they share, or let Ray send this folder:"
    " ray job submit --working-dir . -- decentral ..."
)


def needs_of(config: Config) -> Needs:
    """What the workers of a run need."""
    each, policy = config.ray, config.on_worker_failure
    if config.min_workers is not None and policy == "shrink" and config.engine == "ray":
        policy = "replace"  # others join when there is room
    return Needs(
        config.workers,
        each.processes(config.workers),
        each.cpus_per_worker / each.processes_per_worker,
        each.gpus_per_worker / each.processes_per_worker,
        each.cpu_workers,
        policy,
        config.min_workers or 1,
        {name: need / each.processes_per_worker for name, need in (each.resources or {}).items()},
    )


@dataclass
class WorkerHandle(Participant):
    """A worker and its processes.

    calls: Ray's references to what they were asked, with the number of the process.
    answers: what they have returned, by process. `is_last`: whether nothing comes after that.
    since: when it was started. `replaces`: whether it takes the place of one that has failed.
    joined: when it began to train with the others.
    """

    actors: list[Any] = field(default_factory=list)
    calls: dict[Any, int] = field(default_factory=dict)
    answers: dict[int, Any] = field(default_factory=dict)
    is_last: bool = False
    failure: tuple[float, Failure] | None = None  # and when it came
    since: float = 0.0
    replaces: bool = False
    joined: float | None = None

    def call(self, function: Callable[..., Any], *arguments: Any) -> None:
        """Ask each process for `function(process, *arguments)`."""
        self.answers, self.is_idle = {}, False
        calls = (actor.call.remote(function, *arguments) for actor in self.actors)
        self.calls = {call: process for process, call in enumerate(calls)}

    @property
    def has_answered(self) -> bool:
        return len(self.answers) == len(self.actors)

    @property
    def is_over(self) -> bool:
        """Whether its call is over. If one of its processes has failed, the others wait for it."""
        answers = self.answers.values()
        failed = any(isinstance(a, tuple) and isinstance(a[-1], StepError) for a in answers)
        return self.has_answered or failed


@dataclass
class FailedWorkers:
    """Workers that have failed, and when that was noticed. `what` says it for each."""

    since: float
    workers: list[int] = field(default_factory=list)
    what: list[str] = field(default_factory=list)
    dead: set[int] = field(default_factory=set)


class Missed(NamedTuple):
    """A worker that has failed, and the step at which the others have missed it, if they have.

    has_died: whether a process of it has ended. Else it hangs, or it is cut off.
    """

    worker: int
    step: int | None
    has_died: bool


class WorkerGroup:
    """`workers` has those that are there, by number.

    failures: what has happened to workers, and how long it took until the others went on.
    missed: the workers that have failed.

    begin: asks a new worker for its first call.
    expected: how many there are at the start.
    ending: returns advice for the end of the error, if a worker failure ends the run.
    stays: whether this process stays in the cluster after the run.
    processes: starts and ends the processes; by default on Ray.
    """

    def __init__(
        self,
        needs: Needs,
        expected: int,
        begin: Callable[[WorkerHandle], None],
        notify: Callable[[str], None],
        ending: Callable[[], str] = str,
        stays: bool = False,
        clock: WallClock = REAL_TIME,
        processes: RayProcesses | None = None,
    ):
        self._needs, self._begin, self._notify, self._ending = needs, begin, notify, ending
        self._clock, self._processes = clock, processes or RayProcesses(needs, stays)
        store = self._processes.open_store()
        self.server = RendezvousServer[WorkerHandle](store, expected, self._tell, clock)
        self.failures: list[dict[str, Any]] = []
        self.missed: list[Missed] = []
        self._failed: FailedWorkers | None = None  # after which there was no rendezvous yet
        self._incarnations, self._expected = count(), expected
        self._has_begun = False  # whether the first workers have connected
        self._setbacks = Counter[int]()  # replacements that have failed in a row, by worker
        self._due: dict[int, float] = {}  # when a worker that has failed is started again
        self._bad_nodes = Counter[str]()  # on which replacements have failed
        # Since the last rendezvous at another step, and that step.
        self._failures_in_a_row, self._lost_at = 0, 0
        self._reasons: deque[str] = deque(maxlen=3)  # why workers failed
        self._without_room: set[str] = set()  # the incarnations of workers that Ray cannot place
        self._looked = self._clock.now()  # when it last looked for them

    @property
    def workers(self) -> dict[int, WorkerHandle]:
        return self.server.participants

    @property
    def absent(self) -> dict[str, int]:
        """For the records: how many workers failed so far, and how many will yet join."""
        lost = sum(len(failure["lost"]) for failure in self.failures)
        waiting = len(self._due) + sum(not handle.has_state for handle in self.workers.values())
        return {"workers_lost": lost, "workers_waiting": waiting}

    def reserve(self) -> None:
        """Wait until the cluster has room for the first workers, all at once."""
        workers = range(self._expected)
        self._processes.reserve(workers, lambda: self._say_what_lacks(workers))

    def start(self, worker: int) -> None:
        """Start the processes of a worker, unless it is too soon after its last failure."""
        if self._clock.now() < self._due.get(worker, 0.0):
            return
        incarnation = f"worker-{worker}-{next(self._incarnations)}"
        actors = self._processes.start(worker, incarnation)
        handle = WorkerHandle(
            worker, incarnation, len(actors), actors=actors, since=self._clock.now()
        )
        handle.replaces = self._due.pop(worker, None) is not None
        self.workers[worker] = handle
        self._begin(handle)

    def spare(self, worker: int) -> Any:
        """Another process for a worker, without a GPU. It needs no room. The caller ends it."""
        return self._processes.start_spare(worker, f"spare-{next(self._incarnations)}")

    def rename(self, names: Mapping[int, int]) -> None:
        """Give workers other numbers, before their rendezvous."""
        self._processes.rename(names)
        renamed = {new: self.workers.pop(old) for old, new in names.items()}
        for new, handle in renamed.items():
            self.workers[new], handle.worker = handle, new

    def ask(
        self,
        workers: Iterable[int],
        function: Callable[..., Any],
        *arguments: Any,
        limit_s: float,
        overdue_s: float,
        patience: float,
    ) -> dict[int, list[Any]]:
        """What a function returns on the processes of these workers, unless they fail or hang.

        limit_s: how long the first answer may take. `overdue_s`: how long the others may take after
            it, at least; `patience` times as long as the first, if that is more.
        """
        asked = [self.workers[worker] for worker in workers]
        for handle in asked:
            handle.call(function, *arguments)
        began, answered, were_called, stalls = self._clock.now(), False, False, False
        end = began + limit_s
        while late := [i for i in asked if self.workers.get(i.worker) is i and not i.is_over]:
            list(self.turn())
            now = self._clock.now()
            if not answered and len(late) < len(asked):
                end, answered = now + max(overdue_s, patience * (now - began)), True
            if stalls and any(handle.asks for handle in asked):  # the server watches the others
                end, stalls = now + max(overdue_s, patience * (now - began)), False
            late = [i for i in late if self.workers.get(i.worker) is i]
            if any(i.is_idle for i in asked) and all(
                i.is_waiting and not i.has_state for i in late
            ):
                # The others have gone on without them, and come to no further rendezvous.
                for handle in late if self._has_begun else ():
                    self.lose(handle, "was too slow to take over the state of the others")
            if now > end and not were_called:
                self.server.disconnect()  # some may only wait for one that hangs
                end, were_called = now + CALLED_S, True
            if now > end and not answered and not any(handle.asks for handle in asked):
                # Nobody waits for anybody, so nobody has failed.
                if not stalls:
                    self._notify(
                        f"no worker has answered for {now - began:.0f} s, perhaps because"
                        f" their storage stalls; waiting up to {STALL_S / 60:.0f} minutes"
                    )
                end, stalls = began + STALL_S, True
            for handle in late if now > end else ():
                if not (handle.has_answered or handle.is_waiting):
                    self.lose(handle, f"has not answered for {now - began:.0f} s")
        return {i.worker: [i.answers[n] for n in sorted(i.answers)] for i in asked if i.is_over}

    def turn(self) -> Iterator[tuple[WorkerHandle, dict[str, Any]]]:
        """Poll the workers once: handle failures, advance the rendezvous, and yield messages."""
        self._watch_processes()
        for incarnation in self._processes.vanished():
            for handle in [*self.workers.values()]:
                if handle.incarnation == incarnation:
                    self.lose(handle, "has vanished: its machine does not answer")
        for handle, message in self.server.read():
            if message["kind"] != "here":
                yield handle, message
            elif not handle.node:
                handle.node, handle.pid = message["node"], message["pid"]
        for worker, what in self.server.complete_rendezvous().items():
            self.lose(self.workers[worker], what)
        for handle, waited_s in self.server.overdue():
            self.lose(handle, f"has not answered for {waited_s:.0f} s")
        for worker in [] if self.server.stops else [*self._due]:
            self.start(worker)
        self._tell_who_has_no_room()

    def _watch_processes(self) -> None:
        """Notice processes that have answered or ended, and wait a moment for that."""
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
                answer = self._processes.answer(call)
            except ProcessDied:
                what = f"process {process} died" if len(handle.actors) > 1 else "died"
                self.lose(handle, what, has_died=True)
                return
            if not isinstance(answer, Failure):
                handle.answers[process] = answer
                handle.has_finished = handle.is_last and handle.has_answered
                handle.is_idle = handle.has_answered and not handle.is_last
            elif handle.failure is None:
                handle.failure = self._clock.now(), answer
        for handle in list(self.workers.values()):
            if handle.failure is None:
                continue
            since, failure = handle.failure
            if len(handle.actors) > 1 and self._clock.now() - since < GRACE_S:
                continue
            if (module := failure.missing) is not None and _has_module(module):
                told = (
                    f"cannot import {module}, which only the driver's machine has; {ON_ALL_NODES}"
                )
                failure = Failure(told, may_be_lost=False, is_of_node=True)
            if failure.is_of_node and self._has_begun and not handle.has_state:
                self.lose(handle, failure.what)
            elif failure.may_be_lost:
                self.lose(handle, f"lost a connection: {failure.what.splitlines()[0]}")
            else:
                who = handle if failure.is_of_node else f"worker {handle.worker}"
                raise WorkerError(f"{who} {failure.what}")

    def lose(self, handle: WorkerHandle, what: str, has_died: bool = False) -> None:
        """Replace a worker that has failed, or go on without it."""
        needs, worker = self._needs, handle.worker
        self.server.lose(handle)
        self._processes.end(handle.actors)
        if handle.has_finished:
            return
        what = f"{handle} {what}"
        if handle.has_state:
            self._failed = self._failed or FailedWorkers(self._clock.now())
            self._failed.workers.append(worker)
            self._failed.what.append(what)
            if has_died:
                self._failed.dead.add(worker)
        if self.server.step != self._lost_at:
            self._failures_in_a_row, self._lost_at = 0, self.server.step
        self._failures_in_a_row += not (self._has_begun and handle.replaces)
        self._reasons.append(what)
        left = sum(other.has_state for other in self.workers.values())
        if self.server.stops and not left:
            raise KeyboardInterrupt("stopped without a checkpoint")
        reasons = []
        if handle.has_state and left < needs.least:
            reasons = [f"{left} workers are left, and it needs {needs.least}" if left else NOBODY]
        elif self._failures_in_a_row > RETRIES:
            reasons = [f"{RETRIES} workers failed without a step: {'; '.join(self._reasons)}"]
        if reasons or needs.on_failure == "stop":
            raise WorkerError("; ".join(filter(None, [what, *reasons, self._ending()])))
        if not self.server.stops and (needs.on_failure == "replace" or not handle.has_state):
            self._replace(handle, what)

    def _replace(self, handle: WorkerHandle, what: str) -> None:
        """Start another worker. If replacements fail, do so later and later, and elsewhere."""
        worker, now, where = handle.worker, self._clock.now(), ""
        has_settled = handle.joined is not None and now - handle.joined > SETTLED_S
        is_setback = not handle.has_state or (handle.replaces and not has_settled)
        self._setbacks[worker] = setbacks = self._setbacks[worker] + 1 if is_setback else 0
        if is_setback and handle.node:
            self._bad_nodes[handle.node] += 1
            avoided = [node for node, count in self._bad_nodes.items() if count > 1]
            if handle.node in avoided and self._processes.move(worker, avoided):
                where, setbacks = " on another machine", 0
        pause_s = min(2.0 ** min(setbacks - 1, 20), MAX_PAUSE_S)
        pause_s = pause_s if self._has_begun and setbacks > 1 else 0.0
        self._due[worker] = now + pause_s
        self.start(worker)
        if not handle.has_state:
            when = f" in {pause_s:.0f} s" if pause_s else ""
            self._notify(f"{what}; another will be tried{where}{when}")

    def _tell(self, result: RendezvousResult) -> None:
        """Say who trains together now, and why they needed a rendezvous."""
        step, left, failed = result.step, len(result.members), self._failed
        self._has_begun = True
        for handle in (self.workers[worker] for worker in result.new if worker in self.workers):
            handle.joined = self._clock.now()
        if failed is not None or result.failures:
            failed, self._failed = failed or FailedWorkers(since=result.since), None
            missed = [Missed(i, _missed_at(i, result), i in failed.dead) for i in failed.workers]
            self.missed += missed
            steps = ["" if step is None else f" at step {step}" for _, step, _ in missed]
            lost = [what + step for what, step in zip(failed.what, steps, strict=True)]
            what = "; ".join(lost) or self._what_failed(result)
            seconds = self._clock.now() - failed.since
            failure = {"step": step, "lost": sorted(failed.workers), "what": what, "left": left}
            self.failures.append(failure | {"recovery_s": seconds})
            outcome = f"{left} workers continue" if failed.workers else "reconnected"
            self._notify(f"{what}; {outcome} from step {step} after {seconds:.1f} s")
        if result.new and step:
            self._notify(f"worker {_names(result.new)} joined at step {step} with the others' mean")

    def _what_failed(self, result: RendezvousResult) -> str:
        worker, failure = min(result.failures, key=lambda of: of[1]["step"])
        peer = failure["peer"]
        whom = "the others" if peer is None else str(self.workers.get(peer, f"worker {peer}"))
        return (
            f"{self.workers[worker]} lost the connection to {whom} at step {failure['step']}:"
            f" {failure['reason']}"
        )

    def _tell_who_has_no_room(self) -> None:
        """Say what the cluster lacks, if workers wait for room."""
        now = self._clock.now()
        if now - self._looked < CHECK_S:
            return
        self._looked = now
        waiting = [
            handle
            for handle in self.workers.values()
            if not (handle.has_state or handle.asks)
            and now - handle.since > ROOM_S
            and not self._processes.has_room(handle.worker)
        ]
        if any(handle.incarnation not in self._without_room for handle in waiting):
            self._say_what_lacks([handle.worker for handle in waiting])
        self._without_room = {handle.incarnation for handle in waiting}

    def _say_what_lacks(self, workers: Sequence[int]) -> None:
        each = {"CPU": self._needs.cpus, "GPU": self._needs.gpus, **self._needs.resources}
        needs = {name: need * self._needs.processes[workers[0]] for name, need in each.items()}
        free = self._processes.free_resources()
        needed = " and ".join(f"{need:g} {name}" for name, need in needs.items() if need)
        left = " and ".join(f"{free.get(name, 0):g}" for name, need in needs.items() if need)
        self._notify(
            f"waiting for room for worker {_names(workers)}: each worker needs {needed}, and {left}"
            " are free; add machines"
        )

    def close(self) -> None:
        self.server.disconnect()
        for handle in self.workers.values():
            self._processes.end(handle.actors)
        self._processes.close()
        self.server.close()


def _has_module(name: str) -> bool:
    """Whether this process could import a module."""
    try:
        return importlib.util.find_spec(name) is not None
    except (ImportError, ValueError):
        return False


def _missed_at(worker: int, result: RendezvousResult) -> int | None:
    """The step at which the others have missed a worker: its neighbours, if some of them did."""
    failures = [failure for _, failure in result.failures]
    steps = [failure["step"] for failure in failures if failure["peer"] == worker]
    return min(steps or [failure["step"] for failure in failures], default=None)


def _names(workers: Iterable[int]) -> str:
    return " and ".join(map(str, workers))
