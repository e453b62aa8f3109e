"""Reconnects a worker with its peers after a failure, for both `run` and `launch`.

A worker whose exchange has failed finishes its step alone and joins a rendezvous. If its peers are
ahead, it first trains alone up to their step. Then all workers reconnect, new workers receive their
state, and a missed global average is repeated.
"""

import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
import torch.distributed as dist
from scipy.sparse import csr_array

from decentral.network.peer import PeerComm
from decentral.network.rendezvous.neighbours import connect_neighbours
from decentral.network.rendezvous.rendezvous import Assignment, RendezvousClient
from decentral.network.tcp.groups import group_of_one
from decentral.network.timeout import AdaptiveTimeout
from decentral.network.transport import Transport


class ConnectionPlan(NamedTuple):
    """How one process connects to the members of a rendezvous.

    Attributes:
        worker: The number of the process's worker.
        groups: The ranks in each subgroup.
        device: The device of the tensors that the process exchanges.
        backend: "gloo" or "nccl".
        timeout: Provides the timeout of each exchange.
        create_comm: Returns the communicator, given the transport and the worker's subgroup.
        has_peers: False if other processes of the worker exchange on behalf of this process.
        matrices: The mixing matrices, whose links NCCL connects in advance.
        sends_to_everyone: Whether NCCL must connect all pairs of workers, as for a quantized mean.
    """

    worker: int
    groups: Sequence[np.ndarray]
    device: str
    backend: str
    timeout: AdaptiveTimeout
    create_comm: Callable[[Transport, dist.ProcessGroup | None], PeerComm]
    has_peers: bool = True
    matrices: Sequence[csr_array] = ()
    sends_to_everyone: bool = False


class Trainee(Protocol):
    """The interface that an `ElasticGroup` requires of its worker.

    `ElasticGroup._join` calls the methods from `plan_connection` to `repeat_average` in the order
    in which they are listed, on all members. `root` is the rank of a member that is not new.
    """

    @property
    def steps(self) -> int:
        """The number of steps that the worker has finished."""
        ...

    @property
    def has_begun(self) -> bool:
        """Whether the worker has started to train, or has loaded a state."""
        ...

    def plan_connection(self, assignment: Assignment) -> ConnectionPlan:
        """Return how this process connects to the workers in `assignment`."""
        ...

    def switch_to(self, assignment: Assignment, comm: PeerComm) -> None:
        """Adopt the members of `assignment` and their communicator, without communicating."""
        ...

    def begin_together(self, assignment: Assignment, root: int) -> None:
        """Prepare the first step of a run. The next three methods are then not called."""
        ...

    def transfer_state(self, assignment: Assignment, root: int) -> None:
        """Give the new workers the parts of `root`'s state that are copied instead of averaged."""
        ...

    def change_workers(self, assignment: Assignment, root: int) -> None:
        """Adapt the method's state to the members, and give new workers the others' mean."""
        ...

    def repeat_average(self, is_owed: bool) -> None:
        """Take the global average if it `is_owed`, and repeat any interrupted measurement."""
        ...

    def has_failed(self) -> bool:
        """Return whether an exchange has failed on any process of the worker."""
        ...

    def on_any_process(self, value: bool) -> bool:
        """Return whether `value` is true on any process of the worker."""
        ...


