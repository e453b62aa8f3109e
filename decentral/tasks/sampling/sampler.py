"""Samples and reads the workers' batches. reader.py can do so in other processes.

A batch depends only on (seed, worker, step), and on the changes of the workers (data_order.py).
This holds even if a Dataset draws random numbers: the generators of torch, NumPy and Python are
seeded before each worker's samples are read, and so are the Dataset's own (prepared.py).
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Literal

import numpy as np
import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence

from decentral.errors import UserError
from decentral.tasks.batches.collation import Batch
from decentral.tasks.batches.nests import cloned, stack
from decentral.tasks.data import Data, fetch, in_memory, is_collated
from decentral.tasks.sampling.prepared import begin_epoch
from decentral.tasks.stream import MAX_SAMPLES
from decentral.utils.counter_random import SHUFFLE_BLOCK, hash64, shuffled, uniform_index
from decentral.utils.generators import seed_generators

# These keep draws independent of other uses of the same seed.
_STREAM = int.from_bytes(b"batches", "little")
_DROPOUT = int.from_bytes(b"dropout", "little")
_SAMPLES = int.from_bytes(b"samples", "little")
MAX_CACHED_BLOCKS = 4  # blocks of steps; asynchronous workers may be at very different steps


class Sampler:
    """Draws batch indices from the shards of a set of workers.

    Args:
        shards: the sample indices of each worker, int64 [m_i].
        batch_size: the number of samples in one worker's batch.
        seed: the seed of the run.
        sampling: "shuffle" visits the shard in a new random order in every epoch; a batch may span
            two epochs. "replacement" draws each sample independently.
        workers: the workers to draw batches for.
        local_rank: (r, s) for rank r of the s processes that share a worker. This process takes
            every s-th sample of a batch, starting at sample r.

    Raises:
        UserError: if a worker has no samples.
    """

    is_uneven = False  # whether batches may differ in size; see `sizes_at`
    # Maps a step to the epoch of each worker's batch, int64 [workers], if the data need to know it.
    epochs_at: Callable[[int], Tensor] | None = None
    # Maps a step to the workers that train in it, bool [workers], if others need no batch.
    trains_at: Callable[[int], np.ndarray] | None = None
    pace: Sequence[float] | None = None  # of each worker: see core/pace.py

    def __init__(
        self,
        shards: Sequence[Tensor] | Mapping[int, Tensor],
        batch_size: int,
        seed: int,
        sampling: Literal["shuffle", "replacement"],
        workers: Sequence[int],
        local_rank: tuple[int, int] = (0, 1),
    ):
        self.sampling = sampling
        self.batch_size = batch_size
        self._set_seeds(seed, workers, local_rank)
        # Workers with shards of the same size are always at the same position in an epoch.
        self._groups = [
            _Group(
                rows=torch.tensor(members),
                samples=torch.stack([shards[workers[row]] for row in members]),
                key=hash64(_STREAM, seed, torch.tensor([workers[row] for row in members])),
            )
            for members in rows_by_size(shards, workers).values()
        ]
        # Drawing a block of steps takes hardly longer than drawing a single step.
        self._at_once = max(1, SHUFFLE_BLOCK // (len(workers) * batch_size))
        self._blocks: dict[int, Tensor] = {}  # cached, by block number

    def _set_seeds(self, seed: int, workers: Sequence[int], local_rank: tuple[int, int]) -> None:
        """Derive the workers' seeds for dropout and data augmentation from the run's `seed`.

        `local_rank` is (rank, count) of this process among the processes that share a worker.
        """
        self.run_seed = seed
        self._local_rank = local_rank
        # Local rank 0 uses the same seeds as a worker with a single process.
        rank_key = (local_rank[0],) if local_rank[0] else ()
        self.workers = [*workers]
        self._latest_seeds: tuple[int, Tensor] | None = None
        self._seeds: list[int] = hash64(_DROPOUT, seed, torch.tensor(workers), *rank_key).tolist()
        self._sample_seeds = hash64(_SAMPLES, seed, torch.tensor(workers), *rank_key)

    def seed(self, step: int, row: int = 0) -> int:
        """Return the seed for the model's randomness (dropout) on `workers[row]` at `step`."""
        return (self._seeds[row] + step) % 2**63

    def sample_seeds(self, step: int) -> Tensor:
        """Return each worker's seed for random data augmentation at `step`, int64 [workers]."""
        if self._latest_seeds is None or self._latest_seeds[0] != step:  # workers may ask in turn
            self._latest_seeds = step, hash64(self._sample_seeds, step)
        return self._latest_seeds[1]

    def rows_at(self, step: int) -> list[int]:
        """Return the positions in `workers` of those that need a batch for `step`."""
        if self.trains_at is None:
            return [*range(len(self.workers))]
        return np.flatnonzero(self.trains_at(step)).tolist()

    def indices(self, step: int) -> Tensor:
        """Return this local rank's sample indices for `step`, int64 [workers, batch]."""
        number, offset = divmod(step, self._at_once)
        if number not in self._blocks:
            if len(self._blocks) == MAX_CACHED_BLOCKS:
                del self._blocks[next(iter(self._blocks))]
            self._blocks[number] = self._draw(number * self._at_once)
        return self._blocks[number][offset]

    def sizes_at(self, step: int) -> list[int]:
        """Return the size of each worker's batch. The rest of its row of `indices` is padding."""
        return [self.indices(step).shape[1]] * len(self.workers)

    def _draw(self, step: int) -> Tensor:
        """Draw the indices for a block of steps that starts at `step`, [steps, workers, batch]."""
        drawn = torch.empty(self._at_once, len(self.workers), self.batch_size, dtype=torch.int64)
        for group in self._groups:
            draw = group.shuffle if self.sampling == "shuffle" else group.replace
            drawn[:, group.rows] = draw(step, self._at_once, self.batch_size)
        return self._local_part(drawn)

    def _local_part(self, drawn: Tensor) -> Tensor:
        first, processes = self._local_rank
        return drawn[..., first::processes]


