"""Notices machines that vanish without closing their connections, as when a cable is cut.

Each process keeps an idle connection to the driver, on which the driver's kernel sends TCP's
keepalive probes. The other kernel answers them itself. So a process that is busy, stopped or
swapped out gives no false alarm. The connections between workers get such probes too: a link
between two of their machines may be cut while both reach the driver.
"""

import errno
import selectors
import socket
import struct
from contextlib import suppress

from decentral.network.tcp.sockets import CONNECT_S, listen

IDLE_S, EVERY_S, PROBES = 3, 2, 5  # so a machine has vanished after 11 to 13 s of silence
CUT_S = 10.0  # of silence, after which two workers' machines cannot reach each other
MAX_PROBES = 127  # of Linux
LAST_HEARD = struct.Struct("52xII")  # in TCP_INFO: milliseconds since data, and since an answer
MAX_NAME = 200  # bytes
SILENT = errno.ETIMEDOUT, errno.EHOSTUNREACH, errno.ENETUNREACH


def probe(connection: socket.socket, probes: int = MAX_PROBES) -> None:
    """Let the kernel probe a connection while it is idle, and end it after so many in vain."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    idle = "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE"
    for name, value in {idle: IDLE_S, "TCP_KEEPINTVL": EVERY_S, "TCP_KEEPCNT": probes}.items():
        connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def is_silent(connection: socket.socket) -> bool:
    """Whether nothing has come on a connection for CUT_S, though it has `probe`. Linux only."""
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, LAST_HEARD.size)
    return len(info) == LAST_HEARD.size and min(LAST_HEARD.unpack(info)) > CUT_S * 1e3


def be_watched(watcher: tuple[str, int], name: str) -> socket.socket | None:
    """Connect to a `Watcher`, and keep the result. None if a firewall is in the way."""
    with suppress(OSError):
        connection = socket.create_connection(watcher, timeout=CONNECT_S)
        connection.sendall(name.encode())
        return connection
    return None


class Watcher:
    """Listens on this node's `address`, at `port`."""

    def __init__(self, address: str):
        self._listening, self._sockets = listen(address), selectors.DefaultSelector()
        self._listening.setblocking(False)
        self._sockets.register(self._listening, selectors.EVENT_READ)
        self._names: dict[socket.socket, bytes] = {}
        self.port: int = self._listening.getsockname()[1]

    def vanished(self) -> list[str]:
        """The names of the processes whose machines have fallen silent since the last call."""
        found = []
        for key, _ in self._sockets.select(0):
            connection = key.fileobj
            assert isinstance(connection, socket.socket)
            if connection is self._listening:
                self._accept()
                continue
            try:
                if more := connection.recv(MAX_NAME):
                    self._names[connection] = (self._names[connection] + more)[:MAX_NAME]
                    continue
            except OSError as error:
                if error.errno in SILENT:
                    found.append(self._names[connection].decode(errors="replace"))
            self._sockets.unregister(connection)  # Ray tells of a process that has ended
            del self._names[connection]
            connection.close()
        return found

    def _accept(self) -> None:
        with suppress(OSError):  # nobody else waits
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
