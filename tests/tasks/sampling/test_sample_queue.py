"""The order of samples after workers have changed."""

import pytest
import torch

from decentral.core.data_order import DataOrder
from decentral.tasks import Sampler
from decentral.tasks.sampling import data_order
from decentral.tasks.sampling.data_order import QueueSampler, SampleQueue
from decentral.utils.counter_random import hash64, permuted


@pytest.mark.parametrize("size", [1, 2, 16, 17, 61, 1025])
def test_a_permutation_has_each_index_once(size):
    indices = torch.arange(size)
    assert permuted(hash64(3).repeat(size), indices, size).sort().values.equal(indices)


def test_neighbours_in_a_permutation_are_independent():
    size, count = 23, 50_600
    keys = hash64(torch.arange(count))
    first, second = (permuted(keys, torch.full((count,), index), size) for index in (0, 1))
    pairs = torch.bincount(first * size + second, minlength=size**2).view(size, size)
    counts = pairs[~torch.eye(size, dtype=torch.bool)]
    # Chi-square with 505 degrees of freedom has the standard deviation 32.
    assert ((counts - 100) ** 2 / 100).sum() < 505 + 4 * 32


@pytest.mark.parametrize("read", [0, 3, 7, 8, 15])
def test_the_queue_completes_the_epochs_without_the_held_out_samples(read):
    *shards, held_out = torch.randperm(27, generator=torch.manual_seed(0)).split([8, 7, 7, 5])
    plain = Sampler(shards, 1, 5, "shuffle", [0, 1, 2])
    before = [plain.indices(step).flatten() for step in range(read)]
    queue = SampleQueue(shards, read, 5, held_out.sort().values)
    after = queue.at(torch.arange(5 * 22 - 3 * read))
    counts = torch.bincount(torch.cat([*before, after]), minlength=27)
    assert counts[torch.cat(shards)].tolist() == [5] * 22
    assert not after[-22:].equal(after[-44:-22])


def test_a_worker_shuffles_only_one_shard_for_its_first_batch(monkeypatch):
    shuffled = []

    def shard_in_epoch(shard, seed, worker, epoch):
        shuffled.append(worker)
        return shard

    monkeypatch.setattr(data_order, "shard_in_epoch", shard_in_epoch)
    order = DataOrder((0, 1, 2), 3).changed(5, [0, 2])
    queue = SampleQueue(torch.arange(300_000).chunk(3), 5 * 4, 0)
    assert QueueSampler(queue, order, 4, 0, [2]).indices(5).tolist() == [[24, 25, 26, 27]]
    assert shuffled == [0]