class StreamSampler(Sampler):
    """A sampler that takes each worker's samples from a Stream in order."""

    def __init__(
        self,
        batch_size: int,
        seed: int,
        workers: Sequence[int],
        local_rank: tuple[int, int] = (0, 1),
    ):
        self._set_seeds(seed, workers, local_rank)
        self._first = torch.tensor(workers)[:, None] * MAX_SAMPLES + torch.arange(batch_size)

    def indices(self, step: int) -> Tensor:
        """Return the consecutive stream indices of each worker's batch, int64 [workers, batch]."""
        return self._local_part(self._first + step * self._first.shape[1])


class FullSampler(Sampler):
    """A sampler whose batch is a worker's entire shard, in every step."""

    def __init__(
        self, shards: Sequence[Tensor] | Mapping[int, Tensor], seed: int, workers: Sequence[int]
    ):
        self._set_seeds(seed, workers, (0, 1))
        rows_by_size(shards, workers)  # raises an error for an empty shard
        self._sizes = [len(shards[worker]) for worker in workers]
        self.is_uneven = len({*self._sizes}) > 1
        self._indices = pad_sequence([shards[worker] for worker in workers], batch_first=True)

    def indices(self, step: int) -> Tensor:
        """Return each worker's whole shard at any `step`, zero-padded to [workers, max size]."""
        return self._indices

    def sizes_at(self, step: int) -> list[int]:
        return self._sizes


def rows_by_size(
    shards: Sequence[Tensor] | Mapping[int, Tensor], workers: Sequence[int]
) -> dict[int, list[int]]:
    """Map each shard size to the positions in `workers` of the workers that have that size.

    Raises UserError if a shard is empty.
    """
    rows: dict[int, list[int]] = {}
    for row, worker in enumerate(workers):
        rows.setdefault(len(shards[worker]), []).append(row)
    if 0 in rows:
        worker = workers[rows[0][0]]
        raise UserError(f"every worker needs training samples; worker {worker} has none")
    return rows


