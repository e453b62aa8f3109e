"""The workers of a run on a Ray cluster.

A `WorkerGroup` starts their processes, notices who has failed, replaces them, and runs the
rendezvous server (elastic/). `decentral.launch` asks each process to run one function of the user;
`decentral run` asks for one segment of the run after the other.
"""

import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from itertools import count
from typing import Any

import ray
from ray.exceptions import RayActorError
from ray.util.placement_group import (
    PlacementGroup,
    placement_group,
    placement_group_table,
    remove_placement_group,
)
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

from decentral.cluster.actor import DriverPaths, Failure, Place, Process
from decentral.cluster.ray_cluster import CHECK_S, ClusterHead
from decentral.config.schema import Config
from decentral.elastic.rendezvous_server import Participant, RendezvousResult, RendezvousServer
from decentral.errors import WorkerError
from decentral.network.sockets import open_store

POLL_S = 0.02  # between looks at messages
GRACE_S = 3.0  # an error may be the first sign that another process of the worker has died
RETRIES = 10  # worker failures in a row without a step
NOBODY = "nobody is left"
ROOM_S = 5.0  # in which Ray finds room for a worker, if there is some


@dataclass(frozen=True)
class Needs:
    """How many workers there are, and what each of them needs of the cluster.

    processes: of each worker. `cpus`, `gpus`: of each process.
    cpu_workers: so many, the last ones, have no GPU.
    on_failure: what to do without a failed worker: "replace", "shrink" or "stop".
    least: the run stops when fewer workers are left.
    """

    workers: int
    processes: Sequence[int]
    cpus: float
    gpus: float
    cpu_workers: int = 0
    on_failure: str = "replace"
    least: int = 1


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
    )


@dataclass
class WorkerHandle(Participant):
    """A worker and its processes.

    calls: Ray's references to what they were asked, with the number of the process.
    answers: what they have returned, by process. `is_last`: whether nothing comes after that.
    since: when it was started.
    """

    actors: list[Any] = field(default_factory=list)
    calls: dict[Any, int] = field(default_factory=dict)
    answers: dict[int, Any] = field(default_factory=dict)
    is_last: bool = False
    failure: tuple[float, Failure] | None = None  # and when it came
    since: float = field(default_factory=time.monotonic)

    def call(self, function: Callable[..., Any], *arguments: Any) -> None:
        """Ask each process for `function(process, *arguments)`."""
        self.answers, self.is_idle = {}, False
        calls = (actor.call.remote(function, *arguments) for actor in self.actors)
        self.calls = {call: process for process, call in enumerate(calls)}

    @property
    def has_answered(self) -> bool:
        return len(self.answers) == len(self.actors)


@dataclass
class FailedWorkers:
    """Workers that have failed, and when that was noticed. `what` says it for each."""

    workers: list[int] = field(default_factory=list)
    what: list[str] = field(default_factory=list)
    since: float = field(default_factory=time.monotonic)


