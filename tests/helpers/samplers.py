"""Samplers as users write them, and the batches that a plain loop gets from them."""

import random

import numpy as np
import torch
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, RandomSampler, WeightedRandomSampler

import decentral
from decentral.utils.counter_random import hash64
from decentral.utils.generators import forked_generators, seed_generators

SAMPLES = 37
LENGTHS = [1 + 7 * index % 6 for index in range(SAMPLES)]
CLASSES = [index % 7 % 4 for index in range(SAMPLES)]


class TokenBuckets:
    """Shuffled batches of at most 12 tokens. Their sizes and their number vary."""

    def __init__(self):
        self.inner = RandomSampler(range(SAMPLES))

    def __iter__(self):
        batch = []
        for index in self.inner:
            if max(LENGTHS[each] for each in [*batch, index]) * (len(batch) + 1) > 12:
                yield batch
                batch = []
            batch.append(index)
        yield batch


class ClassGroups:
    """Batches of two classes with three samples each, which depend on `set_epoch`."""

    def __init__(self):
        self.epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        for _ in range(4 + self.epoch % 2):
            classes = np.random.choice(4, 2, replace=False)
            members = ([i for i in range(SAMPLES) if CLASSES[i] == c] for c in classes)
            yield [index for group in members for index in random.sample(group, 3)]


SAMPLERS = {
    "weighted": lambda: {
        "sampler": WeightedRandomSampler([1 + 5 * c for c in CLASSES], SAMPLES),
        "batch_size": 4,
    },
    "token buckets": lambda: {"batch_sampler": TokenBuckets()},
    "class groups": lambda: {"batch_sampler": ClassGroups()},
}


def loader_of(name, data, **options):
    return DataLoader(data, **SAMPLERS[name]() | options)


def plain_batches(name, seed, count):
    """Return the indices of the first `count` batches, from a DataLoader's own batch sampler."""
    sampler, batches = loader_of(name, range(SAMPLES)).batch_sampler, []
    with forked_generators():
        for epoch in range(count):
            seed_generators(int(hash64(int.from_bytes(b"sampler", "little"), seed, epoch)) % 2**63)
            getattr(sampler, "set_epoch", int)(epoch)
            batches += [[*batch] for batch in sampler]
            if len(batches) >= count:
                break
    return batches[:count]


def padded(samples):
    inputs, targets = zip(*samples, strict=True)
    return pad_sequence(inputs, batch_first=True), torch.stack(targets)


class Summing(nn.Linear):
    def forward(self, x):
        return super().forward(x.sum(1))


def arguments_of(name):
    """Return the model, the samples and the collator for a sampler."""
    x = torch.randn(SAMPLES, 6, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    y = torch.tensor(CLASSES)
    torch.manual_seed(0)
    if name != "token buckets":
        return Summing(3, 4), torch.utils.data.TensorDataset(x, y), None
    return Summing(3, 4), [(x[i, : LENGTHS[i]], y[i]) for i in range(SAMPLES)], padded


def task(workers, seed, sampler):
    model, data, collate = arguments_of(sampler)
    train, test = (
        loader_of(sampler, data, collate_fn=collate),
        DataLoader(data, 5, collate_fn=collate),
    )
    return decentral.Task(model, nn.functional.cross_entropy, train, test)
