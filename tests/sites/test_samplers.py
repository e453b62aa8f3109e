"""A loader's sampler is followed or refused, in a user's loop and in trainers."""

from itertools import islice

import pytest
import torch
import torch.distributed as dist
from torch.utils import data
from torch.utils.data import DataLoader, RandomSampler, SequentialSampler

import decentral
from decentral import UserError
from decentral.wrapper.trainers.site_trainer import TrainerJob

pytestmark = pytest.mark.slow
ALL, PART = range(100, 140), range(24)


class Even(RandomSampler):
    def __iter__(self):
        return iter(range(0, 40, 2))


class Doubles(DataLoader):
    def __iter__(self):
        return (2 * batch for batch in super().__iter__())


def sampled(sampler):
    return DataLoader(ALL, 4, sampler=sampler)


FOLLOWED = {
    "in order": DataLoader(ALL, 4),
    "shuffled": DataLoader(ALL, 4, shuffle=True),
    "a part in order": sampled(SequentialSampler(PART)),
    "a part shuffled": sampled(RandomSampler(PART)),
    "a subset": DataLoader(data.Subset(ALL, range(8, 32)), 4, shuffle=True),
}
REFUSED = {
    "with replacement": sampled(RandomSampler(ALL, replacement=True)),
    "with num_samples": sampled(RandomSampler(ALL, num_samples=8)),
    "draws from 50 samples": sampled(RandomSampler(range(50))),
    "Even": sampled(Even(ALL)),
    "list": sampled([1, 2, 3, 4]),
    "SubsetRandomSampler": sampled(data.SubsetRandomSampler(PART)),
    "WeightedRandomSampler": sampled(data.WeightedRandomSampler([1.0] * 40, 40)),
    "DistributedSampler": sampled(data.DistributedSampler(ALL, 2, 0)),
    "sampler": DataLoader(ALL, batch_sampler=[[1, 2], [3, 4]]),
}


@pytest.fixture
def optimizer(tmp_path):
    model, over = torch.nn.Linear(1, 1), decentral.Bucket(str(tmp_path), total_steps=9)
    own = torch.optim.SGD(model.parameters())
    yield (optimizer := decentral.wrap(model, own, "local_sgd", period=2, over=over))
    optimizer.close()
    dist.destroy_process_group()


def in_a_loop(optimizer, loader):
    return optimizer.batches(loader)


def in_a_trainer(optimizer, loader):
    return TrainerJob(optimizer.strategy, 9, "", []).batches(loader, 4)


def with_accelerate(optimizer, loader):
    prepare = pytest.importorskip("accelerate.data_loader").prepare_data_loader
    options = {"num_processes": 2, "process_index": 0, "even_batches": False}
    return in_a_trainer(optimizer, prepare(loader, use_seedable_sampler=True, **options))


def assert_same_epochs(batches, loader):
    own = torch.cat([*loader]).tolist()
    for _ in range(2):
        dealt = torch.cat([*islice(batches, len(loader))]).tolist()
        assert sorted(dealt) == sorted(own)
        assert (dealt == sorted(dealt)) == (own == sorted(own))


@pytest.mark.parametrize("deal", [in_a_loop, in_a_trainer, with_accelerate])
@pytest.mark.parametrize("kind", FOLLOWED)
def test_an_epoch_has_the_samples_of_the_loader(optimizer, kind, deal):
    assert_same_epochs(deal(optimizer, FOLLOWED[kind]), FOLLOWED[kind])


@pytest.mark.parametrize("shuffle", [False, True])
def test_a_trainer_follows_the_distributed_sampler_of_its_own_processes(optimizer, shuffle):
    loader = sampled(data.DistributedSampler(PART, 1, 0, shuffle))
    assert_same_epochs(in_a_trainer(optimizer, loader), loader)


@pytest.mark.parametrize("deal", [in_a_loop, in_a_trainer, with_accelerate])
def test_other_samplers_are_refused(optimizer, deal):
    for told, loader in REFUSED.items():
        if (told, deal) != ("Even", with_accelerate):  # Accelerate itself replaces that sampler
            with pytest.raises(UserError, match=told):
                deal(optimizer, loader)


@pytest.mark.parametrize("deal", [in_a_loop, in_a_trainer])
def test_a_loader_that_changes_its_batches_is_refused(optimizer, deal):
    with pytest.raises(UserError, match=r"would bypass Doubles\.__iter__"):
        deal(optimizer, Doubles(ALL, 4))
