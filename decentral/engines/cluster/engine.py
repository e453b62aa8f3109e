"""The engine that runs workers as processes on a Ray cluster.

The driver requests the same segments of the run from all workers. If some workers fail meanwhile,
the remaining workers finish the segments together.

    startup.py            starts the workers, through worker_start.py
    worker.py             a worker in its process, which joins a rendezvous after a failure
    calls/                what the driver asks of it: to train, to evaluate and to save
    shared_evaluation.py  evaluates and fetches the averaged model, through worker_evaluation.py
    transfers.py          makes the workers write and read checkpoints, through worker_files.py
    file_relay.py         passes those files through the driver, if storage_access.py requires it
    poison_samples.py     finds samples that kill every process that reads them
    processes/            the cluster, and the workers' actors, which it watches and replaces
"""

import math
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import ray
from torch import Tensor, nn

from decentral.core.coordinator.failures import Failure
from decentral.core.data_order import DataOrder
from decentral.core.segment import Report, Segment, merge_processes, merge_workers
from decentral.engines.cluster.calls import evaluating, training
from decentral.engines.cluster.evaluation_suspects import Position, position_key
from decentral.engines.cluster.poison_samples import PoisonSamples
from decentral.engines.cluster.processes.call_errors import converting_ray_errors
from decentral.engines.cluster.processes.capacity import (
    live_addresses,
    report_unused_gpus,
    workers_to_start,
)
from decentral.engines.cluster.processes.draining import Drains
from decentral.engines.cluster.processes.ray_cluster import connect
from decentral.engines.cluster.processes.ray_processes import Needs
from decentral.engines.cluster.processes.worker_group import LostWorker, WorkerGroup, needs_of
from decentral.engines.cluster.processes.worker_handle import WorkerHandle
from decentral.engines.cluster.shared_evaluation import SharedEvaluation
from decentral.engines.cluster.startup import Startup
from decentral.engines.cluster.stream_replay import NEXT_BATCH
from decentral.engines.cluster.transfers import Transfers
from decentral.engines.cluster.worker import ClusterWorker
from decentral.engines.cluster.worker_start import (
    join_rendezvous,
    on_worker,
)
from decentral.engines.engine import STOP_DELAY_S, EvaluationResult, RunEngine
from decentral.engines.experiment import Experiment
from decentral.errors import StepError, WorkerError
from decentral.records.storage import Storage, Written
from decentral.tasks import Stream
from decentral.utils.wall_clock import REAL_TIME, WallClock

Orders = dict[int, DataOrder]  # by the first step to which each applies
# The result of `training.run_segments` in each process of each worker.
Answers = dict[int, list[tuple[list[Report], StepError | None]]]


