"""Training data that workers read sequentially, because they do not fit into memory."""

import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch.utils.data import Dataset

from decentral.errors import UserError
from decentral.tasks.batches.collation import Collator
from decentral.tasks.batches.nests import is_numeric
from decentral.utils.activity import note_activity
from decentral.utils.counter_random import hash64
from decentral.utils.generators import (
    States,
    generator_states,
    seed_generators,
    set_generator_states,
)

MAX_SAMPLES = 2**40  # per worker; sample k of worker i has the index i * MAX_SAMPLES + k
_EPOCHS = int.from_bytes(b"streams", "little")  # separates this from other uses of the same seed


class Stream(Dataset[Any]):
    """Training data that each worker reads sequentially.

    While a worker is absent, no other worker reads its samples. Do not read from Ray Data here: its
    tasks wait forever if the workers hold all CPUs, and by default it changes the order of rows.

    Args:
        read: a function `read(worker, epoch)` that returns the worker's samples, as tuples or
            dicts. Workers and epochs count from 0. When the samples are exhausted, the
            function is called for the next epoch. It must return the same samples whenever it gets
            the same arguments, because a resumed run reads from the start and skips the samples it
            has already used. It may use the global random generators of torch, NumPy and Python,
            which are seeded from the run's seed, the worker and the epoch.

    Raises:
        UserError: if `read` is not callable.
    """

    collator: Collator | None = None  # set by a Task, on its own copy of the stream

    def __init__(self, read: Callable[[int, int], Iterable[Any]]):
        if not callable(read):
            raise UserError(
                "a Stream needs a function (worker, epoch) that returns samples; got"
                f" {type(read).__name__}"
            )
        self._read = read
        self.begin(0)

    def begin(self, seed: int) -> None:
        """Rewind the stream for all workers, and set the seed of its random numbers."""
        self._seed = seed
        self._open: dict[int, _Reading] = {}  # by worker
        self._first: dict[int, Sequence[Any]] = {}  # the first sample of each worker

    def __getstate__(self) -> dict[str, Any]:
        """Drop the open iterators, so that an unpickled stream reads from the start."""
        return self.__dict__ | {"_open": {}, "_first": dict(self._first)}

    def __getitem__(self, index: int) -> Sequence[Any]:
        return self.samples([index])[0]

    def samples(self, indices: Sequence[int]) -> list[Sequence[Any]]:
        """Return the samples at `indices`. Reading is fast only if the indices are consecutive."""
        samples = []
        for worker, group in itertools.groupby(indices, lambda index: index // MAX_SAMPLES):
            positions = [index % MAX_SAMPLES for index in group]
            reading = self._open.get(worker)
            if reading is None or positions[0] < reading.place:
                reading = self._open[worker] = _Reading(self._endless(worker))
            samples += reading.take(positions)
        return samples

    def _endless(self, worker: int) -> Iterator[Sequence[Any]]:
        """Yield the samples of `worker`, epoch after epoch."""
        for epoch in itertools.count():
            seed = int(hash64(_EPOCHS, self._seed, worker, epoch))
            seed_generators(seed)
            count = 0
            for count, sample in enumerate(self._read(worker, epoch), start=1):
                if epoch == 0 and count == 1:
                    self._check_first(worker, sample)
                note_activity()
                yield sample
            if count == 0:
                raise UserError(
                    f"the stream has no samples for worker {worker} in epoch {epoch}. Every call of"
                    " the function must return all samples of the worker"
                )

    def _check_first(self, worker: int, sample: Sequence[Any]) -> None:
        """Raise UserError if the worker's first sample differs from that of an earlier pass."""
        before = self._first.setdefault(worker, sample)
        if before is not sample and not _equal(before, sample):
            raise UserError(
                f"the stream of worker {worker} began with another sample when it was read again."
                " Its function must return the same samples whenever it gets the same worker and"
                " epoch. So open files inside the function, and draw from the global random"
                " generators, or from one that the function seeds with the worker and the epoch"
            )


def _equal(a: Any, b: Any) -> bool:
    """Return whether two samples are equal, treating NaN as equal to NaN."""
    if isinstance(a, Mapping) and isinstance(b, Mapping):
        return a.keys() == b.keys() and all(_equal(a[key], b[key]) for key in a)
    if isinstance(a, list | tuple) and isinstance(b, list | tuple):
        return len(a) == len(b) and all(map(_equal, a, b))
    if not (is_numeric(a) and is_numeric(b)):
        return not isinstance(a, str | bytes) or a == b  # other objects may not define equality
    x, y = torch.as_tensor(a), torch.as_tensor(b)
    return x.shape == y.shape and bool(((x == y) | ((x != x) & (y != y))).all())


class _Reading:
    """An open iterator over one worker's samples, with its own random generator states."""

    def __init__(self, samples: Iterator[Sequence[Any]]):
        self.place = 0
        self._samples = samples
        self._inside: States | None = None

    def take(self, positions: Sequence[int]) -> list[Sequence[Any]]:
        """Advance through the worker's stream, and return the samples at `positions`.

        The positions must increase, and come after all positions read so far. The global random
        generators are restored afterwards.
        """
        outside = generator_states()
        if self._inside is not None:
            set_generator_states(self._inside)
        samples = []
        try:
            for position in positions:
                samples.append(next(itertools.islice(self._samples, position - self.place, None)))
                self.place = position + 1
        finally:
            self._inside = generator_states()
            set_generator_states(outside)
        return samples
