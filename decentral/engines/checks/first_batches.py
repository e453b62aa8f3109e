"""Warns if workers read the same batches although they should read different ones."""

import hashlib
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from decentral.engines.checks.same_samples import Sample, count_same_readers, samples_of
from decentral.engines.experiment import Experiment
from decentral.network.checksums import digest
from decentral.tasks import Reader, Stream
from decentral.tasks.batches.nests import tensors_in
from decentral.tasks.data import in_memory
from decentral.training.model import trials
from decentral.utils.messages import warn

BATCHES = 2  # one batch could be equal by chance, or because all samples are equal


class FirstBatches(NamedTuple):
    """Hashes of the `indices` and of the `contents` of a worker's first batches.

    `samples` summarizes the batches in a way that random augmentation changes little.
    """

    indices: str
    contents: str
    samples: tuple[Sample, ...]


def first_batches(experiment: Experiment, workers: Sequence[int]) -> list[FirstBatches]:
    """Read the first batches of `workers` in turn, and then rewind the data.

    Workers whose batches cannot be read or show nothing are left out.
    """
    config, data = experiment.config, experiment.task.train
    if ":" not in config.task.name or in_memory(data) or config.task.sampling == "full":
        return []
    found = []
    with trials.optional(experiment.task, experiment.unread_data):
        for worker in workers:
            with suppress(Exception):  # training reports the error, with its step
                sampler = experiment.data.sampler([worker])
                read = Reader(data, sampler)
                batches, samples = [], []
                for step in range(BATCHES):
                    batch = read(step)
                    batches.append([*map(digest, tensors_in(batch))])
                    samples += samples_of(experiment.task.unpacked([part[0] for part in batch]))
                indices = sampler.indices(0).sort().values.tolist()
                if batches[0] != batches[1]:
                    found.append(FirstBatches(_hash(indices), _hash(batches), tuple(samples)))
    if isinstance(data, Stream):
        data.begin(config.seed)
    return found


def warn_of_equal_batches(experiment: Experiment, batches: Sequence[FirstBatches]) -> None:
    """Warn if most workers have read the same samples in their `batches`, at different indices."""
    counts = Counter(each.contents for each in set(batches))
    equal = sum(count for count in counts.values() if count > 1)
    alike = count_same_readers([*{each.indices: each.samples for each in batches}.values()])
    if 2 * max(equal, alike) <= len(batches):
        return
    if isinstance(experiment.task.train, Stream):
        remedy = (
            "Let the stream's function choose the samples by its argument `worker`;"
            " dist.get_rank() counts only the processes within one worker"
        )
    else:
        remedy = (
            "The Dataset seems to ignore its index, and to draw from a generator that the run"
            " cannot seed. Create that generator in __init__, as an attribute of the Dataset"
        )
    if 2 * equal > len(batches):
        effect = "so they learn no more than one worker"
    else:
        effect = "apart from random augmentation, so they learn little more than one worker"
    warn(f"workers read the same batches, {effect}. {remedy}")


def _hash(values: object) -> str:
    return hashlib.sha256(repr(values).encode()).hexdigest()[:16]
