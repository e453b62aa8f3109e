"""The driver's side of the rendezvous (rendezvous.py): decides which workers train together."""

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch.distributed as dist

from decentral.errors import WITHOUT_NCCL, WorkerError
from decentral.network.agreement import differing
from decentral.network.rendezvous.control_channel import Inbox
from decentral.network.rendezvous.rendezvous import Assignment, ending_key, failure_key, leaving_key
from decentral.utils.wall_clock import REAL_TIME, WallClock

LEAVING_S = 5.0  # timeout for finished workers to stop using the store
# Consecutive attempts of the same workers to connect: at the start of a run, and later.
MAX_FIRST_ATTEMPTS, MAX_ATTEMPTS = 5, 20
MAX_FAILED_RECOVERIES = 5  # consecutive ones of the same workers, without a successful exchange
# The peers of the worker at fault see only a closed connection or an abort.
SECONDARY_ERROR = re.compile("aborted|closed|reset by peer|broken pipe", re.IGNORECASE)


@dataclass
class Participant:
    """The driver's record of a worker.

    Attributes:
        worker: The worker's number.
        incarnation: Distinguishes successive workers that have the same number.
        processes: The number of processes of the worker.
        requests: The pending rendezvous request of each waiting process.
        has_state: Whether the worker has joined its peers and holds the training state.
        was_assigned: Whether a rendezvous has named this incarnation as a member.
        has_finished: Whether the worker has returned from its last call.
        is_idle: Whether the worker has finished the driver's call and waits for the next call.
        node: The address of the node of the worker's first process.
        pid: The id of that process.
    """

    worker: int
    incarnation: str
    processes: int = 1
    requests: dict[int, dict[str, Any]] = field(default_factory=dict)
    has_state: bool = False
    was_assigned: bool = False
    has_finished: bool = False
    is_idle: bool = False
    node: str = ""
    pid: int = 0

    def __str__(self) -> str:
        where = f" (process {self.pid} on node {self.node})" if self.node else ""
        return f"worker {self.worker}{where}"

    @property
    def is_waiting(self) -> bool:
        """Whether all processes of the worker wait at a rendezvous."""
        return len(self.requests) == self.processes

    @property
    def step(self) -> int:
        """The number of steps that a waiting worker has finished."""
        return self.requests[0]["step"]


class RendezvousResult(NamedTuple):
    """A rendezvous whose workers have all connected.

    Attributes:
        step: The step from which the members continue.
        since: The time, on the server's clock, at which the first worker began to wait.
        members: The workers that train together.
        new: The members that have newly joined.
        failures: The failed exchanges that led to the rendezvous, as (reporting worker, failure).
    """

    step: int
    since: float
    members: tuple[int, ...]
    new: tuple[int, ...]
    failures: list[tuple[int, dict[str, Any]]]


