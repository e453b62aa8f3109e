"""The layout of a run's files in a bucket.

    run.json                               `Run`; its id names the folder with all other files
    buffers.json                           `Buffers`; absent if only releases before 0.4 joined
    buffers.safetensors                    the initial buffers; buffers.py has the later ones
    sites/ID.json                          the `Heartbeat` of a process
    data/                                  see claims.py
    part-0/rounds/0/000012/ready           round 12 of fragment 0 has its quorum; 100 per folder
    part-0/rounds/0/000012/closed.json     `Closed`: the contributions that count
    part-0/work/000012/sent/ID.comes       a site has begun to upload
    part-0/work/000012/sent/ID.json        its `Contribution`
    part-0/work/000012/ID/gradient-7       a piece of its pseudo-gradient; `mean-7`: of the mean
    part-0/work/000012/mean.json           `Saved`: the mean
    part-0/models/000010.json              `Saved`: the outer model before round 10
    part-0/states/000010-ID/outer_model-7  a piece of that model

All files except heartbeats are created only if absent, and are never modified. All sites therefore
agree on which contributions count, without a server or a vote. A manifest is written after its
pieces and holds their checksums. Pieces are raw numbers: nothing is unpickled.
"""

import json
import re
import zlib
from functools import lru_cache, partial
from typing import Any

import torch
from pydantic import ValidationError
from torch import Tensor

from decentral.records.storage import Damaged
from decentral.sites.manifests import Closed, Contribution, Heartbeat, Manifest, Saved
from decentral.sites.store import Store

RUN = "run.json"
UPGRADE = "upgrade.json"  # holds the `Run` in an upgraded bucket of format 1
MAX_JSON_BYTES = 2**24
SITE_FILE = re.compile(r"([0-9a-f]{12})\.(json|comes)")
NUMBERED = re.compile(r"(\d{1,15})(\.json)?")


def buffers_file(run: str) -> str:
    """Return the path of the file that lists the model's buffer names. `run` is the run's id."""
    return f"{run}/buffers.json"


def read[M: Manifest](store: Store, name: str, kind: type[M]) -> M | None:
    """Read the manifest in file `name`. Return None if it is absent; raise Damaged if invalid."""
    content = store.get(name, MAX_JSON_BYTES)
    try:
        return None if content is None else _parsed(content, kind)
    except ValidationError:
        raise Damaged(f"{name} is damaged") from None


@lru_cache(maxsize=16)
def _parsed[M: Manifest](content: bytes, kind: type[M]) -> Any:
    """Parse and validate the JSON `content` as a manifest of the class `kind`."""
    return kind.model_validate_json(content)


def create(store: Store, name: str, manifest: Manifest) -> bool:
    """Write `manifest` unless the file exists. Return whether this call created the file."""
    return store.create(name, manifest.model_dump_json().encode())


def read_json(store: Store, name: str) -> Any:
    """Read the JSON file `name`. Return None if it is absent; raise Damaged if it is invalid."""
    content = store.get(name, MAX_JSON_BYTES)
    try:
        return None if content is None else json.loads(content)
    except ValueError, RecursionError:
        raise Damaged(f"{name} is not valid JSON") from None


def numbers_in(store: Store, folder: str) -> list[int]:
    """List the numbers that name files or subfolders of `folder`, in ascending order."""
    return sorted(int(match[1]) for match in map(NUMBERED.fullmatch, store.names(folder)) if match)


def last_number(store: Store, folder: str) -> int | None:
    """Return the highest N among the entries `folder/<N // 100>/<N>`, or None if there are none."""
    for hundred in reversed(numbers_in(store, folder)):
        if numbers := numbers_in(store, f"{folder}/{hundred}"):
            return numbers[-1]
    return None


def write_piece(store: Store, name: str, piece: Tensor) -> int:
    """Write the bytes of a tensor, and return their checksum."""
    content = piece.view(torch.uint8).numpy().tobytes()
    store.create(name, content)  # if it exists, this is a retry whose first response was lost
    return zlib.crc32(content)


def read_piece(store: Store, name: str, size: int, checksum: int) -> Tensor:
    """Read a file of raw tensor bytes as uint8 [size]. Raise Damaged if missing or corrupt."""
    content = store.get(name, size)
    if content is None:
        raise Damaged(f"{name} is missing")
    if len(content) != size or zlib.crc32(content) != checksum:
        raise Damaged(f"{name} is not what was written")
    return torch.frombuffer(bytearray(content), dtype=torch.uint8)


