"""The strategy of `wrap` under `decentral.launch`, where workers may fail or join.

After a failed exchange, or when the driver asks for it, all workers hold a rendezvous
(rendezvous/group.py). New workers receive the mean of the others, and a global average that was due
is taken then. The user's loop does not notice any of this.
"""

import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, ClassVar, NoReturn

import torch
import torch.distributed as dist
from torch import Tensor, nn

from decentral.algorithms import Algorithm
from decentral.config.choices import Choices
from decentral.core.events import consecutive_groups
from decentral.core.segment import Segment
from decentral.errors import UserError
from decentral.network.peer import PeerComm
from decentral.network.rendezvous.control_channel import ControlChannel
from decentral.network.rendezvous.group import ConnectionPlan, ElasticGroup
from decentral.network.rendezvous.rendezvous import Assignment, RendezvousClient
from decentral.network.tcp.groups import group_of_one
from decentral.network.timeout import FixedTimeout
from decentral.network.transport import Transport
from decentral.topology import Topology
from decentral.training.recovery import change_workers
from decentral.utils.messages import warn
from decentral.wrapper.checkpoint import Stateful
from decentral.wrapper.core.checks import replace_different
from decentral.wrapper.core.model import UserModel, averaged_buffers, parameters_in, unwrapped
from decentral.wrapper.core.replica_groups import ReplicaGroups, create_comm
from decentral.wrapper.core.user_optimizers import UserOptimizers
from decentral.wrapper.peers.pace import MeasuredPace
from decentral.wrapper.peers.peers import Peers
from decentral.wrapper.saving.folder import NotWrittenError, WorkersChanged
from decentral.wrapper.saving.state import add_tensors, check_states, load_extra_state, state_of

ONE_WRAP = (
    "under decentral.launch, only the last wrap before worker.steps is connected to the other"
    " workers, and this optimizer is from another wrap. Wrap all networks in one call, as in"
    " decentral.wrap(torch.nn.ModuleList([generator, critic]), [optimizer_g, optimizer_c], ...),"
    " whose step() steps all these optimizers. Limit each loss to its own network with"
    " loss.backward(inputs=[*critic.parameters()]). Or use torchrun, which allows several wraps"
)


class Launched:
    """What a process knows about the `decentral.launch` run that started it.

    Args:
        worker: This worker's number. Some other numbers may be absent from the run.
        processes: The number of processes of each worker.
        channel: The connection to the driver.
        rendezvous: The client through which this worker meets the others.
    """

    current: ClassVar[Launched | None] = None
    """Set where `decentral.launch` has started this process."""

    def __init__(
        self,
        worker: int,
        processes: Sequence[int],
        channel: ControlChannel,
        rendezvous: RendezvousClient,
    ):
        self.worker, self.processes = worker, processes
        self.channel, self.rendezvous = channel, rendezvous
        self.peers: ElasticPeers | None = None  # set by `wrap`
        self.has_started = False  # whether a loop over `worker.steps` has begun