class RendezvousServer[G: Participant]:
    """Coordinates the rendezvous of the workers of a run.

    Args:
        store: The store through which the workers send their requests.
        expected: The number of workers of the first rendezvous.
        on_connected: Called when all members of a rendezvous have connected.
        clock: The source of time.

    Attributes:
        participants: The workers, by number.
        expected: The number of workers of the first rendezvous.
        awaited: The workers that the next rendezvous must include.
        step: The step of the last rendezvous.
        admits: Whether new workers may join a run that has begun.
        is_requested: Whether a rendezvous has been requested and has not begun yet.
        stop_reason: Set if recoveries lead to no successful exchange. The workers still reconnect,
            so that they can save.
    """

    def __init__(
        self,
        store: dist.Store,
        expected: int,
        on_connected: Callable[[RendezvousResult], None],
        clock: WallClock = REAL_TIME,
    ):
        self.participants: dict[int, G] = {}
        self.step = 0
        self.admits = True
        self._store = store
        self._inbox = Inbox(store)
        self.expected = expected
        self._on_connected = on_connected
        self._clock = clock
        self._result = RendezvousResult(0, 0.0, (), (), [])
        self._connecting: set[int] = set()  # the members of `_result` that have not connected yet
        self._failures: list[tuple[int, dict[str, Any]]] = []  # since the last completed rendezvous
        self._arrived: set[int] = set()  # new workers since the last completed rendezvous
        self._generation = 0  # the number of the last rendezvous
        self.is_requested = True
        self.awaited: set[int] = set()
        self.stop_reason: str | None = None
        self._failed_recoveries = 0
        self._attempt = 0
        self._failed_attempts, self._max_attempts = 0, MAX_FIRST_ATTEMPTS
        # The first worker that reported its arguments of `wrap`, and those arguments.
        self._same: tuple[int, dict[str, Any]] | None = None

    def is_member(self, participant: G) -> bool:
        """Return whether a worker holds the training state, or is receiving it."""
        is_assigned = participant.worker in self._connecting and participant.was_assigned
        return participant.has_state or is_assigned

    def read(self) -> Iterator[tuple[G, dict[str, Any]]]:
        """Handle new rendezvous messages, and yield all other messages as (sender, message)."""
        senders = {
            f"{participant.incarnation}/{process}": (participant, process)
            for participant in self.participants.values()
            for process in range(participant.processes)
        }
        for sender, message in self._inbox.take(senders):
            participant, process = senders[sender]
            if message["kind"] == "rendezvous":
                participant.requests[process] = message | {"since": self._clock.now()}
                if message["failure"] is not None:
                    self._failures.append((participant.worker, message["failure"]))
                    self.disconnect()
                if message["same"] is not None:
                    self._same = self._same or (participant.worker, message["same"])
                    require_same(*self._same, participant.worker, message["same"])
            elif message["kind"] == "joined":
                participant.has_state = True
                if participant.worker in self._connecting:
                    self._connecting.remove(participant.worker)
                    if not self._connecting:
                        self._failures, self._arrived = [], set()
                        self._max_attempts = MAX_ATTEMPTS
                        self._on_connected(self._result)
            else:
                yield participant, message

    def complete_rendezvous(self) -> dict[int, str]:
        """Tell the workers who trains together from now on, if all of them are waiting.

        The driver calls this repeatedly. Each call gets as far as it can through these phases:

        1. Gather: wait until every active worker has arrived, or is idle.
        2. Resolve partitions: let the driver drop workers that cannot reach the others.
        3. Catch up: workers that are behind continue alone, and return to phase 1.
        4. Assign: name the members. They connect, and `read` notes when all have done so.

        Returns:
            {worker: reason} for the workers to drop because two nodes cannot reach each other. If
            it is not empty, the workers have not been answered yet.

        Raises:
            WorkerError: If the same workers have failed too often to connect, or at one step.
        """
        if any(not self.participants[worker].is_waiting for worker in self.awaited):
            return {}
        active, joining = self._gather()
        if not active or not all(each.is_waiting or each.is_idle for each in active):
            return {}
        waiting = [each for each in (*active, *joining) if each.is_waiting]
        if partitioned := self._partitioned_workers(waiting):
            return partitioned
        if any(each.is_idle for each in active) or len({each.step for each in active}) > 1:
            self._let_catch_up(active)
        else:
            self._assign(active, joining)
        return {}

    @property
    def _is_first(self) -> bool:
        """Whether the next rendezvous starts the run, because no worker holds a state yet."""
        return not any(each.has_state for each in self.participants.values())

    def _gather(self) -> tuple[list[G], list[G]]:
        """Return the active workers, whose state continues, and the new ones that wait to join.

        New workers that cannot join yet are answered at once, and the others cause a request for a
        rendezvous. No worker is active until all `expected` ones wait at the first rendezvous.
        """
        participants = [self.participants[worker] for worker in sorted(self.participants)]
        active = [each for each in participants if each.has_state and not each.has_finished]
        joining = [each for each in participants if not each.has_state and each.is_waiting]
        if self._is_first:
            if len(joining) < self.expected:
                return [], []
            active, joining = joining[:1], joining[1:]  # all start from the first worker's state
        else:
            for participant in [*joining]:
                if not participant.requests[0]["may_join"]:
                    self._answer(participant, Assignment(self.step))
                    joining.remove(participant)
            if not active or not self.admits:
                joining = []
        if joining:
            self.request_rendezvous()
        return active, joining

    def _let_catch_up(self, active: Sequence[G]) -> None:
        """Tell the waiting workers that are behind to continue alone, up to the latest step."""
        # If one worker has finished the driver's call, its peers have no exchange left in it.
        is_idle = any(each.is_idle for each in active)
        waiting = [each for each in active if each.is_waiting]
        if is_idle and waiting:
            self.request_rendezvous()  # so that all workers reconnect before the next call
        step = max((each.step for each in waiting), default=0)
        for participant in waiting:
            if is_idle or participant.step < step:
                self._answer(participant, Assignment(step))

    def _assign(self, active: Sequence[G], joining: Sequence[G]) -> None:
        """Begin the next generation with the `active` workers, which all wait at the same step.

        The `joining` workers become members too, unless an active one cannot take them in now.
        """
        step = active[0].step
        requests = _requests_of(active)
        new = joining if self._is_first or all(request["may_join"] for request in requests) else []
        self.request_rendezvous()
        self._attempt = self._attempt + 1 if step == self.step and self._generation else 0
        self._generation += 1
        self.is_requested = False
        self.step = step
        self.awaited = set()
        together = sorted([*active, *new], key=lambda participant: participant.worker)
        members = tuple(participant.worker for participant in together)
        self._check_attempts(together, members == self._result.members)
        is_ending = self.stop_reason is not None
        owes_average = any(request["averages"] for request in requests)
        assignment = Assignment(
            step,
            self._generation,
            members,
            tuple(participant.worker for participant in new),
            owes_average and not is_ending,  # its failure would prevent the checkpoint
            min(self._attempt, 5),
            is_ending,
        )
        since = min(request["since"] for request in requests)
        self._arrived = (self._arrived | {*assignment.new}) & {*members}
        new = tuple(sorted(self._arrived))
        self._result = RendezvousResult(step, since, members, new, self._failures)
        self._connecting = {*members}
        for participant in together:
            participant.was_assigned = True
            self._answer(participant, assignment)

    def _check_attempts(self, members: Sequence[G], are_unchanged: bool) -> None:
        """Count the failures of the waiting `members` to connect, and then those to exchange.

        `are_unchanged` means that the previous rendezvous had the same worker numbers.

        Raises:
            WorkerError: If the workers have failed too often.
        """
        has_failed = self._connecting and are_unchanged
        self._failed_attempts = self._failed_attempts + 1 if has_failed else 0
        if self._failed_attempts >= self._max_attempts:
            message = (
                f"the workers could not connect to each other in {self._failed_attempts} attempts"
            )
            raise WorkerError(_with_error(message, members))
        if are_unchanged and all(member.was_assigned for member in members):
            self._check_recoveries(members)
        else:
            self._failed_recoveries = 0  # the change of workers explains a failed exchange

    def _check_recoveries(self, members: Sequence[G]) -> None:
        """Set `stop_reason` if the waiting `members` keep reconnecting without any exchange.

        Raises:
            WorkerError: If the workers then keep repeating a collective, so that they cannot save.
        """
        requests = _requests_of(members)
        if any(request["connect_error"] for request in requests):
            return  # no exchange was tried
        if any(request["has_exchanged"] for request in requests):
            self._failed_recoveries = 0
        elif any(request["failure"] for request in requests):
            self._failed_recoveries += 1
        if self.stop_reason is None and self._failed_recoveries >= MAX_FAILED_RECOVERIES:
            message = (
                "no exchange between the workers has succeeded, although they have connected"
                f" {self._failed_recoveries} times"
            )
            self.stop_reason = _with_error(message, members)
        if self.stop_reason is not None and self._attempt > MAX_ATTEMPTS:
            raise WorkerError(self.stop_reason)

    def _partitioned_workers(self, participants: Sequence[G]) -> dict[int, str]:
        """Return {worker: reason} for the workers to drop if two nodes cannot reach each other.

        All workers of one node are dropped: the node of the worker with the most failed
        connections. On a tie, a node that has only new workers is preferred.
        """
        known = {participant.worker: participant for participant in participants}
        cut = {
            (participant.worker, other): reason
            for participant in participants
            for request in participant.requests.values()
            for other, reason in request["unreachable"]
            if other in known and known[other].node != participant.node
        }
        if not cut:
            return {}
        ends = [worker for pair in cut for worker in pair]

        def on_node(node: str) -> list[G]:
            return [participant for participant in participants if participant.node == node]

        def blame(worker: int) -> tuple[int, bool, int]:
            is_new = not any(participant.has_state for participant in on_node(known[worker].node))
            return ends.count(worker), is_new, worker

        culprit = max(ends, key=blame)
        pair, reason = next((pair, reason) for pair, reason in cut.items() if culprit in pair)
        other = known[pair[0] if pair[1] == culprit else pair[1]].node
        description = f"and node {other} cannot connect to each other: {reason}"
        return {participant.worker: description for participant in on_node(known[culprit].node)}

    def dismiss(self) -> None:
        """Disconnect the workers. If all are idle, wait until none of them uses the store."""
        members = [self.participants[w] for w in self._result.members if w in self.participants]
        members = [member for member in members if member.has_state]
        self.disconnect()
        if members and all(member.is_idle or member.has_finished for member in members):
            names = [f"{each.incarnation}/{i}" for each in members for i in range(each.processes)]
            keys = [leaving_key(self._generation, name) for name in names]
            deadline = REAL_TIME.now() + LEAVING_S
            while not self._store.check(keys) and REAL_TIME.now() < deadline:
                REAL_TIME.sleep(0.005)

    def close(self) -> None:
        """Close the store. Call `dismiss` first, or workers that wait on it print an error."""
        del self._store, self._inbox

    def _answer(self, participant: G, assignment: Assignment) -> None:
        """Send `assignment` to all processes of `participant`."""
        participant.requests.clear()
        for process in range(participant.processes):
            self._inbox.answer(f"{participant.incarnation}/{process}", assignment)

    def request_rendezvous(self) -> None:
        """Ask the workers to join a rendezvous after their next exchange."""
        if not self.is_requested:
            self.is_requested = True
            self._store.set(ending_key(self._generation), "")

    def remove(self, participant: G) -> None:
        """Remove a worker. If it was a member, its peers hold a rendezvous immediately."""
        self.participants.pop(participant.worker, None)
        self.awaited.discard(participant.worker)
        self._failed_attempts = 0
        is_connecting = participant.worker in self._connecting
        if is_connecting or (participant.has_state and not participant.has_finished):
            self.disconnect()

    def disconnect(self) -> None:
        """Tell all workers to close their connections to each other and join a rendezvous.

        This releases workers that are blocked on a failed peer.
        """
        self._store.set(failure_key(self._generation), "")  # first, so that no worker polls for it
        self.request_rendezvous()


