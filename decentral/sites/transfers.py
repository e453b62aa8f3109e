"""Uploads and downloads of a fragment's tensors. Each step transfers a few pieces concurrently.

A step that raises StorageError has changed no state and can be retried. All state of a transfer is
in its dataclass fields, which checkpoints of the simulator store by name.
"""

import math
from dataclasses import dataclass, field
from functools import partial

import torch
from torch import Tensor

from decentral.core.comm import all_finite
from decentral.records.storage import Damaged
from decentral.sites.files import FragmentFiles, read_piece, write_piece
from decentral.sites.fragment import Fragment, cut, weights_of
from decentral.sites.manifests import Closed, Contribution
from decentral.sites.store import MAX_CONCURRENT, Store

SKETCH = 32  # the number of signed sums by which two pseudo-gradients are compared
NO_KEY = torch.zeros((), dtype=torch.int64)


@dataclass
class Sending:
    """Uploads a site's pseudo-gradient, and computes its norm and sketch along the way.

    Attributes:
        contribution: The manifest, without the computed fields.
        folder: The destination of the pieces.
        key: Random bits for the codec.
        checksums: The checksums of the pieces uploaded so far.
        square: The squared norm of those pieces.
        squares: The squared norm of each tensor of the model, if clipping is enabled.
        sketch: Signed sums of the elements of those pieces.
    """

    contribution: Contribution
    folder: str
    key: int
    checksums: list[int] = field(default_factory=list)
    square: float = 0.0
    squares: Tensor | None = None
    sketch: Tensor = field(default_factory=lambda: torch.zeros(SKETCH, dtype=torch.float64))

    def is_done(self, fragment: Fragment) -> bool:
        """Return whether all pieces have been uploaded."""
        return len(self.checksums) == len(fragment.pieces)

    def step(self, store: Store, fragment: Fragment) -> None:
        """Encode and upload the next few pieces of the fragment's pseudo-gradient."""
        numbers = range(len(fragment.pieces))[len(self.checksums) :][:MAX_CONCURRENT]
        messages = {n: fragment.message(n, torch.tensor(self.key ^ n)) for n in numbers}
        write = partial(write_piece, store)
        calls = [partial(write, f"{self.folder}/gradient-{n}", m) for n, m in messages.items()]
        self.checksums += store.each(calls)
        for number, message in messages.items():
            self.measure(fragment, number, message)

    def measure(self, fragment: Fragment, number: int, message: Tensor) -> None:
        """Decode `message`, piece `number` of the pseudo-gradient, and update running statistics.

        These are the squared norms, and a fingerprint (`sketch`) that reveals sites with the same
        data.
        """
        value = fragment.decoded(number, message)
        clips = fragment.plan.clips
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
        """Return the contribution's manifest, with the checksums and statistics of the upload."""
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
    """Downloads the pseudo-gradients of a closed round and accumulates their weighted mean.

    Attributes:
        closed: The round.
        total: The weighted sum so far.
        own: The id of the merging site, which need not download its own pseudo-gradient.
        done: The number of pieces added so far.
    """

    closed: Closed
    total: Tensor
    own: str | None = None
    done: int = 0

    def step(self, files: FragmentFiles, fragment: Fragment) -> Tensor | None:
        """Download the next few pieces of the round's pseudo-gradients, and add them to the sum.

        Return the weighted mean once all pieces have been added, and None until then. Raise Damaged
        if a piece is missing or corrupt.
        """
        counted, weights = self.closed.counted, weights_of(self.closed.counted)
        count = len(fragment.pieces) * len(counted)
        pairs = [divmod(each, len(counted)) for each in range(count)[self.done :][:MAX_CONCURRENT]]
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
        self, files: FragmentFiles, fragment: Fragment, piece: int, contribution: Contribution
    ) -> Tensor:
        """Return the piece with index `piece` of a site's pseudo-gradient, decoded and clipped."""
        name = f"{files.work(self.closed.head.number - 1)}/{contribution.id}/gradient-{piece}"
        if not fits(contribution, fragment):
            raise Damaged(f"{name} belongs to another model")
        if contribution.id == self.own:
            message = fragment.message(piece, NO_KEY)  # already encoded, so the key is unused
        else:
            size = fragment.message_sizes[piece]
            message = read_piece(files.store, name, size, contribution.checksums[piece])
        value = fragment.decoded(piece, message)
        clips = fragment.plan.clips
        if value is None or not all_finite(value):
            raise Damaged(f"{name} does not decode to finite numbers for this model")
        if clips is not None:
            start = fragment.place.start + fragment.pieces[piece].start
            value = clips.scaled(value, start, contribution.tensors)
        return value


def fits(contribution: Contribution, fragment: Fragment) -> bool:
    """Return whether `contribution` has one checksum for each piece (file) of `fragment`.

    If clipping is enabled, a finite contribution must also have one norm for each tensor.
    """
    clips = fragment.plan.clips
    has_norms = clips is None or len(contribution.tensors) == clips.tensors
    return len(contribution.checksums) == len(fragment.pieces) and (
        has_norms or contribution.norm is None
    )


@dataclass
class Copying:
    """Uploads or downloads flat tensors in pieces.

    Attributes:
        tensors: The tensors to upload or to download into, by name.
        folder: The folder of the pieces.
        piece: The maximum number of elements in a piece.
        checksums: The checksums of each tensor's pieces. An upload fills them in.
        done: The number of pieces transferred so far.
    """

    tensors: dict[str, Tensor]
    folder: str
    piece: int
    checksums: dict[str, list[int]] = field(default_factory=dict)
    done: int = 0

    def upload(self, store: Store) -> bool:
        """Upload the next few pieces of the tensors. Return whether the upload is complete."""
        pieces, is_last = self._next()
        calls = [partial(write_piece, store, f"{self.folder}/{n}-{i}", t) for n, i, t in pieces]
        for (name, _, _), checksum in zip(pieces, store.each(calls), strict=True):
            self.checksums.setdefault(name, []).append(checksum)
        self.done += len(pieces)
        return is_last

    def download(self, store: Store) -> bool:
        """Download the next few pieces of the tensors. Return whether the download is complete.

        Raises:
            Damaged: If a piece is missing, corrupt or not finite.
        """
        pieces, is_last = self._next()
        store.each([partial(self._read, store, *piece) for piece in pieces])
        self.done += len(pieces)
        return is_last

    def _read(self, store: Store, name: str, number: int, into: Tensor) -> None:
        """Download piece `number` of tensor `name` into `into`, and verify it."""
        file = f"{self.folder}/{name}-{number}"
        checksums = self.checksums.get(name, [])
        if number >= len(checksums):
            raise Damaged(f"{self.folder} holds other tensors than this model has")
        into.copy_(read_piece(store, file, into.nbytes, checksums[number]).view(into.dtype))
        if not all_finite(into):
            raise Damaged(f"{file} has numbers that are not finite")

    def _next(self) -> tuple[list[tuple[str, int, Tensor]], bool]:
        """Return the next pieces as (tensor name, index, view), and whether they are the last."""
        pieces = [
            (name, number, place)
            for name, tensor in sorted(self.tensors.items())
            for number, place in enumerate(cut(len(tensor), self.piece))
        ][self.done :]
        views = [(name, n, self.tensors[name][place]) for name, n, place in pieces[:MAX_CONCURRENT]]
        return views, len(pieces) <= MAX_CONCURRENT
