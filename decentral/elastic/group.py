"""Reconnects a worker with its peers after a failure, for both `run` and `launch`.

A worker whose exchange has failed finishes its step alone and joins a rendezvous. If its peers are
ahead, it first trains alone up to their step. Then all workers reconnect, new workers receive their
state, and a missed global average is repeated.
"""

import weakref
from collections.abc import Callable, Mapping
from typing import Any, Protocol, TypeVar

from decentral.elastic.rendezvous import Assignment, RendezvousClient
from decentral.network.peer import PeerComm

T = TypeVar("T")


class Trainee(Protocol):
    """The interface that an `ElasticGroup` requires of its worker."""

    @property
    def steps(self) -> int:
        """The number of steps that the worker has finished."""
        ...

    def connect(self, assignment: Assignment) -> PeerComm | None:
        """Connect to the workers in `assignment`. Return None if that fails."""
        ...

    def transfer_state(self, assignment: Assignment, comm: PeerComm) -> None:
        """Switch to `comm`, send the training state to new workers, and redo a failed average."""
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
                same=None if self.client.number else self._same,
            )
            self.alone_until = None if assignment.members else assignment.step
            if not assignment.members:
                return False
            if self._join(assignment):
                self.owes_average = False
                return True

    def together(self, purpose: str, exchange: Callable[[], T]) -> tuple[T, bool]:
        """Run the collective `exchange`, and repeat it with the remaining workers if it fails.

        Args:
            purpose: A label that all workers must agree on, such as "save".
            exchange: The function that communicates with all workers.

        Returns:
            The result of `exchange`, and whether it covers all workers. If the peers are at another
            point of the run, the flag is False and the result covers only this worker.
        """
        while True:
            assert self.comm is not None, "a rendezvous comes first"
            with self.comm.doing(purpose):
                result = exchange()
            if self.alone_until is not None and self.alone_until > self._trainee.steps:
                return result, False
            if not self._trainee.has_failed():
                return result, True
            if not self.rendezvous(may_join=False):
                return result, False

    def _join(self, assignment: Assignment) -> bool:
        """Connect to the assigned workers and transfer the state. Return True on success."""
        comm = self._trainee.connect(assignment)
        if self._trainee.on_any_process(comm is None) or comm is None:
            return False
        self.comm = comm
        self.client.begin(assignment)
        with comm.doing("state"):
            self._trainee.transfer_state(assignment, comm)
        if self._trainee.has_failed():
            return False
        self.client.report_joined()
        return True
