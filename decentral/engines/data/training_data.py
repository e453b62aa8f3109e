"""The workers' shards of the training data, and their samplers, for any set of members."""

import math
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import NamedTuple

import torch
from torch import Tensor

from decentral.config.epochs import steps_for_samples
from decentral.config.schema import Config
from decentral.core.data_order import DataOrder
from decentral.core.pace import steps_taken
from decentral.engines.data.batch_size import processes_of
from decentral.engines.data.own_batches import OwnSampler, Passes
from decentral.tasks import (
    Data,
    FullSampler,
    Sampler,
    Stream,
    StreamSampler,
    Task,
    known_labels,
    label_counts,
)
from decentral.tasks.build import split_data
from decentral.tasks.data import as_labels
from decentral.tasks.sampling.data_order import OrderSampler, QueueSampler, SampleQueue
from decentral.tasks.sampling.prepared import sets_with_epochs
from decentral.tasks.task import loaders_of, order_of


class Split(NamedTuple):
    """A division of the training data, as indices into `task.train`.

    Attributes:
        shards: Each worker's samples while all workers are present.
        validation: The samples that are held out of the shards, or None.
        samples: The number of samples in an epoch. A sampler's batches count as if they all had
            `task.batch_size` samples. With local epochs, each worker counts like the largest.
        passes: The passes of each worker, if workers make their own.
    """

    shards: list[Tensor]
    validation: Tensor | None
    samples: int
    passes: Sequence[Passes] = ()


