"""The files of a run in a bucket, or in any other storage that fsspec knows:

    run.json               the method, and the tensors of the model
    start                  the model that all sites start from
    part-0/models/000010   the outer model of fragment 0 before a round; only of some rounds
    part-0/0/000012/       a round, in a folder for each hundred of them
        site_100_0_2.3_96  a site's pseudo-gradient, named by site, steps, tokens, loss and bytes
        site.comes         a site that is about to write that
        closed.json        who counts

Each file is created only if it is absent, and is never changed. So there is one answer to the
question who counts, without a server and without a vote. Of old rounds only `closed.json` stays.
Others wrote what is read here. So its size, names, dtypes and numbers are checked, and nothing is
unpickled.
"""

import json
import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from safetensors import SafetensorError
from safetensors.torch import load as load_tensors
from safetensors.torch import save as save_tensors
from torch import Tensor

from decentral.errors import UserError
from decentral.network.comm import all_finite
from decentral.records.storage import Storage, StorageError
from decentral.sites import SITE

FORMAT = 1
CLOSED, START, ABOUT, COMES = "closed.json", "start", "run.json", ".comes"
CONTRIBUTION = re.compile(
    rf"({SITE.pattern})_(\d{{1,15}})_(\d{{1,15}})_(nan|-?\d{{1,9}}\.\d{{1,6}})_(\d{{1,15}})"
)
REMOVABLE = re.compile(rf"{CONTRIBUTION.pattern}|{SITE.pattern}{re.escape(COMES)}")
HEADER = 10**6  # bytes that a file of tensors may have beside them
MOST_JSON = 2**24  # bytes
KEPT = 20  # rounds before the newest saved model that a slow site may still need
CREDENTIALS = re.compile(r"://[^/@]*:[^@]*@|://.*\?")  # a password, or a query with a signature


class Contribution(NamedTuple):
    """Describes the pseudo-gradient that a site has sent for a round. It is the name of its file.

    tokens: 0 if the loop does not tell them. loss: the mean over the steps, or NaN.
    """

    site: str
    steps: int
    tokens: int
    loss: float
    size: int

    @property
    def name(self) -> str:
        return f"{self.site}_{self.steps}_{self.tokens}_{self.loss:.4f}_{self.size}"

    @classmethod
    def named(cls, name: object) -> "Contribution | None":
        """The contribution whose file has this name, or None if it is no such name."""
        match = CONTRIBUTION.fullmatch(name) if isinstance(name, str) else None
        if match is None or int(match[2]) == 0:
            return None
        return cls(match[1], int(match[2]), int(match[3]), float(match[4]), int(match[5]))


class Folder(NamedTuple):
    """Lists the files of a round. coming: sites that are about to write their pseudo-gradient."""

    contributions: list[Contribution]
    coming: set[str]
    is_closed: bool


