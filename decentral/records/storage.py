"""Read and write checkpoint files in a local folder or at any URL that fsspec supports.

Each file is hashed while it is written, and verified against the hash before it is loaded. Files
are never renamed, because object stores do not support renaming.

This module also decides how runs and sites treat the errors of a bucket. A failed request raises
`StorageError`, may have taken effect, and is repeated over a new connection. Only an answer of the
storage shows that a file is `Damaged`.
"""

import errno
import hashlib
import io
import os
import pickle
import shutil
import sys
import tempfile
import threading
import time
import uuid
import zipfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import copy_context
from functools import partial
from pathlib import Path
from typing import IO, Any, NamedTuple, Protocol, cast

import fsspec
from fsspec.implementations.local import LocalFileSystem

from decentral.errors import StorageError, UserError
from decentral.records.disk_space import note_if_full
from decentral.records.run_directory import open_file
from decentral.utils.masking import masked
from decentral.utils.messages import warn
from decentral.utils.states import load_safely

KEY = "checkpoint.path"
MAX_COPY_BYTES = 2**26  # a larger state is copied to a temporary file instead of memory
BLOCK = 1 << 20  # bytes to read at once
SHORT_PAUSES_S = (0.2, 1.0, 4.0)  # between the attempts of a request
LONG_PAUSES_S = (*SHORT_PAUSES_S, 10.0, 15.0, 30.0, 30.0, 30.0)


class Damaged(StorageError):
    """The storage works, but a file is missing or corrupt."""


class Denied(StorageError):
    """The storage has refused the credentials, or the operation."""


class Aborted(StorageError):
    """The process that sends or receives a file is gone, so another attempt would not help."""


def retried[T](request: Callable[[], T], pauses_s: Sequence[float]) -> T:
    """Return `request()`. After a StorageError, sleep for the next of `pauses_s` and repeat it.

    A denied request is repeated only briefly, in case the credentials have just been renewed.
    """
    for attempt, pause_s in enumerate(pauses_s):
        try:
            return request()
        except Damaged, Aborted:
            raise
        except StorageError as error:
            if isinstance(error, Denied) and attempt >= len(SHORT_PAUSES_S):
                raise
            if attempt == len(SHORT_PAUSES_S):
                warn("%s; trying again for up to %.0f s", error, sum(pauses_s[attempt:]))
        time.sleep(pause_s)
    return request()


class Written(NamedTuple):
    """Metadata of a written file: its name within its folder, size in bytes, and hex SHA-256."""

    name: str
    size: int
    sha256: str


class StateStorage(Protocol):
    """The part of `Storage` that a worker needs to save and load its state."""

    transferred_bytes: int

    def write(self, name: str, fill: Callable[[IO[bytes]], object]) -> Written: ...

    def load(self, folder: str, name: str, files: Mapping[str, Written]) -> Any: ...

    def disk_bytes(self) -> int | None: ...


