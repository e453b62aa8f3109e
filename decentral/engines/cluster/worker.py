"""One worker of a run on a cluster: its model and replica, and its connection to the others.

calls/ has what the driver asks of it: to train, to evaluate and to save.
"""

import copy
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from decentral.algorithms.early_sending import LEAVE_LATE
from decentral.core.data_order import DataOrder
from decentral.core.events import consecutive_groups
from decentral.core.segment import Report, Segment
from decentral.core.synchronous import SynchronousReplica
from decentral.engines.checks.lost_changes import LostChanges
from decentral.engines.cluster.asynchronous_peer import PeerReplica
from decentral.engines.cluster.stream_replay import NEXT_BATCH, catch_up
from decentral.engines.cluster.worker_evaluation import WorkerEvaluation
from decentral.engines.cluster.worker_files import WorkerFiles
from decentral.engines.cluster.worker_parts import WorkerParts, build_model, with_optimizer_for
from decentral.engines.evaluation.diagnostics import diagnostics_of
from decentral.engines.experiment import Experiment
from decentral.errors import (
    UserError,
    WorkerError,
)
from decentral.inspection.snapshot import Snapshot
from decentral.network.peer import PeerComm
from decentral.network.rendezvous.group import ConnectionPlan, ElasticGroup
from decentral.network.rendezvous.rendezvous import Assignment, RendezvousClient
from decentral.network.tcp.groups import group_of_one
from decentral.network.timeout import AdaptiveTimeout
from decentral.network.transport import Transport
from decentral.tasks import Sampler, Stream
from decentral.training.model.changed_tensors import ChangedTensors, not_finite_names
from decentral.training.model.module_copies import copy_module
from decentral.training.model.module_pass import ModulePass
from decentral.training.recovery import blank_state, change_workers, with_zeros
from decentral.utils.messages import say_once
from decentral.utils.states import copy_to_host

# Fields of a `Report` that cannot be measured again after a failed exchange.
UNREPEATABLE_FIELDS = ("moved", "gradient_square", "variance")


