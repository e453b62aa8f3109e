"""The engine whose workers are processes on a Ray cluster.

The driver asks all workers for the same segments of the run. They finish them together even if some
of them fail meanwhile.

    ray_cluster.py     starts a cluster or joins one
    worker_group.py    watches the workers, and replaces those that fail
    ray_processes.py   starts and ends their processes
    actor.py           is such a process
    worker.py          is the worker in it: it trains, and goes to a rendezvous after a failure
    poison_samples.py  finds samples that kill every process that reads them
"""

import logging
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import ray
from ray.exceptions import RayActorError, RayError
from torch import Tensor

from decentral.cluster import placement
from decentral.cluster.actor import Process, Shipped
from decentral.cluster.poison_samples import PoisonSamples
from decentral.cluster.ray_cluster import connect
from decentral.cluster.ray_processes import Needs
from decentral.cluster.room import workers_to_start
from decentral.cluster.worker import ClusterWorker
from decentral.cluster.worker_group import WorkerGroup, WorkerHandle, needs_of
from decentral.config.schema import Config
from decentral.errors import UserError, WorkerError
from decentral.experiment import Experiment, build
from decentral.network.wall_clock import REAL_TIME, WallClock
from decentral.records.storage import Storage, StorageError, Written
from decentral.runs.engine import Engine
from decentral.runs.state_files import all_written
from decentral.topology import Topology
from decentral.training.segment import Batches, Report, Segment, joined, of_worker

log = logging.getLogger(__name__)

OVERDUE_S = 30.0  # that a worker has at least to answer after another one has
LONGEST = 12  # times ray.timeout_s, an hour by default: for an evaluation, or to load a checkpoint
Parts = tuple[Config, Topology | None]  # what a worker is built from