class Storage:
    """A local or remote folder. Files in it are addressed by relative names such as `folder/file`.

    Args:
        url: A path or an fsspec URL.
        key: The config key that holds the URL, for error messages.
        **options: Options for the fsspec file system.

    Attributes:
        url: The path or URL as the user wrote it, but without a password.
        address: An equivalent URL that does not depend on the working directory.
        pauses_s: The pauses between the attempts of a request. Local requests are not repeated.
        transferred_bytes: The bytes of all writes and downloads so far, which show their progress.

    Raises:
        UserError: If fsspec does not know the protocol, or if the package for it is missing.
    """

    def __init__(self, url: str | Path, key: str = KEY, **options: Any):
        self._url = str(url)
        self.url: str = masked(self._url)
        self._key = key
        self._has_failed = False
        self.pauses_s: Sequence[float] = SHORT_PAUSES_S
        self.transferred_bytes = 0
        if "::" in self._url:  # chained file systems may run code from a file
            raise UserError(f"must be one URL, without ::; got {self.url!r}", key)
        try:
            self._fs, root = fsspec.core.url_to_fs(self._url, **options)
        except ImportError as error:
            raise UserError(f"{self.url} needs a missing package: {error}", key) from None
        except Exception as error:  # each file system raises different exception types
            raise UserError(
                f"must be a path, or a URL that fsspec knows, such as s3://bucket/run; got"
                f" {self.url!r} ({masked(str(error))})",
                key,
            ) from None
        self._is_local = isinstance(self._fs, LocalFileSystem)
        if not self._is_local and any(letter in root for letter in "*?["):
            raise UserError(f"must be a URL without * ? [; got {self.url!r}", key)
        self._root = root.rstrip("/")
        # fsspec would drop the account of abfs://container@account, and the host of sftp://.
        self.address = self._fs.unstrip_protocol(self._root) if self._is_local else self._url

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the absolute URL, so that another process opens its own connection."""
        return Storage, (self.address,), {"pauses_s": self.pauses_s}

    def at(self, name: str) -> str:
        """Return the URL of a file or folder in this storage, for messages."""
        return f"{self.url.rstrip('/')}/{name}"

    def _path(self, name: str) -> str:
        """Return the path of a file or folder in this storage, for the file system."""
        return f"{self._root}/{name}"

    def write(self, name: str, fill: Callable[[IO[bytes]], object]) -> Written:
        """Create the file `name`. Each attempt calls `fill` with the open file to write all of it.

        Raises:
            StorageError: If writing fails. The partial file is removed.
        """

        def attempt() -> Written:
            with self._create(name) as file:
                sink = _HashingWriter(file, self)
                fill(cast("IO[bytes]", sink))  # it has the methods that writers call
                if self._is_local:
                    file.flush()
                    os.fsync(file.fileno())
            return sink.written(name)

        return self._write_or_discard(name, attempt)

    def begin_write(self, name: str, fill: Callable[[IO[bytes]], object]) -> Callable[[], Written]:
        """Create a local file like `write`, but neither hash it nor wait for the disk.

        Returns:
            A function that does both, and fails like `write`. Another thread may call it.
        """

        def create() -> None:
            with self._create(name) as file:
                fill(file)

        def finish() -> Written:
            sink = _HashingWriter(None, self)
            with self._open(name) as file:
                shutil.copyfileobj(file, sink, BLOCK)
                os.fsync(file.fileno())
            return sink.written(name)

        self._write_or_discard(name, create)
        return partial(self._write_or_discard, name, finish)

    def _write_or_discard[T](self, name: str, attempt: Callable[[], T]) -> T:
        try:
            return self._request("write", name, attempt)
        except StorageError:
            self.discard(name)
            raise

    def read(
        self, name: str, written: Written | None = None, max_bytes: int | None = None
    ) -> bytes:
        """Return the content of the file `name`.

        Raises:
            Damaged: If the file is missing, does not match the hash in `written`, or is larger
                than `max_bytes`.
            StorageError: If the file cannot be read.
        """

        def attempt() -> bytes:
            with self._open(name) as file:
                return file.read(-1 if max_bytes is None else max_bytes + 1)

        content = self._request("read", name, attempt)
        if max_bytes is not None and len(content) > max_bytes:
            raise Damaged(f"{name} has more than {max_bytes} bytes")
        if written is not None and hashlib.sha256(content).hexdigest() != written.sha256:
            raise Damaged(f"{written.name} is not what was written")
        return content

    def download(self, name: str, written: Written, into: IO[bytes] | None) -> None:
        """Copy the file `name` to the empty file `into`, if given, and verify it like `read`."""
        sink = _HashingWriter(into, self)

        def continue_copy() -> None:
            with self._open(name) as file:
                file.seek(sink.size)
                if into is not None:
                    into.seek(sink.size)
                shutil.copyfileobj(file, sink, BLOCK)

        self._request("read", name, continue_copy)
        if sink.digest.hexdigest() != written.sha256:
            raise Damaged(f"{written.name} is not what was written")

    def load(self, folder: str, name: str, files: Mapping[str, Written]) -> Any:
        """Verify a state file, and load it onto the CPU. Only data is loaded, never code.

        `files` holds the expected hashes, by file name within `folder`.

        Raises:
            Damaged: If the file is missing, or does not match its hash.
            StorageError: If the file cannot be read, or cannot be loaded safely.
        """
        if name not in files:
            raise Damaged(f"{name} is missing")
        path, is_local = f"{folder}/{name}", self._is_local
        opened = partial(self._request, "read", path, partial(self._open, path))
        with opened() if is_local else temporary_file(files[name].size) as file:
            self.download(path, files[name], None if is_local else file)
            return load_verified(name, file)

    def files(self, folder: str = "") -> dict[str, int]:
        """Return the sizes of a folder's entries by name, or an empty dict if it does not exist."""

        def attempt() -> list[dict[str, Any]]:
            self._fs.invalidate_cache()  # workers write here too
            with suppress(FileNotFoundError):
                return self._fs.ls(self._path(folder).rstrip("/"), detail=True)
            return []

        entries = [] if self._is_linked(folder) else self._request("read", folder, attempt)
        return {entry["name"].rstrip("/").rpartition("/")[2]: entry["size"] for entry in entries}

    def free_bytes(self) -> int | None:
        """Return the free space of a local folder's disk, or None if it is unknown."""
        return self._disk_space()[1]

    def disk_bytes(self) -> int | None:
        """Return the capacity of a local folder's disk, or None if it is unknown."""
        return self._disk_space()[0]

    @property
    def parents_of_earlier_runs(self) -> list[Path]:
        """The local folders that may hold `earlier-N`: this folder, and the run directory above."""
        root = Path(self._root)
        return [root, root.parent] if self._is_local else []

    def _disk_space(self) -> tuple[int, int] | tuple[None, None]:
        """Return the total and the free bytes."""
        if not self._is_local:
            return None, None
        root = Path(self._root)
        for folder in (root, *root.parents):  # the folder may not exist yet
            with suppress(OSError):
                usage = shutil.disk_usage(folder)
                if not usage.total:  # some mounted buckets report 0
                    break
                return usage.total, usage.free
        return None, None

    def remove(self, name: str) -> None:
        """Remove a file, or a folder with its content. For a link, remove only the link.

        Raises:
            StorageError: If the removal fails.
        """

        def attempt() -> None:
            self._delete(name)
            self._fs.invalidate_cache()
            # S3 refuses to delete single keys in an answer that s3fs ignores.
            if not self._is_local and self._fs.find(self._path(name)):
                raise PermissionError("it is still there; check the permission to delete")

        self._request("remove", name, attempt)

    def copy(self, name: str, target: str) -> None:
        """Copy the file `name` to `target`, on the server if possible.

        Raises:
            StorageError: If the copy fails.
        """
        if not self._is_local and self._try_copy_on_server(name, target):
            return

        def fill(file: IO[bytes]) -> None:
            with self._open(name) as source:
                shutil.copyfileobj(source, file, BLOCK)

        self.write(target, fill)

    def _try_copy_on_server(self, name: str, target: str) -> bool:
        """Ask the server to copy a file, and return whether the copy is complete."""
        paths = self._path(name), self._path(target)
        try:
            self._fs.cp_file(*paths)
            self._fs.invalidate_cache()
            # Azure may answer before it has copied the content, and the caller deletes the source.
            return self._fs.size(paths[1]) == self._fs.size(paths[0])
        except Exception:  # the file system, the server or the credentials may not allow a copy
            return False

    def move(self, folder: str, target: str, marker: str) -> None:
        """Move a folder of files to `target`, so that at least one of the two is always complete.

        A bucket cannot rename. There, the file `marker` is copied last and removed first.

        Raises:
            StorageError: If a request fails.
        """
        if self._is_local:
            paths = self._path(folder), self._path(target)
            self._request("move", folder, partial(os.renames, *paths))
            return
        for name in sorted(self.files(folder), key=lambda name: name == marker):
            self.copy(f"{folder}/{name}", f"{target}/{name}")
        self.remove(f"{folder}/{marker}")
        self.remove(folder)

    def remove_or_warn(self, name: str) -> None:
        """Remove a file that does no harm if it stays."""
        try:
            self.remove(name)
        except StorageError as error:
            warn(str(error))

    def discard(self, name: str) -> None:
        """Try once to remove what a failed write has left. The caller reports that failure."""
        with suppress(StorageError), self._translating_errors("remove", name):
            self._delete(name)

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
            try:
                yield name
            finally:
                self.remove_or_warn(name)
        except StorageError as error:
            remedy = "use another place" if self._is_local else "check the URL and the credentials"
            raise UserError(f"{error}; {remedy}", self._key) from None
        finally:
            for folder in created:
                with suppress(OSError):  # it is not empty, or was not created
                    folder.rmdir()

    def _request[T](self, verb: str, name: str, attempt: Callable[[], T]) -> T:
        """Return `attempt()`, which is repeated after `pauses_s` while it fails."""

        def translated() -> T:
            with self._translating_errors(verb, name):
                return attempt()

        return retried(translated, () if self._is_local else self.pauses_s)

    @contextmanager
    def _translating_errors(self, verb: str, name: str) -> Iterator[None]:
        """Convert any error in the context into StorageError("cannot `verb` `name`: ...").

        If the previous request to a remote storage failed, first reconnect to reload the
        credentials.
        """
        try:
            if self._has_failed and not self._is_local:
                self._has_failed = False
                self._fs, _ = fsspec.core.url_to_fs(self._url, skip_instance_cache=True)
            yield
        except StorageError:
            raise
        except Exception as error:  # each file system has exceptions of its own
            self._has_failed = True
            kind = Denied if isinstance(error, PermissionError) else StorageError
            reason = reason_of(error) + note_if_full(error, *self.parents_of_earlier_runs)
            raise kind(f"cannot {verb} {self.at(name)}: {masked(reason)}") from error

    def _delete(self, name: str) -> None:
        """Remove a file, a folder or a link if it exists, but nothing that a link points to."""
        path = self._path(name)
        if not self._is_linked(name.rpartition("/")[0]):
            with suppress(FileNotFoundError):
                if self._is_linked(name):
                    os.unlink(path)
                else:
                    self._fs.invalidate_cache()
                    self._fs.rm(path, recursive=True)

    def _is_linked(self, name: str) -> bool:
        """Return whether `name` or one of its parent folders in this storage is a symbolic link.

        In an untrusted run directory, a link may point to any file of this user.
        """
        parts = Path(name).parts
        paths = (os.path.join(self._root, *parts[: n + 1]) for n in range(len(parts)))
        return self._is_local and any(map(os.path.islink, paths))

    def _create(self, name: str) -> IO[bytes]:
        """Open the file `name` for binary writing, creating its folder. Refuse symbolic links."""
        path = self._path(name)
        if self._is_linked(name):
            raise OSError("it is a link, or in a folder that is one; remove the link")
        try:
            return self._fs.open(path, "wb")
        except FileNotFoundError:  # the folder is missing; object stores have no folders
            self._fs.makedirs(path.rpartition("/")[0], exist_ok=True)
            return self._fs.open(path, "wb")

    def _open(self, name: str) -> IO[bytes]:
        """Open the file `name` for binary reading. Raise Damaged unless it is a regular file."""
        path, base = self._path(name), name.rpartition("/")[2]
        if self._is_linked(name):
            raise Damaged(f"{name} is a link, or in a folder that is one")
        try:
            if self._is_local:
                return open_file(Path(path), sys.maxsize)
            self._fs.invalidate_cache()  # an outdated listing would hide the file
            return self._fs.open(path, "rb")
        except FileNotFoundError:
            raise Damaged(f"{base} is missing") from None
        except OSError as error:
            if self._is_local and error.errno in (errno.EINVAL, errno.EISDIR):
                raise Damaged(f"{base} cannot be read: {reason_of(error)}") from None
            raise


