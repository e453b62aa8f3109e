"""Test samples of each worker: with its own mix of classes."""

import torch
from torch import Tensor

from decentral.config.schema import Config
from decentral.counter_random import hash64, shuffled
from decentral.tasks.partition import label_counts

_STREAM = int.from_bytes(b"own test", "little")
LEAST, OF_ALL = 100, 10_000  # test samples of a worker, and of all together, if that is more


def samples_of_worker(config: Config) -> int:
    """How many test samples a worker's own model is tried on. By default not all of them: then an
    evaluation would take many times as long as that of the averaged model."""
    return config.record.worker_test_samples or max(LEAST, OF_ALL // config.workers)


def with_own_mix(
    labels: Tensor, counts: Tensor, classes: Tensor, seed: int, most: int
) -> list[Tensor] | None:
    """For each worker m test samples, int64 [m], in which the classes are as frequent as in its
    training data.

    labels: of the test set. counts: training samples of each of the `classes`, [workers, classes].
    most: the largest m.

    None if a test set lacks a class, or if it is too small for the mix of some worker.
    """
    found = label_counts(labels, [torch.arange(len(labels))])
    if found is None or not torch.isin(classes, found[0]).all():
        return None
    available = torch.tensor([int((labels == c).sum()) for c in classes.tolist()])
    shares = counts.double() / counts.sum(dim=1, keepdim=True)
    size = min(most, int((available / shares).min()))
    if size == 0:
        return None
    # Round the numbers of each class so that they add up to `size`.
    edges = (shares.cumsum(dim=1) * size).round().to(torch.int64)
    numbers = edges.diff(dim=1, prepend=torch.zeros(len(edges), 1, dtype=torch.int64))
    numbers = torch.minimum(numbers, available)
    size = int(numbers.sum(dim=1).min())
    order = shuffled(hash64(_STREAM, seed).reshape(1), len(labels))[0]
    of_class = [order[labels[order] == c] for c in classes.tolist()]
    rows = []
    for worker, own in enumerate(numbers.tolist()):
        parts = [part.roll(-worker * k)[:k] for part, k in zip(of_class, own, strict=True)]
        rows.append(torch.cat(parts)[:size])
    return rows
