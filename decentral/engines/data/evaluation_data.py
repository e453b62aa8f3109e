"""The samples on which a run evaluates the averaged model and the workers' own models."""

from collections.abc import Sequence
from functools import cached_property

import numpy as np
import torch
from torch import Tensor

from decentral.engines.data.training_data import TrainingData
from decentral.tasks import Data, Stream, length
from decentral.tasks.data import BatchedDataset, collator_of, with_collator
from decentral.tasks.loaders import InBatches
from decentral.tasks.sampling.own_test import extra_samples, select_worker_test_samples
from decentral.tasks.sampling.sampler_order import Epoch
from decentral.tasks.task import loaders_of, order_of

_TRAIN_SAMPLES = int.from_bytes(b"train", "little")  # separates this random stream from others


class EvaluationData:
    """Selects the samples of evaluations. Default subsets are smaller if the model `is_large`."""

    def __init__(self, training: TrainingData, is_large: bool):
        self._training = training
        self._config = training.config
        self._task = training.task
        self._validation = training.split.validation
        self._is_large = is_large

    @property
    def held_out(self) -> dict[str, tuple[Data, Tensor]]:
        """The data and indices of the test and validation sets, by the prefix of their columns."""
        sets = {}
        for name, data in self._task.held_out.items():
            prefix = "eval" if name == "test" else name
            sets[prefix] = data, torch.arange(length(data))
        if self._validation is not None:
            train = self._task.evaluated_train
            data = train.without_augmentation() if isinstance(train, BatchedDataset) else train
            sets["validation"] = data, self._validation
        return sets

    def _extra_samples(self) -> tuple[int, int]:
        """Return `record.train_samples` and `record.worker_test_samples`, or their defaults."""
        record = self._config.record
        test_size = None if self._task.test is None else length(self._task.test)
        train, own = extra_samples(len(self._training.initial_shards), test_size, self._is_large)
        return record.train_samples or train, record.worker_test_samples or own

    @property
    def knows_optimum(self) -> bool:
        """Whether the task can provide the parameters that minimise the training loss."""
        task = self._task
        if isinstance(task.train, Stream):
            return False
        return task.solve is not None or (task.optimum is not None and self._validation is None)

    @cached_property
    def train_samples(self) -> Tensor:
        """The indices of the samples on which the averaged model's training loss is computed.

        These are all samples of the workers, or a fixed random subset. Empty for a stream.
        """
        samples = torch.cat(self._training.initial_shards)
        max_samples = self._extra_samples()[0]
        if len(samples) > max_samples and not self.knows_optimum:
            rng = np.random.default_rng([self._config.seed, _TRAIN_SAMPLES])
            samples = samples[rng.choice(len(samples), max_samples, replace=False).tolist()]
        return samples.sort().values

    @cached_property
    def train_batches(self) -> Data | None:
        """The first batches of a batch sampler, which replace `train_samples`. Otherwise None."""
        task = self._task
        if (order := order_of(task)) is None or loaders_of(task)["train"].batch_size is not None:
            return None
        samples, bounds = order.first
        bounds = bounds[: int(torch.searchsorted(bounds, len(self.train_samples))) + 1]
        data = task.evaluated_train
        batches = InBatches(with_collator(data, None), Epoch(samples[: bounds[-1]], bounds))
        return with_collator(batches, collator_of(data))

    @property
    def batch_size(self) -> int | None:
        """The batch size that the config or a loader chooses, if any.

        The batches of a batch sampler are kept in any case.
        """
        config, loaders = self._config, loaders_of(self._task)
        sizes = [loaders[name].batch_size for name in self._task.held_out if name in loaders]
        if sizes or self.train_batches is not None:
            return config.record.batch_size or next(filter(None, sizes), config.task.batch_size)
        return config.record.batch_size

    @property
    def worker_test_size(self) -> int:
        """The number of test samples on which each worker's local model is evaluated."""
        return self._extra_samples()[1]

    @cached_property
    def own_test(self) -> Sequence[Tensor] | None:
        """The indices of each worker's test samples.

        None if the workers' data is identically distributed, or if the classes are unknown.
        """
        return self._select_own_test(self._training.shards)

    def own_test_of(self, members: Sequence[int] | None) -> Sequence[Tensor] | None:
        """Return `own_test` for the split that the present `members` read."""
        if self._training.split_of(members) is self._training.shards:
            return self.own_test
        return self._initial_own_test

    @cached_property
    def _initial_own_test(self) -> Sequence[Tensor] | None:
        return self._select_own_test(self._training.initial_shards)

    def _select_own_test(self, shards: Sequence[Tensor]) -> Sequence[Tensor] | None:
        """Select test samples with the class proportions of each of `shards`."""
        task = self._task
        if task.test_shards is not None:
            return task.test_shards
        if task.test is None or self._training.is_split_at_random:
            return None
        labels = self._training.labels_of(task.test)
        counted = self._training.count_labels(shards)
        if labels is None or counted is None:
            return None
        classes, counts = counted
        return select_worker_test_samples(
            labels, counts, classes, self._config.seed, self.worker_test_size
        )
