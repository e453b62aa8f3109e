"""Passes checkpoint files between the driver's storage and workers that cannot access it.

The driver opens a `FileRelay` for each checkpoint that needs one, and workers use it through
`RelayedStorage`. Each file is streamed over its own TCP connection. So it needs no call to the
worker, which is training, and does not occupy the store that carries the heartbeats.
"""

import hashlib
import json
import secrets
import socket
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from typing import IO, Any, cast

from decentral.errors import StorageError
from decentral.network.tcp.sockets import listen
from decentral.records.storage import (
    BLOCK,
    Aborted,
    Damaged,
    Storage,
    Written,
    background,
    load_verified,
    reason_of,
    temporary_file,
)
from decentral.utils.states import BlockWriter

MAX_STREAMS = 4  # files that a relay passes at once; further connections wait in the backlog
CONNECT_S = 60.0  # timeout for connecting and sending a request
ACCEPT_S = 0.2  # on macOS, closing a socket does not end a wait for connections
LENGTH_BYTES = 4
READY = "ready"  # asks the worker for its file, again if the driver repeats a failed write


class FileRelay:
    """Writes and reads files of `storage` for workers, in background threads, until `close`.

    `host` is the driver's address in the cluster.

    Attributes:
        client: The workers' end of the relay, which can be pickled.
        threads: They end after `close`, once they no longer use the storage.
    """

    def __init__(self, storage: Storage, host: str):
        self._storage = storage
        self._token = secrets.token_hex()
        try:
            self._listening = listen(host)
        except OSError as error:
            raise StorageError(f"the driver cannot open a port: {reason_of(error)}") from error
        self._listening.settimeout(ACCEPT_S)
        self._connections: set[socket.socket] = set()
        self._is_closed = False
        self._lock = threading.Lock()  # guards the two attributes above
        port = self._listening.getsockname()[1]
        self.client = RelayedStorage((host, port), self._token, storage.disk_bytes())
        self.threads = [background(self._serve) for _ in range(MAX_STREAMS)]

    def close(self) -> None:
        """Fail all unfinished transfers, without waiting for the `threads`."""
        with self._lock:
            self._is_closed = True
            for connection in (self._listening, *self._connections):
                _shut_down(connection)
            self._listening.close()

    def _serve(self) -> None:
        while not self._is_closed:
            # If a connection fails, either its worker reports that, or the worker has failed.
            with suppress(OSError, Aborted), self._accept() as stream:
                self._answer(stream)

    @contextmanager
    def _accept(self) -> Iterator[_Stream]:
        """Yield the next connection. Raise Aborted unless it begins with the token."""
        connection, _ = self._listening.accept()
        with closing(_Stream(connection)) as stream:
            with self._lock:
                if self._is_closed:
                    raise Aborted("the relay is closed")
                self._connections.add(connection)
            try:
                connection.settimeout(CONNECT_S)
                if not secrets.compare_digest(stream.receive_block(), self._token.encode()):
                    raise Aborted("the connection is not from a worker")
                connection.settimeout(None)
                yield stream
            finally:
                with self._lock:
                    self._connections.remove(connection)

    def _answer(self, stream: _Stream) -> None:
        """Write or read the requested file, and send its metadata or the storage's error."""
        request = stream.receive()
        try:
            if "write" in request:
                written = self._write(stream, request["write"])
            else:
                written = Written(*request["expected"])
                self._read(stream, request["read"], written)
        except StorageError as error:
            stream.send({"error": str(error), "is_damaged": isinstance(error, Damaged)})
        else:
            stream.send({"written": written})

    def _read(self, stream: _Stream, name: str, written: Written) -> None:
        try:
            stream.send_file(lambda file: self._storage.download(name, written, file))
        except StorageError:
            stream.end_file()  # so that the worker reads the error
            raise

    def _write(self, stream: _Stream, name: str) -> Written:
        def fill(file: IO[bytes]) -> None:
            stream.send(READY)
            blocks = stream.receive_file()
            try:
                for block in blocks:
                    file.write(block)
            finally:
                for _ in blocks:  # the worker reads no answer until it has sent the whole file
                    pass

        return self._storage.write(name, fill)


