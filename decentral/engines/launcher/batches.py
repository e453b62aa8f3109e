"""Assigns batches to the processes of a launched run.

All batches of the run form one endless sequence, and each process takes every `stride`-th batch
from its own offset. So no batch is used twice, even if workers fail or join.
"""

from collections.abc import Iterator
from itertools import count
from typing import Any

import torch
from torch.utils.data import DataLoader

from decentral.engines.launcher.dataset_settings import DatasetSettings
from decentral.tasks.loaders import Loader, plain_pass
from decentral.tasks.sampling.sampler_order import SamplerOrder
from decentral.utils.counter_random import hash64
from decentral.wrapper.core.loaders import Data, Source, epoch_order

CALLER = "worker.steps"


class Batches:
    """The endless sequence of the batches of `source`, in a run with this `seed`.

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

    def read(self, first: int, stride: int) -> Iterator[Any]:
        """Return the batches `first`, `first + stride`, and so on, endlessly."""
        source = self._data.source
        batches = self._data.batches(self.samples(first, stride))
        if isinstance(source, DataLoader) and source.num_workers and not source.persistent_workers:
            return self._following(source.dataset, batches, first, stride)
        return batches

    def _following(
        self, dataset: Any, batches: Iterator[Any], first: int, stride: int
    ) -> Iterator[Any]:
        """Yield `batches`, but restart the loader's processes whenever the user changes `dataset`.

        These processes have their own copies of it, which `set_epoch` would not reach.
        """
        settings = DatasetSettings(dataset)
        for number in count(first, stride):
            if settings.have_changed():
                # The processes are seeded from this generator, and not from the global one.
                generator = torch.Generator().manual_seed(int(hash64(self._seed, number)) % 2**63)
                with settings.for_new_processes():
                    batches = self._data.batches(self.samples(number, stride), generator)
            yield next(batches)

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


def _has_own_sampler(loader: DataLoader[Any]) -> bool:
    """Return whether `loader` makes batches, but not by a plain pass over its samples."""
    if loader.batch_sampler is None or not hasattr(loader.dataset, "__len__"):
        return False
    return loader.batch_size is None or plain_pass(loader.sampler) is None
