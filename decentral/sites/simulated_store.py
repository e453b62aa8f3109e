"""A `Store` in memory, whose requests take simulated time."""

from collections import Counter
from collections.abc import Callable, Sequence
from typing import TypeVar

from decentral.sites.store import AT_ONCE

T = TypeVar("T")
Folders = dict[str, dict[str, bytes | None]]
"""What is in each folder: the content of a file, or None for a folder."""


class SimulatedStore:
    """One site's link to the files of all. A request has its effect at once, and adds to `now`.

    link_s(bytes): the seconds of a request that carries so many.
    requests: how many of each kind. bytes_read: in all of them.
    """

    url = "the simulated bucket"

    def __init__(self, folders: Folders, link_s: Callable[[int], float] = lambda size: 0.0):
        self.folders, self.link_s = folders, link_s
        self.now, self.requests, self.bytes_read = 0.0, Counter[str](), 0

    def get(self, name: str, most: int) -> bytes | None:
        folder, _, file = name.rpartition("/")
        content = self.folders.get(folder, {}).get(file)
        self._count("get", len(content or b""))
        self.bytes_read += len(content or b"")
        return content

    def create(self, name: str, content: bytes) -> bool:
        folder, _, file = name.rpartition("/")
        self._count("put", len(content))
        if file in self.folders.get(folder, {}):
            return False
        self._add(name, content)
        return True

    def put(self, name: str, content: bytes) -> None:
        self._count("put", len(content))
        self._add(name, content)

    def names(self, folder: str) -> list[str]:
        self._count("list", 0)
        return sorted(self.folders.get(folder, {}))

    def remove(self, name: str) -> None:
        self._count("remove", 0)
        remove(self.folders, name)

    def each(self, calls: Sequence[Callable[[], T]]) -> list[T]:
        """Calls at the same time share the link, and wait for one round trip together."""
        results = [call() for call in calls]
        self.now -= (len(calls) + len(calls) // -AT_ONCE) * self.link_s(0)
        return results

    def _count(self, kind: str, size: int) -> None:
        self.requests[kind] += 1
        self.now += self.link_s(size)

    def _add(self, name: str, content: bytes | None) -> None:
        folder, _, file = name.rpartition("/")
        if folder and folder not in self.folders:
            self._add(folder, None)
        self.folders.setdefault(folder, {})[file] = content


def remove(folders: Folders, name: str) -> None:
    """Remove a file, or a folder with its content."""
    for inside in [*folders.get(name, ())]:
        remove(folders, f"{name}/{inside}")
    folder, _, file = name.rpartition("/")
    folders.pop(name, None)
    folders.get(folder, {}).pop(file, None)