class RayEngine(Engine):
    """`notify` is told what is being started, and what happens to workers.

    clock: by which the driver decides that a worker is overdue.
    """

    def __init__(
        self,
        experiment: Experiment,
        notify: Callable[[str], None] = log.info,
        clock: WallClock = REAL_TIME,
    ):
        config = experiment.config
        self.ahead_s = config.ray.ahead_s
        self._experiment, self._clock, self._notify = experiment, clock, notify
        self._reports: deque[Report] = deque()  # that `run` has yet to return
        self._error: WorkerError | None = None  # that comes after these reports
        self._sent: dict[int, int] = {}  # bytes, by each worker
        self._sent_before = 0  # by those that others have replaced
        self._step = self._reported = 0  # finished steps, and those that `run` has returned
        self._missed_at: list[int] = []  # the steps at which workers failed in the last plan
        self._step_s = experiment.batch_s * config.gradient.accumulate  # seconds
        self._longest_s = 0.0  # that a call of `run` took
        self._evaluation_s = LONGEST * config.ray.timeout_s  # that the first worker may take
        self._saving: tuple[int, ...] = ()  # the workers of the last checkpoint
        self._poison_samples = PoisonSamples(experiment, self._repeat)
        stays = ray.is_initialized()
        self._cluster = connect(config.ray, config.workers, notify=notify)
        try:
            workers = workers_to_start(config)
            self._parts = ray.put(Shipped(_parts_of(experiment)))
            self._worker_group = WorkerGroup(
                _needs_of(experiment), workers, self._begin, notify, self._stopped, stays, clock
            )
            self._cluster.callback(self._worker_group.close)
            self._start(workers, notify)
        except BaseException:
            self.close()
            raise

    @property
    def members(self) -> tuple[int, ...]:
        workers = self._worker_group.workers
        return tuple(worker for worker in sorted(workers) if workers[worker].has_state)

    @property
    def failures(self) -> list[dict[str, Any]]:
        return self._worker_group.failures

    @property
    def absent(self) -> dict[str, int]:
        """As it was at the end of the last segment: workers may be ahead of their reports."""
        absent = self._worker_group.absent
        if later := sum(step >= self._reported for step in self._missed_at):
            lost = absent["workers_lost"] - later
            waiting = max(0, absent["workers_waiting"] - later)
            return {
                "workers": len(self.members) + later,
                "workers_lost": lost,
                "workers_waiting": waiting,
            }
        return absent

    def bytes_sent(self) -> int:
        self._sent |= {worker: sum(of) for worker, of in self._on_all("bytes_sent").items()}
        return self._sent_before + sum(self._sent.values())

    def step_seconds(self) -> np.ndarray:
        seconds = {worker: max(of) for worker, of in self._on_all("step_seconds").items()}
        mean = float(np.mean([*seconds.values()]))  # for workers that are yet to come
        return np.array([seconds.get(i, mean) for i in range(self._experiment.config.workers)])

    def run(self, segment: Segment, ahead: Sequence[Segment] = ()) -> Report:
        if not self._reports and self._error is None:
            self._run_plan([segment, *ahead])
        if not self._reports:
            assert self._error is not None, "else there is a report"
            raise self._error
        self._reported = self._reports[0].stop
        return self._reports.popleft()

    def _run_plan(self, plan: Sequence[Segment]) -> None:
        """Let the workers run segments, and keep the reports of those that all have finished."""
        began = time.perf_counter()
        steps = sum((segment.stop - segment.start) * segment.load for segment in plan)
        members = self.members
        answers = self._on_all("run", plan, limit_s=self._limit_s(steps))
        stop, missed = plan[-1].stop, self._worker_group.missed
        self._missed_at = [step for _, step, _ in missed if step is not None and step < stop]
        while missed:
            worker, step, has_died = missed.pop(0)
            if has_died:  # else Ray might start the check on a machine that has vanished
                self._poison_samples.check(worker, step, plan, members)
        self._step = plan[-1].stop
        if steps:
            seconds = time.perf_counter() - began
            self._step_s, self._longest_s = seconds / steps, max(seconds, self._longest_s)
        errors = [error for of in answers.values() for _, error in of if error is not None]
        for error in errors[:1]:
            what = f"worker {error.rank} failed at step {error.step}: {error.reason}"
            self._error = WorkerError(what)
        whole = min(len(reports) for of in answers.values() for reports, _ in of)
        for number in range(whole):
            reports = {w: of_worker([r[number] for r, _ in of]) for w, of in answers.items()}
            self._reports.append(self._joined(reports, began))

    def _repeat(
        self, worker: int, steps: Sequence[int], members: Sequence[int], batches: Batches
    ) -> int | None:
        """The first of these steps of a worker that kills another process that repeats them."""
        self._notify(f"repeating the last steps of worker {worker}, to look for a poison sample")
        timeout_s, actor = self._experiment.config.ray.timeout_s, self._worker_group.spare(worker)
        try:
            ray.get(actor.call.remote(join, self._parts, worker, False), timeout=timeout_s)
            for step in steps:
                repeated = actor.call.remote(call_worker, "rehearse", step, members, batches)
                try:
                    ray.get(repeated, timeout=timeout_s)
                except RayActorError:
                    return step
        except RayError as error:
            log.warning("cannot repeat a step in which worker %d failed: %s", worker, error)
        finally:
            ray.kill(actor)
        return None

    def regroup(self, members: Sequence[int], new: Sequence[int] = ()) -> None:
        workers = self._worker_group.workers
        for worker in members:
            if worker not in workers:
                self._worker_group.start(worker)
        self._wait_for(members)
        for worker, handle in workers.items():
            handle.has_state = worker in members and worker not in new
        self._sent_before += sum(self._sent.pop(worker, 0) for worker in new)
        self._rendezvous([worker for worker in members if worker in workers])

    def renumber(self, members: Sequence[int]) -> None:
        spare = [worker for worker in self._worker_group.workers if worker not in members]
        missing = [worker for worker in members if worker not in self._worker_group.workers]
        names = dict(zip(spare, missing, strict=False))
        self._worker_group.rename(names)
        for worker in names.values():
            self._begin(self._worker_group.workers[worker])
        self.regroup(members)

    def replacements(self, absent: Sequence[int]) -> list[int]:
        workers = self._worker_group.workers
        for worker in absent:
            if worker not in workers:
                self._worker_group.start(worker)
        return [worker for worker in absent if worker in workers and workers[worker].is_idle]

    def evaluate(self) -> tuple[dict[str, float], dict[str, list[float]]]:
        while True:
            began = self._clock.now()
            told = self._on_all("evaluate", overdue_s=self._evaluation_s)
            answers = [of[0] for of in told.values()]
            known = [answer for answer in answers if answer is not None]
            averaged = next((of_all for of_all, _ in known if of_all is not None), None)
            if averaged is not None and len(known) == len(answers):
                seconds = self._clock.now() - began
                self._evaluation_s = max(OVERDUE_S, self._experiment.config.ray.patience * seconds)
                own = [metrics for _, metrics in answers]
                return averaged, {name: [f[name][0] for f in own] for name in own[0]}

    def diagnose(self, step: int) -> dict[str, float]:
        return self._from_first("diagnose", step)

    def average_model(self) -> dict[str, Tensor]:
        return self._from_first("average_model")

    def _from_first(self, method: str, *arguments: Any) -> Any:
        """What a method gives on the first worker. If that fails meanwhile, on the next one."""
        while True:
            for answer in self._on_all(method, *arguments, overdue_s=self._evaluation_s).values():
                if answer[0] is not None:
                    return answer[0]

    def check_storage(self, storage: Storage) -> None:
        with storage.probe() as name:
            reasons = self.ask(why_unreadable, storage.address, name)
        for worker, address, reason in zip(self.members, self.addresses, reasons, strict=True):
            if reason is not None:
                raise UserError(
                    f"worker {worker} on node {address} does not see the files in {storage.url}"
                    f" ({reason}); use storage that all nodes share, or set"
                    " checkpoint.path=s3://bucket/run",
                    "checkpoint.path",
                )

    def save(self, storage: Storage, folder: str) -> None:
        self._on_all("save", storage, folder)
        self._saving = self.members

    def saved(self, wait: bool) -> list[Written] | None:
        gone = sorted({*self._saving} - {*self.members})
        if gone:
            raise StorageError(f"worker {gone[0]} failed before it had written its file")
        answers = self._ask(self._saving, call_worker, "saved", wait)
        return all_written([file for of in answers.values() for file in of])

    def load(self, storage: Storage, folder: str, files: Mapping[str, Written]) -> None:
        for of in self._on_all("load", storage, folder, files).values():
            for error in of:
                if error is not None:
                    raise error

    def ask(self, function: Callable[..., Any], *arguments: Any) -> list[Any]:
        """`function(worker, *arguments)` on each `ClusterWorker`, in order, all at once."""
        answers = self._ask(self.members, on_worker, function, *arguments)
        return [of[0] for of in answers.values()]

    @property
    def addresses(self) -> list[str]:
        """The node of each member."""
        return [self._worker_group.workers[worker].node for worker in self.members]

    def close(self) -> None:
        self._cluster.close()

    # The workers.

    def _start(self, count: int, notify: Callable[[str], None]) -> None:
        """Start the first workers. Neighbours share a node if possible."""
        worker_group, experiment = self._worker_group, self._experiment
        algorithm, config = experiment.algorithm, experiment.config.ray
        topology = experiment.topology_of(range(count))
        several = sum(node["Alive"] for node in ray.nodes()) > 1
        self._is_placed = config.placement == "rank" or not several
        worker_group.reserve()
        for worker in range(count):
            worker_group.start(worker)
        self._wait_for(range(count))
        addresses = [worker_group.workers[worker].node for worker in range(count)]
        if not self._is_placed:
            self._is_placed = True
            chosen = placement.choose_actors(algorithm, topology, addresses)
            worker_group.rename({place: worker for worker, place in enumerate(chosen)})
            for handle in worker_group.workers.values():
                self._begin(handle)
            self._wait_for(range(count))
            addresses = [worker_group.workers[worker].node for worker in range(count)]
        nodes = len({*addresses})
        line = f"{count} workers on {nodes} node{'s' if nodes > 1 else ''} of the Ray cluster"
        if nodes > 1 and topology is not None and algorithm.needs_topology:
            line += f"; {placement.crossing(topology, addresses)}"
        notify(line)
        if config.gpus_per_worker and config.backend == "gloo":
            why = "some workers share a GPU"
            if config.cpu_workers:
                why = "some workers have no GPU"
            elif config.processes_per_worker > 1:
                why = "workers have several processes"
            notify(f"{why}, so all exchange through gloo and host memory, not NCCL")
        self._rendezvous(range(count))

    def _begin(self, handle: WorkerHandle) -> None:
        """What a new worker does first."""
        if self._is_placed:
            handle.call(join, self._parts, handle.worker, bool(self.members))
        else:
            handle.call(arrive)

    def _rendezvous(self, members: Iterable[int]) -> None:
        """Connect these workers, as far as they are still there."""
        workers, server = self._worker_group.workers, self._worker_group.server
        handles = [workers[worker] for worker in members]
        while True:
            server.awaited = {handle.worker for handle in handles}
            self._ask(server.awaited, call_worker, "rendezvous")
            handles = [handle for handle in handles if workers.get(handle.worker) is handle]
            if not server.has_ended and all(handle.has_state for handle in handles):
                return

    def _on_all(self, method: str, *arguments: Any, **limits: float) -> dict[int, list[Any]]:
        """What a method returns on each process of each member that is left at its end."""
        if self._worker_group.server.has_ended:
            self._rendezvous(self.members)
        return self._ask(self.members, call_worker, method, *arguments, **limits)

    def _ask(
        self,
        workers: Iterable[int],
        function: Callable[..., Any],
        *arguments: Any,
        limit_s: float | None = None,
        overdue_s: float = OVERDUE_S,
    ) -> dict[int, list[Any]]:
        """What a function returns on the processes of these workers: see `WorkerGroup.ask`."""
        config = self._experiment.config.ray
        return self._worker_group.ask(
            workers,
            function,
            *arguments,
            limit_s=limit_s or LONGEST * config.timeout_s,
            overdue_s=overdue_s,
            patience=config.patience,
        )

    def _limit_s(self, steps: float) -> float:
        """How long the first answer may take if workers run so many steps, and may wait for each
        other `patience` times as long."""
        work_s = max(self._longest_s, steps * self._step_s * self._experiment.faults.slowest)
        config = self._experiment.config.ray
        floor_s = OVERDUE_S if self._longest_s else 2 * config.timeout_s  # some may still load
        return floor_s + (1 + config.patience) * work_s

    def _wait_for(self, workers: Iterable[int]) -> None:
        """Wait until these workers have answered, or others in their place."""
        here = self._worker_group.workers
        while any(worker in here and not here[worker].has_answered for worker in workers):
            list(self._worker_group.turn())

    def _stopped(self) -> str:
        return f"stopped after {self._step} steps"

    def _joined(self, of: Mapping[int, Report], began: float) -> Report:
        """One report over all workers that have one, in their order."""
        self._sent |= {worker: report.bytes_sent for worker, report in of.items()}
        report = joined([of[worker] for worker in sorted(of)])
        ended = began + (report.ended or 0.0)
        sent = self._sent_before + sum(self._sent.values())
        return replace(report, bytes_sent=sent, ended=ended)


