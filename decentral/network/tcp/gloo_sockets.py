"""Closes connections that gloo has opened, so that a thread that waits for a failed peer goes on.

Gloo itself waits until its timeout if a machine disappears without closing its connections.
"""

import os
import socket
import threading
import time
from collections import defaultdict
from contextlib import suppress
from datetime import timedelta
from types import TracebackType

import torch.distributed as dist

from decentral.network.tcp import keepalive
from decentral.network.tcp.distance import round_trip_s

SO_MAX_PACING_RATE = 47  # of Linux; Python has no name for it
WATCH_S = 0.5  # between looks at silent connections
NO_LIMIT = 2**31 - 1  # bytes a second


class OwnSockets:
    """The TCP connections that this process opens inside `with`. On Linux only; elsewhere none."""

    def __init__(self) -> None:
        self._sockets: list[socket.socket] = []

    def __enter__(self) -> "OwnSockets":
        self._before = _open_sockets()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        new = [fd for inode, fd in _open_sockets().items() if inode not in self._before]
        for fd in new:
            with suppress(OSError):  # it was closed meanwhile
                copy = socket.socket(fileno=os.dup(fd))
                if copy.family in (socket.AF_INET, socket.AF_INET6) and _is_connected(copy):
                    self._sockets.append(copy)
                else:
                    copy.close()

    def keep_shared(self, store: dist.Store, rank: int, n: int, timeout: timedelta) -> None:
        """Forget the connections that lead to none of n processes, which all call this.

        Another thread may have opened those, such as a user's logger. Raises RuntimeError if a
        process does not call it in time.
        """
        ends = {own: _ends(own) for own in self._sockets}
        store.set(
            f"{rank}", " ".join(["ends", *(f"{here}>{there}" for here, there in ends.values())])
        )
        keys = [f"{other}" for other in range(n) if other != rank]
        if keys:
            store.wait(keys, timeout)
        theirs = {word for key in keys for word in store.get(key).decode().split()}
        for own, (here, there) in ends.items():
            if f"{there}>{here}" not in theirs:
                self._sockets.remove(own)
                own.close()

    def round_trips_s(self) -> list[float]:
        """The round trip of each connection: see distance.py."""
        return [*map(round_trip_s, self._sockets)]

    def round_trips(self) -> dict[str, float]:
        """The round trip to each address at the other ends."""
        return {own.getpeername()[0]: round_trip_s(own) for own in self._sockets}

    def pace(self) -> None:
        """Let Linux spread the packets of each window over a round trip.

        Otherwise it sends them in bursts, which overflow the queue before a long link. Then packets
        are lost, and the windows shrink. Linux does this where a limit to the rate is set.
        """
        for own in self._sockets:
            with suppress(OSError):  # some sandboxes do not have the option
                own.setsockopt(socket.SOL_SOCKET, SO_MAX_PACING_RATE, NO_LIMIT)

    def close_when_cut(self) -> None:
        """From now on, close the connections to a machine if all of them have fallen silent.

        So only an exchange with that machine fails, and it does not wait for its timeout.
        """
        by_machine: dict[str, list[socket.socket]] = defaultdict(list)
        for own in [*self._sockets]:
            with suppress(OSError):
                if (there := own.getpeername()[0]) != own.getsockname()[0]:
                    keepalive.probe(own)
                    by_machine[there].append(own)

        def watch() -> None:
            time.sleep(keepalive.CUT_S)  # until now they may have been idle without probes
            while self._sockets:
                for connections in by_machine.values():
                    with suppress(OSError):  # they have been closed
                        if all(map(keepalive.is_silent, connections)):
                            _shut_down(connections)
                time.sleep(WATCH_S)

        if by_machine:
            threading.Thread(target=watch, name="decentral-links", daemon=True).start()

    def forget(self) -> None:
        """Leave the connections open, and to others."""
        while self._sockets:
            self._sockets.pop().close()

    def close(self) -> None:
        """Close the connections for all that use them. Any thread may call this."""
        while self._sockets:
            with suppress(OSError, IndexError), self._sockets.pop() as own:
                own.shutdown(socket.SHUT_RDWR)


def _shut_down(connections: list[socket.socket]) -> None:
    while connections:
        with suppress(OSError):
            connections.pop().shutdown(socket.SHUT_RDWR)


def _ends(own: socket.socket) -> tuple[str, str]:
    """Address and port of this end of a connection, and of the other."""
    try:
        here, there = own.getsockname(), own.getpeername()
    except OSError:  # it has been reset
        return "", ""
    return f"{here[0]}:{here[1]}", f"{there[0]}:{there[1]}"


def _is_connected(own: socket.socket) -> bool:
    """Not so one that listens: gloo would abort the process if that were closed."""
    try:
        own.getpeername()
    except OSError:
        return False
    return True


def _open_sockets() -> dict[str, int]:
    """File descriptors by what they stand for."""
    found = {}
    with suppress(FileNotFoundError):
        for fd in os.listdir("/proc/self/fd"):
            with suppress(OSError):
                if (name := os.readlink(f"/proc/self/fd/{fd}")).startswith("socket:"):
                    found[name] = int(fd)
    return found
