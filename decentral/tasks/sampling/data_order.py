"""Decides which worker reads which sample after workers have left or joined.

Each worker reads its own shard until the first change. With the default split, all workers then
take their batches in turn from one `SampleQueue`: the unread samples of the current epoch, followed
by whole epochs. So each epoch remains one pass over the data, however often the workers change.
The batches of a user's sampler are dealt out in this way from the start.
"""

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from decentral.core.data_order import DataOrder
from decentral.tasks.sampling.sampler import MAX_CACHED_BLOCKS, Sampler, shard_in_epoch
from decentral.tasks.sampling.sampler_order import SamplerOrder
from decentral.utils.counter_random import hash64, permuted

QUEUE = int.from_bytes(b"queue", "little")  # separates this from other uses of the seed
BLOCK_SAMPLES = 2**14  # drawn at a time, which takes hardly longer than drawing one batch


class _Unread(NamedTuple):
    """The samples from position `start` on, in the order of `worker`'s shard in `epoch`."""

    worker: int
    epoch: int
    start: int


class SampleQueue:
    """An endless sequence of shuffled epochs, without the samples that workers have already read.

    The order of all samples is never built. An epoch that workers have begun continues shard by
    shard, each of which is a random part of the data. Later epochs are computed for each position.

    Args:
        shards: The sample indices of each worker before the first change.
        read: The number of samples that each worker has read from its shard.
        seed: The seed of the run.
        held_out: The sorted indices of the samples that are in no shard, if there are any.
    """

    def __init__(
        self, shards: Sequence[Tensor], read: int, seed: int, held_out: Tensor | None = None
    ):
        self._shards = shards
        self._seed = seed
        self._size = sum(map(len, shards))
        # For each held-out sample, the number of training samples before it.
        self._gaps = None if held_out is None else held_out - torch.arange(len(held_out))
        self._unread = _unread_parts([*map(len, shards)], read)
        lengths = [len(shards[part.worker]) - part.start for part in self._unread]
        # The position of each of these parts, and then of the first whole epoch.
        self._starts = torch.tensor([0, *lengths]).cumsum(0)
        self._cached: dict[int, Tensor] = {}  # the samples of the part that was used last

    def at(self, positions: Tensor) -> Tensor:
        """Return the sample indices at `positions` of the queue, int64 [k]."""
        if positions.min() >= self._starts[-1]:
            return self._in_whole_epochs(positions - self._starts[-1])
        parts = torch.searchsorted(self._starts, positions, right=True) - 1
        offsets = positions - self._starts[parts]
        samples = torch.empty_like(positions)
        for part in parts.unique_consecutive().tolist():
            selected = parts == part
            if part < len(self._unread):
                samples[selected] = self._unread_samples(part)[offsets[selected]]
            else:
                samples[selected] = self._in_whole_epochs(offsets[selected])
        return samples

    def _unread_samples(self, part: int) -> Tensor:
        if part not in self._cached:
            self._cached.clear()
            worker, epoch, start = self._unread[part]
            shard = shard_in_epoch(self._shards[worker], self._seed, worker, epoch)
            self._cached[part] = shard[start:]
        return self._cached[part]

    def _in_whole_epochs(self, positions: Tensor) -> Tensor:
        epochs = positions // self._size
        keys = hash64(QUEUE, self._seed, epochs)
        ranks = permuted(keys, positions - epochs * self._size, self._size)
        if self._gaps is None:
            return ranks
        return ranks + torch.searchsorted(self._gaps, ranks, right=True)


def _unread_parts(sizes: Sequence[int], read: int) -> list[_Unread]:
    """List what completes the begun epochs, after `read` samples of each shard of `sizes`."""
    oldest = read // max(sizes)
    current: list[_Unread] = []
    following: list[_Unread] = []
    for worker, size in enumerate(sizes):
        epoch, start = divmod(read, size)
        if epoch == oldest:
            current.append(_Unread(worker, epoch, start))
            following.append(_Unread(worker, epoch + 1, 0))
        else:  # a worker whose shard is one sample smaller may already have begun the next epoch
            following.append(_Unread(worker, epoch, start))
    unread = []
    for parts in current, following:
        is_whole = len(parts) == len(sizes) and not any(part.start for part in parts)
        if not is_whole:
            unread += parts
    return unread