class ElasticPeers(Peers):
    """The strategy for workers that may fail or join. `start` connects the worker for training.

    Args:
        launched: This process's connection to the `decentral.launch` run.
        same: The arguments of `wrap` that must be equal on all workers.
        choices: The user's settings for `wrap`, as config sections.
        topology_of: Returns the topology for a given set of present workers.
        **options: Keyword arguments for `MethodState`.
    """

    has_one_group: ClassVar[bool] = False

    def __init__(
        self,
        model: UserModel,
        optimizers: UserOptimizers,
        algorithm: Algorithm,
        topology: Topology | None,
        *,
        launched: Launched,
        same: Mapping[str, Any],
        choices: Choices,
        topology_of: Callable[[tuple[int, ...]], Topology | None],
        timeout_s: float,
        **options: Any,
    ):
        device = str(model.parameters.device)
        self._timeout = FixedTimeout(timeout_s)
        comm = PeerComm(None, Transport(group_of_one(), device, self._timeout, "gloo"))
        super().__init__(model, optimizers, algorithm, comm, topology, **options)
        self.choices = choices
        self._launched = launched
        self._topology_of = topology_of
        self._rendezvous = launched.rendezvous
        self._elastic = ElasticGroup(launched.rendezvous, self, dict(same))
        self._has_started = False
        self._is_due = False  # whether a rendezvous comes before the next step
        self._others: Mapping[str, Stateful] = {}
        self._groups = len(self.optimizers.param_groups)
        launched.peers = self
        launched.rendezvous.heartbeat.timeout = self._timeout

    def start(self, others: Mapping[str, Stateful]) -> None:
        """Join the other workers at the beginning of a loop.

        `others` holds objects such as schedulers, whose state new workers copy from an existing
        worker.
        """
        self._others = others
        self._has_started = self._launched.has_started = True
        self._elastic.rendezvous(may_join=True)

    def _connect(self) -> bool:
        """Connect for a collective, which may come before `start`. Return whether that succeeded.

        A worker that arrives after the others have met stays alone until `start`, because they are
        past this collective.
        """
        if self._has_started:
            return True
        if self._launched.has_started or self._launched.peers is not self:
            raise UserError(ONE_WRAP)
        return self._elastic.comm is not None or self._elastic.rendezvous(may_join=False)

    def copy_model(self) -> list[Tensor]:
        self._connect()  # the first rendezvous replaces the weights
        return super().copy_model()

    @property
    def module(self) -> nn.Module:
        return self.model.module

    @property
    def has_begun(self) -> bool:
        """Whether this worker has taken a step or loaded a state."""
        return not self.is_new

    def run_step(self, segment: Segment, skips: bool = False) -> None:
        """Run the one step in `segment`. Schedule a rendezvous after a failure or on request."""
        if not self._launched.has_started:
            raise UserError(
                "the worker has not joined the others; loop over worker.steps(...), which waits for"
                " them"
            )
        if self._uses_scaler and self.gradients.is_due:
            self._check_scaler()
        exchanges = self.replica.exchanges(segment)
        if exchanges and not self._has_started:
            gossips = self.algorithm.needs_topology and not segment.global_average
            if gossips or len(self._launched.processes) > 1:  # a lone worker is its own average
                raise UserError(ONE_WRAP)
        if segment.global_average and self._rendezvous.has_ended:
            self.comm.leave(segment.start)  # it would fail
        super().run_step(segment, skips)
        if self._elastic.alone_until is not None:
            self._elastic.owes_average |= segment.global_average
        elif exchanges and self._needs_rendezvous(segment.global_average):
            self._elastic.owes_average, self._is_due = segment.global_average, True

    def _check_scaler(self) -> None:
        """Raise UserError unless a new worker would get the loss scale of the others."""
        if not any(isinstance(each, torch.amp.GradScaler) for each in self._others.values()):
            raise UserError(
                "the workers average scaled gradients, so a new worker needs their loss scale, but"
                " the GradScaler was not passed; loop over worker.steps(..., scaler=scaler)"
            )

    def uneven_inputs(self, announce_batch: Callable[[], None]) -> NoReturn:
        """Raise UserError, because `optimizer.join()` is unsupported under `decentral.launch`."""
        raise UserError(
            "under decentral.launch, join() does not work; loop over worker.steps(loader, steps),"
            " which gives all workers the same number of batches"
        )

    def _follow_changes(self) -> None:
        """Adapt to newly frozen or unfrozen parameters. Raise UserError for an added group."""
        if added := len(self.optimizers.param_groups) - self._groups:
            raise UserError(
                "with decentral.launch, all parameter groups must be there before wrap, or new"
                f" workers would lack them; {added} came later. Add them before wrap, frozen by"
                " requires_grad_(False), and unfreeze them later"
            )
        super()._follow_changes()

    def end_step(self) -> None:
        """Hold a rendezvous if one is due.

        This is separate from `step` because new workers copy the state of schedulers, which the
        loop advances after `step`.
        """
        until = self._elastic.alone_until
        if self._is_due if until is None else until == self.steps:
            self._elastic.rendezvous(may_join=True)

    def together[T](self, purpose: str, exchange: Callable[[], T]) -> T:
        """Return the result of the collective `exchange`, retrying if a worker fails.

        `purpose` is a label that must be equal on all workers.
        """
        if not self._connect():
            return exchange()
        result, is_of_all = self._elastic.together(purpose, exchange)
        if not is_of_all:
            warn(
                "Could not average with the other workers at step %d; using this worker's model.",
                self.steps,
            )
        return result

    def shared(self, text: str) -> str:
        """Broadcast the first worker's `text`, such as a checkpoint id, and return it."""
        return self.together("saving", lambda: self.comm.share(text, 0, self.steps))

    def wait_for(self, saving: Future[None]) -> None:
        """Wait until the checkpoint is written, or is abandoned because a worker failed."""
        while self.on_any_process(not _has_ended(saving)):
            has_failure = self.on_any_process(self._rendezvous.has_failure)
            if has_failure and not self._elastic.rendezvous(may_join=False):
                return
            time.sleep(0.05)

    def has_saved(self, saving: Future[None]) -> bool:
        """Wait for the last checkpoint, and return whether it is complete for all workers.

        Raises:
            NotWrittenError: If a worker could not write it.
        """
        self.wait_for(saving)
        error = saving.exception()
        lacks = self._as_tensor(self.on_any_process(error is not None))
        lacks = self.together("saving", lambda: self.mean_of_workers(lacks))
        if isinstance(error, NotWrittenError):
            raise error
        return not self.on_any_process(bool(lacks > 0))

    def check_ready(self) -> None:
        """Do nothing, because a failed exchange leads to a rendezvous instead of an error."""

    def _needs_rendezvous(self, averages: bool) -> bool:
        """Return whether an exchange has failed or the driver has requested a rendezvous.

        Args:
            averages: Whether this step has a global average, at which all workers can agree.
        """
        has_ended = self._as_tensor(self._rendezvous.has_ended)
        if averages and not self.algorithm.overlap:  # this would wait behind the average in flight
            has_ended = self.replica_groups.share(self.mean_of_workers(has_ended))
        return self.on_any_process(self.comm.failure is not None or bool(has_ended > 0))

    def has_failed(self) -> bool:
        """Return whether a test all-reduce over all workers fails on any process of this worker."""
        self.mean_of_workers(self._as_tensor(0))
        return self.on_any_process(self.comm.failure is not None)

    def _as_tensor(self, value: float) -> Tensor:
        return torch.tensor([value], dtype=torch.float64, device=self.replica.x.device)

    def on_any_process(self, value: bool) -> bool:
        """Return whether `value` is true on any process of this worker."""
        return bool(self.replica_groups.sum(torch.tensor(float(value))) > 0)

    def plan_connection(self, assignment: Assignment) -> ConnectionPlan:
        """Return how this process connects to the workers in `assignment`.

        On each of these workers, this process connects to the process that has the same model
        shard.
        """
        members = assignment.members
        replica_groups = self._replica_groups_of(assignment)

        def create(transport: Transport, subgroup: dist.ProcessGroup | None) -> PeerComm:
            self._topology = self._topology_of(members)
            mixing = self.algorithm.mixing(self._topology)
            comm = create_comm(replica_groups, mixing, transport, subgroup, survives_failure=True)
            comm.continue_from(self.comm.bytes_sent)
            return comm

        return ConnectionPlan(
            worker=self._launched.worker,
            groups=consecutive_groups(len(members), self.algorithm.schedule.groups),
            device=str(self.replica.x.device),
            backend="gloo",
            timeout=self._timeout,
            create_comm=create,
            has_peers=replica_groups.exchanges,
        )

    def _replica_groups_of(self, assignment: Assignment) -> ReplicaGroups:
        members, every = [*assignment.members], self._launched.processes
        sizes = tuple(every[member] for member in members) if self.replica_groups.sizes else ()
        number = members.index(self._launched.worker)
        return self.replica_groups._replace(workers=members, number=number, sizes=sizes)

    def switch_to(self, assignment: Assignment, comm: PeerComm) -> None:
        """Use `comm`, which connects the workers in `assignment`, for all further exchanges."""
        self.comm = comm
        self.model.replica_groups = self._replica_groups_of(assignment)
        self._is_due = False
        self.gradients.watch()  # as a new worker does
        if self.method.pace is not None:
            self.method.pace = MeasuredPace(comm, self.replica_groups, self.replica.x.device)

    @torch.no_grad()
    def begin_together(self, assignment: Assignment, root: int) -> None:
        """Start all workers from the weights of the worker of rank `root`."""
        module = unwrapped(self.module)
        self._take_tensors([*module.parameters(), *module.buffers()], root, is_new=True)
        self._adapt_replica(root, new=None)
        self._update_module()

    @torch.no_grad()
    def transfer_state(self, assignment: Assignment, root: int) -> None:
        """Give joining workers the state that is not averaged, from the worker of rank `root`."""
        is_new = self._launched.worker in assignment.new
        module = unwrapped(self.module)
        self._take_blank_state(module, root, is_new)
        self._take_tensors(self._never_averaged(module), root, is_new)

    @torch.no_grad()
    def change_workers(self, assignment: Assignment, root: int) -> None:
        """Adapt the method to the members. Joining workers get the mean model and state."""
        new = None
        if assignment.new:
            is_new = self._launched.worker in assignment.new
            new = torch.tensor(is_new, device=self.replica.x.device)
        self._adapt_replica(root, new)

    @torch.no_grad()
    def repeat_average(self, is_owed: bool) -> None:
        """Take a global average if it `is_owed`, and copy the replica into the user's module."""
        if is_owed:
            between = self.algorithm.between
            self.replica.run_steps(
                Segment(self.steps, self.steps, between, global_average=True, record=False)
            )
            self.optimizers.average_remembered(self.replica.mean_)
        self._update_module()

    def _adapt_replica(self, root: int, new: Tensor | None) -> None:
        """Adopt the schedule of `root`, and switch the replica to the current workers.

        `new` says whether this worker receives the mean of the others. It is None if none does.
        """
        comm = self.comm
        # A failure may have changed this worker's schedule.
        position = self.position.tensor(comm.n, comm.rank, comm.bytes_sent)
        position = comm.share(position, root, self.steps)
        self.position.load_schedule(position, with_average=self.has_begun)
        self.model.gather()
        with self.optimizers.exchanging():
            change_workers(self.replica, comm, new)

    def _update_module(self) -> None:
        """Copy the replica into the user's module. This does not count as a change by the user."""
        self.model.scatter()
        self._loaded_weights.forget()
        self.method.replaced.forget()

    def _take_blank_state(self, module: nn.Module, root: int, is_new: bool) -> None:
        """Initialize joining workers from the worker `root`, with zeroed optimizer tensors.

        Step counts, parameter groups and the state of objects such as schedulers are copied. All
        workers must call this. `is_new` says whether this worker is joining.
        """
        blank = None
        self.replica.errors.clear()  # a join drops them, so they need not be sent
        if self.comm.rank == root:
            tensors, rest = state_of(module, self)
            rest["others"] = {name: other.state_dict() for name, other in self._others.items()}
            check_states(rest["others"] | {"model": rest["model"]})
            dtypes = {key: t.dtype for key, t in tensors.items() if key.startswith("optimizer/")}
            blank = dtypes, rest
        blank = self.comm.share(blank, root, self.steps)
        if not is_new or blank is None:
            return
        dtypes, rest = blank
        add_tensors(rest["state"], dtypes, module)
        self.load_state_dict({"state": rest["state"], "param_groups": rest["param_groups"]})
        # The other workers have loaded nothing, and all drop their rank-dependent state anyway.
        self.method.has_moved = None
        # The others may have frozen and unfrozen parameters at steps that this worker never sees.
        trained = {*self.model.named.values()}
        for parameter in parameters_in(self.optimizers.param_groups):
            parameter.requires_grad_(parameter in trained)
        self.comm.continue_from(0)
        load_extra_state(module, rest["model"])
        for name, other in self._others.items():
            other.load_state_dict(rest["others"][name])

    def _never_averaged(self, module: nn.Module) -> list[Tensor]:
        """List the tensors that are not averaged, such as frozen parameters and integer buffers."""
        averaged = {id(parameter) for parameter in self.model.named.values()}
        if self.replica.shared_buffers.numel():
            averaged |= {id(part.get_buffer(name)) for part, name in averaged_buffers(module)}
        tensors = (*module.parameters(), *module.buffers())
        return [tensor for tensor in tensors if id(tensor) not in averaged]

    def _take_tensors(self, tensors: Sequence[Tensor], root: int, is_new: bool) -> None:
        """Copy `tensors` from the worker `root` to joining workers, skipping those already equal.

        All workers must call this. `is_new` says whether this worker is joining.
        """

        def exchange(local: Tensor) -> Tensor:
            copy = self.comm.copy_of(local, root, self.steps)
            return copy if is_new else local

        replace_different(tensors, exchange, self.comm, self.model)


def _has_ended(saving: Future[None]) -> bool:
    """Return whether a checkpoint has been written, or abandoned by all workers.

    Any other error from writing is raised, because the other workers would wait for this process.
    """
    if not saving.done():
        return False
    with suppress(WorkersChanged, NotWrittenError):
        saving.result()
    return True
