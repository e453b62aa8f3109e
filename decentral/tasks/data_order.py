"""Decides which worker reads which sample after workers have left or joined.

Each worker reads its own shard until the first change. With the default split, all workers then
take their batches in turn from one `SampleQueue`: the unread samples of the current epoch, followed
by whole epochs. So each epoch remains one pass over the data, however often the workers change.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decentral.counter_random import hash64, shuffled
from decentral.tasks.sampler import Sampler, shard_in_epoch

_QUEUE = int.from_bytes(b"queue", "little")  # separates this from other uses of the seed
UNCHANGED = -1


class DataOrder(NamedTuple):
    """The changes of the workers so far, reduced to what determines their next batches.

    Attributes:
        members: The workers that read, sorted.
        split: The number of shards with which the run began.
        since: The index of the first batch that each of these members reads.
        drawn: The number of batches that all workers together have read before that.
        first_change: The index of the batch at which the workers first changed, or UNCHANGED.
    """

    members: tuple[int, ...]
    split: int
    since: int = 0
    drawn: int = 0
    first_change: int = UNCHANGED

    @property
    def has_changed(self) -> bool:
        return self.first_change != UNCHANGED

    def drawn_before(self, batch: int) -> int:
        """Return the number of batches that all workers read before their batch `batch`."""
        return self.drawn + (batch - self.since) * len(self.members)

    def changed(self, batch: int, members: Sequence[int]) -> "DataOrder":
        """Return the order in which `members` read, starting at their batch `batch`."""
        if tuple(members) == self.members:
            return self
        first = self.first_change if self.has_changed else batch
        return DataOrder(tuple(members), self.split, batch, self.drawn_before(batch), first)

    def state(self) -> dict[str, Any]:
        """Return a JSON-serializable state for `from_state`."""
        return self._asdict() | {"members": [*self.members]}

    @classmethod
    def from_state(cls, state: dict[str, Any]) -> "DataOrder":
        order = cls(**state)
        return order._replace(members=tuple(order.members))


class SampleQueue:
    """An endless sequence of shuffled epochs, without the samples that workers have already read.

    Args:
        shards: The sample indices of each worker before the first change.
        read: The number of samples that each worker has read from its shard.
        seed: The seed of the run.
    """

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

    def take(self, start: int, count: int) -> Tensor:
        """Return `count` sample indices, starting at position `start` of the queue."""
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
        """Return `samples` in the random order of the queue's epoch `number`."""
        key = hash64(_QUEUE, self._seed, self._epoch + number)
        return samples[shuffled(key[None], len(samples))[0]]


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

    def indices(self, step: int) -> Tensor:
        """Return this local rank's sample indices for `step`, int64 [workers, batch]."""
        order, size = self._order, self.batch_size
        assert step >= order.since, "earlier batches were read by other members"
        start = order.drawn_before(step) - order.first_change * order.split
        batches = self._queue.take(start * size, len(order.members) * size).view(-1, size)
        return self._local_part(batches[self._rows])
