"""Uploads and downloads of a fragment's tensors. Each `step` moves a few pieces at once.

A step that raises StorageError has changed nothing, and may be taken again. What a transfer
remembers is in its fields, so that the simulator can save it.
"""

import math
from dataclasses import dataclass, field
from functools import partial

import torch
from torch import Tensor

from decentral.network.comm import all_finite
from decentral.sites.files import Damaged, FragmentFiles, read_piece, write_piece
from decentral.sites.fragment import Fragment, cut, weights_of
from decentral.sites.manifests import Closed, Contribution
from decentral.sites.store import AT_ONCE, Store

SKETCH = 32  # signed sums of the numbers of a pseudo-gradient, by which two are compared
NO_KEY = torch.zeros((), dtype=torch.int64)


@dataclass
class Sending:
    """Uploads a site's pseudo-gradient into `folder`, and measures it on the way.

    contribution: its manifest, without what is measured. key: random bits for the codec.
    """

    contribution: Contribution
    folder: str
    key: int
    checksums: list[int] = field(default_factory=list)
    square: float = 0.0
    squares: Tensor | None = None  # of each tensor of the model, if they may be clipped
    sketch: Tensor = field(default_factory=lambda: torch.zeros(SKETCH, dtype=torch.float64))

    def is_done(self, fragment: Fragment) -> bool:
        return len(self.checksums) == len(fragment.pieces)

    def step(self, store: Store, fragment: Fragment) -> None:
        numbers = range(len(fragment.pieces))[len(self.checksums) :][:AT_ONCE]
        messages = {n: fragment.message(n, torch.tensor(self.key ^ n)) for n in numbers}
        write = partial(write_piece, store)
        calls = [partial(write, f"{self.folder}/gradient-{n}", m) for n, m in messages.items()]
        self.checksums += store.each(calls)
        for number, message in messages.items():
            self.measure(fragment, number, message)

    def measure(self, fragment: Fragment, number: int, message: Tensor) -> None:
        value, clips = fragment.decoded(number, message), fragment.plan.clips
        if value is None:
            self.square = math.nan
            return
        self.square += float(torch.linalg.vector_norm(value, dtype=torch.float64).square())
        if clips is not None:
            squares = clips.squares(value, fragment.place.start + fragment.pieces[number].start)
            self.squares = squares if self.squares is None else self.squares + squares
        rows = value[: len(value) // (2 * SKETCH) * 2 * SKETCH].view(-1, 2, SKETCH)
        added, subtracted = rows.sum(dim=0, dtype=torch.float64)
        self.sketch = self.sketch + added - subtracted

    def manifest(self, fragment: Fragment) -> Contribution:
        measured: dict[str, object] = {
            "checksums": self.checksums,
            "size": sum(fragment.message_sizes),
        }
        if math.isfinite(self.square):
            norms = [] if self.squares is None else self.squares.sqrt().tolist()
            sketch = self.sketch.tolist()
            measured |= {"norm": math.sqrt(self.square), "sketch": sketch, "tensors": norms}
        return self.contribution.model_copy(update=measured)


@dataclass
class Merging:
    """Downloads the pseudo-gradients of a closed round, and adds them up as they arrive.

    own: the site that does so. It need not download its own.
    """

    closed: Closed
    total: Tensor
    own: str | None = None
    done: int = 0

    def step(self, files: FragmentFiles, fragment: Fragment) -> Tensor | None:
        """Returns the mean after the last step. Raises Damaged if a piece is."""
        counted, weights = self.closed.counted, weights_of(self.closed.counted)
        count = len(fragment.pieces) * len(counted)
        pairs = [divmod(each, len(counted)) for each in range(count)[self.done :][:AT_ONCE]]
        calls = {
            pair: partial(self._value, files, fragment, pair[0], counted[pair[1]]) for pair in pairs
        }
        others = [pair for pair in pairs if counted[pair[1]].id != self.own]
        values = dict(zip(others, files.store.each([calls[pair] for pair in others]), strict=True))
        for piece, site in pairs:
            value = values.pop((piece, site)) if (piece, site) in others else calls[piece, site]()
            self.total[fragment.pieces[piece]].add_(value, alpha=weights[site])
        self.done += len(pairs)
        return self.total.div_(sum(weights)).to(fragment.dtype) if self.done == count else None

    def _value(
        self, files: FragmentFiles, fragment: Fragment, piece: int, each: Contribution
    ) -> Tensor:
        name = f"{files.work(self.closed.head.number - 1)}/{each.id}/gradient-{piece}"
        if not fits(each, fragment):
            raise Damaged(f"{name} is of another model")
        if each.id == self.own:
            message = fragment.message(piece, NO_KEY)  # a codec has made it already
        else:
            size = fragment.message_sizes[piece]
            message = read_piece(files.store, name, size, each.checksums[piece])
        value, clips = fragment.decoded(piece, message), fragment.plan.clips
        if value is None or not all_finite(value):
            raise Damaged(f"{name} has no finite numbers of this model")
        if clips is not None:
            start = fragment.place.start + fragment.pieces[piece].start
            value = clips.scaled(value, start, each.tensors)
        return value


def fits(contribution: Contribution, fragment: Fragment) -> bool:
    """Whether it can be a pseudo-gradient of this fragment."""
    clips = fragment.plan.clips
    has_norms = clips is None or len(contribution.tensors) == clips.tensors
    return len(contribution.checksums) == len(fragment.pieces) and (
        has_norms or contribution.norm is None
    )


@dataclass
class Copying:
    """Uploads or downloads flat tensors, each in pieces of so many numbers, in `folder`.

    checksums: of each piece. An upload fills them.
    """

    tensors: dict[str, Tensor]
    folder: str
    piece: int
    checksums: dict[str, list[int]] = field(default_factory=dict)
    done: int = 0

    def upload(self, store: Store) -> bool:
        """Take a step. Returns whether all is written."""
        pieces, is_last = self._next()
        calls = [partial(write_piece, store, f"{self.folder}/{n}-{i}", t) for n, i, t in pieces]
        for (name, _, _), checksum in zip(pieces, store.each(calls), strict=True):
            self.checksums.setdefault(name, []).append(checksum)
        self.done += len(pieces)
        return is_last

    def download(self, store: Store) -> bool:
        """Take a step. Returns whether all is read. Raises Damaged if a piece is."""
        pieces, is_last = self._next()
        store.each([partial(self._read, store, *piece) for piece in pieces])
        self.done += len(pieces)
        return is_last

    def _read(self, store: Store, name: str, number: int, into: Tensor) -> None:
        file, checksums = f"{self.folder}/{name}-{number}", self.checksums.get(name, [])
        if number >= len(checksums):
            raise Damaged(f"{self.folder} holds other tensors than this model has")
        into.copy_(read_piece(store, file, into.nbytes, checksums[number]).view(into.dtype))
        if not all_finite(into):
            raise Damaged(f"{file} has numbers that are not finite")

    def _next(self) -> tuple[list[tuple[str, int, Tensor]], bool]:
        """The name, number and view of the next pieces, and whether they are the last."""
        pieces = [
            (name, number, place)
            for name, tensor in sorted(self.tensors.items())
            for number, place in enumerate(cut(len(tensor), self.piece))
        ][self.done :]
        views = [(name, n, self.tensors[name][place]) for name, n, place in pieces[:AT_ONCE]]
        return views, len(pieces) <= AT_ONCE