class ClusterWorker:
    """A worker, or one process of a worker. Call `rendezvous` first.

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
        self.number = number
        self.client = rendezvous
        self.local_rank, self.processes = local_rank
        # The driver reads the results of the first process. Under FSDP, all must compute them.
        self.computes_results = self.local_rank == 0 or config.uses_fsdp
        self._has_stream = isinstance(experiment.task.train, Stream)
        self.stream_changes = None
        if self._has_stream and experiment.config.task.is_own:
            given = experiment.given.model  # it shares this worker's tensors
            self.stream_changes = LostChanges(experiment, lambda: given, self.changed_paths)
        self.untrained = experiment  # `call_evaluate` copies its model, which must have no hooks
        if experiment.task.evaluate is not None:
            task = copy.copy(experiment.task)
            task.model = copy_module(task.model)
            self.untrained = replace(experiment, task=task)
        self.model = build_model(experiment, experiment.task.model, device, self.processes)
        self.experiment = experiment = with_optimizer_for(experiment, self.model)
        self._parts = WorkerParts(experiment, number, self.model, local_rank)
        # A worker that rejoins by a scripted event reuses its process, but must start afresh.
        averaged = ModulePass(self.model, experiment.task).tensors
        self.loss = experiment.task.loss_for(self.model.module)
        self.initial_state = Snapshot(
            averaged, model=self.model.module, loss=self.loss, caches=self.model.caches
        )
        self.evaluation = WorkerEvaluation(
            experiment, number, self.model, self.initial_state, self.local_rank
        )
        self.diagnostics = diagnostics_of(experiment, device)
        self._timeout = AdaptiveTimeout(config.patience, config.timeout_s)
        rendezvous.heartbeat.timeout = self._timeout
        self.stops_before = rendezvous.heartbeat.gate.stops_before
        self.built_replica: SynchronousReplica | PeerReplica | None = None
        self.elastic = ElasticGroup(rendezvous, self)
        self.steps = 0  # finished steps
        self.began = 0.0  # the `perf_counter` time of the driver's last request for steps
        self.has_begun = False
        self._has_rewound = False
        self.segments: Sequence[Segment] = ()  # the segments that the driver requested last
        self.reports: list[Report] = []  # of the finished ones among them
        self.members: Sequence[int] = ()  # of the last rendezvous
        self.order: DataOrder | None = None  # of the sampler
        self.files = WorkerFiles(number, self.local_rank)
        self.changed = ChangedTensors(self.model.module, self.loss)
        self._tensors = self.changed.of_worker(self.model.module, self.loss, self.frozen)
        self.gauges = None
        if any(logger.name == "ray" for logger in experiment.config.loggers):
            # Imported here because the fork server, which imports this module, must not import Ray.
            from decentral.engines.cluster.worker_gauges import WorkerGauges

            self.gauges = WorkerGauges(experiment.config.name, number)

    def close(self) -> None:
        """Leave the run and close all connections."""
        if (comm := self.elastic.comm) is not None:
            comm.leave(self.steps)
            comm.close()
        self.client.end()
        if self.gauges is not None:
            self.gauges.close()

    def step_seconds(self) -> float:
        """Measure the median duration of a local step, in seconds."""
        return self._parts.step_seconds()

    def try_evaluation(self) -> None:
        """Evaluate one batch and discard the result, to find out whether it fits on the device."""
        with self._parts.restoring_state():
            self.evaluation.try_batch()

    def prepare(self) -> None:
        """Run a warm-up step and replay a stream, before peers have to wait for this worker."""
        self._parts.dry_run()
        comm = PeerComm(None, Transport(group_of_one(), self.model.device, backend="gloo"))
        if not self.experiment.algorithm.rule.asynchronous:
            self._build(self._parts.sampler(), comm, None)
            if self._has_stream:
                self.rewind_data()
                catch_up(self.number, self.gradient.skip_to, self._next_batch)

    def _next_batch(self) -> int:
        """Return the first batch at which a new worker could join the run."""
        return int(self.client.read_note(NEXT_BATCH) or 0)

    def rewind_data(self) -> None:
        """Undo the trial reads of the data sets, unless that has already been done."""
        if not self._has_rewound:
            self._has_rewound = True
            self.experiment.unread_data.restore()

    def _use_sampler(self, order: DataOrder | None) -> None:
        """Read the batches that `order` assigns to this worker among the current members."""
        # A stream does not depend on the members, and new readers would replay it from its start.
        if not self._has_stream:
            self.gradient.sampler = self._parts.sampler(self.members, order)

    def _build(self, sampler: Sampler, comm: PeerComm, store: dist.Store | None) -> None:
        self.gradient = self._parts.gradient(sampler)
        self.gradient.slowdown = self.experiment.faults.slowdown_of(self.number)
        self.built_replica = self._parts.replica(self.gradient, comm, store, self._tensors)

    def frozen(self) -> set[str]:
        """Return the names of the trained parameters that the model or the loss has frozen."""
        if self.built_replica is None:
            return set()
        return self.gradient.frozen_names

    def free_gradient(self) -> None:
        """Make room for something of the model's size, between two steps."""
        if isinstance(self.built_replica, SynchronousReplica):  # others may be computing one
            self.gradient.free()

    def bytes_sent(self) -> int:
        return self.replica.comm.bytes_sent

    def changed_attributes(self) -> dict[str, Any]:
        """Return copies of the changed attributes that the model's state_dict lacks."""
        return copy_to_host(self.changed.attributes(self.model.module, self.frozen()))

    def changed_paths(self) -> list[str]:
        """Return the paths of the values that have changed in the model and the loss."""
        return self.initial_state.changes()

    def not_finite_tensors(self) -> set[str]:
        """Return the names of the untrained tensors that contain a NaN or an infinity."""
        return not_finite_names(self.model.module, self.loss)

    def follow_order(self, order: DataOrder | None) -> None:
        """Continue `order` with the current members, starting at the current step."""
        if order is None:
            return
        accumulate = self.experiment.config.gradient.accumulate
        batch = self.segments[0].batches_of(self.steps, accumulate).start
        order = order.changed(batch, self.members)
        if order != self.order:  # a new sampler restarts the readers
            self._use_sampler(order)
        self.order = order

    def collective[T](self, purpose: str, exchange: Callable[[], T]) -> T | None:
        """Run the collective operation `exchange`, and retry it if a worker fails meanwhile.

        `purpose` labels the operation, such as "evaluation". Return the result of `exchange`, or
        None if it failed here and cannot be retried because the peers have already finished it.
        """
        result, is_complete = self.elastic.together(purpose, exchange)
        return result if is_complete else None

    def new_comm(self) -> PeerComm:
        """Return a new `PeerComm` that shares this worker's connections but not its buffers."""
        group = self.comm.transport.group
        backend = self.experiment.config.ray.peer_backend
        return PeerComm(None, Transport(group, self.model.device, backend=backend))

    def round_trips(self) -> dict[str, float]:
        """Return the round-trip time in seconds to each other node, by address."""
        return self.client.round_trips()

    # Fault tolerance: see rendezvous/group.py.

    def rendezvous(self) -> None:
        """Connect to the other workers through a rendezvous that also admits new workers.

        New workers start from the mean state of the existing workers.
        """
        self.elastic.rendezvous(may_join=True)

    def has_failed(self) -> bool:
        """Return whether an exchange has failed on any process of this worker."""
        return self.comm.has_failed(self.steps)

    def on_any_process(self, value: bool) -> bool:
        """Return whether `value` is true on any process of this worker."""
        if self.processes == 1:
            return value
        # This runs in each step. gloo's all-to-all has one round, and its all-reduce several.
        sent = torch.full((self.processes,), float(value))
        dist.all_to_all_single(received := torch.empty_like(sent), sent)
        return bool(received.any())

    def plan_connection(self, assignment: Assignment) -> ConnectionPlan:
        """Return how this process connects to the workers in `assignment`.

        Raises:
            WorkerError: If the topology cannot be built for this number of workers.
        """
        members = assignment.members
        experiment = self.experiment
        try:
            topology = experiment.topology_of(members)
        except UserError as error:
            raise WorkerError(
                f"there is no topology for the {len(members)} workers that are left: {error}"
            ) from None
        mixing = experiment.mixing(topology, members)
        return ConnectionPlan(
            worker=self.number,
            groups=consecutive_groups(len(members), experiment.algorithm.schedule.groups),
            device=self.model.device,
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
        self.members = assignment.members
        self.free_gradient()
        if self.built_replica is None:
            sampler = self._parts.sampler(assignment.members)
            self._build(sampler, comm, self.client.store_of(assignment))
        elif self.order is None:
            self._use_sampler(None)
        self._set_weights(assignment.members)
        if comm.transport.connections > 1 and comm.rank == self.local_rank == 0:
            plan = self._parts.sending_plan(self.gradient)
            if plan.why_not_early() is None:  # otherwise, the driver has given the reason
                say_once(LEAVE_LATE.format(plan.why_not_early(is_distant=True)))

    def begin_together(self, assignment: Assignment, root: int) -> None:
        """Rebuild the replica if it was built for other workers. All have the same model."""
        if self.replica.comm is not self.comm:
            store = self.client.store_of(assignment)
            self.built_replica = self._parts.replica(self.gradient, self.comm, store, self._tensors)
            self._set_weights(assignment.members)

    def transfer_state(self, assignment: Assignment, root: int) -> None:
        """Give the new workers the step and the `blank_state` of the worker of rank `root`."""
        comm = self.comm
        blank = blank_state(self._synchronous_replica) if comm.rank == root else None
        blank = comm.share(blank, root, self.steps)
        if self.number in assignment.new and blank is not None:
            self.initial_state.restore()
            self._synchronous_replica.load_state_dict(with_zeros(blank))
            self.steps = assignment.step
            self.has_begun = True

    def change_workers(self, assignment: Assignment, root: int) -> None:
        """Adapt the replica and the data order to the members. New workers get the mean state."""
        new = None
        if assignment.new:
            new = torch.tensor(self.number in assignment.new, device=self.model.device)
        change_workers(self._synchronous_replica, self.comm, new)
        self.follow_order(self.order)

    def repeat_average(self, is_owed: bool) -> None:
        """Repeat a global average that `is_owed`, and the consensus distance of a record."""
        ended = next(
            (i for i, _ in enumerate(self.reports) if self.segments[i].stop == self.steps), None
        )
        records = ended is not None and self.segments[ended].record
        if not (is_owed or records):
            return
        between = self.experiment.algorithm.between
        report = self._synchronous_replica.run_steps(
            Segment(self.steps, self.steps, between, is_owed, records)
        )
        if ended is not None and records:
            self.reports[ended] = replace(
                self.reports[ended],
                deviation=report.deviation,
                sketch=report.sketch,
                **dict.fromkeys(UNREPEATABLE_FIELDS),
            )

    def _set_weights(self, members: Sequence[int]) -> None:
        """Set this worker's averaging weight and loss scale for the given `members`."""
        if isinstance(self.built_replica, SynchronousReplica):
            number = torch.tensor(self.number, device=self.model.device)
            self.built_replica.weighting = self.experiment.weighting(number, members)
            self.built_replica.loss_scale = self.experiment.loss_scale(number, members)

    @property
    def comm(self) -> PeerComm:
        """The communicator to the current peers. It exists after the first rendezvous."""
        assert self.elastic.comm is not None, "a rendezvous comes first"
        return self.elastic.comm

    @property
    def replica(self) -> SynchronousReplica | PeerReplica:
        """The replica that this worker trains. It exists after the first rendezvous."""
        assert self.built_replica is not None, "a rendezvous comes first"
        return self.built_replica

    @property
    def _synchronous_replica(self) -> SynchronousReplica:
        """The replica of a run whose members have changed."""
        replica = self.replica
        assert isinstance(replica, SynchronousReplica), "asynchronous runs have fixed members"
        return replica
