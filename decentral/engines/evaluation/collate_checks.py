"""Checks that data and collators which were written for training also suit the evaluation."""

import copy
import math
import random
from contextlib import suppress
from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentral.config.user_code import error_with_line
from decentral.core.averaging.checksums import digest
from decentral.engines.evaluation.own_models import count_test_parts
from decentral.engines.experiment import Experiment
from decentral.errors import UserError
from decentral.inspection.object_walk import walk
from decentral.tasks import Data, Task, fetch, length
from decentral.tasks.batches.collation import Collator
from decentral.tasks.batches.nests import nodes, tensors_in
from decentral.tasks.data import collator_of, in_memory, is_collated, samples_at
from decentral.tasks.loaders import batch_sizes
from decentral.tasks.task import given_test_collate, loaders_of
from decentral.utils.generators import seed_generators

TRIALS = 4  # an augmentation may apply to only some batches


def check_unaugmented(experiment: Experiment) -> None:
    """Raise UserError if held-out samples would get an augmenting collator of training."""
    task = experiment.task
    held_out = experiment.evaluation_data.held_out
    if task.collate is None or given_test_collate(task) is not None:
        return
    for prefix, (data, indices) in held_out.items():
        name = "test" if prefix == "eval" else prefix
        loader, collator = loaders_of(task).get(name), collator_of(data)
        has_own_collate = loader is not None and loader.collate is not None
        if has_own_collate or collator is None or collator.collate is not task.collate:
            continue
        order = torch.randperm(len(indices), generator=torch.Generator().manual_seed(0))
        if _augments(collator, data, indices[order[: experiment.config.task.batch_size]]):
            raise UserError(
                f"the {name} samples would get the collator of training, which mixes or augments"
                " them. Give the Task a `test_collate`, such as torch.utils.data.default_collate,"
                " or the same function if evaluations need its random changes",
                "task.name",
            )


def has_random_samples(data: Data, indices: Tensor) -> bool:
    """Return whether the first of the samples at `indices` change from one read to the next."""

    def read(seed: int) -> list[bytes]:
        seed_generators(seed)
        leaves = nodes(samples_at(data, indices[:TRIALS].tolist()))
        arrays = (leaf.double().numpy() if isinstance(leaf, Tensor) else leaf for leaf in leaves)
        # The bytes of an array of objects are addresses.
        arrays = (a for a in arrays if not (isinstance(a, np.ndarray) and a.dtype.hasobject))
        return [array.tobytes() for array in arrays if hasattr(array, "tobytes")]

    with suppress(Exception):  # the samples may be on another machine
        return not in_memory(data) and any(read(seed + 1) != read(seed) for seed in range(TRIALS))
    return False


def _augments(collator: Collator, data: Data, indices: Tensor) -> bool:
    """Return whether `collator` changes floats at random, or mixes samples. It may reorder them."""

    def floats(samples: list[Any], seed: int) -> list[Tensor]:
        seed_generators(seed)
        tensors = tensors_in(collator([*map(copy.deepcopy, samples)]))
        tensors = [t for t in tensors if t.is_floating_point() and t.shape[:1] == indices.shape]
        return [t for t in tensors if not (t.eq(0) | t.eq(1)).all()]  # a mask defines the task

    def pooled(tensors: list[Tensor]) -> Tensor:
        """Join all values, since a tensor may be a single sample's, such as a detector's boxes."""
        return torch.cat([torch.empty(0), *(tensor.flatten().double() for tensor in tensors)])

    def differ(a: Tensor, b: Tensor) -> bool:
        if a.shape != b.shape:
            return False
        return not a.sort(0).values.allclose(b.sort(0).values, 1e-3, 1e-5, equal_nan=True)

    with suppress(Exception):  # the function may refuse this batch
        samples = samples_at(data, indices.tolist())
        first = floats(samples, 0)
        for seed in range(1, 1 + TRIALS):
            again = floats(samples, seed)
            if len(again) != len(first) or any(map(differ, first, again)):
                return True
            # In another order, samples are mixed with other partners.
            reordered = floats(random.Random(seed).sample(samples, len(samples)), 0)
            if differ(pooled(first), pooled(reordered)):
                return True
    return False


