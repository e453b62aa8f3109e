"""Read and write checkpoint files in a local folder or at any URL that fsspec supports.

Each file is hashed while it is written, and verified against the hash before it is loaded. Files
are never renamed, because object stores do not support renaming.
"""

import hashlib
import io
import os
import shutil
import sys
import tempfile
import threading
import uuid
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any, NamedTuple, TypeVar, cast

import fsspec
from fsspec.implementations.local import LocalFileSystem

from decentral.errors import UserError
from decentral.records.run_directory import open_file
from decentral.states import load_safely

KEY = "checkpoint.path"
MAX_COPY_BYTES = 2**26  # a larger state is copied to a temporary file instead of memory
BLOCK = 1 << 20  # bytes to read at once
T = TypeVar("T")


class StorageError(Exception):
    """A file could not be written or read, or has changed since it was written."""


class Written(NamedTuple):
    """Metadata of a written file: its name within its folder, size in bytes, and hex SHA-256."""

    name: str
    size: int
    sha256: str


class Storage:
    """A local or remote folder. Files in it are addressed by relative names such as `folder/file`.

    Args:
        url: A path or an fsspec URL.
        key: The config key that holds the URL, for error messages.
        **options: Options for the fsspec file system.

    Attributes:
        url: The path or URL as the user wrote it.
        address: An equivalent URL that does not depend on the working directory.
        transferred_bytes: The bytes of all writes and downloads so far, which show their progress.

    Raises:
        UserError: If fsspec does not know the protocol, or if the package for it is missing.
    """

    def __init__(self, url: str | Path, key: str = KEY, **options: Any):
        self.url = str(url)
        self._key = key
        self.transferred_bytes = 0
        if "::" in self.url:  # chained file systems may run code from a file
            raise UserError(f"must be one URL, without ::; got {self.url!r}", key)
        try:
            self._fs, root = fsspec.core.url_to_fs(self.url, **options)
        except ImportError as error:
            raise UserError(f"{self.url} needs a missing package: {error}", key) from None
        except Exception as error:  # each file system raises different exception types
            raise UserError(
                f"must be a path, or a URL that fsspec knows, such as s3://bucket/run; got"
                f" {self.url!r} ({error})",
                key,
            ) from None
        self._is_local = isinstance(self._fs, LocalFileSystem)
        if not self._is_local and any(letter in root for letter in "*?["):
            raise UserError(f"must be a URL without * ? [; got {self.url!r}", key)
        self._root = root.rstrip("/")
        # fsspec would drop the account of abfs://container@account, and the host of sftp://.
        self.address = self._fs.unstrip_protocol(self._root) if self._is_local else self.url

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle only the absolute URL, so that another process opens its own connection."""
        return Storage, (self.address,)

    def at(self, name: str) -> str:
        """Return the URL of a file or folder in this storage, for messages."""
        return f"{self.url.rstrip('/')}/{name}"

    def write(self, name: str, fill: Callable[[IO[bytes]], object]) -> Written:
        """Create the file `name` and call `fill` with the open file to write its content.

        Raises:
            StorageError: If writing fails. The partial file is removed.
        """
        try:
            with self._create(name) as file:
                sink = _HashingWriter(file, self)
                fill(cast("IO[bytes]", sink))  # it has the methods that writers call
                if self._is_local:
                    file.flush()
                    os.fsync(file.fileno())
        except Exception as error:  # each file system raises different exception types
            with suppress(StorageError):
                self.remove(name)
            raise StorageError(f"cannot write {self.at(name)}: {reason_of(error)}") from error
        return Written(name.rpartition("/")[2], sink.size, sink.digest.hexdigest())

    def read(
        self, name: str, written: Written | None = None, max_bytes: int | None = None
    ) -> bytes:
        """Return the content of the file `name`.

        Raises:
            StorageError: If the file is unreadable, does not match the hash in `written`, or is
                larger than `max_bytes`.
        """
        with self._open(name) as file:
            content = _reading(name, lambda: file.read(-1 if max_bytes is None else max_bytes + 1))
        if max_bytes is not None and len(content) > max_bytes:
            raise StorageError(f"{name} has more than {max_bytes} bytes")
        if written is not None and hashlib.sha256(content).hexdigest() != written.sha256:
            raise StorageError(f"{written.name} is not what was written")
        return content

    def download(self, name: str, written: Written, into: IO[bytes] | None) -> None:
        """Copy the file `name` to `into`, if given. Raise StorageError unless it is `written`."""
        sink = _HashingWriter(into, self)
        with self._open(name) as file:
            while block := _reading(name, lambda: file.read(BLOCK)):
                sink.write(block)
        if sink.digest.hexdigest() != written.sha256:
            raise StorageError(f"{written.name} is not what was written")

    def load(self, folder: str, name: str, files: Mapping[str, Written]) -> Any:
        """Verify a state file, and load it onto the CPU. Only data is loaded, never code.

        Args:
            folder: The folder of the file.
            name: The name of the file within `folder`.
            files: The expected hashes by file name.

        Raises:
            StorageError: If the file is not in `files`, does not match its hash, or cannot be
                loaded safely.
        """
        if name not in files:
            raise StorageError(f"{name} is missing")
        path = f"{folder}/{name}"
        with self._open(path) if self._is_local else _temporary(files[name].size) as file:
            self.download(path, files[name], None if self._is_local else file)
            try:
                return load_safely(file)
            except Exception as error:  # torch does not document its errors for invalid files
                raise StorageError(f"{name} holds no state that is safe to load") from error

    def files(self, folder: str = "") -> dict[str, int]:
        """Return the sizes of a folder's entries by name, or an empty dict if it does not exist."""
        if self._is_linked(folder):
            return {}
        try:
            self._fs.invalidate_cache()  # workers write here too
            entries = self._fs.ls(f"{self._root}/{folder}".rstrip("/"), detail=True)
        except FileNotFoundError:
            return {}
        except Exception as error:  # as in write
            raise StorageError(f"cannot read {self.at(folder)}: {reason_of(error)}") from error
        return {entry["name"].rstrip("/").rpartition("/")[2]: entry["size"] for entry in entries}

    def remove(self, name: str) -> None:
        """Remove a file, or a folder with its content. For a link, remove only the link.

        Raises:
            StorageError: If the removal fails.
        """
        path = f"{self._root}/{name}"
        try:
            if self._is_linked(name.rpartition("/")[0]):
                return
            if self._is_linked(name):
                os.unlink(path)
            else:
                self._fs.rm(path, recursive=True)
        except FileNotFoundError:
            pass
        except Exception as error:  # as in write
            raise StorageError(f"cannot remove {self.at(name)}: {reason_of(error)}") from error

    @contextmanager
    def probe(self) -> Iterator[str]:
        """Write a temporary test file and yield its name, which is also its content.

        On exit, the file and any folders created for it are removed.

        Raises:
            UserError: If the file cannot be written.
        """
        name = f"probe-{uuid.uuid4().hex}"
        root = Path(self._root)
        created = [f for f in (root, *root.parents) if not f.exists()] if self._is_local else []
        try:
            self.write(name, lambda sink: sink.write(name.encode()))
            yield name
        except StorageError as error:
            remedy = "use another place" if self._is_local else "check the URL and the credentials"
            raise UserError(f"{error}; {remedy}", self._key) from None
        finally:
            with suppress(StorageError):  # it was not written
                self.remove(name)
            for folder in created:
                with suppress(OSError):  # it is not empty, or was not created
                    folder.rmdir()

    def _is_linked(self, name: str) -> bool:
        """Return whether `name` or one of its parent folders in this storage is a symbolic link.

        In an untrusted run directory, a link may point to any file of this user.
        """
        parts = Path(name).parts
        paths = (os.path.join(self._root, *parts[: n + 1]) for n in range(len(parts)))
        return self._is_local and any(map(os.path.islink, paths))

    def _create(self, name: str) -> IO[bytes]:
        """Open the file `name` for binary writing, creating its folder. Refuse symbolic links."""
        path = f"{self._root}/{name}"
        if self._is_linked(name):
            raise StorageError("it is a link, or in a folder that is one; remove the link")
        try:
            return self._fs.open(path, "wb")
        except FileNotFoundError:  # the folder is missing; object stores have no folders
            self._fs.makedirs(path.rpartition("/")[0], exist_ok=True)
            return self._fs.open(path, "wb")

    def _open(self, name: str) -> IO[bytes]:
        """Open the file `name` for binary reading. Refuse symbolic links."""
        path = f"{self._root}/{name}"
        if self._is_linked(name):
            raise StorageError(f"{name} is a link, or in a folder that is one")
        if self._is_local:
            return _reading(name, lambda: open_file(Path(path), sys.maxsize))
        return _reading(name, lambda: self._fs.open(path, "rb"))


