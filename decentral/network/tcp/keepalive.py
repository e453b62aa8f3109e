"""Detects machines that vanish without closing their connections, as when a cable is cut.

Each process keeps an idle connection to the driver, on which the driver's kernel sends TCP
keepalive probes. The remote kernel answers them, so a process that is busy, stopped or swapped out
causes no false alarm. Connections between workers are probed too, because the link between two
machines may be cut while both still reach the driver.
"""

import errno
import selectors
import socket
import struct
from contextlib import suppress

from decentral.network.tcp.sockets import CONNECT_S, listen

IDLE_S, EVERY_S, PROBES = 3, 2, 5  # so a machine has vanished after 11 to 13 s of silence
CUT_S = 10.0  # of silence, after which the link between two machines counts as cut
MAX_PROBES = 127  # the limit of Linux
# The fields of TCP_INFO with the milliseconds since the last data, and since the last ACK.
LAST_RECEIVED = struct.Struct("52xII")
MAX_NAME_BYTES = 200
UNREACHABLE_ERRORS = errno.ETIMEDOUT, errno.EHOSTUNREACH, errno.ENETUNREACH


def probe(connection: socket.socket, probes: int = MAX_PROBES) -> None:
    """Enable TCP keepalive on `connection`, which then fails after `probes` unanswered probes."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    idle = "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE"
    for name, value in {idle: IDLE_S, "TCP_KEEPINTVL": EVERY_S, "TCP_KEEPCNT": probes}.items():
        connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def is_silent(connection: socket.socket) -> bool:
    """Return whether a connection with keepalive has received nothing for CUT_S. Linux only."""
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, LAST_RECEIVED.size)
    return len(info) == LAST_RECEIVED.size and min(LAST_RECEIVED.unpack(info)) > CUT_S * 1e3


def connect_to_watcher(watcher: tuple[str, int], name: str) -> socket.socket | None:
    """Register this process as `name` with the `Watcher` at the (address, port) `watcher`.

    Returns:
        The connection, which the caller must keep open. None if connecting fails, for example
        because of a firewall.
    """
    with suppress(OSError):
        connection = socket.create_connection(watcher, timeout=CONNECT_S)
        connection.sendall(name.encode())
        return connection
    return None


class Watcher:
    """The driver's listener, which detects that the machine of a connected process has vanished.

    It listens on the local `address`, at the free port `port`.
    """

    def __init__(self, address: str):
        self._listening = listen(address)
        self._sockets = selectors.DefaultSelector()
        self._listening.setblocking(False)
        self._sockets.register(self._listening, selectors.EVENT_READ)
        self._names: dict[socket.socket, bytes] = {}
        self.port: int = self._listening.getsockname()[1]

    def vanished(self) -> list[str]:
        """Return the names of the processes that have become unreachable since the last call."""
        names = []
        for key, _ in self._sockets.select(0):
            connection = key.fileobj
            assert isinstance(connection, socket.socket)
            if connection is self._listening:
                self._accept()
                continue
            try:
                if more := connection.recv(MAX_NAME_BYTES):
                    self._names[connection] = (self._names[connection] + more)[:MAX_NAME_BYTES]
                    continue
            except OSError as error:
                if error.errno in UNREACHABLE_ERRORS:
                    names.append(self._names[connection].decode(errors="replace"))
            self._sockets.unregister(connection)  # Ray reports processes that have exited
            del self._names[connection]
            connection.close()
        return names

    def _accept(self) -> None:
        """Accept all pending connections, and enable TCP keepalive on them."""
        with suppress(OSError):  # raised when no more connections are pending
            while True:
                connection, _ = self._listening.accept()
                connection.setblocking(False)
                self._names[connection] = b""
                self._sockets.register(connection, selectors.EVENT_READ)
                probe(connection, PROBES)

    def close(self) -> None:
        self._sockets.close()
        for each in (self._listening, *self._names):
            each.close()