class RayEngine(RunEngine):
    """Runs an experiment with one or more Ray actors per worker.

    Args:
        experiment: The experiment to run. Unless it has a `trial`, the task is tried while the
            workers load or wait for resources. If they have GPUs, the first worker tries it.
        clock: Measures the timeouts after which a worker counts as hanging.
        max_workers: The maximum number of workers at the start. Others join when they can.
    """

    @converting_ray_errors()
    def __init__(
        self, experiment: Experiment, clock: WallClock = REAL_TIME, max_workers: int | None = None
    ):
        config = experiment.config
        self.ahead_s = config.ray.ahead_s
        self._reports: deque[Report] = deque()  # received, but not yet returned by `train`
        self._error: WorkerError | None = None  # raised after those reports have been returned
        self._last_members: tuple[int, ...] = ()  # the workers of those reports, after an error
        self._sent: dict[int, int] = {}  # bytes, by worker
        self._sent_before = 0  # bytes sent by workers that have since been replaced
        self._step = 0  # steps that the workers have finished
        self._reported = 0  # steps whose reports `train` has returned
        self._missed_at: list[int] = []  # the steps at which workers failed in the last call
        self._wants_stop: Callable[[], bool] = lambda: False
        self._wants_pause: Callable[[], bool] = lambda: False
        self._is_call_long = False  # whether the current call has taken `STOP_DELAY_S`
        self._drains = Drains(clock)
        self._saved_drains = self._drains.nodes  # those that were known at the last checkpoint
        stays_connected = ray.is_initialized()
        model_bytes = experiment.parameters * experiment.dtype.itemsize
        self._cluster = connect(config.ray, config.workers, model_bytes=model_bytes)
        try:
            workers = min(workers_to_start(config), max_workers or config.workers)
            report_unused_gpus(config.ray, "ray.gpus_per_worker=1")
            self._startup = Startup(experiment)
            self._worker_group = group = WorkerGroup(
                _needs_of(experiment),
                workers,
                self._begin,
                lambda: f"stopped after {self._step} steps",
                stays_connected,
                clock,
            )
            self._cluster.callback(group.close)
            self._transfers = Transfers(group, self._call_members, config.ray.timeout_s, clock)
            self._cluster.callback(self._transfers.abandon_saves, "the run has ended")
            self.experiment = self._startup.start_workers(group)
        except BaseException:
            self.close()
            raise
        group.while_waiting = self._while_waiting
        self._poison_samples = PoisonSamples(self.experiment)
        call = partial(self._call_members, phase="the evaluation")
        self._evaluation = SharedEvaluation(
            self.experiment,
            call,
            lambda: self.machines,
            self._last_positions,
            lambda: group.stops.is_stopping,
        )

    @property
    def members(self) -> tuple[int, ...]:
        """The sorted ids of the workers that are training, without those still starting."""
        return self._last_members or self._worker_group.members

    @property
    def machines(self) -> dict[int, str]:
        """The address of each member's machine."""
        workers = self._worker_group.workers
        return {worker: workers[worker].node for worker in self.members if worker in workers}

    @property
    def failures(self) -> list[Failure]:
        return self._worker_group.failures

    @property
    def absent(self) -> dict[str, int]:
        """The metrics `workers_lost` (failed so far) and `workers_waiting` (yet to join).

        The counts refer to the last step that `train` has reported. Workers may have run ahead of
        that step, and failures in those later steps are not counted yet.
        """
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

    @property
    def stop_reason(self) -> str | None:
        return None if self._error is not None else self._worker_group.stop_reason

    @property
    def is_at_risk(self) -> bool:
        """Whether a sample may have killed the other workers, and only one worker is left."""
        suspicion = self._poison_samples.suspicion or self._evaluation.suspects.suspicion
        return suspicion is not None and len(self.members) == 1

    @property
    def is_ahead(self) -> bool:
        return bool(self._reports) or self._error is not None

    @property
    def draining_nodes(self) -> frozenset[str]:
        return self._drains.nodes

    @property
    def is_shutting_down(self) -> bool:
        """Whether the driver or Ray's head is on one of the `draining_nodes`."""
        return self._drains.ends_run

    def can_save_at(self, step: int) -> bool:
        is_at_step = self._step == step and not self.is_ahead
        return is_at_step and self._worker_group.can_save

    def defer_stops(self) -> None:
        if not self.experiment.algorithm.rule.asynchronous:
            self._worker_group.defer_stops()

    def stop_when(self, wants_stop: Callable[[], bool]) -> None:
        self._wants_stop = wants_stop

    def pause_when(self, wants_pause: Callable[[], bool]) -> None:
        self._wants_pause = wants_pause

    def bytes_sent(self) -> int:
        """Return the total bytes that all workers have sent, including failed workers."""
        by_worker = self._call_members(ClusterWorker.bytes_sent)
        self._sent |= {worker: sum(sent) for worker, sent in by_worker.items()}
        return self._sent_before + sum(self._sent.values())

    def step_seconds(self) -> np.ndarray:
        """Measure each worker's seconds per local step, [n]. Absent workers get the mean."""
        by_worker = self._call_members(ClusterWorker.step_seconds, phase="the first step")
        seconds = {worker: max(times) for worker, times in by_worker.items()}
        mean = float(np.mean([*seconds.values()]))  # stands in for workers that have not joined
        return np.array([seconds.get(i, mean) for i in range(self.experiment.config.workers)])

    def train(self, segment: Segment, ahead: Sequence[Segment] = ()) -> Report:
        """Run the step range `segment` on all workers, and return their merged report.

        The later step ranges in `ahead` run in the same remote call. Their reports are queued, and
        the next calls of this method return them.
        """
        if not self._reports and self._error is None:
            try:
                self._queue_reports([segment, *ahead])
            except WorkerError as error:
                self._error = error  # workers may have taken steps that no report covers
                raise
        if not self._reports:
            assert self._error is not None, "a call yields a report or an error"
            raise self._error
        self._reported = self._reports[0].stop
        return self._reports.popleft()

    def _queue_reports(self, segments: Sequence[Segment]) -> None:
        """Run the step ranges in `segments` in one remote call, and queue a report for each range.

        A range gets no report unless all surviving workers finished it. An error in a worker's code
        is stored for `train` to raise.
        """
        began = time.perf_counter()
        self._evaluation.forget_mean()
        answers, orders = self._request_steps(segments)
        survivors = {worker: answers[worker] for worker in self.members if worker in answers}
        if survivors and _first_error(survivors) is None:
            answers = survivors  # without those that were dropped after an error in their step
        if (error := _first_error(answers)) is not None:
            message = f"worker {error.rank} failed at step {error.step}: {error.reason}"
            self._error = WorkerError(message)
            self._last_members = tuple(answers)
        finished = min(len(reports) for results in answers.values() for reports, _ in results)
        for number in range(finished):
            report = self._merge_reports(answers, number, began)
            if segments[0].order is not None:
                last_change = max(step for step in orders if step <= report.stop)
                report = replace(report, order=orders[last_change])
            self._reports.append(report)
            self._step = report.stop

    def _request_steps(self, segments: Sequence[Segment]) -> tuple[Answers, Orders]:
        """Make the members run `segments`, and check the samples of those that die meanwhile.

        Returns:
            The workers' answers, and the data orders that they have followed.
        """
        group = self._worker_group
        poison = self._poison_samples
        members = self.members
        machines = self.machines
        known_failures = len(self.failures)
        stop = segments[-1].stop
        if isinstance(self.experiment.task.train, Stream):
            accumulate = self.experiment.config.gradient.accumulate
            group.write_note(NEXT_BATCH, str(segments[-1].batches_of(stop, accumulate).start))
        try:
            answers = self._call_members(
                training.run_segments,
                segments,
                group.stops.ended,
                phase="training",
                earliest_stop=segments[0].start + 1,
            )
        except WorkerError as error:
            if group.members:
                raise
            orders = self._orders(segments[0], members, self.failures[known_failures:])
            self._note_deaths(group.take_lost(), segments, orders, machines)
            parts = [str(error), poison.suspicion, self._evaluation.suspects.suspicion]
            raise WorkerError("; ".join(filter(None, parts))) from None
        group.end_pause()
        lost = group.take_lost()
        self._missed_at = [step for _, step, _ in lost if step is not None and step < stop]
        orders = self._orders(segments[0], members, self.failures[known_failures:])
        self._note_deaths(lost, segments, orders, machines)
        if lost and poison.suspicion and (poison.is_certain or group.stop_reason is not None):
            group.end_run(poison.suspicion)
        return answers, orders

    def _orders(
        self, first: Segment, members: Sequence[int], failures: Sequence[Failure]
    ) -> Orders:
        """Return the data order at the segment `first`, and after each of the `failures`."""
        config = self.experiment.config
        order = first.order or DataOrder(tuple(members), config.workers)
        orders = {first.start: order}
        for failure in failures:
            step = max(first.start, failure.step)
            remaining = [worker for worker in order.members if worker not in failure.lost]
            batch = first.batches_of(step, config.gradient.accumulate).start
            order = orders[step] = order.changed(batch, remaining)
        return orders

    def _note_deaths(
        self,
        lost: Sequence[LostWorker],
        segments: Sequence[Segment],
        orders: Orders,
        machines: Mapping[int, str],
    ) -> None:
        """Check the samples of the `lost` workers that died in `segments` on their `machines`.

        The loss of a whole machine says nothing about the data.
        """
        for worker, step, has_died in lost:
            if has_died and worker in machines and _is_alive(machines[worker]):
                self._poison_samples.note_death(worker, step, segments, orders)

    def regroup(self, members: Sequence[int], new: Sequence[int] = ()) -> None:
        self._evaluation.forget_mean()
        group = self._worker_group
        group.keep_states({*members} - {*new})  # first, so that the loss of the last state is fatal
        for worker in members:
            if worker not in group.workers:
                group.start(worker)
        group.wait_for(members)
        joining = {*members} - {*group.members}  # with the replacements of members that have failed
        self._sent_before += sum(self._sent.pop(worker, 0) for worker in joining)
        group.rendezvous([w for w in members if w in group.workers], join_rendezvous)

    def renumber(self, members: Sequence[int]) -> None:
        group = self._worker_group
        spare = [worker for worker in group.members if worker not in members]
        missing = [worker for worker in members if worker not in group.members]
        names: dict[int, int] = {}
        for old, new in zip(spare, missing, strict=False):
            names |= {old: new, new: old}  # a replacement may be starting under the new number
        group.rename(names)
        for worker in names.keys() & group.workers.keys():
            self._begin(group.workers[worker])
        self.regroup(members)

    def replacements(self, absent: Sequence[int]) -> list[int]:
        """Start any `absent` workers that are not running, and return those ready to join."""
        if self._error is not None or self.stop_reason is not None:
            return []
        workers = self._worker_group.workers
        for worker in absent:
            if worker not in workers:
                self._worker_group.start(worker)
        return [worker for worker in absent if worker in workers and workers[worker].is_idle]

    def evaluate(self, grace_s: float = math.inf) -> EvaluationResult:
        return self._evaluation.evaluate(grace_s)

    def evaluate_workers(self, grace_s: float) -> dict[str, list[float]]:
        return self._evaluation.evaluate_workers(grace_s)

    def evaluate_ema(self, grace_s: float) -> dict[str, float]:
        return self._evaluation.evaluate(grace_s, ema=True)[0]

    def _last_positions(self, worker: int, machine: str) -> list[Position]:
        """Return what a failed worker's processes were evaluating, unless `machine` is lost."""
        if not _is_alive(machine):
            return []
        processes = range(self.experiment.config.ray.processes_per_worker)
        notes = [self._worker_group.read_note(position_key(worker, each)) for each in processes]
        return [Position.decode(note) for note in notes if note]

    def call_evaluate(self, ema: bool) -> dict[str, float]:
        return self._evaluation.measure(evaluating.call_evaluate, ema=ema)

    def diagnose(self, step: int) -> dict[str, float]:
        return self._evaluation.measure(evaluating.diagnose, step)

    def average_model(self, into: nn.Module | None = None, ema: bool = False) -> dict[str, Tensor]:
        """Return the state_dict of the mean of the workers' models, in the tensors of `into`."""
        here = ray.util.get_node_ip_address()
        nearby = [worker for worker, machine in self.machines.items() if machine == here]
        return self._evaluation.average_model(into, nearby, ema)

    def changed_attributes(self) -> dict[str, Any]:
        return self._ask_first(ClusterWorker.changed_attributes)

    def changed_paths(self) -> list[str]:
        return self._ask_first(ClusterWorker.changed_paths)

    def _ask_first[T](self, method: Callable[[ClusterWorker], T]) -> T:
        """Call `method` in the first worker that survives the call."""
        while True:
            first = self.members[0]
            answers = self._call_members(method, only=first)
            if first in answers:
                return answers[first][0]

    def not_finite_tensors(self) -> dict[int, set[str]]:
        answers = self._call_members(ClusterWorker.not_finite_tensors)
        return {worker: set().union(*of_processes) for worker, of_processes in answers.items()}

    def check_storage(self, storage: Storage) -> None:
        self._transfers.check_storage(storage)

    def checkpoint_bytes(self) -> int:
        return self._transfers.checkpoint_bytes()

    def save(self, storage: Storage, folder: str) -> Future[list[Written]]:
        files = self._transfers.save(storage, folder)
        self._saved_drains = self._drains.nodes
        return files

    def watch_saves(self) -> None:
        try:
            self._transfers.watch_saves(self._error)
        except WorkerError as error:
            self._error = error  # the caller only warns, but the run must not train any further

    def load(
        self,
        storage: Storage,
        folder: str,
        files: Mapping[str, Written],
        sources: Mapping[int, int],
    ) -> None:
        self._evaluation.forget_mean()
        self._transfers.load(storage, folder, files, sources)

    def ask[*Ts, T](self, function: Callable[[ClusterWorker, *Ts], T], *arguments: *Ts) -> list[T]:
        """Run `function(worker, *arguments)` on every `ClusterWorker` concurrently.

        Returns:
            The result of the first process of each member, in the order of the members.
        """
        answers = self._worker_group.ask(self.members, on_worker, function, *arguments)
        return [results[0] for results in answers.values()]

    def close(self) -> None:
        self._cluster.close()

    # Managing the workers.

    def _begin(self, handle: WorkerHandle) -> None:
        """Send a newly started worker its first remote call."""
        self._startup.send_first_call(handle, is_late=bool(self.members))

    def _call_members[*Ts, T](
        self,
        method: Callable[[ClusterWorker, *Ts], T],
        *arguments: *Ts,
        phase: str = "the run",
        earliest_stop: int | None = None,
        only: int | None = None,
    ) -> dict[int, list[T]]:
        """Call `method` on all training workers, or on the member `only`. See `WorkerGroup.ask`.

        If the call takes steps, `earliest_stop` is the first step count at which it may end.
        """
        has_all_members = 0 < len(self.members) == len(self.machines)
        if self._error is not None and not has_all_members:
            raise self._error
        group = self._worker_group
        if group.server.is_requested:
            group.rendezvous(self.members, join_rendezvous)
        on_poll = (lambda: None) if earliest_stop is None else partial(self._pause, earliest_stop)
        workers = [worker for worker in self.members if only in (None, worker)]
        return group.ask(
            workers,
            on_worker,
            method,
            *arguments,
            phase=phase,
            on_poll=on_poll,
            keeps_state=earliest_stop is None,
        )

    def _while_waiting(self, waited_s: float) -> None:
        """Look for draining nodes, and forward a stop to the workers if their call is long."""
        group = self._worker_group
        self._drains.poll(self.machines.values())
        group.is_in_a_hurry = self._drains.nodes != self._saved_drains
        self._is_call_long = waited_s >= STOP_DELAY_S
        if self._is_call_long and self._wants_stop():
            group.stops.stop()

    def _pause(self, earliest: int) -> None:
        """End a long call for steps early, if the run must save or stop. See `decide_stop`."""
        group = self._worker_group
        if self._is_call_long and (group.stop_reason is not None or self._wants_pause()):
            group.stops.pause()
        group.decide_stop(earliest)

    def _merge_reports(self, answers: Answers, number: int, began: float) -> Report:
        """Merge all reports on the segment with index `number` into one, ordered by worker.

        `began` is the driver's `perf_counter` time of the call. It makes the end time absolute.
        """
        by_worker = []
        for worker in sorted(answers):
            report = merge_processes([reports[number] for reports, _ in answers[worker]])
            self._sent[worker] = report.bytes_sent
            by_worker.append(report)
        report = merge_workers(by_worker)
        ended = began + (report.ended or 0.0)
        sent = self._sent_before + sum(self._sent.values())
        return replace(report, bytes_sent=sent, ended=ended)


def _needs_of(experiment: Experiment) -> Needs:
    """Return the workers' resource requirements and failure policy.

    For an asynchronous method the policy is always "stop", because its set of workers is fixed.
    """
    config = experiment.config
    needs = replace(needs_of(config), has_nccl_peers=config.ray.peer_backend == "nccl")
    must_stop = experiment.algorithm.rule.asynchronous
    return replace(needs, on_failure="stop") if must_stop else needs


def _is_alive(machine: str) -> bool:
    """Return whether Ray confirms that the machine with this address is alive."""
    try:
        return machine in live_addresses()
    except WorkerError:
        return False


def _first_error(answers: Answers) -> StepError | None:
    errors = (error for results in answers.values() for _, error in results if error is not None)
    return next(errors, None)
