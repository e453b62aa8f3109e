"""Assigns batches to the processes of a launched run.

All batches of the run form one endless sequence, and each process takes every `stride`-th batch
from its own offset. So no batch is used twice, even if workers fail or join.
"""

from collections.abc import Iterator
from functools import partial
from itertools import count, groupby
from typing import Any

import torch
from torch.utils.data import DataLoader

from decentral.records.signals import init_loader_process
from decentral.tasks.loaders import Loader, plain_pass
from decentral.tasks.sampling.sampler_order import SamplerOrder
from decentral.utils.counter_random import hash64
from decentral.wrapper.core.loaders import Data, Source, epoch_order, with_samples

CALLER = "worker.steps"


class Batches:
    """The endless sequence of the batches of `source`, in the order that `seed` gives.

    Attributes:
        order: The batches of the loader's sampler, or None if it takes each sample once.
    """

    def __init__(self, source: Source, seed: int):
        self._seed = seed
        self.order: SamplerOrder | None = None
        if not isinstance(source, DataLoader) or not _has_own_sampler(source):
            self._data = Data.of(source, CALLER)
            return
        loader = Loader.of(source, CALLER).for_run(seed)
        self.order = loader.order
        self._data = Data(source, len(loader.data), loader.batch_size or 1, shuffles=True)

    @property
    def per_epoch(self) -> int | None:
        """The number of batches in the first epoch, or None for a function."""
        if self.order is not None:
            return self.order.first.batches
        return None if self._data.samples is None else self._data.samples // self._data.batch_size

    @property
    def preferred_seed(self) -> int:
        """The seed of the generator of the sampler or else of the loader, or `seed` without one."""
        loader = self._data.source
        if isinstance(loader, DataLoader):
            sampler = getattr(loader.batch_sampler, "sampler", loader.batch_sampler)
            for generator in getattr(sampler, "generator", None), loader.generator:
                if isinstance(generator, torch.Generator):
                    return generator.initial_seed()
        return self._seed

    def with_seed(self, seed: int) -> Batches:
        """Return the batches of the same source in the order that `seed` gives."""
        return self if seed == self._seed else Batches(self._data.source, seed)

    def read(self, drawn: int, stride: int, offset: int = 0) -> Iterator[Any]:
        """Yield batch `offset` of each step, endlessly.

        The first step begins at batch `drawn`, and each step takes `stride` batches. A step belongs
        to the epoch of its first batch, so that all processes begin an epoch in the same step.
        """
        source = self._data.source
        samples = self.samples(drawn + offset, stride)
        if not isinstance(source, DataLoader):
            yield from self._data.batches(samples)
            return
        # A draw from the global generator would change the random numbers of a resumed run.
        generator = torch.Generator().manual_seed(int(hash64(self._seed, drawn, offset)))
        epoch = _Epoch()
        loader = with_samples(source, epoch, generator)
        loader.worker_init_fn = partial(init_loader_process, source.worker_init_fn)
        for _, steps in groupby(count(drawn, stride), self._epoch_of):
            epoch.samples = (next(samples) for _ in steps)
            yield from loader

    def _epoch_of(self, number: int) -> int:
        """Return the epoch of a DataLoader's batch."""
        if self.order is not None:
            return int(self.order.epochs_at(torch.tensor([number])))
        assert self.per_epoch is not None, "only a function has no epochs"
        return number // self.per_epoch

    def samples(self, first: int, stride: int) -> Iterator[list[int]]:
        """Yield the sample indices of the batches of `read`. For a function, yield its argument."""
        data = self._data
        if self.order is not None:
            for number in count(first, stride):
                yield self.order.batches(torch.tensor([number]))[0][0].tolist()
        if data.samples is None:
            yield from ([number] for number in count(first, stride))
            return
        size = data.batch_size
        order, order_epoch = None, 0
        for number in count(first, stride):
            epoch, position = divmod(number, data.samples // size)
            if order is None or epoch != order_epoch:
                order = epoch_order(data.samples, self._seed if data.shuffles else None, epoch)
                order_epoch = epoch
            yield order[position * size : (position + 1) * size].tolist()


class _Epoch:
    """A batch sampler whose indices are replaced for each epoch, so that its loader can stay."""

    samples: Iterator[list[int]]

    def __iter__(self) -> Iterator[list[int]]:
        return self.samples


def _has_own_sampler(loader: DataLoader[Any]) -> bool:
    """Return whether `loader` makes batches, but not by a plain pass over its samples."""
    if loader.batch_sampler is None or not hasattr(loader.dataset, "__len__"):
        return False
    return loader.batch_size is None or plain_pass(loader.sampler) is None
