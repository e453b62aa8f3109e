"""Refuses a run whose workers read the same batches although they should read different ones."""

import hashlib
import math
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from decentral.core.averaging.checksums import digest
from decentral.engines.experiment import Experiment
from decentral.errors import UserError
from decentral.tasks import Reader, Stream
from decentral.tasks.batches.nests import tensors_in
from decentral.tasks.data import in_memory
from decentral.training.model import trials
from decentral.utils.messages import warn

BATCHES = 2  # one batch could be equal by chance, or because all samples are equal
MIN_SAMPLES = 16  # to read, however small the batches are
MIN_DISTINCT = 0.75  # if a smaller share of these samples is distinct, the data set is tiny


class FirstBatches(NamedTuple):
    """Hashes of the `indices` and of the `contents` of a worker's first batches."""

    indices: str
    contents: str


def first_batches(experiment: Experiment, workers: Sequence[int]) -> list[FirstBatches]:
    """Read the first batches of `workers` in turn, and then rewind the data.

    Workers whose batches cannot be read, or who may need equal batches, are left out.
    """
    config, data = experiment.config, experiment.task.train
    if not config.task.is_own or in_memory(data) or config.task.sampling == "full":
        return []
    if experiment.task.check_data is False or experiment.task.shards is not None:
        return []  # the user has chosen each worker's data
    size = config.task.batch_size
    found = []
    with trials.optional(experiment.task, experiment.unread_data):
        for worker in workers:
            with suppress(Exception):  # training reports the error, with its step
                sampler = experiment.data.sampler([worker])
                read = Reader(data, sampler)
                rows = []
                for step in range(max(BATCHES, math.ceil(MIN_SAMPLES / size))):
                    batch = experiment.task.unpacked([part[0] for part in read(step)])
                    rows += _row_digests(batch, size)
                indices = sampler.indices(0).sort().values.tolist()
                if len({*rows}) > MIN_DISTINCT * len(rows):
                    found.append(FirstBatches(_hash(indices), _hash(rows)))
    if isinstance(data, Stream):
        data.begin(config.seed)
    return found


def _row_digests(batch: Any, size: int) -> list[tuple[int, ...]]:
    """Return digests for each of the `size` samples, or for the whole batch if it has no such rows.

    Samples of a single number give none, since they may only count the steps of an objective.
    """
    tensors = tensors_in(batch)
    if sum(tensor.numel() for tensor in tensors) <= size:
        return []
    if any(tensor.shape[:1] != (size,) for tensor in tensors):
        return [tuple(map(digest, tensors))]
    return [tuple(map(digest, row)) for row in zip(*tensors, strict=True)]


def check_distinct_batches(experiment: Experiment, batches: Sequence[FirstBatches]) -> None:
    """Raise UserError if most workers of a new run have the same samples at different indices."""
    counts = Counter(each.contents for each in set(batches))
    equal = sum(count for count in counts.values() if count > 1)
    if 2 * equal <= len(batches):
        return
    if isinstance(experiment.task.train, Stream):
        remedy = (
            "Let the stream's function choose the samples by its argument `worker`;"
            " dist.get_rank() counts only the processes within one worker"
        )
    else:
        remedy = (
            "The Dataset seems to ignore its index. Let the index or a random generator choose"
            " the sample, and not an iterator or a counter"
        )
    if experiment.is_resumed:
        warn(f"workers read the same batches. {remedy}")
        return
    raise UserError(
        "workers must read different samples, but they read the same batches, and would learn no"
        f" more than one worker. {remedy}. If that is intended, pass check_data=False to the Task",
        "task.name",
    )


def _hash(values: object) -> str:
    return hashlib.sha256(repr(values).encode()).hexdigest()[:16]