class Files:
    """Reads and writes the files of the run at a URL.

    Raises UserError if they cannot be reached; `key` names the option.
    """

    def __init__(self, url: str, key: str = "over"):
        if CREDENTIALS.search(url):  # messages and reports show the URL
            raise UserError(
                "must be a URL without a password or a query; put credentials where the client of"
                " the storage looks for them, such as AWS_SECRET_ACCESS_KEY",
                key,
            )
        self._storage, self._key = Storage(url, key), key

    def check(self) -> None:
        """Raise UserError if files cannot be created, or if an old one would be overwritten."""
        with self._storage.probe() as name:
            if self._storage.create(f"{name}-again", b"1") and self._storage.create(
                f"{name}-again", b"2"
            ):
                raise UserError(
                    f"{self._storage.url} overwrites files that exist already, so sites could not"
                    " agree who counts; update its fsspec package, or use another storage",
                    "over",
                )
            self._storage.remove(f"{name}-again")

    def begin(self, about: Mapping[str, Any]) -> bool:
        """Write what the run is about, unless another site has. Returns whether this one did."""
        content = json.dumps({"format": FORMAT, **about}, indent=1)
        return self._storage.create(ABOUT, content.encode())

    def about(self) -> dict[str, Any]:
        """What `begin` has written. Raises UserError if there is no run of this format."""
        url, key = self._storage.url, self._key
        try:
            about = self._json(ABOUT) if ABOUT in self._storage.files() else None
        except StorageError as error:
            raise UserError(f"{error}; check the URL and the credentials", key) from None
        if about is None:
            raise UserError(f"no site has started at {url} yet; check the URL, or try later", key)
        if not isinstance(about, dict) or not isinstance(about.get("format"), int):
            raise UserError(f"{url} has no run of sites; use another place", key)
        if (found := about.pop("format")) != FORMAT:
            raise UserError(
                f"{url} has format {found}, but this version reads {FORMAT}; use the same version"
                " of decentral at all sites",
                key,
            )
        return about

    def start(self, model: dict[str, Tensor]) -> None:
        """Write the model that all start from, unless there is one."""
        self._storage.create(START, save_tensors(model))

    def starts(self) -> bool:
        return START in self._storage.files()

    def started(self, like: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Read the initial model. It must have the names, shapes and dtypes of `like`."""
        return self._tensors(START, like)

    def look(self, fragment: int, number: int) -> Folder:
        """List the files of a round."""
        files = self._storage.files(_place(fragment, number))
        contributions = [
            c for c in map(Contribution.named, files) if c and files.get(c.name) == c.size
        ]
        coming = {name.removesuffix(COMES) for name in files if name.endswith(COMES)}
        return Folder(sorted(contributions), coming, CLOSED in files)

    def announce(self, fragment: int, number: int, site: str) -> None:
        self._storage.create(f"{_place(fragment, number)}/{site}{COMES}", b"")

    def write(self, fragment: int, number: int, contribution: Contribution, message: bytes) -> None:
        self._storage.create(f"{_place(fragment, number)}/{contribution.name}", message)

    def read(self, fragment: int, number: int, contribution: Contribution) -> bytes:
        return self._storage.read(
            f"{_place(fragment, number)}/{contribution.name}", most=contribution.size
        )

    def close(self, fragment: int, number: int, contributions: list[Contribution]) -> bool:
        """Let these contributions count, unless another site has closed the round already."""
        names = json.dumps([each.name for each in contributions], indent=1)
        return self._storage.create(f"{_place(fragment, number)}/{CLOSED}", names.encode())

    def closed(self, fragment: int, number: int) -> list[Contribution]:
        """Who counts in a closed round. Their pseudo-gradients may have been removed since."""
        names = self._json(f"{_place(fragment, number)}/{CLOSED}")
        found = map(Contribution.named, names if isinstance(names, list) else [])
        return sorted({each.name: each for each in found if each}.values())

    def save(self, fragment: int, number: int, state: dict[str, Tensor]) -> None:
        """Write the outer model before a round, and remove what nobody needs now: older models, and
        the pseudo-gradients of old rounds."""
        self._storage.create(_model(fragment, number), save_tensors(state))
        models = [_model(fragment, n) for n in self._models(fragment) if n < number - KEPT]
        self._storage.remove_files(models)
        old = []
        for place in (_place(fragment, n) for n in range(number - KEPT - 1, -1, -1)):
            names = [f"{place}/{n}" for n in self._storage.files(place) if REMOVABLE.fullmatch(n)]
            if not names:  # nor are there any in earlier rounds
                break
            old.append(names)
        for names in reversed(old):  # the oldest first: this may be killed in between
            self._storage.remove_files(names)

    def newest(self, fragment: int) -> int | None:
        """The newest round with an outer model; None: only the start has one."""
        return max(self._models(fragment), default=None)

    def saved(self, fragment: int, number: int, like: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """The state that `save` has written. It must have the names, shapes and dtypes of
        `like`."""
        return self._tensors(_model(fragment, number), like)

    def _models(self, fragment: int) -> list[int]:
        """The rounds with an outer model."""
        return [int(n) for n in self._storage.files(f"part-{fragment}/models") if n.isdecimal()]

    def _tensors(self, name: str, like: Mapping[str, Tensor]) -> dict[str, Tensor]:
        size = sum(tensor.nbytes for tensor in like.values())
        try:
            found = load_tensors(self._storage.read(name, most=size + HEADER))
        except SafetensorError as error:
            raise StorageError(f"{name} holds no tensors: {error}") from error
        if _kinds(found) != _kinds(like):
            raise StorageError(f"{name} holds other tensors than this model has")
        if not all(map(all_finite, found.values())):
            raise StorageError(f"{name} has numbers that are not finite")
        return found

    def _json(self, name: str) -> Any:
        try:
            return json.loads(self._storage.read(name, most=MOST_JSON))
        except (ValueError, RecursionError) as error:
            raise StorageError(f"{name} is no JSON") from error


def _kinds(tensors: Mapping[str, Tensor]) -> dict[str, object]:
    return {name: (tensor.shape, tensor.dtype) for name, tensor in tensors.items()}


def _place(fragment: int, number: int) -> str:
    """If this folder is empty, s3fs also lists the one above. So that must stay small."""
    return f"part-{fragment}/{number // 100}/{number:06}"


def _model(fragment: int, number: int) -> str:
    return f"part-{fragment}/models/{number:06}"
