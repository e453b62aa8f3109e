"""The storage interface that sites require, and its implementation with fsspec."""

import os
import re
import secrets
import threading
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Protocol

import fsspec
from fsspec.asyn import AsyncFileSystem
from fsspec.implementations.memory import MemoryFileSystem

from decentral.errors import StorageError, UserError
from decentral.records.storage import SHORT_PAUSES_S, Storage, background, retried
from decentral.utils.files import atomic

MAX_CONCURRENT = 4  # concurrent requests of a site
CREDENTIALS = re.compile(r"://[^/@]*:[^@]*@|://.*\?")  # a password, or a query with a signature
ATOMIC = "use Amazon S3, Google Cloud Storage, Azure, or a folder on a file system with hard links"
_in_memory = threading.Lock()  # fsspec's memory:// does not create files atomically


class Store(Protocol):
    """Storage of files in folders. A failed call raises StorageError but may have taken effect."""

    url: str

    def get(self, name: str, max_bytes: int) -> bytes | None:
        """Return the content of the file `name`, or None if it is absent.

        A file larger than `max_bytes` may be truncated to `max_bytes + 1` bytes.
        """
        ...

    def create(self, name: str, content: bytes) -> bool:
        """Write a file atomically unless it exists. Return whether this call created it."""
        ...

    def put(self, name: str, content: bytes) -> None:
        """Write or replace a file atomically. The file must have only one writer."""
        ...

    def names(self, folder: str) -> list[str]:
        """List the entries of `folder`; a missing folder has none."""
        ...

    def remove(self, name: str) -> None:
        """Remove a file, or a folder with its content."""
        ...

    def each[T](self, calls: Sequence[Callable[[], T]]) -> list[T]:
        """Run `calls`, up to `MAX_CONCURRENT` at a time, and return their results in order."""
        ...


class RetryingStore:
    """A `Store` that retries failed requests, sleeping for each of `pauses_s` in turn."""

    def __init__(self, store: Store, pauses_s: Sequence[float] = SHORT_PAUSES_S):
        self._store = store
        self._pauses_s = pauses_s
        self.url = store.url

    def get(self, name: str, max_bytes: int) -> bytes | None:
        """Read the file `name`, retrying on failure. Return None if it is absent."""
        return retried(partial(self._store.get, name, max_bytes), self._pauses_s)

    def create(self, name: str, content: bytes) -> bool:
        """Write a file unless it exists, retrying on failure. Return False if it exists."""
        return retried(partial(self._store.create, name, content), self._pauses_s)

    def put(self, name: str, content: bytes) -> None:
        """Write or replace a file, retrying on failure."""
        retried(partial(self._store.put, name, content), self._pauses_s)

    def names(self, folder: str) -> list[str]:
        """List the entries of `folder`, retrying on failure."""
        return retried(partial(self._store.names, folder), self._pauses_s)

    def remove(self, name: str) -> None:
        """Remove a file or a folder, without retries."""
        self._store.remove(name)

    def each[T](self, calls: Sequence[Callable[[], T]]) -> list[T]:
        """Run `calls` concurrently through the wrapped store, and return their results in order."""
        return self._store.each(calls)


