"""The worker's side of the rendezvous, where workers find each other after a failure or a join.

Each worker reports its number of finished steps to the driver and waits for an `Assignment`, which
lists the workers that train together from then on. Those workers then reconnect.
rendezvous_server.py is the driver's side.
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

from decentral.network.peer import Left, PeerComm
from decentral.network.rendezvous.control_channel import ControlChannel
from decentral.network.rendezvous.heartbeat import Heartbeat
from decentral.network.tcp.gloo_sockets import OwnSockets
from decentral.network.tcp.groups import abort_groups, agree_on_tuning, open_groups, reopen
from decentral.network.tcp.sockets import LOCAL, discard_pending, listen, why_unreachable
from decentral.utils.wall_clock import REAL_TIME, WallClock

log = logging.getLogger(__name__)

CONNECT_S = 2.0  # timeout for all workers to connect; 0.1 s per worker is added
GLOO_FACTOR = 5  # gloo waits this multiple of the timeout for a connection


class Assignment(NamedTuple):
    """The driver's answer to a worker that waits at a rendezvous.

    Attributes:
        step: The step of the rendezvous. A worker that is behind trains alone up to this step, and
            asks again.
        number: The sequence number of the rendezvous.
        members: The workers that train together from now on, sorted. Empty for a worker that is
            behind.
        new: The members that have no state yet.
        averages: Whether a global average is due.
        attempt: The number of consecutive earlier attempts in which not all members could connect.
        is_ending: Whether recoveries have failed, so that the members connect only to save.
    """

    step: int
    number: int = 0
    members: tuple[int, ...] = ()
    new: tuple[int, ...] = ()
    averages: bool = False
    attempt: int = 0
    is_ending: bool = False


class RendezvousClient:
    """Takes one process of a worker through each rendezvous and connects it to its peers.

    Args:
        local_rank: The index of the process within its worker. The process connects to the
            processes with the same index in other workers.
        channel: The control channel to the driver.
        store: The store in which processes find each other.
        alerts: A second connection to the same store, on which a background thread blocks.
        address: The address of this node.
        clock: The source of time.
        heartbeat: The heartbeat of the process. The default sends nothing.

    Attributes:
        number: The number of the last rendezvous whose workers connected; 0 before the first.
        disconnected: Set once the connections of the last call of `connect` have been closed.
    """

    def __init__(
        self,
        local_rank: int,
        channel: ControlChannel,
        store: dist.Store,
        alerts: dist.Store,
        address: str = LOCAL,
        clock: WallClock = REAL_TIME,
        heartbeat: Heartbeat | None = None,
    ):
        self.heartbeat = heartbeat or Heartbeat(clock)
        self.number = 0
        self.disconnected = threading.Event()
        self._local_rank = local_rank
        self._channel = channel
        self._store = store
        self._alerts = alerts
        self._address = address
        self._clock = clock
        self._port: socket.socket | None = None  # peers probe it to test whether they reach us
        self._unreachable: dict[int, str] = {}  # the reason, for each peer that cannot be reached
        self._connect_error: str | None = None  # of the last attempt
        self._connections = OwnSockets()
        self._nccl_groups: list[dist.ProcessGroup] = []
        self._members: Sequence[int] = ()  # of rendezvous `number`
        self._ended = 0  # the last rendezvous after which the driver requested another
        self._failed = 0  # the last rendezvous of which a member has failed

    @property
    def has_ended(self) -> bool:
        """Whether the driver has requested another rendezvous."""
        return self._ended >= self.number

    @property
    def has_failure(self) -> bool:
        """Whether a member of the current rendezvous has failed."""
        return self._failed >= self.number

    @property
    def is_stopping(self) -> bool:
        """Whether the run is about to stop. Processes learn this at different times."""
        return self.heartbeat.is_stopping

    def round_trips(self) -> dict[str, float]:
        """Return the round-trip time in seconds to each other node, by address."""
        return self._connections.round_trips()

    def close(self) -> None:
        """Close the connections of the last rendezvous. The peers notice immediately."""
        self._connections.close()
        self.disconnected.set()
        abort_groups(self._nccl_groups)

    def end(self) -> None:
        """Close all connections and the listening socket. No further rendezvous is possible."""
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
        has_exchanged: bool,
        same: Mapping[str, Any] | None,
    ) -> Assignment:
        """Disconnect from the current peers, and wait for the driver's next assignment.

        Args:
            comm: The connection to the current peers, or None before the first rendezvous.
            step: The number of finished steps.
            averages: Whether a global average has failed since the last rendezvous.
            may_join: Whether new workers may join now. A new worker that passes False takes part
                only in the run's first rendezvous; after that, its assignment has no members.
            has_exchanged: Whether the last rendezvous has led to a successful exchange.
            same: Settings that must be equal on all workers.
        """
        failed = None
        if comm is not None:
            failure = comm.failure
            if failure is not None and not isinstance(failure, Left):
                peer = None if failure.peer is None else self._members[failure.peer]
                failed = {"step": failure.step, "peer": peer, "reason": failure.reason}
            comm.leave(step)
            comm.close()
        self.close()
        answer = self._channel.ask(
            kind="rendezvous",
            step=step,
            averages=averages,
            may_join=may_join,
            has_exchanged=has_exchanged,
            failure=failed,
            connect_error=self._connect_error,
            unreachable=[*self._unreachable.items()],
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
        """Open the process groups of the members of `assignment`.

        Args:
            assignment: The driver's list of the workers that train together from now on.
            worker: The id of this process's worker.
            groups: The ranks in each subgroup.
            backend: "gloo" or "nccl".

        Returns:
            The group of all members, and the subgroup of `worker` (None without subgroups).
            Returns None instead of the pair if the members cannot connect.
        """
        rank, n = assignment.members.index(worker), len(assignment.members)
        self._unreachable, self._connect_error = {}, None
        patience = timedelta(seconds=(CONNECT_S + n / 10) * 2**assignment.attempt)
        store = self.store_of(assignment)
        self._nccl_groups = []
        self._connections = OwnSockets()
        self.disconnected = threading.Event()
        if self._port is None:
            self._port = listen(self._address)
        discard_pending(self._port)  # the probes of earlier attempts would fill its queue
        store.set(f"port/{rank}", f"{self._port.getsockname()[1]} {self._address}")
        try:
            with self._connections:
                everyone, subgroup = open_groups(
                    store, rank, n, groups, patience, backend, self._address
                )
            self._connections.keep_shared(
                dist.PrefixStore("ends", store), n, GLOO_FACTOR * patience
            )
            if backend == "gloo":
                everyone = self._tuned(everyone, store, patience)
            else:
                self._nccl_groups = [group for group in (everyone, subgroup) if group is not None]
            return everyone, subgroup
        except (RuntimeError, TimeoutError) as error:
            log.info("Could not connect to the other workers: %s", error)
            self._connect_error = str(error)
            self._connections.forget()  # gloo closes its sockets when the groups are collected
            self._find_unreachable(assignment, store)
            return None

    def _tuned(
        self, group: dist.ProcessGroup, store: dist.Store, patience: timedelta
    ) -> dist.ProcessGroup:
        """Return `group` tuned for the distance between its members, or a group that replaces it.

        A new group is opened only for additional connections, because every member then reads the
        addresses of all members from the driver's store again.
        """
        connections = self._connections
        tuning = agree_on_tuning(group, connections.round_trips_s(), patience)
        if tuning is None:
            return group
        if tuning.connections > 1:
            with connections:
                group = reopen(group, tuning.connections, store, patience, self._address)
            ends = dist.PrefixStore("far ends", store)
            connections.keep_shared(ends, group.size(), GLOO_FACTOR * patience)
        tuning.apply(group, connections)
        return group

    def _find_unreachable(self, assignment: Assignment, store: dist.Store) -> None:
        """Record which members of `assignment` this process cannot reach over TCP, and why.

        Only members that have published their address in `store` are tested.
        """
        ports = {}
        for rank, worker in enumerate(assignment.members):
            if store.check([key := f"port/{rank}"]):
                port, _, address = store.get(key).decode().partition(" ")
                ports[worker] = address, int(port)
        with ThreadPoolExecutor(max_workers=64) as pool:
            reasons = zip(ports, pool.map(why_unreachable, ports.values()), strict=True)
            self._unreachable = {worker: why for worker, why in reasons if why is not None}

    def store_of(self, assignment: Assignment) -> dist.Store:
        """Return this rendezvous's part of the store, for processes with the same local rank."""
        return dist.PrefixStore(f"rendezvous/{assignment.number}/{self._local_rank}", self._store)

    def count(self, name: str) -> int:
        """Return the next value, from 0, of the counter `name`, which all workers share."""
        return self._store.add(name, 1) - 1

    def read_note(self, key: str) -> str:
        """Return the text of the driver's last `write_note` for `key`, or an empty string."""
        return self._store.get(key).decode() if self._store.check([key]) else ""

    def write_note(self, key: str, text: str) -> None:
        """Store a text that the driver can read even after this process has died."""
        self._store.set(key, text)

    def first_note(self, key: str, text: str) -> str:
        """Store `text` unless `key` has a note already, and return the note that is stored."""
        return self._store.compare_set(key, "", text).decode()

    def report_joined(self) -> None:
        """Notify the driver that this worker has received its state. Only local rank 0 sends."""
        if self._local_rank == 0:
            self._channel.send(kind="joined")

    def begin(self, assignment: Assignment) -> None:
        """Make `assignment` the current membership, and watch for failures in a thread.

        If the driver reports a failed member, the thread closes this process's connections. That
        ends any exchange that is blocked on the failed member.
        """
        number = self.number = assignment.number
        connections = self._connections
        nccl_groups = self._nccl_groups
        disconnected = self.disconnected
        self._members = assignment.members

        def end_waits() -> None:
            disconnected.set()  # first, because an abort may block
            abort_groups(nccl_groups)  # NCCL has its own sockets

        connections.close_when_cut(end_waits)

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
                end_waits()
                if self.number == number:
                    self._alerts.set(leaving_key(number, self._channel.name), "")

        threading.Thread(target=wait, name="decentral-alerts", daemon=True).start()


def ending_key(number: int) -> str:
    """Return the store key that the driver sets to request the rendezvous after number `number`."""
    return f"rendezvous/{number}/ends"


def failure_key(number: int) -> str:
    """Return the store key that the driver sets if a member of rendezvous `number` has failed."""
    return f"rendezvous/{number}/failed"


def leaving_key(number: int, process: str) -> str:
    """Return the store key that a process sets when it no longer watches rendezvous `number`."""
    return f"rendezvous/{number}/left/{process}"
