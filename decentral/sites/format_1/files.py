"""The files of a bucket of format 1:

    run.json               the method, and the tensors of the model
    start                  the model that all sites start from
    part-0/models/000010   the outer model of fragment 0 before a round; only of some rounds
    part-0/0/000012/       a round, in a folder for each hundred of them
        site_100_0_2.3_96  a site's pseudo-gradient, named by site, steps, tokens, loss and bytes
        site.comes         a site that is about to write that
        closed.json        who counts

Of old rounds only `closed.json` stays. Others wrote what is read here. So its size, names, dtypes
and numbers are checked, and nothing is unpickled.
"""

import json
import re
from collections.abc import Mapping
from typing import NamedTuple

import torch
from safetensors import SafetensorError
from safetensors.torch import load as load_tensors
from torch import Tensor

from decentral.network.comm import all_finite
from decentral.sites import SITE
from decentral.sites.files import Damaged, numbers_in, read_json
from decentral.sites.store import Store

CONTRIBUTION = re.compile(
    rf"({SITE.pattern})_(\d{{1,15}})_(\d{{1,15}})_(nan|-?\d{{1,9}}\.\d{{1,6}})_(\d{{1,15}})"
)
HEADER = 10**6  # bytes that a file of tensors may have beside them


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


class Files:
    """Reads the files of one fragment. Raises Damaged if one is missing or wrong."""

    def __init__(self, store: Store, fragment: int):
        self._store, self.fragment = store, fragment

    def closed(self, number: int) -> list[Contribution] | None:
        """Who counts in a round; None if it is not closed."""
        names = read_json(self._store, f"{self._round(number)}/closed.json")
        if names is None:
            return None
        found = map(Contribution.named, names if isinstance(names, list) else [])
        return sorted({each.name: each for each in found if each}.values())

    def close(self, number: int, contribution: Contribution) -> bool:
        """Let only this count, unless the round is closed. Returns whether it was open."""
        names = json.dumps([contribution.name]).encode()
        return self._store.create(f"{self._round(number)}/closed.json", names)

    def contributions(self, number: int) -> list[Contribution]:
        """Those that have been written for a round."""
        found = map(Contribution.named, self._store.names(self._round(number)))
        return sorted(each for each in found if each)

    def read(self, number: int, contribution: Contribution) -> Tensor:
        """The message of a contribution, uint8 [size]."""
        name = f"{self._round(number)}/{contribution.name}"
        content = self._store.get(name, contribution.size)
        if content is None or len(content) != contribution.size:
            raise Damaged(f"{name} is missing, or has another size")
        return torch.frombuffer(bytearray(content), dtype=torch.uint8)

    def models(self) -> list[int]:
        """The rounds before which the outer model is saved."""
        return numbers_in(self._store, f"part-{self.fragment}/models")

    def started(self, like: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """The initial model, with the names, shapes and dtypes of `like`."""
        return self._tensors("start", like)

    def saved(self, number: int, like: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """The state of the outer optimizer, with the names, shapes and dtypes of `like`."""
        return self._tensors(f"part-{self.fragment}/models/{number:06}", like)

    def _tensors(self, name: str, like: Mapping[str, Tensor]) -> dict[str, Tensor]:
        size = sum(tensor.nbytes for tensor in like.values())
        try:
            found = load_tensors(self._store.get(name, size + HEADER) or b"")
        except SafetensorError as error:
            raise Damaged(f"{name} is missing, or holds no tensors: {error}") from error
        if _kinds(found) != _kinds(like):
            raise Damaged(f"{name} holds other tensors than this model has")
        if not all(map(all_finite, found.values())):
            raise Damaged(f"{name} has numbers that are not finite")
        return found

    def _round(self, number: int) -> str:
        return f"part-{self.fragment}/{number // 100}/{number:06}"


def _kinds(tensors: Mapping[str, Tensor]) -> dict[str, object]:
    return {name: (tensor.shape, tensor.dtype) for name, tensor in tensors.items()}