class Heartbeats:
    """The heartbeat files of a run's sites."""

    def __init__(self, store: Store, run: str):
        self.store = store
        self._folder = f"{run}/sites"

    def ids(self) -> list[str]:
        """List the ids of the sites that have a heartbeat file."""
        names = self.store.names(self._folder)
        return [match[1] for match in map(SITE_FILE.fullmatch, names) if match]

    def read(self, site: str) -> Heartbeat | None:
        """Read the heartbeat of `site`. Return None if it is missing or damaged."""
        try:
            return read(self.store, f"{self._folder}/{site}.json", Heartbeat)
        except Damaged:
            return None

    def write(self, site: str, heartbeat: Heartbeat) -> None:
        """Create or replace the heartbeat file of the site with the id `site`."""
        self.store.put(f"{self._folder}/{site}.json", heartbeat.model_dump_json().encode())

    def remove(self, site: str) -> None:
        """Delete the heartbeat file of the site with the id `site`."""
        self.store.remove(f"{self._folder}/{site}.json")


class FragmentFiles:
    """Reads and writes the rounds and saved models of one model fragment in a bucket.

    `run` is the id of the run, and `fragment` is the index of the fragment.
    """

    def __init__(self, store: Store, run: str, fragment: int):
        self.store = store
        self.folder = f"{run}/part-{fragment}"

    def round(self, number: int) -> str:
        """Return the folder with the status files (`ready`, `closed.json`) of round `number`."""
        # Rounds are grouped by hundreds, because s3fs also lists the parent of an empty folder.
        return f"{self.folder}/rounds/{number // 100}/{number:06}"

    def work(self, number: int) -> str:
        """Return the folder with the contributions to round `number` and their mean."""
        return f"{self.folder}/work/{number:06}"

    def state(self, name: str) -> str:
        """Return the folder with the tensor files of the saved model `name`."""
        return f"{self.folder}/states/{name}"

    def model_file(self, number: int) -> str:
        """Return the path of the manifest of the model saved before round `number`."""
        return f"{self.folder}/models/{number:06}.json"

    def is_ready(self, number: int) -> bool:
        """Return whether round `number` is marked as having its quorum."""
        return self.store.get(f"{self.round(number)}/ready", 1) is not None

    def make_ready(self, number: int) -> None:
        """Mark round `number` as having its quorum."""
        self.store.create(f"{self.round(number)}/ready", b"1")

    def closed(self, number: int) -> Closed | None:
        """Read the result of round `number`. Return None if the round is not closed."""
        name = f"{self.round(number)}/closed.json"
        closed = read(self.store, name, Closed)
        if closed is not None and closed.head.number != number + 1:
            raise Damaged(f"{name} belongs to another round")
        return closed

    def close(self, number: int, closed: Closed) -> Closed | None:
        """Try to close round `number` by writing the manifest `closed`.

        Returns:
            `closed`, or the manifest of another site if that site closed the round first.
        """
        if create(self.store, f"{self.round(number)}/closed.json", closed):
            return closed
        return self.closed(number)

    def open_round(self) -> int | None:
        """Return the number of the first round that is not closed, or None if none has begun."""
        last = last_number(self.store, f"{self.folder}/rounds")
        if last is None:
            return None
        return last + (self.store.get(f"{self.round(last)}/closed.json", 1) is not None)

    def announce(self, number: int, site: str) -> None:
        """Record that `site` has begun to upload its contribution to round `number`."""
        self.store.create(f"{self.work(number)}/sent/{site}.comes", b"1")

    def submit(self, number: int, contribution: Contribution) -> None:
        """Write the manifest `contribution`, which marks its upload to round `number` as done."""
        create(self.store, f"{self.work(number)}/sent/{contribution.id}.json", contribution)

    def senders(self, number: int) -> tuple[list[str], list[str]]:
        """List the ids of the sites that contribute to round `number`.

        Returns:
            The sites that have finished uploading, and the sites that have at least begun.
        """
        names = self.store.names(f"{self.work(number)}/sent")
        files = [match for match in map(SITE_FILE.fullmatch, names) if match]
        return [f[1] for f in files if f[2] == "json"], [f[1] for f in files if f[2] == "comes"]

    def contributions(self, number: int, sites: list[str]) -> list[Contribution]:
        """Read the contributions of `sites` to round `number`, skipping damaged manifests."""

        folder = f"{self.work(number)}/sent"

        def read_valid(site: str) -> Contribution | None:
            try:
                manifest = read(self.store, f"{folder}/{site}.json", Contribution)
            except Damaged:
                return None
            return manifest if manifest is not None and manifest.id == site else None

        return [each for each in self.store.each([partial(read_valid, s) for s in sites]) if each]

    def models(self) -> list[int]:
        """List the numbers of the rounds at whose start the outer model was saved, ascending."""
        return numbers_in(self.store, f"{self.folder}/models")

    def model(self, number: int) -> Saved:
        """Read the manifest of the model saved before round `number`; raise Damaged if absent."""
        saved = read(self.store, self.model_file(number), Saved)
        if saved is None or saved.head.number != number:
            raise Damaged(f"{self.model_file(number)} is missing, or belongs to another round")
        return saved
