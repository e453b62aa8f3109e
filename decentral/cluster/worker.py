"""One worker of a run on a cluster: what its process does when the driver asks.

The driver calls a method of all members at the same time. If workers fail meanwhile, the others
hold a rendezvous (elastic/group.py), and finish the call together.
"""

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import TypeVar

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from decentral.cluster.asynchronous_peer import PeerReplica
from decentral.cluster.worker_parts import WorkerParts
from decentral.config.user_code import user_traceback
from decentral.elastic.group import ElasticGroup
from decentral.elastic.rendezvous import Assignment, RendezvousClient
from decentral.errors import StepError, UserError, WorkerError
from decentral.evaluation.averaged_model import averaged_buffers, averaged_metrics, mean_of_workers
from decentral.evaluation.diagnostics import diagnostics_of
from decentral.evaluation.own_models import own_metrics
from decentral.experiment import Experiment
from decentral.network.comm import consecutive_groups
from decentral.network.peer import PeerComm
from decentral.network.tcp.groups import group_of_one
from decentral.network.timeout import AdaptiveTimeout
from decentral.network.transport import Transport
from decentral.records.storage import Storage, StorageError, Written
from decentral.runs.state_files import Writing
from decentral.tasks import Sampler
from decentral.training.flat_model import FlatModel
from decentral.training.module_pass import ModulePass
from decentral.training.recovery import blank_state, change_workers, with_zeros
from decentral.training.replica import Replica
from decentral.training.segment import Batches, Report, Segment, combine_reports
from decentral.training.snapshot import Snapshot

AT_THE_END = ("global_average", "record", "watch", "measure", "drift")  # of a segment
CUT_SHORT = ("moved", "gradient_square", "variance")  # of a report: what nobody can repeat

T = TypeVar("T")