class _Group:
    """Draws batches for k workers whose shards have the same size m.

    Args:
        rows: the positions of these workers in the sampler's `workers`, [k].
        samples: their shards, [k, m].
        key: the random key of each worker, [k].
    """

    def __init__(self, rows: Tensor, samples: Tensor, key: Tensor):
        self.rows = rows
        self._samples = samples
        self._key = key
        self._size = samples.shape[1]
        self._at_once = max(1, SHUFFLE_BLOCK // samples.numel())  # epochs in a block
        self._shuffled: dict[int, Tensor] = {}  # the blocks that the last call used, [k, epochs m]

    def shuffle(self, step: int, steps: int, batch: int) -> Tensor:
        """Return sample indices [steps, workers, batch] for `steps` steps, starting at `step`.

        Each worker goes through its shard in a new random order in every epoch.
        """
        start, length = step * batch, self._at_once * self._size
        stop = start + steps * batch
        needed = range(start // length, (stop - 1) // length + 1)
        self._shuffled = {
            number: self._shuffled[number] if number in self._shuffled else self._shuffle(number)
            for number in needed
        }
        parts = [
            block[:, max(0, start - number * length) : stop - number * length]
            for number, block in self._shuffled.items()
        ]
        return torch.cat(parts, dim=1).unflatten(1, (steps, batch)).transpose(0, 1)

    def _shuffle(self, number: int) -> Tensor:
        """Return each worker's shuffled sample indices for block `number` of consecutive epochs.

        The shape is [workers, epochs per block * shard size].
        """
        epochs = torch.arange(number * self._at_once, (number + 1) * self._at_once)
        order = shuffled(hash64(self._key, epochs[:, None]).flatten(), self._size)
        order = order.view(self._at_once, *self._samples.shape)
        return self._samples.expand_as(order).gather(2, order).transpose(0, 1).flatten(1)

    def replace(self, step: int, steps: int, batch: int) -> Tensor:
        """Sample indices [steps, workers, batch] with replacement, starting at `step`."""
        step_numbers = torch.arange(step, step + steps)[:, None, None]
        bits = hash64(self._key[:, None], step_numbers, torch.arange(batch))
        return self._samples.expand(steps, -1, -1).gather(2, uniform_index(bits, self._size))


def shard_in_epoch(shard: Tensor, seed: int, worker: int, epoch: int) -> Tensor:
    """Return `shard` in the order in which a `Sampler` reads it for `worker` in `epoch`."""
    key = hash64(hash64(_STREAM, seed, worker), epoch)
    return shard[shuffled(key[None], len(shard))[0]]


def read(
    data: Data,
    indices: Tensor,
    sampler: Sampler,
    select: Callable[[Callable[[int], Tensor]], Tensor],
    sizes: Sequence[int] | None = None,
) -> Batch:
    """Read one batch for each worker.

    Args:
        data: the data set.
        indices: the samples to read, [workers, batch].
        sampler: provides the seeds and the epochs, unless the data are in memory.
        select: takes a function of the step, such as `sampler.sample_seeds`, and returns its value
            for each of these batches, [workers].
        sizes: the size of each worker's batch, if the rest of its row of `indices` is padding.

    Returns:
        The workers' batches as `joined` returns them. Data in memory are read with the padding.
    """
    if in_memory(data):
        return fetch(data, indices)
    batches = []
    seeds = select(sampler.sample_seeds).tolist()
    epochs = None if sampler.epochs_at is None else select(sampler.epochs_at).tolist()
    for row, worker_indices in enumerate(indices):
        if epochs is not None:
            begin_epoch(data, epochs[row], sampler.run_seed)
        seed_generators(seeds[row])
        batch = fetch(data, worker_indices[: sizes[row] if sizes else None])
        # A `collate` function may write each batch into the same memory.
        batches.append(cloned(batch) if is_collated(data) else batch)
    return joined(data, batches)


def joined(data: Data, batches: Sequence[Batch]) -> Batch:
    """Join the workers' `batches` of `data` to one tensor [workers, batch, ...] for each element.

    If the data are collated, or the batches differ in size, each element is a list instead.
    """
    is_ragged = is_collated(data) or len({len(batch[0]) for batch in batches}) > 1
    return tuple(map(list if is_ragged else stack, zip(*batches, strict=True)))
