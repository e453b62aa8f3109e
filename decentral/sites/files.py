"""Where the files of a run are in a bucket:

    run.json                               `Run`; its id names the folder that has all else
    buffers.json                           `Buffers`; absent if only sites before 0.4 have joined
    sites/ID.json                          the `Heartbeat` of a process
    data/                                  see claims.py
    part-0/rounds/0/000012/ready           round 12 of fragment 0 has its quorum; a folder has 100
    part-0/rounds/0/000012/closed.json     `Closed`: who counts
    part-0/work/000012/sent/ID.comes       a site has begun to upload
    part-0/work/000012/sent/ID.json        its `Contribution`
    part-0/work/000012/ID/gradient-7       a piece of its pseudo-gradient; `mean-7`: of the mean
    part-0/work/000012/mean.json           the mean is `Saved`
    part-0/models/000010.json              the outer model before round 10 is `Saved`
    part-0/states/000010-ID/outer_model-7  a piece of it

All but heartbeats are created only if they are absent, and are never changed. So there is one
answer to the question who counts, without a server and without a vote. A manifest is written after
its pieces, and has their checksums. Pieces are bare numbers: nothing is unpickled.
"""

import json
import re
import zlib
from functools import lru_cache, partial
from typing import Any, TypeVar

import torch
from pydantic import ValidationError
from torch import Tensor

from decentral.records.storage import StorageError
from decentral.sites.manifests import Closed, Contribution, Heartbeat, Manifest, Saved
from decentral.sites.store import Store

M = TypeVar("M", bound=Manifest)
RUN, UPGRADE = "run.json", "upgrade.json"  # the second has the `Run` in a bucket of format 1
MAX_JSON = 2**24  # bytes
OF_SITE = re.compile(r"([0-9a-f]{12})\.(json|comes)")
NUMBERED = re.compile(r"(\d{1,15})(\.json)?")


class Damaged(StorageError):
    """The storage works, but a file is missing or is not what was written."""


def buffers_file(run: str) -> str:
    """Return the name of the `Buffers` manifest of the run with this id."""
    return f"{run}/buffers.json"


def read(store: Store, name: str, kind: type[M]) -> M | None:
    """The manifest in a file, or None if there is no file. Raises Damaged if it has no such one."""
    content = store.get(name, MAX_JSON)
    try:
        return None if content is None else _parsed(content, kind)
    except ValidationError:
        raise Damaged(f"{name} is damaged") from None


@lru_cache(maxsize=16)
def _parsed(content: bytes, kind: type[M]) -> Any:
    return kind.model_validate_json(content)


def create(store: Store, name: str, manifest: Manifest) -> bool:
    """Write a manifest, unless there is one. Returns whether there was none."""
    return store.create(name, manifest.model_dump_json().encode())


def read_json(store: Store, name: str) -> Any:
    """The content of a JSON file, or None if there is no file."""
    content = store.get(name, MAX_JSON)
    try:
        return None if content is None else json.loads(content)
    except (ValueError, RecursionError):
        raise Damaged(f"{name} is no JSON") from None


def numbers_in(store: Store, folder: str) -> list[int]:
    """The numbers that files or folders have as names, rising."""
    return sorted(int(found[1]) for found in map(NUMBERED.fullmatch, store.names(folder)) if found)


def last_number(store: Store, folder: str) -> int | None:
    """The highest number in a folder that has a folder for each hundred."""
    for hundred in reversed(numbers_in(store, folder)):
        if numbers := numbers_in(store, f"{folder}/{hundred}"):
            return numbers[-1]
    return None


def write_piece(store: Store, name: str, piece: Tensor) -> int:
    """Write the bytes of a tensor, and return their checksum."""
    content = piece.view(torch.uint8).numpy().tobytes()
    store.create(name, content)  # if it is there, an answer to this same request was lost
    return zlib.crc32(content)


def read_piece(store: Store, name: str, size: int, checksum: int) -> Tensor:
    """So many bytes, uint8 [size]. Raises Damaged if they are missing or others."""
    content = store.get(name, size)
    if content is None:
        raise Damaged(f"{name} is missing")
    if len(content) != size or zlib.crc32(content) != checksum:
        raise Damaged(f"{name} is not what was written")
    return torch.frombuffer(bytearray(content), dtype=torch.uint8)


