"""The samples that an evaluation uses besides the test set: their number, and per-worker sets."""

import torch
from torch import Tensor

from decentral.tasks.partition import label_counts
from decentral.utils.counter_random import hash64, shuffled

_STREAM = int.from_bytes(b"own test", "little")
# The default size of a worker's test set is an equal share of the total, but at least the minimum.
MIN_WORKER_SAMPLES = 100
TOTAL_SAMPLES = 10_000
MIN_TRAIN_SAMPLES = 2000


def extra_samples(workers: int, test_size: int | None, is_large: bool) -> tuple[int, int]:
    """Return the defaults of `record.train_samples` and `record.worker_test_samples`.

    These are subsets, because they would otherwise take many times as long as the test set does.
    """
    train, total = max(MIN_TRAIN_SAMPLES, test_size or 0), TOTAL_SAMPLES
    if is_large:
        train = max(MIN_WORKER_SAMPLES, (test_size or MIN_TRAIN_SAMPLES) // 4)
        total = min(total, train)
    return train, max(MIN_WORKER_SAMPLES, total // workers)


def random_parts(samples: int, parts: int) -> list[Tensor]:
    """Split the indices of a test set into sorted parts of equal size, the same in every run.

    The split is random, because the classes of a test set may be sorted or periodic.
    """
    order = shuffled(hash64(_STREAM, samples).reshape(1), samples)[0]
    return [part.sort().values for part in order.tensor_split(parts)]


def select_worker_test_samples(
    labels: Tensor, counts: Tensor, classes: Tensor, seed: int, max_samples: int
) -> list[Tensor] | None:
    """Select test samples for each worker with the class proportions of its training data.

    `labels` holds the class of each test sample. `counts` holds each worker's number of training
    samples of each of `classes`, [workers, classes]. `max_samples` is per worker.

    Returns:
        The same number m of test indices for each worker, int64 [m]. None if the test set lacks a
        class, or is too small for the proportions of some worker.
    """
    test_counts = label_counts(labels, [torch.arange(len(labels))])
    if test_counts is None or not torch.isin(classes, test_counts[0]).all():
        return None
    order = shuffled(hash64(_STREAM, seed).reshape(1), len(labels))[0]
    of_class = [order[labels[order] == c] for c in classes.tolist()]
    available = torch.tensor([*map(len, of_class)])
    shares = counts.double() / counts.sum(dim=1, keepdim=True)
    size = min(max_samples, int((available / shares).min()))
    if size == 0:
        return None
    # Round the numbers of each class so that they add up to `size`.
    edges = (shares.cumsum(dim=1) * size).round().to(torch.int64)
    numbers = edges.diff(dim=1, prepend=torch.zeros(len(edges), 1, dtype=torch.int64))
    numbers = torch.minimum(numbers, available)
    size = int(numbers.sum(dim=1).min())
    rows = []
    for worker, per_class in enumerate(numbers.tolist()):
        parts = [part.roll(-worker * k)[:k] for part, k in zip(of_class, per_class, strict=True)]
        rows.append(torch.cat(parts)[:size])
    return rows
