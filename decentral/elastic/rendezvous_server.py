"""The driver's side of the rendezvous (rendezvous.py): who is here, and who trains together."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Generic, NamedTuple, TypeVar

import torch.distributed as dist

from decentral.elastic.control_channel import Inbox
from decentral.elastic.rendezvous import Assignment, ending_key, failure_key
from decentral.errors import WorkerError
from decentral.network.agreement import differing
from decentral.network.wall_clock import REAL_TIME, WallClock

OVERDUE_S = 10.0  # that a worker has at least to come to a rendezvous


@dataclass
class Participant:
    """A worker, as the driver sees it.

    incarnation: differs between workers that had the same number.
    asks: what its processes say that wait for a rendezvous.
    has_state: whether it has joined the others.
    node, pid: where its first process runs.
    until: when it must have caught up with the others, if it was told to do so.
    is_idle: whether it has finished what the driver has asked for, and waits for the next call.
    """

    worker: int
    incarnation: str
    processes: int = 1
    asks: dict[int, dict[str, Any]] = field(default_factory=dict)
    has_state: bool = False
    has_finished: bool = False
    is_idle: bool = False
    until: float | None = None
    node: str = ""
    pid: int = 0

    def __str__(self) -> str:
        where = f" (process {self.pid} on node {self.node})" if self.node else ""
        return f"worker {self.worker}{where}"

    @property
    def is_waiting(self) -> bool:
        return len(self.asks) == self.processes

    @property
    def step(self) -> int:
        """How many steps a worker has finished that waits."""
        return self.asks[0]["step"]


G = TypeVar("G", bound=Participant)


class RendezvousResult(NamedTuple):
    """A rendezvous whose workers have all connected.

    new: those who have joined.
    failures: the exchanges that had failed before, with the worker that reports each.
    since: when the first worker began to wait, by the server's clock.
    """

    step: int
    since: float
    members: tuple[int, ...]
    new: tuple[int, ...]
    failures: list[tuple[int, dict[str, Any]]]


class RendezvousServer(Generic[G]):
    """Holds the rendezvous of the `participants`, by the number of the worker, through `store`.

    expected: how many workers the first rendezvous has. `awaited`: those that the next one must
        have.
    tell: is called when all have connected.
    step: of the last rendezvous. `stops`: whether the workers stop at the next one.
    has_ended: whether another rendezvous is asked for.
    """

    def __init__(
        self,
        store: dist.Store,
        expected: int,
        tell: Callable[[RendezvousResult], None],
        clock: WallClock = REAL_TIME,
    ):
        self.participants: dict[int, G] = {}
        self.step, self.stops, self.has_stopped = 0, False, False
        self._store, self._inbox = store, Inbox(store)
        self._expected, self._tell, self._clock = expected, tell, clock
        self._result = RendezvousResult(0, 0.0, (), (), [])
        self._connecting: set[int] = set()  # its members that have not connected yet
        self._failures: list[tuple[int, dict[str, Any]]] = []  # since the last one
        self._arrived: set[int] = set()  # since the last one
        self._generation = 0  # the number of the last one
        self.has_ended = True
        self.awaited: set[int] = set()
        self._attempt = 0
        self._same: tuple[int, dict[str, Any]] | None = None  # arguments of `wrap`, and of whom

    def read(self) -> Iterator[tuple[G, dict[str, Any]]]:
        """The new messages that are not about a rendezvous, with who has sent each."""
        senders = {
            f"{participant.incarnation}/{process}": (participant, process)
            for participant in self.participants.values()
            for process in range(participant.processes)
        }
        for sender, message in self._inbox.take(senders):
            participant, process = senders[sender]
            if message["kind"] == "rendezvous":
                participant.asks[process] = message | {"since": self._clock.now()}
                participant.until = None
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
                        self._tell(self._result)
            else:
                yield participant, message

    def complete_rendezvous(self) -> dict[int, str]:
        """If all workers wait, tell them who trains together from now on.

        Returns the workers that cannot take part, because their node and another one cannot reach
        each other, and why. Then there is no rendezvous yet.
        """
        if any(not self.participants[worker].is_waiting for worker in self.awaited):
            return {}
        participants = [self.participants[worker] for worker in sorted(self.participants)]
        here = [
            participant
            for participant in participants
            if participant.has_state and not participant.has_finished
        ]
        coming = [
            participant
            for participant in participants
            if not participant.has_state and participant.is_waiting
        ]
        if not any(participant.has_state for participant in participants):
            if len(coming) < self._expected:
                return {}
            here, coming = coming[:1], coming[1:]  # all begin with the state of the first
        elif not here:
            return {}
        if coming:
            self.request_rendezvous()
        if not all(participant.is_waiting or participant.is_idle for participant in here):
            return {}
        if apart := self._apart(
            [participant for participant in (*here, *coming) if participant.is_waiting]
        ):
            return apart
        is_idle = any(
            participant.is_idle for participant in here
        )  # then the others have nothing left to do
        here = [participant for participant in here if participant.is_waiting]
        step = max((participant.step for participant in here), default=0)
        behind = [participant for participant in here if participant.step < step or is_idle]
        usual_s = max((participant.asks[0]["usual_s"] for participant in here), default=0.0)
        if is_idle and behind:
            self.request_rendezvous()  # so that they are not missed in what comes next
        for participant in behind:
            self._answer(participant, Assignment(step))
            participant.until = self._clock.now() + OVERDUE_S + usual_s
        if behind or not here:
            return {}
        asks = [ask for participant in here for ask in participant.asks.values()]
        new = coming if all(ask["may_join"] for ask in asks) else []
        self.request_rendezvous()
        self._attempt = self._attempt + 1 if step == self.step and self._generation else 0
        self._generation, self.has_ended, self.step = self._generation + 1, False, step
        self.awaited = set()
        together = sorted([*here, *new], key=lambda participant: participant.worker)
        members = tuple(participant.worker for participant in together)
        assignment = Assignment(
            step,
            self._generation,
            members,
            tuple(participant.worker for participant in new),
            any(ask["averages"] for ask in asks),
            min(self._attempt, 5),
            self.stops,
        )
        self.has_stopped = self.stops
        since = min(ask["since"] for ask in asks)
        self._arrived = (self._arrived | {*assignment.new}) & {*members}
        new = tuple(sorted(self._arrived))
        self._result = RendezvousResult(step, since, members, new, self._failures)
        self._connecting = {*members}
        for participant in together:
            self._answer(participant, assignment)
        return {}

    def _apart(self, participants: Sequence[G]) -> dict[int, str]:
        """If two nodes cannot reach each other, the workers of one of them, and why.

        It is the node that more workers cannot reach, or that has new workers only.
        """
        known = {participant.worker: participant for participant in participants}
        cut = {
            (participant.worker, other): reason
            for participant in participants
            for ask in participant.asks.values()
            for other, reason in ask["unreachable"]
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

        one = max(ends, key=blame)
        pair, reason = next((pair, reason) for pair, reason in cut.items() if one in pair)
        other = known[pair[0] if pair[1] == one else pair[1]].node
        what = f"and node {other} cannot connect to each other: {reason}"
        return {participant.worker: what for participant in on_node(known[one].node)}

    def close(self) -> None:
        """Close the store, after `disconnect`. Workers that wait there would print an error."""
        del self._store, self._inbox

    def _answer(self, participant: G, assignment: Assignment) -> None:
        participant.asks.clear()
        for process in range(participant.processes):
            self._inbox.answer(f"{participant.incarnation}/{process}", assignment)

    def request_rendezvous(self) -> None:
        """Let the workers come to a rendezvous after their next exchange."""
        if not self.has_ended:
            self.has_ended = True
            self._store.set(ending_key(self._generation), "")

    def lose(self, participant: G) -> None:
        """Forget a worker. The others hold a rendezvous at once, if it was one of them."""
        self.participants.pop(participant.worker, None)
        self.awaited.discard(participant.worker)
        is_connecting = participant.worker in self._connecting
        if is_connecting or (participant.has_state and not participant.has_finished):
            self.disconnect()

    def disconnect(self) -> None:
        """Close the connections of all workers, for some may be waiting for one that is gone."""
        self.request_rendezvous()
        self._store.set(failure_key(self._generation), "")

    def overdue(self) -> list[tuple[G, float]]:
        """The workers that do not come, though others wait longer than they may, and for how many
        seconds others have waited."""
        here = [participant for participant in self.participants.values() if participant.has_state]
        asks = [ask for participant in here for ask in participant.asks.values()]
        if not asks:
            return []
        now, since = self._clock.now(), min(ask["since"] for ask in asks)
        end = min(ask["since"] + OVERDUE_S + ask["patience_s"] for ask in asks)
        late = [g for g in here if not (g.is_waiting or g.has_finished or g.is_idle)]
        return [
            (participant, now - since) for participant in late if now > (participant.until or end)
        ]


def require_same(first: int, expected: dict[str, Any], worker: int, same: dict[str, Any]) -> None:
    """Raise WorkerError if two workers have called `wrap` with different arguments."""
    for name in differing(expected, same):
        raise WorkerError(
            f"all workers must call wrap with the same method, topology and model, but {name} is"
            f" {expected.get(name)!r} on worker {first} and {same.get(name)!r} on worker {worker}"
        )