class ClusterWorker:
    """Worker `number`, or one of its processes. Call `rendezvous` first.

    Methods in which workers exchange something return None if the connections fail when others have
    finished the call already. Then call `rendezvous` again.

    local_rank: the number of this process among those of the worker, and how many these are. They
        share the model, and are torch's default process group.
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
        self._experiment, self._number, self._rendezvous = experiment, number, rendezvous
        self._local_rank, self._processes = local_rank
        kind = FlatModel
        if self._processes > 1:
            from decentral.cluster.sharded_model import ShardedModel  # takes seconds

            kind = ShardedModel
        self._model = kind(experiment.task.model, experiment.dtype, device)
        self._parts = WorkerParts(experiment, number, self._model, local_rank)
        # A worker that a script lets join again has its old process, and must not remember that.
        averaged = ModulePass(self._model, experiment.task).tensors
        self._as_new = Snapshot(averaged, model=self._model.module, loss=experiment.task.loss)
        self._diagnostics = diagnostics_of(experiment, device)
        idles = experiment.config.participation < 1
        self._timeout = AdaptiveTimeout(config.patience, config.timeout_s, idles=idles)
        self._replica: Replica | PeerReplica | None = None
        self._elastic = ElasticGroup(rendezvous, self)
        self.steps = 0  # finished steps
        self._has_begun = False
        self._plan: Sequence[Segment] = ()  # that the driver has asked for last
        self._reports: list[Report] = []  # of its segments, as far as they are finished
        self._writing: Writing | None = None
        own = f"-{self._local_rank}" if self._local_rank else ""
        self._file = f"worker-{number}{own}.pt"  # of a checkpoint
        self._gauges = None
        if any(logger.name == "ray" for logger in experiment.config.loggers):
            from decentral.cluster.worker_gauges import WorkerGauges  # the fork server has no Ray

            self._gauges = WorkerGauges(experiment.config.name, number)

    def close(self) -> None:
        """Leave the run."""
        if (comm := self._elastic.comm) is not None:
            comm.leave(self.steps)
            comm.close()
        self._rendezvous.end()
        if self._gauges is not None:
            self._gauges.close()

    # What needs no other worker.

    def step_seconds(self) -> float:
        return self._parts.step_seconds()

    def rehearse(
        self, step: int = 0, members: Sequence[int] | None = None, batches: Batches | None = None
    ) -> None:
        """See `WorkerParts`. Needs no `rendezvous`."""
        self._parts.rehearse(step, members, batches)

    def prepare(self) -> None:
        """Build the replica, and load the code of a step, before others wait for this worker."""
        self.rehearse()
        comm = PeerComm(None, Transport(group_of_one(), self._model.device, backend="gloo"))
        if not self._experiment.algorithm.rule.asynchronous:
            self._build(self._parts.sampler(), comm, None)

    def _build(self, sampler: Sampler, comm: PeerComm, store: dist.Store | None) -> None:
        self._gradient = self._parts.gradient(sampler)
        self._gradient.slowdown = self._experiment.faults.slowdown_of(self._number)
        self._replica = self._parts.replica(self._gradient, comm, store)

    def save(self, storage: Storage, folder: str) -> None:
        """Copy this worker's state, and begin to write it to a file of its own in `folder`."""
        if self._writing is not None:
            self._writing.result(wait=True)
        self._writing = Writing(storage, f"{folder}/{self._file}", self._trained.state_dict())

    def saved(self, wait: bool) -> Written | StorageError | None:
        """The file of the last `save`, or why there is none; None while it is being written."""
        if self._writing is None:
            return StorageError(f"{self._file} was not begun by this process")
        return self._writing.result(wait)

    def load(
        self, storage: Storage, folder: str, files: Mapping[str, Written]
    ) -> StorageError | None:
        """Continue from a file that `save` wrote. Returns the error if it cannot be read."""
        try:
            storage.load(folder, self._file, files, self._trained.load_state_dict)
            self._has_begun = True
        except StorageError as error:
            return error
        return None

    def bytes_sent(self) -> int:
        return self._trained.comm.bytes_sent

    # What all workers do together.

    def run(self, plan: Sequence[Segment]) -> tuple[list[Report], StepError | None]:
        """Run segments one after the other. Between them, workers do not wait for each other.

        Returns the reports of those that are finished, and the error that has ended the run.
        """
        self._plan, self.steps, error = plan, plan[0].start, None
        self._began, self._has_begun = time.perf_counter(), True
        try:
            if all(map(self._run_segment, plan)):
                # If connections fail now, the driver has the reports of all workers, or of none.
                self._together("step", self._wait_for_all)
        except StepError as raised:
            self.close()  # the others notice it at once
            error = raised
        reports, self._reports = self._reports, []
        return reports, error

    def evaluate(self) -> tuple[dict[str, float] | None, dict[str, list[float]]] | None:
        """The metrics of the averaged model, on the first worker, and those of this model."""
        averaged = self._together("evaluation", self._mean)
        if averaged is None:
            return None
        replica, values = self._trained, None
        if self._is_first:
            values = averaged_metrics(self._model, self._experiment, *averaged)
        own = replica.x.unsqueeze(0), replica.buffers.unsqueeze(0)
        return values, own_metrics(self._model, self._experiment, *own, [self._number])

    def diagnose(self, step: int) -> dict[str, float] | None:
        """The diagnostics of the averaged model, on the first worker."""
        averaged = self._together("evaluation", self._mean)
        if averaged is None or not self._is_first:
            return None
        assert self._diagnostics is not None, "asked for"
        return self._diagnostics.measure(step, *averaged)

    def average_model(self) -> dict[str, Tensor] | None:
        """The averaged model's state_dict, on the first worker."""
        averaged = self._together("evaluation", self._mean)
        if averaged is None or not self._is_first:
            return None
        return self._model.state_dict(*averaged, self._trained.counters)

    def _together(self, purpose: str, exchange: Callable[[], T]) -> T | None:
        """What an exchange of all workers gives; None if the others have finished it already."""
        result, is_of_all = self._elastic.together(purpose, exchange)
        return result if is_of_all else None

    def _wait_for_all(self) -> None:
        nothing = torch.zeros(1, device=self._model.device)
        self._joined.start_mean(nothing, self.steps, counted=False)()

    def _run_segment(self, segment: Segment) -> bool:
        """Take the steps of a segment. If an exchange fails, a rendezvous follows that step.

        Returns whether it is finished. It is not if another worker has ended the run by an error.
        """
        done: Report | None = None
        elastic = self._elastic
        while done is None or self.steps < segment.stop:
            if elastic.alone_until == self.steps:
                elastic.rendezvous(may_join=False)
                if elastic.alone_until == self.steps:
                    return False
            until = elastic.alone_until
            stop = segment.stop if until is None else min(until, segment.stop)
            piece = replace(segment, start=self.steps, stop=stop)
            if stop < segment.stop:
                piece = replace(piece, **dict.fromkeys(AT_THE_END, False))
            report = self._take_steps(piece)
            done = report if done is None else combine_reports(done, report)
            self.steps = report.stop
            if self._joined.failure is not None:
                if self.steps == segment.stop:
                    elastic.owes_average |= segment.global_average
                    done = replace(done, **dict.fromkeys(CUT_SHORT))
                elastic.alone_until = elastic.alone_until or self.steps
        self._reports.append(done)
        return True

    def _take_steps(self, segment: Segment) -> Report:
        comm, gradient, began = self._joined, self._gradient, time.perf_counter()
        comm.transport.timeout.start_segment()
        for stopwatch in (gradient.stopwatch, comm.transport.stopwatch):
            stopwatch.take()  # discard the time of an evaluation
        try:
            report = self._trained.run(segment.of_workers([self._number]))
        except StepError:
            raise
        except Exception as error:
            raise StepError(self._number, self._trained.step, user_traceback(error)) from error
        report = replace(
            report,
            compute_s=np.array([gradient.stopwatch.take()]),
            wait_s=np.array([comm.transport.stopwatch.take()]),
            ended=time.perf_counter() - self._began,
        )
        if self._gauges is not None:
            self._gauges.show(segment, report, time.perf_counter() - began)
        return report

    def new_comm(self) -> PeerComm:
        """Another PeerComm over the same connections, with buffers of its own."""
        group = self._joined.transport.group
        backend = self._experiment.config.ray.backend
        return PeerComm(None, Transport(group, self._model.device, backend=backend))

    def round_trips(self) -> dict[str, float]:
        """Seconds to the address of each other node and back."""
        return self._rendezvous.round_trips()

    def _mean(self) -> tuple[Tensor, Tensor]:
        x, buffers = mean_of_workers(self._trained, self.steps)
        if self._is_first:  # the others need no averaged model
            buffers = averaged_buffers(self._model, self._experiment, x, buffers)
        return x, buffers

    # Fault tolerance: see elastic/group.py.

    def rendezvous(self) -> None:
        """Wait for the others between two calls. New workers may join, with the others' mean."""
        self._elastic.rendezvous(may_join=True)

    def has_failed(self) -> bool:
        return self._joined.has_failed(self.steps)

    def on_any_process(self, value: bool) -> bool:
        if self._processes == 1:
            return value
        total = torch.tensor(float(value))
        dist.all_reduce(total)
        return bool(total > 0)

    def transfer_state(self, assignment: Assignment, comm: PeerComm) -> None:
        if self._experiment.config.ray.backend == "nccl":
            # NCCL opens its connections at the first collective; point to point needs them.
            comm.mean(torch.zeros(1, device=self._model.device), self.steps, counted=False)
        sampler = self._parts.sampler(assignment.members)
        if self._replica is None:
            self._build(sampler, comm, self._rendezvous.store_of(assignment))
        self._gradient.sampler = sampler
        self._change_workers(assignment)

    def connect(self, assignment: Assignment) -> PeerComm | None:
        members, experiment = assignment.members, self._experiment
        try:
            topology = experiment.topology_of(members)
        except UserError as error:
            raise WorkerError(
                f"there is no topology for the {len(members)} workers that are left: {error}"
            ) from None
        groups = consecutive_groups(len(members), experiment.algorithm.schedule.groups)
        backend, device = experiment.config.ray.backend, self._model.device
        connected = self._rendezvous.connect(assignment, self._number, groups, backend)
        if connected is None:
            return None
        group, own = connected
        self._timeout = self._timeout.for_new_group()
        transport = Transport(group, device, self._timeout, backend, owns_group=True)
        mixing = experiment.mixing(topology, members)
        return PeerComm(mixing, transport, own, self.on_any_process, carries_on=True)

    def _change_workers(self, assignment: Assignment) -> None:
        """Give new workers the mean of the others. Repeat what has failed at the end of a segment:
        a global average, and the distances for the record."""
        comm, replica, members = self._joined, self._trained, assignment.members
        root = next(row for row, worker in enumerate(members) if worker not in assignment.new)
        begins = not self._has_begun
        if assignment.new:
            begins = comm.share(begins, root, self.steps)
        if begins:
            if replica.comm is not comm:  # it was built for other workers
                store = self._rendezvous.store_of(assignment)
                self._replica = self._parts.replica(self._gradient, comm, store)
            self._weigh(members)
            return
        assert isinstance(replica, Replica), "asynchronous workers stay"
        self._weigh(members)
        new = None
        if assignment.new:
            is_new = self._number in assignment.new
            blank = blank_state(replica) if comm.rank == root else None
            blank = comm.share(blank, root, self.steps)
            if is_new and blank is not None:
                self._as_new.restore()
                replica.load_state_dict(with_zeros(blank))
                self.steps, self._has_begun = assignment.step, True
            new = torch.tensor(is_new, device=self._model.device)
        change_workers(replica, comm, new)
        ended = next(
            (i for i, _ in enumerate(self._reports) if self._plan[i].stop == self.steps), None
        )
        records = ended is not None and self._plan[ended].record
        if assignment.averages or records:
            between = self._experiment.algorithm.between
            rest = Segment(self.steps, self.steps, between, assignment.averages, records)
            report = replica.run(rest)
            if ended is not None and records:
                changed = dict.fromkeys(CUT_SHORT) | {"deviation": report.deviation}
                self._reports[ended] = replace(self._reports[ended], **changed)

    def _weigh(self, members: Sequence[int]) -> None:
        if isinstance(self._replica, Replica):
            number = torch.tensor(self._number, device=self._model.device)
            self._replica.weighting = self._experiment.weighting(number, members)
            self._replica.loss_scale = self._experiment.loss_scale(number, members)

    @property
    def _joined(self) -> PeerComm:
        assert self._elastic.comm is not None, "a rendezvous comes first"
        return self._elastic.comm

    @property
    def _trained(self) -> Replica | PeerReplica:
        assert self._replica is not None, "a rendezvous comes first"
        return self._replica

    @property
    def _is_first(self) -> bool:
        return self._joined.rank == 0
