"""One worker of a run on a cluster, with the methods that the driver calls in its process.

The driver calls a method on all members at the same time. If workers fail meanwhile, the remaining
workers hold a rendezvous (rendezvous/group.py) and finish the call together.
"""

import copy
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from decentral.algorithms.early_sending import LEAVE_LATE
from decentral.config.user_code import user_traceback
from decentral.core.data_order import DataOrder
from decentral.core.events import consecutive_groups
from decentral.core.segment import Report, Segment, combine_reports
from decentral.core.synchronous import SynchronousReplica
from decentral.engines.checkpoints.shared_tensors import Digests, digests, file_bytes
from decentral.engines.checkpoints.state_files import (
    CHANGED,
    current_state,
    failing_only_the_checkpoint,
)
from decentral.engines.checks.lost_changes import LostChanges
from decentral.engines.cluster.asynchronous_peer import PeerReplica
from decentral.engines.cluster.model_pieces import Checksums
from decentral.engines.cluster.pieces import Piece
from decentral.engines.cluster.stream_replay import NEXT_BATCH, catch_up
from decentral.engines.cluster.worker_evaluation import Mean, Request, Share, WorkerEvaluation
from decentral.engines.cluster.worker_files import Route, WorkerFiles, stored_workers
from decentral.engines.cluster.worker_parts import WorkerParts, build_model, with_optimizer_for
from decentral.engines.evaluation.averaged_model import mean_ema, mean_of_workers, weighted_mean
from decentral.engines.evaluation.diagnostics import diagnostics_of
from decentral.engines.evaluation.own_evaluation import call_evaluate
from decentral.engines.experiment import Experiment
from decentral.errors import (
    EvaluationError,
    EvaluationInterrupted,
    StepError,
    StorageError,
    UserError,
    WorkerError,
    is_connection_loss,
    is_device_fault,
)
from decentral.inspection.snapshot import Snapshot
from decentral.network.peer import PeerComm
from decentral.network.rendezvous.group import ConnectionPlan, ElasticGroup
from decentral.network.rendezvous.rendezvous import Assignment, RendezvousClient
from decentral.network.stopwatch import Stopwatch
from decentral.network.tcp.groups import group_of_one
from decentral.network.timeout import AdaptiveTimeout
from decentral.network.transport import Transport
from decentral.records.storage import Written
from decentral.tasks import Sampler, Stream
from decentral.training.ema import plan_merges
from decentral.training.model.changed_tensors import ChangedTensors, not_finite_names
from decentral.training.model.module_copies import copy_module
from decentral.training.model.module_pass import ModulePass
from decentral.training.model.teachers import differing_on_cluster, mean_teacher
from decentral.training.recovery import blank_state, change_workers, with_zeros
from decentral.utils.messages import say_once
from decentral.utils.states import copy_to_host

# Fields of a `Report` that cannot be measured again after a failed exchange.
UNREPEATABLE_FIELDS = ("moved", "gradient_square", "variance")


