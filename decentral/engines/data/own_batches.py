"""The batches of workers that each make their own passes, as a plain loop over a loader does.

This applies to a list of loaders that do more than shuffle, and to `algorithm.local_epochs`.
"""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence

from decentral.tasks.loaders import Loader
from decentral.tasks.sampling.data_order import OrderSampler
from decentral.tasks.sampling.sampler import rows_by_size, shard_in_epoch
from decentral.tasks.sampling.sampler_order import MAX_CACHED_SAMPLES, SamplerOrder
from decentral.utils.counter_random import hash64


class ShuffledPasses:
    """Passes over `shard` in a new random order each. The last batch of a pass may be short.

    Attributes:
        count: The number of batches in a pass.
        is_dropped: Whether the loader's `drop_last` leaves no batch. `batch` then ignores it.
    """

    is_dropped = False

    def __init__(self, shard: Tensor, size: int, drop_last: bool, seed: int, worker: int):
        self.shard = shard
        self.count = len(shard) // size if drop_last else -(-len(shard) // size)
        self._size = size
        self._key = seed, worker
        self._latest = -1, shard  # a pass and its samples

    def batch(self, position: int) -> tuple[int, Tensor]:
        """Return the pass and the samples of the batch at `position` among all passes."""
        number, index = divmod(position, self.count)
        if self._latest[0] != number:
            self._latest = number, shard_in_epoch(self.shard, *self._key, number)
        return number, self._latest[1][index * self._size : (index + 1) * self._size]


class SampledPasses:
    """The passes of a worker's own sampler, like `ShuffledPasses`.

    Attributes:
        shard: The samples of the first pass.
    """

    is_dropped = False

    def __init__(self, order: SamplerOrder, first_sample: int):
        self.shard = first_sample + order.first.samples
        self.count = order.first.batches
        self._order = order
        self._first_sample = first_sample

    def batch(self, position: int) -> tuple[int, Tensor]:
        number, index = self._order.locate(position)
        samples, bounds = self._order.epoch(number)
        return number, self._first_sample + samples[bounds[index] : bounds[index + 1]]


Passes = ShuffledPasses | SampledPasses


def passes_of(
    shards: Sequence[Tensor], loader: Loader | None, size: int, seed: int
) -> list[Passes]:
    """Return the passes of each worker.

    Args:
        shards: The samples of each worker, without those that are held out.
        loader: The task's training loader, whose `parts` say how each worker makes its batches.
        size: The config's batch size, which applies unless the `parts` differ in theirs.
        seed: The seed of the run.
    """
    rows_by_size(shards, range(len(shards)))  # raises an error for an empty shard
    if loader is None or not loader.parts:
        return [ShuffledPasses(each, size, False, seed, w) for w, each in enumerate(shards)]
    passes: list[Passes] = []
    first = 0
    keeps_sizes = loader.has_several_sizes
    for worker, (shard, part) in enumerate(zip(shards, loader.parts, strict=True)):
        own_size = part.batch_size if keeps_sizes else size
        drop_last = part.drop_last and len(shard) >= (own_size or size)
        if part.sampler is None:
            passes.append(ShuffledPasses(shard, own_size or size, drop_last, seed, worker))
        else:
            left_out = {*range(len(part.data))} - {*(shard - first).tolist()}
            options = own_size, drop_last, left_out, MAX_CACHED_SAMPLES // len(shards)
            order = SamplerOrder(part.sampler, part.data, int(hash64(seed, worker)), *options)
            passes.append(SampledPasses(order, first))
        passes[-1].is_dropped = part.drop_last and not drop_last
        first += len(part.data)
    return passes


class OwnSampler(OrderSampler):
    """A sampler that gives each of `workers` the batches of its own `passes`.

    `position_of(worker, step, pace)` returns the position of a batch among the worker's passes.
    The other arguments are those of `Sampler`.
    """

    def __init__(
        self,
        passes: Sequence[Passes],
        position_of: Callable[[int, int, float], int],
        seed: int,
        workers: Sequence[int],
        local_rank: tuple[int, int],
    ):
        self._set_seeds(seed, workers, local_rank)
        self._passes = passes
        self._position_of = position_of
        self._whole_batches = None
        self._drawn = {}

    def passes_at(self, step: int) -> Tensor:
        return torch.tensor([self._batch(step, row)[0] for row in range(len(self.workers))])

    def _batch(self, step: int, row: int) -> tuple[int, Tensor]:
        worker, pace = self.workers[row], 1.0 if self.pace is None else self.pace[row]
        return self._passes[worker].batch(self._position_of(worker, step, pace))

    def _batches_at(self, step: int) -> tuple[Tensor, Tensor]:
        rows = self.rows_at(step)
        batches = [self._batch(step, row)[1] for row in rows]
        sizes = torch.zeros(len(self.workers), dtype=torch.int64)
        sizes[rows] = torch.tensor([*map(len, batches)])
        indices = sizes.new_zeros(len(sizes), int(sizes.max()))
        indices[rows] = pad_sequence(batches, batch_first=True)
        # Shorter batches are filled by repeating their samples.
        places = torch.arange(indices.shape[1]) % sizes.clamp(min=1).unsqueeze(1)
        return indices.gather(1, places), sizes
