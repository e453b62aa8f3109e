"""Which batches a process trains on.

All batches of the run stand in one endless sequence. In each step, each process takes the next that
is its own. So no batch is taken twice, whoever fails or joins.
"""

from collections.abc import Callable, Iterator
from itertools import count
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader, IterableDataset, RandomSampler, SequentialSampler

from decentral.counter_random import hash64
from decentral.errors import UserError

Source = DataLoader[Any] | Callable[[int], Any]


class Order:
    """The samples of batches `first`, `first + stride`, and so on, in passes over the data."""

    def __init__(self, samples: int, size: int, seed: int | None, first: int, stride: int):
        self._samples, self._size, self._seed = samples, size, seed
        self._numbers = first, stride

    def __iter__(self) -> Iterator[list[int]]:
        in_pass, known = self._samples // self._size, -1
        order = torch.arange(self._samples)
        for number in count(*self._numbers):
            passes, place = divmod(number, in_pass)
            if passes != known and self._seed is not None:
                shuffled = torch.Generator().manual_seed(int(hash64(self._seed, passes)))
                order, known = torch.randperm(self._samples, generator=shuffled), passes
            yield order[place * self._size : (place + 1) * self._size].tolist()


class Data(NamedTuple):
    """Where batches come from. `in_pass`: how many a pass has; None if there is no end."""

    source: Source
    in_pass: int | None

    @classmethod
    def of(cls, source: Source) -> "Data":
        """Raises UserError if `source` cannot be cut into parts."""
        if not isinstance(source, DataLoader):
            if callable(source):
                return cls(source, None)
            raise UserError(
                "worker.steps needs a torch DataLoader, or a function that makes the batch of a"
                f" number; got {type(source).__name__}"
            )
        sampler = source.sampler
        if (
            isinstance(source.dataset, IterableDataset)
            or source.batch_size is None
            or not isinstance(sampler, RandomSampler | SequentialSampler)
        ):
            raise UserError(
                "worker.steps deals out the samples itself, so the DataLoader needs a dataset with"
                " indices, a batch_size, and no sampler of its own; or give a function that makes"
                " the batch of a number"
            )
        samples = len(source.dataset)  # pyright: ignore
        if samples < source.batch_size:
            raise UserError(f"the data has {samples} samples, less than a batch")
        return cls(source, samples // source.batch_size)

    def batches(self, first: int, stride: int, seed: int) -> Iterator[Any]:
        """The batches `first`, `first + stride`, and so on, for ever."""
        source = self.source
        if not isinstance(source, DataLoader):
            return map(source, count(first, stride))
        assert source.batch_size is not None, "checked"
        shuffles = isinstance(source.sampler, RandomSampler)
        samples = len(source.dataset)  # pyright: ignore
        order = Order(samples, source.batch_size, seed if shuffles else None, first, stride)
        return iter(
            DataLoader(
                source.dataset,
                batch_sampler=order,  # pyright: ignore
                num_workers=source.num_workers,
                collate_fn=source.collate_fn,
                pin_memory=source.pin_memory,
                timeout=source.timeout,
                worker_init_fn=source.worker_init_fn,
                multiprocessing_context=source.multiprocessing_context,
                prefetch_factor=source.prefetch_factor,
                persistent_workers=source.persistent_workers,
            )
        )