def _needs_of(experiment: Experiment) -> Needs:
    needs = needs_of(experiment.config)
    cannot_go_on = experiment.algorithm.rule.asynchronous
    return replace(needs, on_failure="stop") if cannot_go_on else needs


def _parts_of(experiment: Experiment) -> Parts:
    config = experiment.config
    # Workers need no clock, and may not see the file of the cluster.
    network = config.network.model_copy(update={"file": None})
    return config.model_copy(update={"network": network}), experiment.topology


# What runs in a worker's process.


def arrive(process: Process) -> None:
    """Tell the driver where the process is."""
    process.connect()


def join(process: Process, parts: Shipped, number: int, is_late: bool) -> None:
    """Build a worker from its `Parts`. If it `is_late`, it does now what would hold others up."""
    _, rendezvous = process.connect()
    process.number, place = number, process.place
    experiment, local_rank = build(*parts.opened(), check=False), (place.process, place.processes)
    process.state = ClusterWorker(experiment, number, rendezvous, process.device, local_rank)
    if is_late:
        process.state.prepare()


def call_worker(process: Process, method: str, *arguments: Any) -> Any:
    return getattr(process.state, method)(*arguments)


def on_worker(process: Process, function: Callable[..., Any], *arguments: Any) -> Any:
    return function(process.state, *arguments)


def why_unreadable(worker: ClusterWorker, address: str, name: str) -> str | None:
    """Why a worker cannot read a file that the driver has written, or None if it can."""
    try:
        if Storage(address).read(name) == name.encode():
            return None
        return "another file is there"
    except (StorageError, UserError) as error:
        return str(error)