def _requests_of(participants: Sequence[Participant]) -> list[dict[str, Any]]:
    """Return the pending requests of all processes of the `participants`."""
    return [request for each in participants for request in each.requests.values()]


def _with_error(message: str, participants: Sequence[Participant]) -> str:
    """Return `message` with the most telling error that the waiting `participants` report."""
    errors = [
        f"{participant} reports: {error}"
        for participant in participants
        for request in participant.requests.values()
        if (error := request["connect_error"] or (request["failure"] or {}).get("reason"))
    ]
    errors.sort(key=lambda error: bool(SECONDARY_ERROR.search(error)))
    for error in errors:
        if "nccl" in error.lower() and "aborted" not in error:
            return f"{message}; {error}\n{WITHOUT_NCCL}"
    return "; ".join([message, *errors[:1]])


def require_same(first: int, expected: dict[str, Any], worker: int, same: dict[str, Any]) -> None:
    """Raise WorkerError if two workers have called `wrap` with different arguments.

    Worker `first` has passed the arguments `expected`, and worker `worker` has passed `same`.
    """
    for name in differing(expected, same):
        raise WorkerError(
            f"all workers must have the same method, topology, model and sampler, but {name} is"
            f" {expected.get(name)!r} on worker {first} and {same.get(name)!r} on worker {worker}"
        )