@dataclass(frozen=True)
class TrainingData:
    """Decides which samples each worker trains on.

    Attributes:
        initial_workers: The number of workers with which the run has begun.
        has_fixed_shards: Whether workers keep their shards when the members change.
    """

    config: Config
    task: Task
    split: Split
    initial_workers: int
    has_fixed_shards: bool

    @property
    def shards(self) -> list[Tensor]:
        """Each worker's samples while all workers are present."""
        return self.split.shards

    @cached_property
    def initial_shards(self) -> list[Tensor]:
        """The shards of the initial workers of an elastic run, and otherwise `shards`.

        A task's own shards cannot be split again, so `shards_of` divides them among the members.
        """
        config = self.config
        task = self.task
        begins_small = config.min_workers is not None and self.initial_workers < config.workers
        has_own_split = (
            task.shards is not None or self.split.passes or isinstance(task.train, Stream)
        )
        if not begins_small or has_own_split:
            return self.shards
        return split_data(task, config.task, self.initial_workers, config.seed)[0]

    def split_of(self, members: Sequence[int] | None) -> list[Tensor]:
        """Return `initial_shards` if `members` are the initial workers, and otherwise `shards`."""
        are_initial = members is not None and [*members] == [*range(len(self.initial_shards))]
        return self.initial_shards if are_initial else self.shards

    def shards_of(self, members: Sequence[int] | None) -> dict[int, Tensor]:
        """Map each present worker in `members` (None means all) to its sample indices.

        The shards of absent workers are added to those of the members, round-robin. With
        `shares_samples`, all members read equal parts of the data instead, so none is added. Nor
        is one added to workers that make their own passes.
        """
        split = self.split_of(members)
        if members is None or len(members) == len(split):
            return dict(enumerate(split))
        if self.shares_samples or self.split.passes:
            return {worker: self.shards[worker] for worker in members}
        assigned = {worker: [self.shards[worker]] for worker in members}
        absent = sorted(set(range(len(self.shards))) - set(members))
        for place, worker in enumerate(absent):
            assigned[members[place % len(members)]].append(self.shards[worker])
        return {worker: torch.cat(parts) for worker, parts in assigned.items()}

    @property
    def is_split_at_random(self) -> bool:
        """Whether the task and the config leave it to chance which worker has which sample."""
        partition = self.config.task.partition
        return self.task.shards is None and (partition is None or partition.kind == "iid")

    @property
    def shares_samples(self) -> bool:
        """Whether the workers read from one queue once they have changed; see data_order.py."""
        has_epochs = self.config.task.sampling == "shuffle" and len(self.shards[0]) > 0
        return self.is_split_at_random and has_epochs and not self.has_fixed_shards

    def labels_of(self, data: Data) -> Tensor | None:
        """Return the class of each sample, int64 [samples], or None if the classes are unknown."""
        partition = self.config.task.partition
        if partition is None or partition.kind in ("iid", "by_target"):
            return known_labels(data)
        return as_labels(data)

    def count_labels(self, shards: Sequence[Tensor]) -> tuple[Tensor, Tensor] | None:
        """Return the class labels, and the number of samples per shard and class.

        The shapes are [classes] and [workers, classes]. The result is None if the classes are
        unknown or the table would be too large.
        """
        classes = self.labels_of(self.task.train)
        return None if classes is None else label_counts(classes, shards)

    def sampler(
        self,
        workers: list[int],
        members: Sequence[int] | None = None,
        local_rank: tuple[int, int] = (0, 1),
        order: DataOrder | None = None,
    ) -> Sampler:
        """Return a sampler for the batches of `workers`.

        Args:
            workers: The workers to draw batches for.
            members: The workers that are currently present. Defaults to all.
            local_rank: (rank, count) of this process among the processes that share a worker.
            order: The changes of the workers so far. Without it, each worker reads `shards_of`.
        """
        sampler = self._sampler(workers, members, local_rank, order)
        if sets_with_epochs(self.task.train):
            sampler.epochs_at = self._epochs_of(sampler, order)
        return sampler

    def _epochs_of(self, sampler: Sampler, order: DataOrder | None) -> Callable[[int], Tensor]:
        """Return `sampler.epochs_at`: the passes of a user's sampler, or else the run's epochs."""
        config = self.config
        workers = self.initial_workers if order is None else order.split
        steps = config.steps_per_epoch or steps_for_samples(config, self.split.samples, workers)
        if steps is None:
            batches = math.ceil(self.split.samples / config.task.batch_size)
        else:
            batches = steps * config.gradient.accumulate * workers
        # The last step may need a few batches more than the epochs have.
        last = sys.maxsize if config.epochs is None else math.ceil(config.epochs) - 1

        def epochs_at(step: int) -> Tensor:
            if isinstance(sampler, OwnSampler):
                return sampler.passes_at(step)
            if isinstance(sampler, OrderSampler):
                return sampler.passes_at(step).clamp(max=last)
            drawn = step * workers if order is None else order.drawn_before(step)
            return torch.full([len(sampler.workers)], min(drawn // batches, last))

        return epochs_at

    def _sampler(
        self,
        workers: list[int],
        members: Sequence[int] | None,
        local_rank: tuple[int, int],
        order: DataOrder | None,
    ) -> Sampler:
        options = self.config.task
        seed = self.config.seed
        if self.split.passes:
            return OwnSampler(self.split.passes, self._position_of, seed, workers, local_rank)
        if (batches := order_of(self.task)) is not None:
            present = tuple(range(self.config.workers) if members is None else members)
            if order is None or not order.has_changed:
                order = DataOrder(present, len(present))
            is_whole = loaders_of(self.task)["train"].batch_size is None
            processes = processes_of(self.config) if is_whole else None
            return OrderSampler(batches, order, seed, workers, local_rank, processes)
        if order is not None and order.has_changed and self.shares_samples:
            queue = self._queue_of(order.split, order.first_change)
            return QueueSampler(queue, order, options.batch_size, seed, workers, local_rank)
        if isinstance(self.task.train, Stream):
            return StreamSampler(options.batch_size, seed, workers, local_rank)
        if options.sampling == "full":
            return FullSampler(self.shards_of(members), seed, workers)
        return Sampler(
            shards=self.shards_of(members),
            workers=workers,
            batch_size=options.batch_size,
            seed=seed,
            sampling=options.sampling,
            local_rank=local_rank,
        )

    def _position_of(self, worker: int, batch: int, pace: float) -> int:
        """Return the position among a worker's own passes of the run's batch number `batch`."""
        config = self.config
        accumulate = config.gradient.accumulate
        if config.local_epochs is not None:
            number, index = divmod(batch, config.algorithm.options["period"] * accumulate)
            return number * config.local_epochs * self.split.passes[worker].count + index
        step, index = divmod(batch, accumulate)
        return int(steps_taken(pace, step)) * accumulate + index

    @property
    def steps_in_round(self) -> tuple[int, ...] | None:
        """The number of steps of each worker's local epochs, or None if all take every step."""
        epochs, accumulate = self.config.local_epochs, self.config.gradient.accumulate
        if epochs is None or not self.split.passes:
            return None
        counts = (0 if each.is_dropped else each.count for each in self.split.passes)
        return tuple(-(-epochs * count // accumulate) for count in counts)

    @cached_property
    def _queue_of(self) -> Callable[[int, int], SampleQueue]:
        """A function that returns the queue after `workers` workers have each read `batches`."""
        # A reference to `self` would form a cycle, and keep the data until a garbage collection.
        task = self.task
        config = self.config
        split = self.split

        @lru_cache(maxsize=1)
        def queue_of(workers: int, batches: int) -> SampleQueue:
            # A task may generate less data if the run is resumed with fewer workers.
            workers = min(workers, split.samples)
            first_shards = split.shards
            if workers != len(split.shards):
                first_shards = split_data(task, config.task, workers, config.seed)[0]
            read = batches * config.task.batch_size
            return SampleQueue(first_shards, read, config.seed, split.validation)

        return queue_of