class BucketStore(Storage):
    """A `Store` at a path or URL. `key` is the option that holds the URL, for error messages."""

    def __init__(self, url: str, key: str = "over"):
        if CREDENTIALS.search(url):  # messages and reports show the URL
            raise UserError(
                "must be a URL without a password or a query; put credentials where the client of"
                " the storage looks for them, such as AWS_SECRET_ACCESS_KEY",
                key,
            )
        super().__init__(url, key, skip_instance_cache=True)
        self.pauses_s = ()  # a site repeats its requests between other work

    def get(self, name: str, max_bytes: int) -> bytes | None:
        """Read at most `max_bytes + 1` bytes of the file `name`. Return None if it is absent."""
        with self._translating_errors("read", name), suppress(FileNotFoundError):
            if self._is_local:
                os.lstat(self._path(name))
                with self._open(name) as file:
                    return file.read(max_bytes + 1)
            try:  # one GET, which costs a twelfth of a listing
                return self._fs.cat_file(self._path(name), start=0, end=max_bytes + 1)
            except Exception as error:  # each file system has exceptions of its own
                if re.search("InvalidRange|range is not satisfiable", str(error), re.IGNORECASE):
                    return b""
                raise
        return None

    def create(self, name: str, content: bytes) -> bool:
        """Write a file atomically unless it exists. Return whether this call created it."""
        with self._translating_errors("write", name):
            try:
                if self._is_local:
                    self._write_local(name, content, os.link)
                else:
                    with _in_memory if isinstance(self._fs, MemoryFileSystem) else nullcontext():
                        self._fs.pipe_file(self._path(name), content, mode="create")
            except Exception:  # S3 has no exception of its own for a file that exists
                if self.get(name, 1) is None:
                    raise
                return False
        return True

    def put(self, name: str, content: bytes) -> None:
        """Write or replace a file atomically."""
        with self._translating_errors("write", name):
            if self._is_local:
                self._write_local(name, content, os.replace)
            else:
                self._fs.pipe_file(self._path(name), content)

    def names(self, folder: str) -> list[str]:
        """List the files and subfolders of `folder`, sorted by name."""
        return sorted(self.files(folder))

    def remove(self, name: str) -> None:
        """Remove a file or a folder without verifying the result, which `check` does once."""
        with self._translating_errors("remove", name):
            self._delete(name)

    def each[T](self, calls: Sequence[Callable[[], T]]) -> list[T]:
        """Run `calls` in threads, `MAX_CONCURRENT` at a time; return their results in order."""
        results: list[T] = []
        for start in range(0, len(calls), MAX_CONCURRENT):
            first, *others = calls[start : start + MAX_CONCURRENT]
            running = [background(call) for call in others]
            try:
                results.append(first())
            finally:  # no request may still be running when the caller retries
                for each in running:
                    each.exception()
            results += [each.result() for each in running]
        return results

    def check(self) -> bool:
        """Verify that the storage creates files atomically, and return whether deletion is allowed.

        Raises:
            UserError: If the storage is not writable, or has no atomic conditional writes.
        """
        kind = type(self._fs)
        name = f"probe-{secrets.token_hex(8)}"
        base = AsyncFileSystem if kind.async_impl else fsspec.AbstractFileSystem
        call = "_pipe_file" if kind.async_impl else "pipe_file"
        if not self._is_local and getattr(kind, call) is getattr(base, call):
            raise self._not_atomic("looks for a file first and writes it then")
        try:
            self.put(name, b"1")
            try:
                overwrites = self.create(name, b"2") or self.get(name, 1) != b"1"
                self.create(f"{name}-new", b"1")
            except StorageError as error:  # the ordinary write above rules out other causes
                raise self._not_atomic(f"has no conditional writes ({error})") from None
            self.names("")
        except StorageError as error:
            remedy = "use another place" if self._is_local else "check the URL and the credentials"
            raise UserError(f"{error}; {remedy}", self._key) from None
        finally:
            with suppress(StorageError):
                self.each([partial(self.remove, each) for each in (name, f"{name}-new")])
        if overwrites:
            raise self._not_atomic("overwrites files that exist, or its fsspec package is too old")
        with suppress(StorageError):
            return self.get(name, 1) is None
        return True

    def _not_atomic(self, defect: str) -> UserError:
        """Return the error for a storage whose `defect` prevents creating files atomically."""
        return UserError(
            f"sites need to create files atomically, but {self.url} {defect}; {ATOMIC}",
            self._key,
        )

    def _write_local(
        self, name: str, content: bytes, publish: Callable[[Path, Path], None]
    ) -> None:
        """Write a local file atomically, with the permissions of the umask.

        `publish` links or moves the temporary file to its final path.
        """
        if self._is_linked(name):
            raise StorageError(f"{self.at(name)} is a link, or in a folder that is one; remove it")
        path = Path(self._root, name)
        path.parent.mkdir(parents=True, exist_ok=True)
        with atomic(path, publish) as file:
            file.write(content)
