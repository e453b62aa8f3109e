"""Reads and writes the files of checkpoints: in a local folder, or at any URL that fsspec knows.

Each file is hashed while it is written, and checked against the hash before it is loaded. Files are
never renamed, since object stores cannot do that.
"""

import hashlib
import os
import sys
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
BLOCK = 1 << 20  # bytes to read at once
T = TypeVar("T")


class StorageError(Exception):
    """A file could not be written or read, or has changed since. The message names it."""


class Written(NamedTuple):
    """A file that was written: name in its folder, size in bytes, SHA-256 in hex."""

    name: str
    size: int
    sha256: str


class Storage:
    """A folder with a path or URL. Files in it are named `folder/file`.

    `url` is what the user wrote, `address` also works from another working directory. Raises
    UserError if fsspec does not know the protocol, or if the package for it is missing. `key` names
    the option that has the URL, for such errors. `options` are those of the file system.
    """

    def __init__(self, url: str | Path, key: str = KEY, **options: Any):
        self.url, self._key = str(url), key
        if "::" in self.url:  # chained file systems may run code from a file
            raise UserError(f"must be one URL, without ::; got {self.url!r}", key)
        try:
            self._fs, root = fsspec.core.url_to_fs(self.url, **options)
        except ImportError as error:
            raise UserError(f"{self.url} needs a package that is not here: {error}", key) from None
        except Exception as error:  # each file system has exceptions of its own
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
        return Storage, (self.address,)

    def at(self, name: str) -> str:
        """The URL of a file or folder in it, to show to the user."""
        return f"{self.url.rstrip('/')}/{name}"

    def write(self, name: str, fill: Callable[[IO[bytes]], object]) -> Written:
        """Write a file: `fill` gets an open file and writes the content.

        If that fails, remove the file and raise StorageError.
        """
        try:
            with self._create(name) as file:
                sink = _HashingWriter(file)
                fill(cast("IO[bytes]", sink))  # it has the methods that writers call
                if self._is_local:
                    file.flush()
                    os.fsync(file.fileno())
        except Exception as error:  # each file system has exceptions of its own
            with suppress(StorageError):
                self.remove(name)
            raise StorageError(f"cannot write {self.at(name)}: {reason_of(error)}") from error
        return Written(name.rpartition("/")[2], sink.size, sink.digest.hexdigest())

    def read(self, name: str, written: Written | None = None, most: int | None = None) -> bytes:
        """The content of a file. Raises StorageError if it is unreadable, not as `written`, or
        longer than `most` bytes."""
        with self._open(name) as file:
            content = _reading(name, lambda: file.read(-1 if most is None else most + 1))
        if most is not None and len(content) > most:
            raise StorageError(f"{name} has more than {most} bytes")
        if written is not None and hashlib.sha256(content).hexdigest() != written.sha256:
            raise StorageError(f"{written.name} is not what was written")
        return content

    def load(
        self, folder: str, name: str, files: Mapping[str, Written], take: Callable[[Any], object]
    ) -> None:
        """Load the state in a file and pass it to `take`, with tensors on the CPU.

        Only data is loaded, never code. Raises StorageError if `files` does not name the file, if
        it has changed since it was written, or if `take` fails.
        """
        if name not in files:
            raise StorageError(f"{name} is missing")
        path = f"{folder}/{name}"
        digest = hashlib.sha256()
        with self._open(path) as file:
            while block := _reading(name, lambda: file.read(BLOCK)):
                digest.update(block)
        if digest.hexdigest() != files[name].sha256:
            raise StorageError(f"{name} is not what was written")
        with self._open(path) as file:
            try:
                state = load_safely(file)
            except Exception as error:  # torch does not document what other files raise
                raise StorageError(f"{name} holds no state that is safe to load") from error
        try:
            take(state)
        except Exception as error:  # a state can be wrong in many ways
            raise StorageError(f"{name} is no state of this run") from error

    def files(self, folder: str = "") -> dict[str, int]:
        """Names and sizes of what is in a folder. Empty if there is no such folder."""
        if self._is_linked(folder):
            return {}
        try:
            self._fs.invalidate_cache()  # workers write here too
            there = self._fs.ls(f"{self._root}/{folder}".rstrip("/"), detail=True)
        except FileNotFoundError:
            return {}
        except Exception as error:  # as in write
            raise StorageError(f"cannot read {self.at(folder)}: {reason_of(error)}") from error
        return {entry["name"].rstrip("/").rpartition("/")[2]: entry["size"] for entry in there}

    def remove(self, name: str) -> None:
        """Remove a file, or a folder with its content. If it is a link, remove only the link.
        Raises StorageError if that fails."""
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
        """Inside, the folder has a test file with this name, which is also its content. Raises
        UserError if it cannot be written. Removes the file, and folders created for it."""
        name = f"probe-{uuid.uuid4().hex}"
        root = Path(self._root)
        made = [f for f in (root, *root.parents) if not f.exists()] if self._is_local else []
        try:
            self.write(name, lambda sink: sink.write(name.encode()))
            yield name
        except StorageError as error:
            remedy = "use another place" if self._is_local else "check the URL and the credentials"
            raise UserError(f"{error}; {remedy}", self._key) from None
        finally:
            with suppress(StorageError):  # it was not written
                self.remove(name)
            for folder in made:
                with suppress(OSError):  # it is not empty, or was not created
                    folder.rmdir()

    def _is_linked(self, name: str) -> bool:
        """Whether this file, or a folder on the path to it, is a link. In a stranger's run
        directory a link may lead to any file of this user."""
        parts = Path(name).parts
        paths = (os.path.join(self._root, *parts[: n + 1]) for n in range(len(parts)))
        return self._is_local and any(map(os.path.islink, paths))

    def _create(self, name: str) -> IO[bytes]:
        path = f"{self._root}/{name}"
        if self._is_linked(name):
            raise StorageError("it is a link, or in a folder that is one; remove the link")
        try:
            return self._fs.open(path, "wb")
        except FileNotFoundError:  # the folder is missing; object stores have no folders
            self._fs.makedirs(path.rpartition("/")[0], exist_ok=True)
            return self._fs.open(path, "wb")

    def _open(self, name: str) -> IO[bytes]:
        path = f"{self._root}/{name}"
        if self._is_linked(name):
            raise StorageError(f"{name} is a link, or in a folder that is one")
        if self._is_local:
            return _reading(name, lambda: open_file(Path(path), sys.maxsize))
        return _reading(name, lambda: self._fs.open(path, "rb"))


def background(function: Callable[[], T]) -> "Future[T]":
    """Run a function in a thread: its future result. The process can end without waiting."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(function())
        except BaseException as error:  # raised again by future.result()
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


class _HashingWriter:
    """Hashes what it writes to a file."""

    def __init__(self, file: IO[bytes]):
        self._file = file
        self.size = 0
        self.digest = hashlib.sha256()

    def write(self, data: Any) -> int:
        self._file.write(data)
        self.digest.update(data)
        self.size += len(data)
        return len(data)

    def flush(self) -> None:
        pass


def _reading(name: str, read: Callable[[], T]) -> T:
    try:
        return read()
    except Exception as error:  # each store has exceptions of its own
        raise StorageError(
            f"{name.rpartition('/')[2]} cannot be read: {reason_of(error)}"
        ) from error


def reason_of(error: Exception) -> str:
    """What went wrong, in one line."""
    reason = error.strerror if isinstance(error, OSError) else None
    return reason or " ".join(str(error).split()) or type(error).__name__
