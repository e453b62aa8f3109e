"""The order of samples after a change of the workers, for runs that release 0.9 began."""

from collections.abc import Sequence

import torch
from torch import Tensor

from decentral.tasks.sampling.data_order import QUEUE
from decentral.tasks.sampling.sampler import shard_in_epoch
from decentral.utils.counter_random import hash64, shuffled


class SortedQueue:
    """Like `SampleQueue`, but shuffles each epoch by sorting all its samples."""

    def __init__(self, shards: Sequence[Tensor], read: int, seed: int):
        self._seed = seed
        self._samples = torch.cat([*shards])
        # A worker whose shard is one sample smaller may already have begun the next epoch.
        self._epoch = read // max(map(len, shards))
        current, following = [self._samples[:0]], []
        for worker, shard in enumerate(shards):
            epoch, position = divmod(read, len(shard))
            unread = shard_in_epoch(shard, seed, worker, epoch)[position:] if position else shard
            current += [unread] if epoch == self._epoch else []
            following += [shard if epoch == self._epoch else unread]
        self._begun = torch.cat(
            [self._shuffled(torch.cat(parts), i) for i, parts in enumerate((current, following))]
        )
        self._cached = 0, self._samples[:0]  # the whole epoch that was used last, and its number

    def at(self, positions: Tensor) -> Tensor:
        """Return the sample indices at `positions` of the queue, int64 [k]."""
        start = int(positions.min())
        return self._take(start, int(positions.max()) + 1 - start)[positions - start]

    def _take(self, start: int, count: int) -> Tensor:
        parts = [self._begun[start : start + count]]
        taken = len(parts[0])
        while taken < count:
            whole, position = divmod(start + taken - len(self._begun), len(self._samples))
            if self._cached[0] != (number := whole + 2):
                self._cached = number, self._shuffled(self._samples, number)
            parts.append(self._cached[1][position : position + count - taken])
            taken += len(parts[-1])
        return torch.cat(parts)

    def _shuffled(self, samples: Tensor, number: int) -> Tensor:
        key = hash64(QUEUE, self._seed, self._epoch + number)
        return samples[shuffled(key[None], len(samples))[0]]
