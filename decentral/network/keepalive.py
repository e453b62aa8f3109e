"""Notices machines that vanish without closing their connections, as when a cable is cut.

Each process keeps an idle connection to the driver, on which the driver's kernel sends TCP's
keepalive probes. The other kernel answers them itself. So a process that is busy, stopped or
swapped out gives no false alarm.
"""

import errno
import selectors
import socket
from contextlib import suppress

from decentral.network.sockets import CONNECT_S, listen

IDLE_S, EVERY_S, PROBES = 3, 2, 5  # so a machine has vanished after 11 to 13 s of silence
MOST_NAME = 200  # bytes
SILENT = errno.ETIMEDOUT, errno.EHOSTUNREACH, errno.ENETUNREACH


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
                if more := connection.recv(MOST_NAME):
                    self._names[connection] = (self._names[connection] + more)[:MOST_NAME]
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
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
                idle = "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE"
                options = {idle: IDLE_S, "TCP_KEEPINTVL": EVERY_S, "TCP_KEEPCNT": PROBES}
                for name, value in options.items():
                    connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)

    def close(self) -> None:
        self._sockets.close()
        for each in (self._listening, *self._names):
            each.close()