class ClusterWorker:
    """A worker, or one process of a worker. Call `rendezvous` first.

    Collective methods return None if the connections fail after other workers have already finished
    the call. Call `rendezvous` again in that case.

    Args:
        experiment: The experiment to run, with its `trial`.
        number: The worker's number.
        rendezvous: The client through which the worker finds its peers.
        device: The device of the model.
        local_rank: The index of this process within the worker, and the number of processes. These
            processes shard the model and form torch's default process group.
    """

    def __init__(
        self,
        experiment: Experiment,
        number: int,
        rendezvous: RendezvousClient,
        device: str = "cpu",
        local_rank: tuple[int, int] = (0, 1),
    ):
        config = experiment.config.ray
        self._number = number
        self._rendezvous = rendezvous
        self._local_rank, self._processes = local_rank
        # The driver reads the results of the first process. Under FSDP, all must compute them.
        self._computes_results = self._local_rank == 0 or config.uses_fsdp
        self._stream_changes = None
        if isinstance(experiment.task.train, Stream) and ":" in experiment.config.task.name:
            given = experiment.given.model  # it shares this worker's tensors
            self._stream_changes = LostChanges(experiment, lambda: given, self.changed_paths)
        self._untrained = experiment  # `call_evaluate` copies its model, which must have no hooks
        if experiment.task.evaluate is not None:
            task = copy.copy(experiment.task)
            task.model = copy_module(task.model)
            self._untrained = replace(experiment, task=task)
        self._model = build_model(experiment, experiment.task.model, device, self._processes)
        self._experiment = experiment = with_optimizer_for(experiment, self._model)
        self._parts = WorkerParts(experiment, number, self._model, local_rank)
        # A worker that rejoins by a scripted event reuses its process, but must start afresh.
        averaged = ModulePass(self._model, experiment.task).tensors
        self._loss = experiment.task.loss_for(self._model.module)
        self._initial_state = Snapshot(
            averaged, model=self._model.module, loss=self._loss, caches=self._model.caches
        )
        self._evaluation = WorkerEvaluation(
            experiment, number, self._model, self._initial_state, self._local_rank
        )
        self._diagnostics = diagnostics_of(experiment, device)
        self._timeout = AdaptiveTimeout(config.patience, config.timeout_s)
        rendezvous.heartbeat.timeout = self._timeout
        self._stops_before = rendezvous.heartbeat.gate.stops_before
        self._built_replica: SynchronousReplica | PeerReplica | None = None
        self._elastic = ElasticGroup(rendezvous, self)
        self.steps = 0  # finished steps
        self.has_begun = False
        self._has_rewound = False
        self._has_stream = isinstance(experiment.task.train, Stream)
        self._segments: Sequence[Segment] = ()  # the segments that the driver requested last
        self._reports: list[Report] = []  # of the finished ones among them
        self._members: Sequence[int] = ()  # of the last rendezvous
        self._order: DataOrder | None = None  # of the sampler
        self._files = WorkerFiles(number, self._local_rank)
        self._changed = ChangedTensors(self._model.module, self._loss)
        self._tensors = self._changed.of_worker(self._model.module, self._loss, self._frozen)
        self._gauges = None
        if any(logger.name == "ray" for logger in experiment.config.loggers):
            # Imported here because the fork server, which imports this module, must not import Ray.
            from decentral.engines.cluster.worker_gauges import WorkerGauges

            self._gauges = WorkerGauges(experiment.config.name, number)

    def close(self) -> None:
        """Leave the run and close all connections."""
        if (comm := self._elastic.comm) is not None:
            comm.leave(self.steps)
            comm.close()
        self._rendezvous.end()
        if self._gauges is not None:
            self._gauges.close()

    # Methods that need no other worker.

    def step_seconds(self) -> float:
        """Measure the median duration of a local step, in seconds."""
        return self._parts.step_seconds()

    def try_evaluation(self) -> None:
        """Evaluate one batch and discard the result, to find out whether it fits on the device."""
        with self._parts.restoring_state():
            self._evaluation.try_batch()

    def prepare(self) -> None:
        """Run a warm-up step and replay a stream, before peers have to wait for this worker."""
        self._parts.dry_run()
        comm = PeerComm(None, Transport(group_of_one(), self._model.device, backend="gloo"))
        if not self._experiment.algorithm.rule.asynchronous:
            self._build(self._parts.sampler(), comm, None)
            if self._has_stream:
                self._rewind_data()
                catch_up(self._number, self._gradient.skip_to, self._next_batch)

    def _next_batch(self) -> int:
        """Return the first batch at which a new worker could join the run."""
        return int(self._rendezvous.read_note(NEXT_BATCH) or 0)

    def _rewind_data(self) -> None:
        """Undo the trial reads of the data sets, unless that has already been done."""
        if not self._has_rewound:
            self._has_rewound = True
            self._experiment.unread_data.restore()

    def _use_sampler(self, order: DataOrder | None) -> None:
        """Read the batches that `order` assigns to this worker among the current members."""
        # A stream does not depend on the members, and new readers would replay it from its start.
        if not self._has_stream:
            self._gradient.sampler = self._parts.sampler(self._members, order)

    def _build(self, sampler: Sampler, comm: PeerComm, store: dist.Store | None) -> None:
        self._gradient = self._parts.gradient(sampler)
        self._gradient.slowdown = self._experiment.faults.slowdown_of(self._number)
        self._built_replica = self._parts.replica(self._gradient, comm, store, self._tensors)

    def _observe_values(self) -> None:
        """Find out, after a step, which Python values of the model and the loss keep changing."""
        if self._changed.values.is_due():
            self._changed.values.observe(self._model.module, self._loss, self._frozen())

    def _frozen(self) -> set[str]:
        """Return the names of the trained parameters that the model or the loss has frozen."""
        if self._built_replica is None:
            return set()
        return self._gradient.frozen_names

    def _free_gradient(self) -> None:
        """Make room for something of the model's size, between two steps."""
        if isinstance(self._built_replica, SynchronousReplica):  # others may be computing one
            self._gradient.free()

    def digests(self, only: Sequence[Digests] | None) -> Digests | StorageError:
        """Hash the replica's tensors with `digests`. `only` has one selection per process."""
        selection = None if only is None else only[self._local_rank]
        try:
            with failing_only_the_checkpoint():
                return digests(self._replica.state_dict(), selection)
        except StorageError as error:
            return error

    def file_bytes(self, shared: Sequence[Digests], workers: int) -> int:
        """Return the size of the tensors that `save` would write, with that number of `workers`."""
        return file_bytes(self._saved_state(), shared[self._local_rank], workers)

    def save(
        self,
        route: Route,
        folder: str,
        shared: Sequence[Digests],
        members: Sequence[int],
        note: str,
    ) -> None:
        """Copy this process's state, and start writing it. See `WorkerFiles.save`.

        The result is left in a note for the driver, whose key begins with `note`.
        """
        report = partial(self._rendezvous.write_note, f"{note}/{self._number}/{self._local_rank}")
        own_shared = shared[self._local_rank]
        self._free_gradient()
        self._files.save(route, folder, self._saved_state, own_shared, members, report)

    def _saved_state(self) -> dict[str, Any]:
        state = self._replica.state_dict()
        state[CHANGED] = self._changed.state_dict(self._model.module, self._loss, self._frozen())
        return state

    def load(
        self,
        route: Route,
        folder: str,
        files: Mapping[str, Written],
        sources: Mapping[int, int],
    ) -> None:
        """Start loading the state that this worker's entry in `sources` has saved to `folder`."""

        def apply(state: dict[str, Any]) -> None:
            state = current_state(state, self._replica, self._model)
            self._changed.load_state_dict(self._model.module, self._loss, state.pop(CHANGED))
            self._replica.load_state_dict(state)
            self.has_begun = True

        source = sources[self._number]
        merges = []
        if self._experiment.config.ema is not None:
            merges = plan_merges(source, sources.values(), stored_workers(files))
        self._files.load(route, folder, files, source, apply, merges)

    def transferred(self, folder: str) -> int | StorageError | None:
        """Return the progress of `save` or `load` for `folder`. See `WorkerFiles.poll`."""
        return self._files.poll(folder)

    def bytes_sent(self) -> int:
        return self._replica.comm.bytes_sent

    def changed_attributes(self) -> dict[str, Any]:
        """Return copies of the changed attributes that the model's state_dict lacks."""
        return copy_to_host(self._changed.attributes(self._model.module, self._frozen()))

    def changed_paths(self) -> list[str]:
        """Return the paths of the values that have changed in the model and the loss."""
        return self._initial_state.changes()

    def not_finite_tensors(self) -> set[str]:
        """Return the names of the untrained tensors that contain a NaN or an infinity."""
        return not_finite_names(self._model.module, self._loss)

    # Collective methods, which all workers call together.

    def run(
        self, segments: Sequence[Segment], ended_pause: int = 0
    ) -> tuple[list[Report], StepError | None]:
        """Run the step ranges in `segments` in order, without a barrier between them.

        `ended_pause` is the number of the driver's last request to pause, which no longer applies.

        Returns:
            One report per finished range, and the error that ended the run or None. After a stop
            or a pause, the last report may cover only the first steps of its range.
        """
        self._rendezvous.heartbeat.gate.reopen(ended_pause)
        self._rewind_data()
        self._segments = segments
        self._evaluation.hold(None)
        self.steps = segments[0].start
        self._follow_order(segments[0].order)
        self._began = time.perf_counter()
        self.has_begun = True
        error = None
        try:
            self._run_segments(segments)
        except StepError as raised:
            if is_device_fault(raised):
                raise
            self.close()  # so that the peers notice immediately
            error = raised
        reports, self._reports = self._reports, []
        return reports, error

    def _run_segments(self, segments: Sequence[Segment]) -> None:
        for segment in segments:
            if not self._run_segment(segment):
                return
        # If connections fail now, the driver has the reports of all workers, or of none.
        self._collective("step", self._barrier)

    def _follow_order(self, order: DataOrder | None) -> None:
        """Continue `order` with the current members, starting at the current step."""
        if order is None:
            return
        accumulate = self._experiment.config.gradient.accumulate
        batch = self._segments[0].batches_of(self.steps, accumulate).start
        order = order.changed(batch, self._members)
        if order != self._order:  # a new sampler restarts the readers
            self._use_sampler(order)
        self._order = order

    def average(self, ema: bool = False) -> dict[str, Any] | None:
        """Compute the averaged model or its `ema`, and hold it for the next three methods.

        Returns:
            A summary of the state that is not averaged, or None if the connections have failed.
        """
        self._evaluation.hold(None)
        self._free_gradient()

        def exchange() -> Mean:
            replica, step = self._replica, self.steps
            own = differing_on_cluster(self._model.module, replica.comm, step)
            mean = partial(weighted_mean, replica, step)
            teacher = mean_teacher(own, replica.x, mean, replica.comm.n)
            if ema:
                return Mean(*mean_ema(replica, step), teacher)
            return Mean(*mean_of_workers(replica, step, self._experiment.parameters), teacher)

        mean = self._collective("evaluation", exchange)
        self._evaluation.hold(mean)
        return None if mean is None else self._evaluation.private_state()

    def evaluate(self, request: Request) -> Share | EvaluationError | EvaluationInterrupted:
        """Evaluate the local model, and help to evaluate the averaged model."""
        uses_fsdp = self._experiment.config.ray.uses_fsdp
        self._free_gradient()
        local = None
        if self._number in request.own_models:
            local = self._model.gather(self._replica.x), self._replica.buffers
        try:
            return self._evaluation.evaluate(
                request, local if self._computes_results else None, self._rendezvous
            )
        except EvaluationInterrupted:
            return EvaluationInterrupted()
        except Exception as error:
            # Under FSDP, the worker's other processes may be waiting for this one.
            if uses_fsdp or is_device_fault(error):
                raise
            return EvaluationError(user_traceback(error))

    def diagnose(self, step: int) -> dict[str, float] | EvaluationError | None:
        """Return the diagnostics of the averaged model, or None if another process does."""
        if not self._computes_results:
            return None
        assert self._diagnostics is not None, "called only if diagnostics are configured"
        mean = self._evaluation.averaged()
        try:
            with self._evaluation.holding_teacher():
                return self._diagnostics.measure(step, *mean, self._members, self._model)
        except Exception as error:
            if is_device_fault(error):
                raise
            return EvaluationError(user_traceback(error))

    def call_evaluate(self) -> dict[str, float] | EvaluationError | None:
        """Return the numbers of the task's `evaluate`, or None if another process does."""
        if not self._computes_results:
            return None
        self._free_gradient()
        state = self._evaluation.state_dict(self._replica.counters)
        try:
            return call_evaluate(self._untrained, self._model, self.changed_attributes(), state)
        except Exception as error:
            if is_device_fault(error):
                raise
            return EvaluationError(user_traceback(error))

    def model_for_driver(self, known: Checksums | None) -> Piece | None:
        """Return a piece of the averaged model. See `WorkerEvaluation.next_piece`."""
        if not self._computes_results:
            return None
        piece = self._evaluation.next_piece(known, self._replica.counters)
        return piece if self._local_rank == 0 else None

    def _collective[T](self, purpose: str, exchange: Callable[[], T]) -> T | None:
        """Run the collective operation `exchange`, and retry it if a worker fails meanwhile.

        `purpose` labels the operation, such as "evaluation". Return the result of `exchange`, or
        None if it failed here and cannot be retried because the peers have already finished it.
        """
        result, is_complete = self._elastic.together(purpose, exchange)
        return result if is_complete else None

    def _barrier(self) -> None:
        zero = torch.zeros(1, device=self._model.device)
        self._comm.start_mean(zero, self.steps, counted=False)()

    def _run_segment(self, segment: Segment) -> bool:
        """Run the step range `segment`, and store its report. Reconnect if an exchange fails.

        Returns:
            False if an error on another worker ended the run, and True otherwise.
        """
        done: Report | None = None
        elastic = self._elastic
        while self.steps < segment.stop and not self._stops_before(self.steps):
            if elastic.alone_until == self.steps:
                elastic.rendezvous(may_join=False)
                if elastic.alone_until == self.steps:
                    return False
            piece = replace(segment, start=self.steps, order=self._order)
            if elastic.alone_until is not None:
                piece = piece.until(elastic.alone_until)
            report = self._take_steps(piece)
            done = report if done is None else combine_reports(done, report)
            self.steps = report.stop
            if self._comm.failure is not None:
                if self.steps == segment.stop:
                    elastic.owes_average |= segment.global_average
                    done = replace(done, **dict.fromkeys(UNREPEATABLE_FIELDS))
                    if not segment.record:  # only the distances of a record are measured again
                        done = replace(done, deviation=None)
                elastic.alone_until = elastic.alone_until or self.steps
        if done is not None:
            self._reports.append(done)
        return True

    def _take_steps(self, segment: Segment) -> Report:
        """Run the step range `segment`, and return its report with compute and waiting times."""
        comm = self._comm
        gradient = self._gradient
        began = time.perf_counter()
        comm.transport.timeout.reset()
        for stopwatch in (gradient.stopwatch, gradient.data_stopwatch, comm.transport.stopwatch):
            stopwatch.take()  # discard the time of an evaluation
        # Each step has its own stopwatch. Reading one waits for the GPU, so that comes last.
        stopwatches = [gradient.stopwatch]

        def before_step(step: int) -> bool:
            self._observe_values()
            stopwatches.append(Stopwatch(self._model.device))
            gradient.stopwatch = stopwatches[-1]
            return self._stops_before(step)

        try:
            report = self._replica.run_steps(segment.of_workers([self._number]), before_step)
            self._observe_values()
            self._check_stream(segment.start, report.stop)
        except StepError:
            raise
        except Exception as error:
            if self._processes > 1 and is_connection_loss(error):
                raise  # a failure of the worker, which is replaced, and not of the user's code
            raise StepError(self._number, self._replica.step, user_traceback(error)) from error
        step_compute_s = [stopwatch.take() for stopwatch in stopwatches]
        compute_s = sum(step_compute_s)
        wait_s = comm.transport.stopwatch.take()
        report = replace(
            report,
            compute_s=np.array([compute_s]),
            step_compute_s=np.array([step_compute_s[: report.stop - segment.start]]),
            data_s=np.array([gradient.data_stopwatch.take()]),
            wait_s=np.array([wait_s]),
            # An asynchronous worker waits in one thread while it computes in another.
            busy_s=np.array([max(compute_s, time.perf_counter() - began - wait_s)]),
            ended=time.perf_counter() - self._began,
        )
        if self._gauges is not None:
            self._gauges.show(segment, report, time.perf_counter() - began)
        return report

    def _check_stream(self, start: int, stop: int) -> None:
        """Look for a stream's changes to the loss after steps 1, 2, 4 and so on, and the last."""
        is_due = start.bit_length() < stop.bit_length() or stop == self._experiment.config.steps
        if is_due and self._stream_changes is not None:
            self._stream_changes.check("the stream", stop)

    def new_comm(self) -> PeerComm:
        """Return a new `PeerComm` that shares this worker's connections but not its buffers."""
        group = self._comm.transport.group
        backend = self._experiment.config.ray.peer_backend
        return PeerComm(None, Transport(group, self._model.device, backend=backend))

    def round_trips(self) -> dict[str, float]:
        """Return the round-trip time in seconds to each other node, by address."""
        return self._rendezvous.round_trips()

    # Fault tolerance: see rendezvous/group.py.

    def rendezvous(self) -> None:
        """Connect to the other workers through a rendezvous that also admits new workers.

        New workers start from the mean state of the existing workers.
        """
        self._elastic.rendezvous(may_join=True)

    def has_failed(self) -> bool:
        """Return whether an exchange has failed on any process of this worker."""
        return self._comm.has_failed(self.steps)

    def on_any_process(self, value: bool) -> bool:
        """Return whether `value` is true on any process of this worker."""
        if self._processes == 1:
            return value
        # This runs in each step. gloo's all-to-all has one round, and its all-reduce several.
        sent = torch.full((self._processes,), float(value))
        dist.all_to_all_single(received := torch.empty_like(sent), sent)
        return bool(received.any())

    def plan_connection(self, assignment: Assignment) -> ConnectionPlan:
        """Return how this process connects to the workers in `assignment`.

        Raises:
            WorkerError: If the topology cannot be built for this number of workers.
        """
        members = assignment.members
        experiment = self._experiment
        try:
            topology = experiment.topology_of(members)
        except UserError as error:
            raise WorkerError(
                f"there is no topology for the {len(members)} workers that are left: {error}"
            ) from None
        mixing = experiment.mixing(topology, members)
        return ConnectionPlan(
            worker=self._number,
            groups=consecutive_groups(len(members), experiment.algorithm.schedule.groups),
            device=self._model.device,
            backend=experiment.config.ray.peer_backend,
            timeout=self._timeout,
            create_comm=partial(
                PeerComm, mixing, on_any_process=self.on_any_process, survives_failure=True
            ),
            matrices=() if mixing is None else mixing.matrices,
            sends_to_everyone=experiment.algorithm.quantized_bits is not None,
        )

    def switch_to(self, assignment: Assignment, comm: PeerComm) -> None:
        """Divide the data among the workers in `assignment`, and set this worker's weights."""
        self._members = assignment.members
        self._free_gradient()
        if self._built_replica is None:
            sampler = self._parts.sampler(assignment.members)
            self._build(sampler, comm, self._rendezvous.store_of(assignment))
        elif self._order is None:
            self._use_sampler(None)
        self._set_weights(assignment.members)
        if comm.transport.connections > 1 and comm.rank == self._local_rank == 0:
            plan = self._parts.sending_plan(self._gradient)
            if plan.why_not_early() is None:  # otherwise, the driver has given the reason
                say_once(LEAVE_LATE.format(plan.why_not_early(is_distant=True)))

    def begin_together(self, assignment: Assignment, root: int) -> None:
        """Rebuild the replica if it was built for other workers. All have the same model."""
        if self._replica.comm is not self._comm:
            store = self._rendezvous.store_of(assignment)
            self._built_replica = self._parts.replica(
                self._gradient, self._comm, store, self._tensors
            )
            self._set_weights(assignment.members)

    def transfer_state(self, assignment: Assignment, root: int) -> None:
        """Give the new workers the step and the `blank_state` of the worker of rank `root`."""
        comm = self._comm
        blank = blank_state(self._synchronous_replica) if comm.rank == root else None
        blank = comm.share(blank, root, self.steps)
        if self._number in assignment.new and blank is not None:
            self._initial_state.restore()
            self._synchronous_replica.load_state_dict(with_zeros(blank))
            self.steps = assignment.step
            self.has_begun = True

    def change_workers(self, assignment: Assignment, root: int) -> None:
        """Adapt the replica and the data order to the members. New workers get the mean state."""
        new = None
        if assignment.new:
            new = torch.tensor(self._number in assignment.new, device=self._model.device)
        change_workers(self._synchronous_replica, self._comm, new)
        self._follow_order(self._order)

    def repeat_average(self, is_owed: bool) -> None:
        """Repeat a global average that `is_owed`, and the consensus distance of a record."""
        ended = next(
            (i for i, _ in enumerate(self._reports) if self._segments[i].stop == self.steps), None
        )
        records = ended is not None and self._segments[ended].record
        if not (is_owed or records):
            return
        between = self._experiment.algorithm.between
        report = self._synchronous_replica.run_steps(
            Segment(self.steps, self.steps, between, is_owed, records)
        )
        if ended is not None and records:
            changed = dict.fromkeys(UNREPEATABLE_FIELDS) | {
                "deviation": report.deviation,
                "sketch": report.sketch,
            }
            self._reports[ended] = replace(self._reports[ended], **changed)

    def _set_weights(self, members: Sequence[int]) -> None:
        """Set this worker's averaging weight and loss scale for the given `members`."""
        if isinstance(self._built_replica, SynchronousReplica):
            number = torch.tensor(self._number, device=self._model.device)
            self._built_replica.weighting = self._experiment.weighting(number, members)
            self._built_replica.loss_scale = self._experiment.loss_scale(number, members)

    @property
    def _comm(self) -> PeerComm:
        """The communicator to the current peers. It exists after the first rendezvous."""
        assert self._elastic.comm is not None, "a rendezvous comes first"
        return self._elastic.comm

    @property
    def _replica(self) -> SynchronousReplica | PeerReplica:
        """The replica that this worker trains. It exists after the first rendezvous."""
        assert self._built_replica is not None, "a rendezvous comes first"
        return self._built_replica

    @property
    def _synchronous_replica(self) -> SynchronousReplica:
        """The replica of a run whose members have changed."""
        replica = self._replica
        assert isinstance(replica, SynchronousReplica), "asynchronous runs have fixed members"
        return replica
