"""A worker's side of the rendezvous, at which workers find each other after a failure or a join.

Each worker tells the driver how many steps it has finished, and waits for an `Assignment`, which
says who trains together from now on. Then they connect anew. rendezvous_server.py answers.
"""

import logging
import socket
import threading
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from typing import Any, NamedTuple

import numpy as np
import torch.distributed as dist

from decentral.elastic.control_channel import ControlChannel
from decentral.network.peer import Left, PeerComm
from decentral.network.tcp.gloo_sockets import OwnSockets
from decentral.network.tcp.groups import for_distance, open_groups
from decentral.network.tcp.sockets import LOCAL, listen, why_unreachable
from decentral.network.wall_clock import REAL_TIME, WallClock

log = logging.getLogger(__name__)

CONNECT_S = 2.0  # for all workers to connect, and a tenth of a second more for each of them
GLOO_FACTOR = 5  # gloo waits so many times as long for a connection


class Assignment(NamedTuple):
    """The driver's answer to a worker that waits for the others.

    step: of the rendezvous. A worker that is not there yet trains alone up to it, and asks again.
    number: of the rendezvous.
    members: the workers that train together from now on, sorted.
    new: those among them that have no state yet.
    averages: whether a global average is due.
    attempt: counts how often in a row not all could connect.
    stops: whether the user stops the run here.
    """

    step: int
    number: int = 0
    members: tuple[int, ...] = ()
    new: tuple[int, ...] = ()
    averages: bool = False
    attempt: int = 0
    stops: bool = False