def load_verified(name: str, file: IO[bytes]) -> Any:
    """Load the state file `name`, whose hash is correct. Raise StorageError if that fails."""
    try:
        return load_safely(file)
    except (pickle.UnpicklingError, zipfile.BadZipFile) as error:
        raise StorageError(f"{name} holds no state that is safe to load") from error
    except Exception as error:  # torch does not document its errors, such as for a lack of memory
        raise StorageError(f"cannot load {name}: {error!r:.200}") from error


def copy_file(source: IO[bytes], target: IO[bytes]) -> None:
    """Copy `source` from its beginning, so that `Storage.write` can repeat the copy."""
    source.seek(0)
    shutil.copyfileobj(source, target)


def background[T](function: Callable[[], T]) -> Future[T]:
    """Run `function` in a daemon thread with this context, and return a future for its result."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(function())
        except BaseException as error:  # raised again by future.result()
            future.set_exception(error)

    threading.Thread(target=copy_context().run, args=[run], daemon=True).start()
    return future


def temporary_file(size: int) -> IO[bytes]:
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
        if self._file is not None:
            self._file.write(data)
        self._storage.transferred_bytes += len(data)
        self.digest.update(data)
        self.size += len(data)
        return len(data)

    def written(self, name: str) -> Written:
        """Return the metadata of the file `name`, which holds the data so far."""
        return Written(name.rpartition("/")[2], self.size, self.digest.hexdigest())

    def flush(self) -> None:
        pass


def reason_of(error: Exception) -> str:
    """Describe an exception in one line."""
    reason = error.strerror if isinstance(error, OSError) else None
    return reason or " ".join(str(error).split()) or type(error).__name__
