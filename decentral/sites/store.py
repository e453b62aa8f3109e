"""What sites need of a storage, and how they get it from fsspec."""

import os
import re
import secrets
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Protocol, TypeVar

import fsspec
from fsspec.asyn import AsyncFileSystem
from fsspec.implementations.memory import MemoryFileSystem

from decentral.errors import UserError
from decentral.records.storage import Storage, StorageError, background, reason_of

T = TypeVar("T")
AT_ONCE = 4  # requests that a site has under way
CREDENTIALS = re.compile(r"://[^/@]*:[^@]*@|://.*\?")  # a password, or a query with a signature
ATOMIC = "use Amazon S3, Google Cloud Storage, Azure, or a folder on a file system with hard links"
_in_memory = threading.Lock()  # fsspec's memory:// looks first and writes then


class Store(Protocol):
    """Files in folders. Each call raises StorageError if it fails, and may have had its effect."""

    url: str

    def get(self, name: str, most: int) -> bytes | None:
        """The content of a file, of which `most` + 1 bytes suffice; None if there is none."""
        ...

    def create(self, name: str, content: bytes) -> bool:
        """Write a whole file unless it exists. Of several who try, one gets True."""
        ...

    def put(self, name: str, content: bytes) -> None:
        """Write or replace a whole file that nobody else writes."""
        ...

    def names(self, folder: str) -> list[str]:
        """What is in a folder; nothing if there is none."""
        ...

    def remove(self, name: str) -> None:
        """Remove a file, or a folder with its content."""
        ...

    def each(self, calls: Sequence[Callable[[], T]]) -> list[T]:
        """The results of several calls, of which AT_ONCE may run at the same time."""
        ...


class Patient:
    """A store that makes each request a few times, for those who have nothing else to do."""

    def __init__(self, store: Store, pauses_s: Sequence[float] = (0.2, 1.0, 4.0)):
        self._store, self._pauses_s, self.url = store, pauses_s, store.url

    def get(self, name: str, most: int) -> bytes | None:
        return self._tried(self._store.get, name, most)

    def create(self, name: str, content: bytes) -> bool:
        return self._tried(self._store.create, name, content)

    def put(self, name: str, content: bytes) -> None:
        self._tried(self._store.put, name, content)

    def names(self, folder: str) -> list[str]:
        return self._tried(self._store.names, folder)

    def remove(self, name: str) -> None:
        self._store.remove(name)

    def each(self, calls: Sequence[Callable[[], T]]) -> list[T]:
        return self._store.each(calls)

    def _tried(self, request: Callable[..., T], *arguments: object) -> T:
        for pause_s in self._pauses_s:
            with suppress(StorageError):
                return request(*arguments)
            time.sleep(pause_s)
        return request(*arguments)


class BucketStore(Storage):
    """A `Store` at a path or URL. `key` names the option that has the URL, for a UserError."""

    def __init__(self, url: str, key: str = "over"):
        if CREDENTIALS.search(url):  # messages and reports show the URL
            raise UserError(
                "must be a URL without a password or a query; put credentials where the client of"
                " the storage looks for them, such as AWS_SECRET_ACCESS_KEY",
                key,
            )
        super().__init__(url, key, skip_instance_cache=True)
        self._has_failed = False

    def get(self, name: str, most: int) -> bytes | None:
        with self._trying("read", name), suppress(FileNotFoundError):
            if self._is_local:
                os.lstat(f"{self._root}/{name}")
                with self._open(name) as file:
                    return file.read(most + 1)
            try:  # one GET, which costs a twelfth of a listing
                return self._fs.cat_file(f"{self._root}/{name}", start=0, end=most + 1)
            except Exception as error:  # each file system has exceptions of its own
                if re.search("InvalidRange|range is not satisfiable", str(error), re.IGNORECASE):
                    return b""
                raise
        return None

    def create(self, name: str, content: bytes) -> bool:
        with self._trying("write", name):
            try:
                if self._is_local:
                    self._write_here(name, content, os.link)
                else:
                    with _in_memory if isinstance(self._fs, MemoryFileSystem) else nullcontext():
                        self._fs.pipe_file(f"{self._root}/{name}", content, mode="create")
            except Exception:  # S3 has no exception of its own for a file that exists
                if self.get(name, 1) is None:
                    raise
                return False
        return True

    def put(self, name: str, content: bytes) -> None:
        with self._trying("write", name):
            if self._is_local:
                self._write_here(name, content, os.replace)
            else:
                self._fs.pipe_file(f"{self._root}/{name}", content)

    def names(self, folder: str) -> list[str]:
        with self._trying("read", folder):
            return sorted(self.files(folder))

    def each(self, calls: Sequence[Callable[[], T]]) -> list[T]:
        results: list[T] = []
        for start in range(0, len(calls), AT_ONCE):
            first, *others = calls[start : start + AT_ONCE]
            running = [background(call) for call in others]
            try:
                results.append(first())
            finally:  # so that none is still under way when it is tried again
                for each in running:
                    each.exception()
            results += [each.result() for each in running]
        return results

    def check(self) -> bool:
        """Raise UserError if sites could not agree here. Returns whether they may delete files."""
        kind, name = type(self._fs), f"probe-{secrets.token_hex(8)}"
        base = AsyncFileSystem if kind.async_impl else fsspec.AbstractFileSystem
        call = "_pipe_file" if kind.async_impl else "pipe_file"
        if not self._is_local and getattr(kind, call) is getattr(base, call):
            raise self._not_atomic("looks for a file first and writes it then")
        try:
            self.put(name, b"1")
            with self._without_conditions():
                overwrites = self.create(name, b"2") or self.get(name, 1) != b"1"
                self.create(f"{name}-new", b"1")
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

    @contextmanager
    def _without_conditions(self) -> Iterator[None]:
        """Inside, a request that fails although a plain write has worked lacks its condition."""
        try:
            yield
        except StorageError as error:
            raise self._not_atomic(f"has no conditional writes ({error})") from None

    def _not_atomic(self, what: str) -> UserError:
        return UserError(
            f"sites agree by files that only one of them can create, but {self.url} {what};"
            f" {ATOMIC}",
            self._key,
        )

    @contextmanager
    def _trying(self, verb: str, name: str) -> Iterator[None]:
        """Inside, each error is a StorageError. After one, the next request reads the keys anew."""
        try:
            if self._has_failed and not self._is_local:
                self._has_failed = False
                self._fs, _ = fsspec.core.url_to_fs(self.url, skip_instance_cache=True)
            yield
        except Exception as error:  # each file system has exceptions of its own
            self._has_failed = True
            if isinstance(error, StorageError):
                raise
            raise StorageError(f"cannot {verb} {self.at(name)}: {reason_of(error)}") from error

    def _write_here(self, name: str, content: bytes, place: Callable[[Path, Path], None]) -> None:
        """Write a local file that appears whole or not at all, with the rights of the umask."""
        if self._is_linked(name):
            raise StorageError(f"{self.at(name)} is a link, or in a folder that is one; remove it")
        path = Path(self._root, name)
        path.parent.mkdir(parents=True, exist_ok=True)
        new = path.with_name(f".new-{secrets.token_hex(8)}")
        try:
            with new.open("xb") as file:
                file.write(content)
                file.flush()
                os.fsync(file.fileno())
            place(new, path)
        finally:
            new.unlink(missing_ok=True)