class RelayedStorage:
    """A `StateStorage` that reaches the driver's storage through the relay at `address`."""

    def __init__(self, address: tuple[str, int], token: str, disk_bytes: int | None):
        self.transferred_bytes = 0
        self._address = address
        self._token = token
        self._disk_bytes = disk_bytes

    def disk_bytes(self) -> int | None:
        """Return `Storage.disk_bytes` of the driver's storage."""
        return self._disk_bytes

    def write(self, name: str, fill: Callable[[IO[bytes]], object]) -> Written:
        """Create the file `name` like `Storage.write`."""
        digest = hashlib.sha256()

        def on_block(block: memoryview) -> None:
            digest.update(block)
            self.transferred_bytes += len(block)

        with self._connect("send", name) as stream:
            stream.send({"write": name})
            while (answer := stream.receive()) == READY:
                digest = hashlib.sha256()
                stream.send_file(fill, on_block)
        return _verify(answer, digest.hexdigest())

    def load(self, folder: str, name: str, files: Mapping[str, Written]) -> Any:
        """Verify and load a state file like `Storage.load`."""
        if name not in files:
            raise Damaged(f"{name} is missing")
        digest = hashlib.sha256()
        with temporary_file(files[name].size) as file:
            with self._connect("receive", name) as stream:
                stream.send({"read": f"{folder}/{name}", "expected": files[name]})
                for block in stream.receive_file():
                    file.write(block)
                    digest.update(block)
                    self.transferred_bytes += len(block)
                answer = stream.receive()
            _verify(answer, digest.hexdigest())
            return load_verified(name, file)

    @contextmanager
    def _connect(self, verb: str, name: str) -> Iterator[_Stream]:
        """Connect to the relay, and convert any error in the context into StorageError."""
        try:
            connection = socket.create_connection(self._address, CONNECT_S)
            with closing(_Stream(connection)) as stream:
                connection.settimeout(None)  # the driver watches the progress
                stream.send_block(self._token.encode())
                yield stream
        except Exception as error:  # saving the user's state may raise anything
            reason = reason_of(error)
            raise StorageError(f"cannot {verb} {name} through the driver: {reason}") from error


def _verify(answer: dict[str, Any], sha256: str) -> Written:
    """Return the file in the relay's `answer`, if it has the hash that the worker has computed."""
    if "error" in answer:
        kind = Damaged if answer["is_damaged"] else StorageError
        raise kind(answer["error"])
    written = Written(*answer["written"])
    if written.sha256 != sha256:
        raise StorageError(f"{written.name} was corrupted between a worker and the driver")
    return written


class _Stream:
    """Exchanges blocks of up to BLOCK bytes, and raises Aborted if the connection fails.

    A message is one block of JSON. A file is any number of blocks, and then an empty block.
    """

    def __init__(self, connection: socket.socket):
        self._connection = connection
        self._reader = connection.makefile("rb")
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def close(self) -> None:
        _shut_down(self._connection)
        self._reader.close()
        self._connection.close()

    def send(self, message: Any) -> None:
        self.send_block(json.dumps(message).encode())

    def receive(self) -> Any:
        return json.loads(self.receive_block())

    def send_file(
        self,
        fill: Callable[[IO[bytes]], object],
        on_block: Callable[[memoryview], None] = lambda block: None,
    ) -> None:
        """Send the file that `fill` writes, and pass each sent block to `on_block`."""

        def write_block(block: memoryview) -> None:
            self.send_block(block)
            on_block(block)

        fill(cast("IO[bytes]", BlockWriter(write_block, BLOCK)))
        self.end_file()

    def end_file(self) -> None:
        self.send_block(b"")

    def receive_file(self) -> Iterator[bytes]:
        while block := self.receive_block():
            yield block

    def send_block(self, block: bytes | memoryview) -> None:
        try:
            self._connection.sendall(len(block).to_bytes(LENGTH_BYTES, "big") + block)
        except OSError as error:
            raise Aborted(reason_of(error)) from error

    def receive_block(self) -> bytes:
        size = int.from_bytes(self._read(LENGTH_BYTES), "big")
        if size > BLOCK:
            raise Aborted(f"a block has at most {BLOCK} bytes; got {size}")
        return self._read(size)

    def _read(self, size: int) -> bytes:
        try:
            data = self._reader.read(size)
        except OSError as error:
            raise Aborted(reason_of(error)) from error
        if len(data) < size:
            raise Aborted("the connection was closed")
        return data


def _shut_down(connection: socket.socket) -> None:
    """End a connection, even if a thread waits on it, or a forked process has inherited it."""
    with suppress(OSError):  # it has already ended
        connection.shutdown(socket.SHUT_RDWR)
