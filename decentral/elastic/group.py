"""Brings a worker back together with the others after a failure, for `run` and for `launch`.

A worker whose exchange has failed finishes its step alone, and goes to a rendezvous. If others are
ahead, it first trains alone up to their step. Then all connect again, new workers get their state,
and a global average that was missed is made up for.
"""

import weakref
from collections.abc import Callable, Mapping
from typing import Any, Protocol, TypeVar

from decentral.elastic.rendezvous import Assignment, RendezvousClient
from decentral.network.peer import PeerComm

T = TypeVar("T")


class Trainee(Protocol):
    """What an elastic group needs of the worker that it keeps connected."""

    @property
    def steps(self) -> int:
        """The steps that the worker has finished."""
        ...

    def connect(self, assignment: Assignment) -> PeerComm | None:
        """Connect to the assigned workers. Returns None if that fails."""
        ...

    def transfer_state(self, assignment: Assignment, comm: PeerComm) -> None:
        """Go on over `comm`: give new workers their state, and take an average that is due."""
        ...

    def has_failed(self) -> bool:
        """Whether an exchange has failed. All processes of the worker get the same answer."""
        ...

    def on_any_process(self, value: bool) -> bool:
        """Whether the value is true on any process of the worker."""
        ...


class ElasticGroup:
    """One process's view of a set of workers that may change.

    same: what must be equal on all workers. The first rendezvous compares it.
    comm: connects the present workers; None before the first rendezvous.
    alone_until: the step at which a worker without the others goes to the next rendezvous.
    owes_average: whether a global average has failed since the last rendezvous.
    """

    def __init__(
        self, client: RendezvousClient, trainee: Trainee, same: Mapping[str, Any] | None = None
    ):
        self.client, self._same = client, same
        self._trainee: Trainee = weakref.proxy(trainee)  # or a cycle would keep its model in memory
        self.comm: PeerComm | None = None
        self.alone_until: int | None = None
        self.owes_average = False

    def rendezvous(self, may_join: bool) -> bool:
        """Wait for the others, and go on with those that are left, and with new ones if they
        `may_join`. Returns False if this worker must go on alone, up to `alone_until`."""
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
        """What an exchange of all workers returns. If it fails, those that are left repeat it.

        The second result is False if the others are at another point of the run. The first is then
        what the exchange gives for this worker alone.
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
        """Connect to the others, and transfer the state. Returns whether that has worked."""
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