class QueueSampler(Sampler):
    """A sampler that deals the batches of `queue` to the members of `order` in turn.

    The other arguments are those of `Sampler`.
    """

    def __init__(
        self,
        queue: SampleQueue,
        order: DataOrder,
        batch_size: int,
        seed: int,
        workers: Sequence[int],
        local_rank: tuple[int, int] = (0, 1),
    ):
        self._set_seeds(seed, workers, local_rank)
        self.batch_size = batch_size
        self._queue = queue
        self._order = order
        row_of = {worker: row for row, worker in enumerate(order.members)}
        self._rows = torch.tensor([row_of[worker] for worker in workers])
        self._at_once = max(1, BLOCK_SAMPLES // (len(workers) * batch_size))
        self._blocks = {}

    def indices(self, step: int) -> Tensor:
        assert step >= self._order.since, "earlier batches were read by other members"
        return super().indices(step - self._order.since)

    def _draw(self, step: int) -> Tensor:
        """Draw a block of steps, [steps, workers, batch]. `step` counts from the last change."""
        order = self._order
        first = order.drawn - order.first_change * order.split
        steps = torch.arange(step, step + self._at_once)
        batches = first + steps[:, None] * len(order.members) + self._rows
        within_batch = self._local_part(torch.arange(self.batch_size))
        positions = batches[..., None] * self.batch_size + within_batch
        return self._queue.at(positions.flatten()).view_as(positions)


class OrderSampler(Sampler):
    """A sampler that deals the batches of a user's sampler to the members of `order` in turn.

    Args:
        batches: The batches of all epochs.
        order: The changes of the workers so far.
        whole_batches: The number of processes of a worker if each takes whole batches. With None,
            they share the worker's batch. The other arguments are those of `Sampler`.
    """

    is_uneven = True

    def __init__(
        self,
        batches: SamplerOrder,
        order: DataOrder,
        seed: int,
        workers: Sequence[int],
        local_rank: tuple[int, int],
        whole_batches: int | None,
    ):
        self._set_seeds(seed, workers, local_rank)
        self._batches = batches
        self._order = order
        self._whole_batches = whole_batches
        row_of = {worker: row for row, worker in enumerate(order.members)}
        self._rows = torch.tensor([row_of[worker] for worker in workers])
        self._drawn: dict[int, tuple[Tensor, list[int]]] = {}  # cached, by step

    def indices(self, step: int) -> Tensor:
        return self._at(step)[0]

    def sizes_at(self, step: int) -> list[int]:
        return self._at(step)[1]

    def passes_at(self, step: int) -> Tensor:
        """Return the pass of the user's sampler that has each batch of `step`, int64 [workers]."""
        return self._batches.epochs_at(self._positions(step))

    def _positions(self, step: int) -> Tensor:
        positions = self._order.drawn_before(step) + self._rows
        if self._whole_batches is None:
            return positions
        return positions * self._whole_batches + self._local_rank[0]

    def _batches_at(self, step: int) -> tuple[Tensor, Tensor]:
        """Return the workers' batches and their sizes, as `SamplerOrder.batches` does."""
        assert step >= self._order.since, "earlier batches were read by other members"
        return self._batches.batches(self._positions(step))

    def _at(self, step: int) -> tuple[Tensor, list[int]]:
        """Return the `indices` and the `sizes_at` of `step`."""
        if step not in self._drawn:
            if len(self._drawn) == MAX_CACHED_BLOCKS:
                del self._drawn[next(iter(self._drawn))]
            rank, processes = self._local_rank if self._whole_batches is None else (0, 1)
            indices, sizes = self._batches_at(step)
            if processes > 1:  # a short batch repeats samples, so that all processes get as many
                sizes = -(-sizes // processes)
                places = torch.arange(rank, int(sizes.max()) * processes, processes)
                indices = indices[:, places % indices.shape[1]]
            self._drawn[step] = indices, sizes.tolist()
        return self._drawn[step]