def background(function: Callable[[], T]) -> "Future[T]":
    """Run `function` in a daemon thread, and return a future for its result."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(function())
        except BaseException as error:  # raised again by future.result()
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def _temporary(size: int) -> IO[bytes]:
    """Open a file for `size` bytes: in memory, unless it is large and the disk has ample room."""
    with suppress(OSError):
        # Up to eight processes of a machine may download at the same time.
        if MAX_COPY_BYTES < size < shutil.disk_usage(tempfile.gettempdir()).free / 8:
            return tempfile.TemporaryFile()
    return io.BytesIO()


class _HashingWriter:
    """A file wrapper that tracks the size and SHA-256 of the written data."""

    def __init__(self, file: IO[bytes] | None, storage: Storage):
        self._file = file
        self._storage = storage
        self.size = 0
        self.digest = hashlib.sha256()

    def write(self, data: Any) -> int:
        """Write `data` to the file, update the hash and the size, and return `len(data)`."""
        if self._file is not None:
            self._file.write(data)
        self._storage.transferred_bytes += len(data)
        self.digest.update(data)
        self.size += len(data)
        return len(data)

    def flush(self) -> None:
        pass


def _reading(name: str, read: Callable[[], T]) -> T:
    """Return `read()`, converting any exception into a StorageError about the file `name`."""
    try:
        return read()
    except Exception as error:  # each file system raises different exception types
        raise StorageError(
            f"{name.rpartition('/')[2]} cannot be read: {reason_of(error)}"
        ) from error


def reason_of(error: Exception) -> str:
    """Describe an exception in one line."""
    reason = error.strerror if isinstance(error, OSError) else None
    return reason or " ".join(str(error).split()) or type(error).__name__