class Heartbeats:
    """The heartbeats of a run's sites."""

    def __init__(self, store: Store, run: str):
        self.store, self._folder = store, f"{run}/sites"

    def ids(self) -> list[str]:
        names = self.store.names(self._folder)
        return [found[1] for found in map(OF_SITE.fullmatch, names) if found]

    def read(self, site: str) -> Heartbeat | None:
        try:
            return read(self.store, f"{self._folder}/{site}.json", Heartbeat)
        except Damaged:
            return None

    def write(self, site: str, heartbeat: Heartbeat) -> None:
        self.store.put(f"{self._folder}/{site}.json", heartbeat.model_dump_json().encode())

    def remove(self, site: str) -> None:
        self.store.remove(f"{self._folder}/{site}.json")


class FragmentFiles:
    """The rounds and the saved models of one fragment."""

    def __init__(self, store: Store, run: str, fragment: int):
        self.store, self.folder = store, f"{run}/part-{fragment}"

    def round(self, number: int) -> str:
        """If this folder is empty, s3fs also lists the one above. So that must stay small."""
        return f"{self.folder}/rounds/{number // 100}/{number:06}"

    def work(self, number: int) -> str:
        return f"{self.folder}/work/{number:06}"

    def state(self, name: str) -> str:
        """The folder with the pieces of a saved model."""
        return f"{self.folder}/states/{name}"

    def model_file(self, number: int) -> str:
        return f"{self.folder}/models/{number:06}.json"

    def is_ready(self, number: int) -> bool:
        return self.store.get(f"{self.round(number)}/ready", 1) is not None

    def make_ready(self, number: int) -> None:
        self.store.create(f"{self.round(number)}/ready", b"1")

    def closed(self, number: int) -> Closed | None:
        name = f"{self.round(number)}/closed.json"
        closed = read(self.store, name, Closed)
        if closed is not None and closed.head.number != number + 1:
            raise Damaged(f"{name} is that of another round")
        return closed

    def close(self, number: int, closed: Closed) -> Closed | None:
        """Close a round, unless another site has. Returns what holds."""
        if create(self.store, f"{self.round(number)}/closed.json", closed):
            return closed
        return self.closed(number)

    def open_round(self) -> int | None:
        """The number of the round after the last closed one; None if no round has begun."""
        last = last_number(self.store, f"{self.folder}/rounds")
        if last is None:
            return None
        return last + (self.store.get(f"{self.round(last)}/closed.json", 1) is not None)

    def announce(self, number: int, site: str) -> None:
        self.store.create(f"{self.work(number)}/sent/{site}.comes", b"1")

    def submit(self, number: int, contribution: Contribution) -> None:
        create(self.store, f"{self.work(number)}/sent/{contribution.id}.json", contribution)

    def senders(self, number: int) -> tuple[list[str], list[str]]:
        """The sites that have contributed to a round, and those that have begun to."""
        names = self.store.names(f"{self.work(number)}/sent")
        found = [each for each in map(OF_SITE.fullmatch, names) if each]
        return [f[1] for f in found if f[2] == "json"], [f[1] for f in found if f[2] == "comes"]

    def contributions(self, number: int, sites: list[str]) -> list[Contribution]:
        """Those of some `senders`, without damaged ones."""

        def sound(site: str) -> Contribution | None:
            try:
                found = read(self.store, f"{self.work(number)}/sent/{site}.json", Contribution)
            except Damaged:
                return None
            return found if found is not None and found.id == site else None

        return [each for each in self.store.each([partial(sound, s) for s in sites]) if each]

    def models(self) -> list[int]:
        """The rounds before which the outer model is saved, rising."""
        return numbers_in(self.store, f"{self.folder}/models")

    def model(self, number: int) -> Saved:
        saved = read(self.store, self.model_file(number), Saved)
        if saved is None or saved.head.number != number:
            raise Damaged(f"{self.model_file(number)} is missing, or that of another round")
        return saved
