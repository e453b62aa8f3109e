"""Gives access to gloo's sockets, to measure, tune and close them.

Closing them wakes a thread that waits for a failed peer. gloo itself would wait until its timeout
if a machine disappears without closing its connections.
"""

import os
import socket
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta

import torch.distributed as dist

from decentral.network.tcp import keepalive
from decentral.network.tcp.kernel import round_trip_s

SO_MAX_PACING_RATE = 47  # a socket option of Linux that Python does not define
WATCH_S = 0.5  # between two checks for silent connections
NO_LIMIT = 2**31 - 1  # bytes per second


class OwnSockets:
    """Collects the TCP connections that this process opens within the context. Linux only."""

    def __init__(self) -> None:
        self._sockets: list[socket.socket] = []

    def __enter__(self) -> OwnSockets:
        """Note which sockets this process already has open."""
        self._before = _open_sockets()
        return self

    def __exit__(self, *_: object) -> None:
        """Keep a handle to each TCP connection that was opened within the context."""
        new = [fd for inode, fd in _open_sockets().items() if inode not in self._before]
        for fd in new:
            with suppress(OSError):  # it was closed meanwhile
                copy = socket.socket(fileno=os.dup(fd))
                if copy.family in (socket.AF_INET, socket.AF_INET6) and _is_connected(copy):
                    self._sockets.append(copy)
                else:
                    copy.close()

    def keep_shared(self, store: dist.Store, n: int, timeout: timedelta) -> None:
        """Stop tracking connections that do not lead to one of the `n` processes of a group.

        Another thread, such as a user's logger, may have opened those. All `n` processes must call
        this. Each writes a key for each of its connections to `store`, and looks only for the keys
        of the other ends.

        Raises:
            RuntimeError: If a process does not call this within `timeout`.
        """
        ends = {connection: _ends(connection) for connection in self._sockets}
        own_keys = {f"{here}>{there}" for here, there in ends.values()}
        for key in own_keys:
            store.set(key, "")
        if store.add("written", 1) == n:
            store.set("complete", "")
        store.wait(["complete"], timeout)
        for connection, (here, there) in ends.items():
            key = f"{there}>{here}"
            if key in own_keys or not store.delete_key(key):  # only this process needs that key
                self._sockets.remove(connection)
                connection.close()

    def round_trips_s(self) -> list[float]:
        """Return the shortest round trip of each connection, in seconds."""
        return [*map(round_trip_s, self._sockets)]

    def round_trips(self) -> dict[str, float]:
        """Return the shortest round trip in seconds, by remote address."""
        return {
            connection.getpeername()[0]: round_trip_s(connection) for connection in self._sockets
        }

    def pace(self) -> None:
        """Enable TCP pacing, which spreads the packets of each window over a round trip.

        Without pacing, Linux sends bursts that overflow the queue in front of a long link. The lost
        packets then shrink the windows. Setting any maximum rate enables pacing.
        """
        for connection in self._sockets:
            with suppress(OSError):  # some sandboxes do not have the option
                connection.setsockopt(socket.SOL_SOCKET, SO_MAX_PACING_RATE, NO_LIMIT)

    def close_when_cut(self, on_cut: Callable[[], None]) -> None:
        """Start a thread that closes the connections to any machine that becomes unreachable.

        A machine is unreachable if none of its connections answers keepalive probes. Exchanges with
        that machine then fail without waiting for their timeout. The thread also calls `on_cut`.
        """
        by_machine: dict[str, list[socket.socket]] = defaultdict(list)
        for connection in [*self._sockets]:
            with suppress(OSError):
                if (there := connection.getpeername()[0]) != connection.getsockname()[0]:
                    keepalive.probe(connection)
                    by_machine[there].append(connection)

        def watch() -> None:
            time.sleep(keepalive.CUT_S)  # until now they may have been idle without probes
            while self._sockets:
                for connections in by_machine.values():
                    with suppress(OSError):  # they have been closed
                        if connections and all(map(keepalive.is_silent, connections)):
                            _shut_down(connections)
                            on_cut()
                time.sleep(WATCH_S)

        if by_machine:
            threading.Thread(target=watch, name="decentral-links", daemon=True).start()

    def forget(self) -> None:
        """Close this object's duplicate socket handles. The connections themselves stay open."""
        while self._sockets:
            self._sockets.pop().close()

    def close(self) -> None:
        """Shut down the connections, so that gloo's operations on them fail. Thread-safe."""
        while self._sockets:
            with suppress(OSError, IndexError), self._sockets.pop() as connection:
                connection.shutdown(socket.SHUT_RDWR)


def _shut_down(connections: list[socket.socket]) -> None:
    """Shut down all `connections`, ignoring errors, and empty the list."""
    while connections:
        with suppress(OSError):
            connections.pop().shutdown(socket.SHUT_RDWR)


def _ends(connection: socket.socket) -> tuple[str, str]:
    """Return "address:port" of the local and the remote end, or empty strings after a reset."""
    try:
        here, there = connection.getsockname(), connection.getpeername()
    except OSError:  # it has been reset
        return "", ""
    return f"{here[0]}:{here[1]}", f"{there[0]}:{there[1]}"


def _is_connected(connection: socket.socket) -> bool:
    """Return whether a socket has a peer.

    A listening socket has none. It must not be shut down, or gloo would abort the process.
    """
    try:
        connection.getpeername()
    except OSError:
        return False
    return True


def _open_sockets() -> dict[str, int]:
    """Return the file descriptors of this process's sockets, by their name "socket:[inode]"."""
    descriptors = {}
    with suppress(FileNotFoundError):
        for fd in os.listdir("/proc/self/fd"):
            with suppress(OSError):
                if (name := os.readlink(f"/proc/self/fd/{fd}")).startswith("socket:"):
                    descriptors[name] = int(fd)
    return descriptors
