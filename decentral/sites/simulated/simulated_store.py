"""An in-memory `Store` whose requests take simulated time."""

from collections import Counter
from collections.abc import Callable, Sequence

from decentral.sites.store import MAX_CONCURRENT

Folders = dict[str, dict[str, bytes | None]]
"""The entries of each folder: the content of a file, or None for a subfolder."""


class SimulatedStore:
    """One site's link to a simulated bucket. A request takes effect at once and advances `now`.

    Args:
        folders: The bucket's files, shared by all sites.
        link_s: Returns the duration of a request with a payload of the given number of bytes.

    Attributes:
        now: The simulated time of this site, in seconds.
        requests: The number of requests of each kind.
    """

    url = "the simulated bucket"

    def __init__(self, folders: Folders, link_s: Callable[[int], float] = lambda size: 0.0):
        self.folders = folders
        self.link_s = link_s
        self.now = 0.0
        self.requests = Counter[str]()

    def get(self, name: str, max_bytes: int) -> bytes | None:
        """Return the whole file `name`, or None if it is absent. `max_bytes` is ignored."""
        folder, _, file = name.rpartition("/")
        content = self.folders.get(folder, {}).get(file)
        self._count("get", len(content or b""))
        return content

    def create(self, name: str, content: bytes) -> bool:
        """Write the file `name` unless it exists. Return whether this call wrote it."""
        folder, _, file = name.rpartition("/")
        self._count("put", len(content))
        if file in self.folders.get(folder, {}):
            return False
        self._add(name, content)
        return True

    def put(self, name: str, content: bytes) -> None:
        """Write or replace the file `name`."""
        self._count("put", len(content))
        self._add(name, content)

    def names(self, folder: str) -> list[str]:
        """List the files and subfolders of `folder`, sorted by name."""
        self._count("list", 0)
        return sorted(self.folders.get(folder, {}))

    def remove(self, name: str) -> None:
        self._count("remove", 0)
        remove(self.folders, name)

    def each[T](self, calls: Sequence[Callable[[], T]]) -> list[T]:
        """Run `calls` in order and return their results, but simulate concurrent requests.

        In simulated time, the requests share the bandwidth and their latencies overlap.
        """
        results = [call() for call in calls]
        self.now -= (len(calls) + len(calls) // -MAX_CONCURRENT) * self.link_s(0)
        return results

    def _count(self, kind: str, size: int) -> None:
        """Count a request with a payload of `size` bytes, and advance the time by its duration."""
        self.requests[kind] += 1
        self.now += self.link_s(size)

    def _add(self, name: str, content: bytes | None) -> None:
        """Add a file, or a folder if `content` is None, and create its parent folders."""
        folder, _, file = name.rpartition("/")
        if folder and folder not in self.folders:
            self._add(folder, None)
        self.folders.setdefault(folder, {})[file] = content


def remove(folders: Folders, name: str) -> None:
    """Remove the file or folder `name`, with its content, from the simulated bucket `folders`."""
    for inside in [*folders.get(name, ())]:
        remove(folders, f"{name}/{inside}")
    folder, _, file = name.rpartition("/")
    folders.pop(name, None)
    folders.get(folder, {}).pop(file, None)
