"""The layout of a bucket of format 1.

    run.json               the method, and the tensors of the model
    start                  the model that all sites start from
    part-0/models/000010   the outer model of fragment 0 before a round; saved for some rounds
    part-0/0/000012/       a round; rounds are grouped in folders of 100
        site_100_0_2.3_96  a site's pseudo-gradient, named by site, steps, tokens, loss and bytes
        site.comes         marks a site that is about to write its pseudo-gradient
        closed.json        the contributions that count

Old rounds keep only `closed.json`. Other sites wrote these files, so sizes, names, dtypes and
values are validated, and nothing is unpickled.
"""

import json
import re
from collections.abc import Mapping
from typing import NamedTuple

import torch
from safetensors import SafetensorError
from safetensors.torch import load as load_tensors
from torch import Tensor

from decentral.core.comm import all_finite
from decentral.records.storage import Damaged
from decentral.sites import SITE
from decentral.sites.files import numbers_in, read_json
from decentral.sites.store import Store

CONTRIBUTION = re.compile(
    rf"({SITE.pattern})_(\d{{1,15}})_(\d{{1,15}})_(nan|-?\d{{1,9}}\.\d{{1,6}})_(\d{{1,15}})"
)
MAX_HEADER_BYTES = 10**6  # of a safetensors file


class Contribution(NamedTuple):
    """Describes a site's pseudo-gradient for a round. The fields form the name of its file.

    Attributes:
        tokens: The number of tokens, or 0 if the training loop does not report them.
        loss: The mean loss over the steps, or NaN.
        size: The bytes of the file.
    """

    site: str
    steps: int
    tokens: int
    loss: float
    size: int

    @property
    def name(self) -> str:
        """The name of the contribution's file: `SITE_STEPS_TOKENS_LOSS_SIZE`."""
        return f"{self.site}_{self.steps}_{self.tokens}_{self.loss:.4f}_{self.size}"

    @classmethod
    def named(cls, name: object) -> Contribution | None:
        """Parse a file name. Return None if it is not the name of a contribution."""
        match = CONTRIBUTION.fullmatch(name) if isinstance(name, str) else None
        if match is None or int(match[2]) == 0:
            return None
        return cls(match[1], int(match[2]), int(match[3]), float(match[4]), int(match[5]))


class Files:
    """Reads the files of the model fragment with index `fragment` in a bucket of release 0.2.

    Methods raise Damaged if a file is missing or invalid.
    """

    def __init__(self, store: Store, fragment: int):
        self._store = store
        self.fragment = fragment

    def closed(self, number: int) -> list[Contribution] | None:
        """Return the contributions that round `number` accepted, or None if it is not closed."""
        names = read_json(self._store, f"{self._round(number)}/closed.json")
        if names is None:
            return None
        parsed = map(Contribution.named, names if isinstance(names, list) else [])
        return sorted({each.name: each for each in parsed if each}.values())

    def close(self, number: int, contribution: Contribution) -> bool:
        """Close round `number` with only `contribution`. Return False if it was already closed."""
        names = json.dumps([contribution.name]).encode()
        return self._store.create(f"{self._round(number)}/closed.json", names)

    def contributions(self, number: int) -> list[Contribution]:
        """List the contributions to round `number`."""
        parsed = map(Contribution.named, self._store.names(self._round(number)))
        return sorted(each for each in parsed if each)

    def read(self, number: int, contribution: Contribution) -> Tensor:
        """Read the encoded pseudo-gradient of a contribution, as uint8 [size]."""
        name = f"{self._round(number)}/{contribution.name}"
        content = self._store.get(name, contribution.size)
        if content is None or len(content) != contribution.size:
            raise Damaged(f"{name} is missing, or has another size")
        return torch.frombuffer(bytearray(content), dtype=torch.uint8)

    def models(self) -> list[int]:
        """List the numbers of the rounds at whose start the outer model was saved, ascending."""
        return numbers_in(self._store, f"part-{self.fragment}/models")

    def started(self, like: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Read the initial model, which must have the names, shapes and dtypes of `like`."""
        return self._tensors("start", like)

    def saved(self, number: int, like: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Read the outer model and optimizer state that were saved before round `number`.

        The tensors must have the names, shapes and dtypes of `like`.
        """
        return self._tensors(f"part-{self.fragment}/models/{number:06}", like)

    def _tensors(self, name: str, like: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Read a safetensors file, and verify that its tensors match `like` and are finite."""
        size = sum(tensor.nbytes for tensor in like.values())
        try:
            tensors = load_tensors(self._store.get(name, size + MAX_HEADER_BYTES) or b"")
        except SafetensorError as error:
            raise Damaged(f"{name} is missing, or holds no tensors: {error}") from error
        if _shapes_and_dtypes(tensors) != _shapes_and_dtypes(like):
            raise Damaged(f"{name} holds other tensors than this model has")
        if not all(map(all_finite, tensors.values())):
            raise Damaged(f"{name} has numbers that are not finite")
        return tensors

    def _round(self, number: int) -> str:
        return f"part-{self.fragment}/{number // 100}/{number:06}"


def _shapes_and_dtypes(tensors: Mapping[str, Tensor]) -> dict[str, object]:
    return {name: (tensor.shape, tensor.dtype) for name, tensor in tensors.items()}