class RendezvousClient:
    """Takes one process of a worker to each rendezvous, and connects it to the others.

    local_rank: the number of the process in its worker. It connects to the same local rank of other
        workers.
    store: in which processes find each other. `alerts` is a connection of its own to the same
        store, on which a thread waits.
    number: of the last rendezvous whose workers have connected; 0 before the first.
    address: of this node.
    """

    def __init__(
        self,
        local_rank: int,
        channel: ControlChannel,
        store: dist.Store,
        alerts: dist.Store,
        address: str = LOCAL,
        clock: WallClock = REAL_TIME,
    ):
        self.number = 0
        self._local_rank = local_rank
        self._channel, self._store, self._alerts = channel, store, alerts
        self._address, self._clock = address, clock
        self._port: socket.socket | None = None  # at which others test whether they reach this node
        self._unreachable: dict[int, str] = {}  # the workers to which this one cannot connect
        self._tries_until = 0.0  # when others give up, if not all can connect
        self._connections = OwnSockets()
        self._on_gpus: list[dist.ProcessGroup] = []
        self._members: Sequence[int] = ()  # of that rendezvous
        self._ended = 0  # the last one whose workers are asked to another
        self._failed = 0  # the last one of which a worker has failed

    @property
    def has_ended(self) -> bool:
        """Whether the driver asks for another rendezvous."""
        return self._ended >= self.number

    @property
    def has_failure(self) -> bool:
        """Whether one of the workers has failed."""
        return self._failed >= self.number

    def round_trips(self) -> dict[str, float]:
        """Seconds to the address of each other node and back."""
        return self._connections.round_trips()

    def close(self) -> None:
        """Close the connections of the last rendezvous. The others notice it at once."""
        self._connections.close()
        while self._on_gpus:
            self._on_gpus.pop().abort()

    def end(self) -> None:
        """Take part in no further rendezvous."""
        self.close()
        if self._port is not None:
            self._port.close()

    def wait_for_others(
        self,
        comm: PeerComm | None,
        *,
        step: int,
        averages: bool,
        may_join: bool,
        same: Mapping[str, Any] | None = None,
    ) -> Assignment:
        """Leave the others of the last rendezvous, and wait for the next one.

        comm: has connected this worker with them.
        step: finished steps. `averages`: whether a global average has failed since the last
            rendezvous. `may_join`: whether new workers may come now.
        same: what must be the same on all workers.
        """
        failed, usual_s = None, 0.0
        patience_s = max(0.0, self._tries_until - self._clock.now())
        if comm is not None:
            failure = comm.failure
            if failure is not None and not isinstance(failure, Left):
                peer = None if failure.peer is None else self._members[failure.peer]
                failed = {"step": failure.step, "peer": peer, "reason": failure.reason}
            comm.leave(step)
            assert comm.failure is not None, "it has left"
            patience_s = max(patience_s, comm.failure.remaining_s)
            usual_s = comm.transport.timeout.next().total_seconds()
            comm.close()
        self.close()
        answer = self._channel.ask(
            kind="rendezvous",
            step=step,
            averages=averages,
            may_join=may_join,
            failure=failed,
            unreachable=[*self._unreachable.items()],
            patience_s=patience_s,
            usual_s=usual_s,
            same=same,
        )
        return Assignment(*answer)

    def connect(
        self,
        assignment: Assignment,
        worker: int,
        groups: Sequence[np.ndarray],
        backend: str = "gloo",
    ) -> tuple[dist.ProcessGroup, dist.ProcessGroup | None] | None:
        """A process group of all members, and one of the `worker`'s own of the `groups`.

        None if the workers cannot connect.
        """
        rank, n, self._unreachable = assignment.members.index(worker), len(assignment.members), {}
        patience = timedelta(seconds=(CONNECT_S + n / 10) * 2**assignment.attempt)
        limit = GLOO_FACTOR * patience
        self._tries_until = self._clock.now() + limit.total_seconds()
        place, self._on_gpus = self.store_of(assignment), []
        self._connections = OwnSockets()
        if self._port is None:
            self._port = listen(self._address)
        place.set(f"port/{rank}", f"{self._port.getsockname()[1]} {self._address}")
        try:
            with self._connections:
                everyone, own = open_groups(
                    place, rank, n, groups, patience, backend, self._address
                )
            self._connections.keep_shared(dist.PrefixStore("ends", place), rank, n, limit)
            if backend == "gloo":
                distance = self._connections.round_trips_s(), place, patience
                with self._connections:
                    everyone = for_distance(everyone, *distance, self._address)
                self._connections.keep_shared(dist.PrefixStore("far ends", place), rank, n, limit)
            else:
                self._on_gpus = [group for group in (everyone, own) if group is not None]
            return everyone, own
        except (RuntimeError, TimeoutError) as error:
            log.info("Could not connect to the other workers: %s", error)
            self._connections.forget()  # gloo closes its own, as nobody refers to the groups
            self._find_unreachable(assignment, place)
            return None

    def _find_unreachable(self, assignment: Assignment, place: dist.Store) -> None:
        """Test the way to each other worker that has tried to connect."""
        ports = {}
        for rank, worker in enumerate(assignment.members):
            if place.check([key := f"port/{rank}"]):
                port, _, address = place.get(key).decode().partition(" ")
                ports[worker] = address, int(port)
        with ThreadPoolExecutor(max_workers=64) as pool:
            reasons = zip(ports, pool.map(why_unreachable, ports.values()), strict=True)
            self._unreachable = {worker: why for worker, why in reasons if why is not None}

    def store_of(self, assignment: Assignment) -> dist.Store:
        """Where this process finds the same local rank of the other workers."""
        return dist.PrefixStore(f"rendezvous/{assignment.number}/{self._local_rank}", self._store)

    def report_joined(self) -> None:
        """Tell the driver that this worker has the state of the others. One process does so."""
        if self._local_rank == 0:
            self._channel.send(kind="joined")

    def begin(self, assignment: Assignment) -> None:
        """Go on with the workers of this rendezvous, and notice if the driver ends it.

        If one of them fails, close the connections, because others may be waiting for it.
        """
        number, connections, on_gpus = assignment.number, self._connections, self._on_gpus
        self.number, self._members, self._tries_until = number, assignment.members, 0.0
        connections.close_when_cut()

        def wait() -> None:
            with suppress(RuntimeError):  # the driver has ended
                self._alerts.wait([ending_key(number)], timedelta(days=30))
                self._ended = max(self._ended, number)
                while self.number == number:
                    if self._alerts.check([failure_key(number)]):
                        self._failed = number
                        break
                    self._clock.sleep(0.2)
                connections.close()
                while on_gpus:
                    on_gpus.pop().abort()

        threading.Thread(target=wait, name="decentral-alerts", daemon=True).start()


def ending_key(number: int) -> str:
    """The key that the driver sets if the workers of a rendezvous are to hold another one."""
    return f"rendezvous/{number}/ends"


def failure_key(number: int) -> str:
    """The key that the driver sets, after `ending_key`, if one of these workers has failed."""
    return f"rendezvous/{number}/failed"