class ElasticGroup:
    """One process's view of a set of workers that may change.

    Args:
        client: The process's connection to the rendezvous server.
        trainee: The worker to keep connected.
        same: Settings that must be equal on all workers. The first rendezvous verifies them.

    Attributes:
        comm: The connection to the current members; None before the first rendezvous.
        alone_until: The step up to which a disconnected worker trains before the next rendezvous.
        owes_average: Whether a global average has failed since the last rendezvous.
    """

    def __init__(
        self, client: RendezvousClient, trainee: Trainee, same: Mapping[str, Any] | None = None
    ):
        self.client = client
        self._same = same
        self._trainee: Trainee = weakref.proxy(trainee)  # a cycle would keep its model in memory
        self.comm: PeerComm | None = None
        self.alone_until: int | None = None
        self.owes_average = False
        self._bytes_at_join = 0  # `comm.bytes_sent` before the first average through `comm`
        self._has_repeated = False  # whether `comm` has completed a collective that had failed

    @property
    def _has_exchanged(self) -> bool:
        """Whether an exchange of the method, or a repeated collective, has succeeded on `comm`.

        Other traffic proves nothing: barriers may work although all gossip fails.
        """
        if self.comm is None:
            return False
        return self._has_repeated or self.comm.bytes_sent > self._bytes_at_join

    def rendezvous(self, may_join: bool) -> bool:
        """Wait for the remaining workers and reconnect with them.

        Args:
            may_join: Whether new workers may join at this rendezvous.

        Returns:
            True if connected; False if this worker must first train alone up to `alone_until`.
        """
        while True:
            assignment = self.client.wait_for_others(
                self.comm,
                step=self._trainee.steps,
                averages=self.owes_average,
                may_join=may_join,
                has_exchanged=self._has_exchanged,
                same=None if self.client.number else self._same,
            )
            self.alone_until = None if assignment.members else assignment.step
            if not assignment.members:
                return False
            if self._join(assignment):
                self.owes_average = False
                return True

    def together[T](self, purpose: str, exchange: Callable[[], T]) -> tuple[T, bool]:
        """Run the collective `exchange`, and repeat it with the remaining workers if it fails.

        Args:
            purpose: A label that all workers must agree on, such as "save".
            exchange: The function that communicates with all workers.

        Returns:
            The result of `exchange`, and whether it covers all workers. If the peers are at another
            point of the run, the flag is False and the result covers only this worker.
        """
        has_failed_here = False
        while True:
            assert self.comm is not None, "a rendezvous comes first"
            was_connected = self.comm.failure is None
            with self.comm.doing(purpose):
                result = exchange()
            if self.alone_until is not None and self.alone_until > self._trainee.steps:
                return result, False
            if not self._trainee.has_failed():
                self._has_repeated |= has_failed_here
                return result, True
            has_failed_here |= was_connected
            if not self.rendezvous(may_join=False):
                return result, False

    def _join(self, assignment: Assignment) -> bool:
        """Connect to the assigned workers and transfer the state. Return True on success.

        After a failed exchange, the sequence continues without the peers, because the other
        processes of this worker may wait for this process in any part of it.
        """
        trainee = self._trainee
        plan = trainee.plan_connection(assignment)
        comm = self._connect(assignment, plan)
        if trainee.on_any_process(comm is None) or comm is None:
            return False
        self.comm = comm
        self._has_repeated = False
        self.client.begin(assignment)
        is_new = [worker in assignment.new for worker in assignment.members]
        root = is_new.index(False)
        with comm.doing("state"):
            if plan.backend == "nccl":
                _start_nccl(comm, assignment, plan)
            trainee.switch_to(assignment, comm)
            has_begun = comm.share(trainee.has_begun, root, trainee.steps)
            if has_begun:
                if assignment.new:
                    trainee.transfer_state(assignment, root)
                trainee.change_workers(assignment, root)
                self._bytes_at_join = comm.bytes_sent
                trainee.repeat_average(assignment.averages)
            else:
                trainee.begin_together(assignment, root)
                self._bytes_at_join = comm.bytes_sent
        if trainee.has_failed():
            return False
        self.client.report_joined()
        return True

    def _connect(self, assignment: Assignment, plan: ConnectionPlan) -> PeerComm | None:
        """Open the process groups, and return their communicator. Return None on failure."""
        if plan.has_peers:
            groups = self.client.connect(assignment, plan.worker, plan.groups, plan.backend)
            if groups is None:
                return None
            everyone, subgroup = groups
            disconnected = self.client.disconnected
        else:
            everyone = group_of_one()
            subgroup = None
            disconnected = None
        plan.timeout.reset()
        transport = Transport(
            everyone,
            plan.device,
            plan.timeout,
            plan.backend,
            owns_group=True,
            disconnected=disconnected,
        )
        return plan.create_comm(transport, subgroup)


def _start_nccl(comm: PeerComm, assignment: Assignment, plan: ConnectionPlan) -> None:
    """Create NCCL's communicators, and connect the neighbours."""
    torch.cuda.empty_cache()  # NCCL cannot use the memory that torch has cached in earlier steps
    comm.start_nccl(assignment.step)
    if not assignment.is_ending:  # a failure would prevent the checkpoint
        connect_neighbours(comm, plan.matrices, assignment.step, plan.sends_to_everyone)
