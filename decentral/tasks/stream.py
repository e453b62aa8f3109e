"""Training samples that workers read in order, because they do not fit into memory."""

import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import torch
from torch.utils.data import Dataset

from decentral.counter_random import hash64
from decentral.errors import UserError
from decentral.tasks.generators import (
    States,
    generator_states,
    seed_generators,
    set_generator_states,
)

MAX_SAMPLES = 2**40  # of one worker; sample k of worker i has the index i * MAX_SAMPLES + k
_EPOCHS = int.from_bytes(b"streams", "little")  # apart from other uses of the same seed


class Stream(Dataset[Any]):
    """The training data of a Task, as samples that each worker reads in order.

    read: a function (worker, epoch) -> the samples of the worker, from 0, as tuples
        (input, ..., target). After the last one, it is called for the next epoch.

    The function must give the same samples whenever it is called with the same arguments: a resumed
    run reads them again from the start, and skips those it has had. It may draw random numbers of
    torch, NumPy and Python. They depend on the run's seed, the worker and the epoch only.

    While a worker is away, nobody reads its samples.
    """

    def __init__(self, read: Callable[[int, int], Iterable[Sequence[Any]]]):
        if not callable(read):
            raise UserError(
                "a Stream needs a function (worker, epoch) that returns samples; got"
                f" {type(read).__name__}"
            )
        self._read = read
        self.begin(0)

    def begin(self, seed: int) -> None:
        """Read from the start, with random numbers that depend on `seed`."""
        self._seed = seed
        self._open: dict[int, _Reading] = {}  # by worker
        self._first: dict[int, Sequence[Any]] = {}  # samples, by worker

    def __getstate__(self) -> dict[str, Any]:
        """Another process reads from the start."""
        return self.__dict__ | {"_open": {}}

    def __getitem__(self, index: int) -> Sequence[Any]:
        return self.samples([index])[0]

    def samples(self, indices: Sequence[int]) -> list[Sequence[Any]]:
        """The samples at these indices. Only successive ones are read fast."""
        found = []
        for worker, group in itertools.groupby(indices, lambda index: index // MAX_SAMPLES):
            places = [index % MAX_SAMPLES for index in group]
            reading = self._open.get(worker)
            if reading is None or places[0] < reading.place:
                reading = self._open[worker] = _Reading(self._endless(worker))
            found += reading.take(places)
        return found

    @staticmethod
    def name(index: int) -> str:
        """What a message calls this sample."""
        worker, place = divmod(index, MAX_SAMPLES)
        return f"number {place} of worker {worker}"

    def _endless(self, worker: int) -> Iterator[Sequence[Any]]:
        """The samples of a worker, epoch after epoch."""
        for epoch in itertools.count():
            seed = int(hash64(_EPOCHS, self._seed, worker, epoch))
            seed_generators(seed)
            count = 0
            for count, sample in enumerate(self._read(worker, epoch), start=1):
                if epoch == 0 and count == 1:
                    self._check_first(worker, sample)
                yield sample
            if count == 0:
                raise UserError(
                    f"the stream has no samples for worker {worker} in epoch {epoch}. Every call of"
                    " the function must return all samples of the worker"
                )

    def _check_first(self, worker: int, sample: Sequence[Any]) -> None:
        """Raise UserError if reading again from the start gives another sample than before."""
        before = self._first.setdefault(worker, sample)
        if before is not sample and not _equal(before, sample):
            raise UserError(
                f"the stream of worker {worker} began with another sample when it was read again."
                " Its function must return the same samples whenever it gets the same worker and"
                " epoch, so open the files inside the function"
            )


def _equal(a: Sequence[Any], b: Sequence[Any]) -> bool:
    pairs = [(torch.as_tensor(x), torch.as_tensor(y)) for x, y in zip(a, b, strict=False)]
    return len(a) == len(b) and all(
        x.shape == y.shape and bool(((x == y) | ((x != x) & (y != y))).all()) for x, y in pairs
    )


class _Reading:
    """How far a worker's samples have been read, with random numbers of its own."""

    def __init__(self, samples: Iterator[Sequence[Any]]):
        self.place = 0
        self._samples = samples
        self._inside: States | None = None

    def take(self, places: Sequence[int]) -> list[Sequence[Any]]:
        """The samples at these places, which rise and are not before `place`. The generators of the
        process go on afterwards as if nothing had been read."""
        outside = generator_states()
        if self._inside is not None:
            set_generator_states(self._inside)
        found = []
        try:
            for place in places:
                found.append(next(itertools.islice(self._samples, place - self.place, None)))
                self.place = place + 1
        finally:
            self._inside = generator_states()
            set_generator_states(outside)
        return found