class WorkerGroup:
    """`workers` has those that are there, by number.

    failures: what has happened to workers, and how long it took until the others went on.
    missed: the workers that failed, each with the step at which the others have missed it.

    begin: asks a new worker for its first call.
    expected: how many there are at the start.
    ending: returns advice for the end of the error, if a worker failure ends the run.
    stays: whether this process stays in the cluster after the run.
    """

    def __init__(
        self,
        needs: Needs,
        expected: int,
        begin: Callable[[WorkerHandle], None],
        say: Callable[[str], None],
        ending: Callable[[], str] = str,
        stays: bool = False,
    ):
        self._needs, self._begin, self._say, self._ending = needs, begin, say, ending
        self._stays = stays
        address = ray.util.get_node_ip_address()
        store, port = open_store(address, timedelta(seconds=300))
        self.server, self._at = (
            RendezvousServer[WorkerHandle](store, expected, self._tell),
            (address, port),
        )
        self.failures: list[dict[str, Any]] = []
        self.missed: list[tuple[int, int | None]] = []
        self._failed: FailedWorkers | None = None  # after which there was no rendezvous yet
        self._head = ClusterHead()
        self._paths = DriverPaths.of_this_process()
        # Where Ray places each worker, and later the one that takes its place.
        self._places: dict[int, PlacementGroup] = {}
        self._incarnations = count()
        # Since the last rendezvous at another step, and that step.
        self._failures_in_a_row, self._lost_at = 0, 0
        self._reasons: deque[str] = deque(maxlen=3)  # why workers failed
        self._without_room: set[str] = set()  # the incarnations of workers that Ray cannot place
        self._looked = time.monotonic()  # when it last looked for them

    @property
    def workers(self) -> dict[int, WorkerHandle]:
        return self.server.participants

    @property
    def absent(self) -> dict[str, int]:
        """For the records: how many workers failed so far, and how many will yet join."""
        lost = sum(len(failure["lost"]) for failure in self.failures)
        waiting = sum(not handle.has_state for handle in self.workers.values())
        return {"workers_lost": lost, "workers_waiting": waiting}

    def start(self, worker: int) -> None:
        """Start the processes of a worker."""
        processes, incarnation = (
            self._needs.processes[worker],
            f"worker-{worker}-{next(self._incarnations)}",
        )
        if worker not in self._places:
            bundle = self._each(worker) or {"CPU": 0.001}
            self._places[worker] = placement_group([bundle] * processes, strategy="PACK")
        place, each = self._places[worker], self._each(worker)
        actors = [
            self._process(
                worker, incarnation, process, each, PlacementGroupSchedulingStrategy(place, process)
            )
            for process in range(processes)
        ]
        handle = self.workers[worker] = WorkerHandle(worker, incarnation, processes, actors=actors)
        self._begin(handle)

    def spare(self, worker: int) -> Any:
        """Another process for a worker, without a GPU. It needs no room. The caller ends it."""
        return self._process(worker, f"spare-{next(self._incarnations)}", 0, {}, "DEFAULT")

    def _each(self, worker: int) -> dict[str, float]:
        """What each process of a worker needs."""
        needs = self._needs
        gpus = 0 if worker >= needs.workers - needs.cpu_workers else needs.gpus
        each = {"CPU": needs.cpus, "GPU": gpus}
        return {name: need for name, need in each.items() if need}

    def _process(
        self, worker: int, incarnation: str, process: int, each: dict[str, float], strategy: Any
    ) -> Any:
        needs, make = self._needs, ray.remote(Process)
        threads, processes = max(1, int(needs.cpus)), needs.processes[worker]
        return make.options(  # pyright: ignore
            num_cpus=each.get("CPU", 0),
            num_gpus=each.get("GPU", 0),
            max_restarts=0,
            scheduling_strategy=strategy,
        ).remote(worker, Place(incarnation, process, processes, threads), self._at, self._paths)

    def rename(self, names: Mapping[int, int]) -> None:
        """Give workers other numbers, before their rendezvous."""
        workers, places = dict(self.workers), dict(self._places)
        for old in names:
            del self.workers[old], self._places[old]
        for old, new in names.items():
            self.workers[new], self._places[new] = workers[old], places[old]
            workers[old].worker = new

    def turn(self) -> Iterator[tuple[WorkerHandle, dict[str, Any]]]:
        """Poll the workers once: handle failures, advance the rendezvous, and yield messages."""
        self._watch_processes()
        for handle, message in self.server.read():
            if message["kind"] != "here":
                yield handle, message
            elif not handle.node:
                handle.node, handle.pid = message["node"], message["pid"]
        for worker, what in self.server.complete_rendezvous().items():
            self.lose(self.workers[worker], what)
        for handle, waited_s in self.server.overdue():
            self.lose(handle, f"has not answered for {waited_s:.0f} s")
        self._tell_who_has_no_room()

    def _watch_processes(self) -> None:
        """Notice processes that have answered or ended, and wait a moment for that."""
        calls = {call: handle for handle in self.workers.values() for call in handle.calls}
        if calls:
            done, waiting = self._head.wait(list(calls), POLL_S)
            if done and waiting:  # all that have answered by now
                done += ray.wait(waiting, num_returns=len(waiting), timeout=0)[0]
        else:
            done = []
            time.sleep(POLL_S)
        for call in done:
            handle = calls[call]
            process = handle.calls.pop(call)
            try:
                answer = ray.get(call)
            except RayActorError:
                self.lose(handle, f"process {process} died" if len(handle.actors) > 1 else "died")
                return
            if not isinstance(answer, Failure):
                handle.answers[process] = answer
                handle.has_finished = handle.is_last and handle.has_answered
                handle.is_idle = handle.has_answered and not handle.is_last
            elif handle.failure is None:
                handle.failure = time.monotonic(), answer
        for handle in list(self.workers.values()):
            if handle.failure is None:
                continue
            since, failure = handle.failure
            if len(handle.actors) > 1 and time.monotonic() - since < GRACE_S:
                continue
            if not failure.may_be_lost:
                raise WorkerError(f"worker {handle.worker} {failure.what}")
            self.lose(handle, f"lost a connection: {failure.what.splitlines()[0]}")

    def lose(self, handle: WorkerHandle, what: str) -> None:
        """Replace a worker that has failed, or go on without it."""
        needs, worker = self._needs, handle.worker
        self.server.lose(handle)
        _end(handle)
        if handle.has_finished:
            return
        what = f"{handle} {what}"
        if handle.has_state:
            self._failed = self._failed or FailedWorkers()
            self._failed.workers.append(worker)
            self._failed.what.append(what)
        if self.server.step != self._lost_at:
            self._failures_in_a_row, self._lost_at = 0, self.server.step
        self._failures_in_a_row += 1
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
            self.start(worker)
        if not handle.has_state:
            self._say(f"{what}; another takes its place")

    def _tell(self, result: RendezvousResult) -> None:
        """Say who trains together now, and why they needed a rendezvous."""
        step, left, failed = result.step, len(result.members), self._failed
        if failed is not None or result.failures:
            failed, self._failed = failed or FailedWorkers(since=result.since), None
            missed = [(worker, _missed_at(worker, result)) for worker in failed.workers]
            self.missed += missed
            steps = ["" if step is None else f" at step {step}" for _, step in missed]
            lost = [what + step for what, step in zip(failed.what, steps, strict=True)]
            what = "; ".join(lost) or self._what_failed(result)
            seconds = time.monotonic() - failed.since
            failure = {"step": step, "lost": sorted(failed.workers), "what": what, "left": left}
            self.failures.append(failure | {"recovery_s": seconds})
            outcome = f"{left} workers continue" if failed.workers else "reconnected"
            self._say(f"{what}; {outcome} from step {step} after {seconds:.1f} s")
        if result.new and step:
            self._say(f"worker {_names(result.new)} joined at step {step} with the others' mean")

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
        now = time.monotonic()
        if now - self._looked < CHECK_S:
            return
        self._looked = now
        waiting = [
            handle
            for handle in self.workers.values()
            if not (handle.has_state or handle.asks)
            and now - handle.since > ROOM_S
            and placement_group_table(self._places[handle.worker])["state"] != "CREATED"
        ]
        if any(handle.incarnation not in self._without_room for handle in waiting):
            processes = self._needs.processes[waiting[0].worker]
            each = {"CPU": self._needs.cpus, "GPU": self._needs.gpus}
            needs = {name: need * processes for name, need in each.items()}
            free = ray.available_resources()
            needed = " and ".join(f"{need:g} {name}" for name, need in needs.items() if need)
            left = " and ".join(f"{free.get(name, 0):g}" for name, need in needs.items() if need)
            whom = _names([handle.worker for handle in waiting])
            self._say(
                f"waiting for room for worker {whom}: each worker needs {needed}, and {left} are"
                " free; add machines"
            )
        self._without_room = {handle.incarnation for handle in waiting}

    def close(self) -> None:
        self.server.disconnect()
        for handle in self.workers.values():
            _end(handle)
        if self._stays:  # else Ray does it, once this process has left
            for place in self._places.values():
                remove_placement_group(place)
        self.server.close()


def _end(handle: WorkerHandle) -> None:
    """End the processes of a worker."""
    for actor in handle.actors:
        ray.kill(actor)


def _missed_at(worker: int, result: RendezvousResult) -> int | None:
    """The step at which the others have missed a worker: its neighbours, if some of them did."""
    failures = [failure for _, failure in result.failures]
    steps = [failure["step"] for failure in failures if failure["peer"] == worker]
    return min(steps or [failure["step"] for failure in failures], default=None)


def _names(workers: Iterable[int]) -> str:
    return " and ".join(map(str, workers))