def keeps_all_samples(task: Task, data: Data, samples: Tensor, size: int) -> bool:
    """Return whether a batch of all `samples` is shown to hold what their batches of `size` hold.

    A `collate` for ready-made batches, for example, takes only the first of its items. So the
    whole batch must have as many numbers as its parts, or a tensor with as many rows or numbers.
    """
    has_collate = task.collate or task.test_collate
    if len(samples) <= size or not has_collate or batch_sizes(data, samples) is not None:
        return True

    whole = _tensors_of_batch(data, samples)
    parts = [_tensors_of_batch(data, indices) for indices in samples.split(size)]
    if sum(map(Tensor.numel, whole)) >= sum(t.numel() for part in parts for t in part):
        return True
    if any(len(part) != len(whole) for part in parts):
        return False
    return any(
        0 < sum(map(measure, pieces)) <= measure(tensor)
        for tensor, *pieces in zip(whole, *parts, strict=True)
        for measure in (Tensor.numel, lambda t: math.prod(t.shape[:1]))
    )


def check_keeps_samples(task: Task, data: Data, samples: Tensor, size: int) -> None:
    """Raise UserError if a batch of `samples` loses some that batches of `size` would keep."""

    try:
        if keeps_all_samples(task, data, samples, size):
            return
        # A smaller batch may only have less padding, as when documents are packed.
        whole = [*map(digest, _tensors_of_batch(data, samples))]
        ignores_last = whole == [*map(digest, _tensors_of_batch(data, samples[:-1]))]
    except Exception:  # the collator for evaluations may refuse these sizes
        return
    if ignores_last:
        raise UserError(
            f"an evaluation must cover all samples, but `collate` drops some from a batch of"
            f" {len(samples)}. Set record.batch_size={size}, as in training, or give the Task a"
            " `test_collate` that keeps them",
            "record.batch_size",
        )


def _tensors_of_batch(data: Data, indices: Tensor) -> list[Tensor]:
    seed_generators(0)
    return [part for part in walk(fetch(data, indices)) if isinstance(part, Tensor)]


def held_out_sizes(experiment: Experiment) -> list[tuple[Data, Tensor, int]]:
    """Return the data, samples that are readable here, and size of each evaluated held-out set."""
    task = experiment.task
    sets = []
    if experiment.split.validation is not None:
        sets.append(
            (task.evaluated_train, experiment.data.shards[0], len(experiment.split.validation))
        )
    if task.validation is not None:
        sets.append((*experiment.evaluation_data.held_out["validation"], length(task.validation)))
    if task.test is not None:
        total = length(task.test)
        share = total / count_test_parts(experiment)
        counts = {
            total,
            math.floor(share),
            math.ceil(share),
            *map(len, experiment.evaluation_data.own_test or ()),
        }
        samples = torch.arange(total)
        sets += [(task.test, samples, count) for count in counts]
    return [each for each in sets if batch_sizes(*each[:2]) is None]  # those keep their batches


def drops_last(experiment: Experiment, size: int) -> bool:
    """Return whether `collate` refuses the last batch of the training samples to evaluate.

    Raises:
        UserError: If it refuses the last batch of held-out samples, none of which may be dropped.
    """
    task, train, own = experiment.task, experiment.task.evaluated_train, experiment.data.shards[0]
    sets = held_out_sizes(experiment)
    if task.test_collate is not None and len(own):
        sets.append((train, own, size))
    for data, samples, count in sets:
        last = count % size or size
        if error := _error(data, samples, last):
            raise UserError(
                f"an evaluation has a batch of {last} samples, on which the"
                f" collator fails: {error}. Give the Task a `test_collate` for any number of test"
                " and training samples",
                "task.name",
            )
    return _error(train, own, len(experiment.evaluation_data.train_samples) % size) is not None


def _error(data: Data, samples: Tensor, count: int) -> str | None:
    """Collate `count` of the `samples`, and return the error, if any."""
    try:
        if count and is_collated(data):
            fetch(data, samples[torch.arange(count) % len(samples)])
    except Exception as error:
        return error_with_line(error)
    return None
