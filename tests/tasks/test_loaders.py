"""A task takes a DataLoader, and trains on the batches that its sampler gives on one machine."""

import copy
import itertools
import random
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SubsetRandomSampler,
    TensorDataset,
    default_collate,
)

import decentral
from decentral.tasks.sampling import sampler_order
from decentral.tasks.sampling.sampler_order import SamplerOrder
from tests.helpers import samplers
from tests.helpers.runs import Diary, same_model
from tests.helpers.samplers import SAMPLERS, SAMPLES, arguments_of, plain_batches

pytestmark = pytest.mark.slow

STEPS, SEED = 9, 3


def config_of(task, **keys):
    config = {"workers": 3, "steps": STEPS, "seed": SEED, "dtype": "float64", "task": task}
    config |= {"optimizer": {"name": "sgd", "lr": 0.1}, "algorithm": "parallel_sgd"}
    return config | {"record": {"every": 1}} | keys


def with_sampler(name, **keys):
    return config_of({"name": samplers.task, "sampler": name}, **keys)


def plain_model(name, batches_per_step):
    """Train with the mean gradient of as many consecutive batches as each step takes."""
    model, data, collate = arguments_of(name)
    optimizer = torch.optim.SGD(model.double().parameters(), lr=0.1)
    batches = iter(plain_batches(name, SEED, sum(batches_per_step)))
    for count in batches_per_step:
        optimizer.zero_grad()
        for batch in itertools.islice(batches, count):
            x, y = (collate or default_collate)([data[index] for index in batch])
            (cross_entropy(model(x), y) / count).backward()
        optimizer.step()
    return model


def assert_plain(result, name, batches_per_step):
    expected = plain_model(name, batches_per_step).state_dict()
    torch.testing.assert_close(result.model.state_dict(), expected, rtol=1e-9, atol=1e-12)


ENGINES = {
    "sim": {},
    "ray": {"engine": "ray", "ray": {"cpus_per_worker": 0}},
    "ray-readers": {"engine": "ray", "ray": {"cpus_per_worker": 0, "readers": 2}},
}


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("name", SAMPLERS)
@pytest.mark.nightly_except(*(f"{name}-sim" for name in SAMPLERS), "token buckets-ray-readers")
def test_a_sampler_equals_a_plain_loop_across_a_death_a_join_and_a_resume(
    name, engine, tmp_path, request
):
    if engine != "sim":
        request.getfixturevalue("cluster")
    faults = [{"kind": "kill", "worker": 1, "step": 2}, {"kind": "join", "worker": 1, "step": 7}]
    config = with_sampler(name, faults=faults, on_worker_failure="shrink", **ENGINES[engine])
    config["checkpoint"] = {"every": 4}
    decentral.run(config, out=tmp_path, steps=4)
    result = decentral.run(config, out=tmp_path, auto_resume=True, watcher=(diary := Diary()))
    assert ("begin", STEPS, 4) in diary.entries
    assert_plain(result, name, [3] * 2 + [2] * 5 + [3] * 2)


@pytest.mark.parametrize("name", SAMPLERS)
def test_accumulation_and_a_resume_with_more_workers_continue_the_order(name, tmp_path):
    config = with_sampler(name, gradient={"accumulate": 2}, checkpoint={"every": 4})
    decentral.run(config, out=tmp_path, steps=4)
    result = decentral.resume(tmp_path, steps=STEPS, workers=7, **{"task.name": samplers.task})
    assert_plain(result, name, [6] * 4 + [14] * 5)


@pytest.mark.nightly_except("class groups")
@pytest.mark.parametrize("name", ["class groups", "token buckets"])
def test_each_process_of_a_worker_takes_whole_batches(name, cluster):
    ray = {"processes_per_worker": 2, "fsdp": False, "cpus_per_worker": 0}
    result = decentral.run(with_sampler(name, workers=2, engine="ray", ray=ray))
    assert_plain(result, name, [4] * STEPS)


@pytest.mark.parametrize(("name", "steps"), [("weighted", 8), ("class groups", 4)])
def test_epochs_count_the_batches_of_the_first_pass(name, steps):
    config = with_sampler(name, steps=None, epochs=2)
    assert decentral.run(config).summary["final"]["step"] == steps


def test_asynchronous_workers_take_their_own_batches():
    keys = {"algorithm": "ad_psgd", "topology": "ring", "network": {"compute_ms": 1}}
    seen = []

    class Noting(TensorDataset):
        def __getitems__(self, indices):
            seen.append(indices)
            return [self[index] for index in indices]

    model, data, _ = arguments_of("weighted")
    loader = samplers.loader_of("weighted", Noting(*data.tensors))
    decentral.run(config_of(decentral.Task(model, cross_entropy, loader), **keys))
    assert all(batch in seen for batch in plain_batches("weighted", SEED, 3 * STEPS))


MODEL, DATA, _ = arguments_of("weighted")


def task_of(train, test=None, **options):
    return decentral.Task(MODEL, cross_entropy, train, test, **options)


def run(task, batch_size=None, **keys):
    return decentral.run(config_of({"name": task, "batch_size": batch_size}), **keys)


@pytest.mark.parametrize(
    "options", [{"shuffle": True}, {"sampler": DistributedSampler(DATA, 2, 1)}]
)
def test_plain_shuffling_is_the_same_as_the_data_set(options):
    split = {"task.partition": {"kind": "dirichlet", "alpha": 1.0}, "task.validation": 0.2}
    result = run(task_of(DataLoader(DATA, 5, **options)), **split)
    assert result.config.task.batch_size == 5
    assert same_model(result, run(task_of(DATA), 5, **split))


def test_the_config_overrides_the_batch_size_also_with_its_default_value():
    for size in 3, 32:
        expected = run(task_of(DataLoader(DATA, size)))
        assert same_model(run(task_of(DataLoader(DATA, 5)), size), expected)


@pytest.mark.nightly
def test_a_sweep_uses_the_loaders_batch_size_unless_it_sets_one(tmp_path):
    task = {"name": "tests.helpers.samplers:task", "sampler": "weighted"}
    methods = {"own": {}, "other": {"task.batch_size": 32}}
    config = config_of(
        task, compare={"methods": methods, "processes": 1}, network={"compute_ms": 1}
    )
    del config["seed"]
    for resume in False, True:
        groups = decentral.compare(config, out=tmp_path, resume=resume).results.groups
        sizes = {group.method: group.runs[0].config.task.batch_size for group in groups}
        assert sizes == {"own": 4, "other": 32}


def test_a_resume_refuses_another_sampler_or_batch_size(tmp_path):
    def function(workers, seed):
        return task_of(DataLoader(DATA, **options))

    keys = {"out": tmp_path, "auto_resume": True, "checkpoint": {"every": 4}}
    options = {"batch_size": 4}
    run(function, **keys, steps=4)
    options = {"batch_size": 5}
    with pytest.raises(decentral.UserError, match="the batch size of the loader"):
        run(function, **keys)
    options = {"batch_size": 4, "sampler": range(SAMPLES)[::-1]}
    with pytest.raises(decentral.UserError, match="the first epoch of the sampler"):
        run(function, **keys)


def test_a_replaced_task_keeps_its_sampler_unless_its_data_are_replaced():
    task = task_of(DataLoader(DATA, 4))
    assert same_model(run(replace(task, description="the same")), run(task))
    other = TensorDataset(*DATA.tensors)
    assert same_model(run(replace(task, train=other)), run(task_of(DATA)))


def test_the_items_of_a_loader_without_a_batch_size_are_batches():
    items = [*DataLoader(DATA, 4)]
    result = run(task_of(DataLoader(items, batch_size=None), DataLoader(items, batch_size=None)))
    expected = run(task_of(DataLoader(DATA, 4), DATA))
    torch.testing.assert_close(result.model.state_dict(), expected.model.state_dict())
    assert result.metrics.eval_loss.iloc[-1] == pytest.approx(expected.metrics.eval_loss.iloc[-1])


# The order.


class Seeded:
    """Draws from its own generators, and counts its passes."""

    def __init__(self):
        self.generators = [random.Random(0), np.random.default_rng(0), np.random.RandomState(0)]
        self.inner = DistributedSampler(DATA, num_replicas=4, rank=3)
        self.shuffled = RandomSampler(DATA, generator=torch.Generator().manual_seed(0))
        self.passes = 0

    def __iter__(self):
        self.passes += 1
        yield [self.passes]
        yield from ([int(SAMPLES * each.random()) for _ in range(9)] for each in self.generators)
        yield from map(list, (self.shuffled, self.inner))


def batches_of(order, epoch):
    samples, bounds = order.epoch(epoch)
    return [samples[a:b].tolist() for a, b in itertools.pairwise(bounds)]


def test_each_epoch_seeds_the_generators_of_a_copy_and_reaches_inner_samplers(monkeypatch):
    monkeypatch.setattr(sampler_order, "MAX_CACHED_SAMPLES", 0)
    sampler, states = Seeded(), torch.get_rng_state()
    first, other = (SamplerOrder(sampler, DATA, seed, None, False) for seed in (0, 1))
    epochs = [batches_of(first, epoch) for epoch in range(4)]
    assert [epoch[0] for epoch in epochs] == [[1], [2], [3], [4]]
    assert all(a != b for a, b in zip(epochs[0], epochs[1], strict=True))
    assert all(a != b for a, b in zip(epochs[0][1:5], batches_of(other, 0)[1:5], strict=True))
    assert sorted(epochs[0][-1]) == [*range(SAMPLES)]  # it is not sharded twice
    assert batches_of(first, 0) == epochs[0]  # this epoch has left the cache
    assert [*sampler] == [*Seeded()]
    assert torch.get_rng_state().equal(states)


def test_drop_last_drops_the_short_batch_of_each_epoch():
    batches, sizes = SamplerOrder(range(7), DATA, 0, 3, True).batches(torch.arange(3))
    assert (batches.tolist(), sizes.tolist()) == ([[0, 1, 2], [3, 4, 5], [0, 1, 2]], [3, 3, 3])


def test_a_sampler_that_takes_a_share_is_refused():
    class Share:
        def __init__(self, stride):
            self.num_replicas, self.stride = 4, stride

        def __iter__(self):
            return iter(range(0, SAMPLES, self.stride))

    with pytest.raises(decentral.UserError, match="num_replicas=4, and an epoch has 10 of 37"):
        run(task_of(DataLoader(DATA, 4, sampler=Share(4))))
    whole = run(task_of(DataLoader(DATA, 4, sampler=Share(1))))
    assert same_model(whole, run(task_of(DataLoader(DATA, 4))))


# Held-out sets.


def in_batch_loss(output, target):
    """Depends on which samples share a batch."""
    return cross_entropy(output - output.mean(0), target)


def mean_over(model, batches, loss=in_batch_loss):
    values = [len(batch) * loss(model(DATA[batch][0]), DATA[batch][1]) for batch in batches]
    return (sum(values) / sum(map(len, batches))).item()


UNEVEN = [[3, 1], [0, 9, 8, 1, 20], [30, 31, 5]]
HELD_OUT = {
    "drop_last": ({"batch_size": 8, "drop_last": True}, BatchSampler(range(SAMPLES), 8, False)),
    "shuffle": ({"batch_size": 8, "shuffle": True}, BatchSampler(range(SAMPLES), 8, False)),
    "distributed": (
        {"batch_size": 8, "sampler": DistributedSampler(DATA, 2, 0, shuffle=False)},
        BatchSampler(range(SAMPLES), 8, False),
    ),
    "subset": ({"batch_size": 9, "sampler": SubsetRandomSampler([4, 7, 30])}, [[4, 7, 30]]),
    "repeats": ({"batch_size": 4, "sampler": [4, 7, 1, 2, 4, 9]}, [[4, 7, 1, 2], [4, 9]]),
    "batch sampler": ({"batch_sampler": UNEVEN}, UNEVEN),
    "its drop_last": (
        {"batch_sampler": BatchSampler(range(SAMPLES), 8, True)},
        BatchSampler(range(SAMPLES), 8, False),
    ),
}


@pytest.mark.parametrize("name", HELD_OUT)
def test_a_held_out_loader_gives_its_batches_and_drops_no_sample(name):
    options, batches = HELD_OUT[name]
    test, validation = DataLoader(DATA, **options), DataLoader(DATA, 10)
    result = run(decentral.Task(MODEL, in_batch_loss, DATA, test, validation=validation), 4)
    final = result.summary["final"]
    assert final["eval_loss"] == pytest.approx(mean_over(result.model, [*batches]), rel=1e-9)
    of_validation = mean_over(result.model, [*validation.batch_sampler])
    assert final["validation_loss"] == pytest.approx(of_validation, rel=1e-9)
    assert "warnings" not in result.summary


def test_the_training_loss_is_evaluated_in_the_batches_of_a_batch_sampler():
    def loss(output, target):
        assert target.tolist() in [DATA[batch][1].tolist() for batch in UNEVEN]
        return in_batch_loss(output, target)

    result = run(decentral.Task(MODEL, loss, DataLoader(DATA, batch_sampler=UNEVEN)))
    expected = pytest.approx(mean_over(result.model, UNEVEN), rel=1e-9)
    assert result.summary["final"]["train_loss_of_mean"] == expected


def test_a_test_loader_does_not_use_the_collator_of_training():
    def noisy(samples):
        x, y = default_collate(samples)
        return x + torch.randn_like(x), y

    result = run(task_of(DataLoader(DATA, 4, True, collate_fn=noisy), DataLoader(DATA, 8)))
    expected = mean_over(result.model, [[*range(SAMPLES)]], cross_entropy)
    assert result.summary["final"]["eval_loss"] == pytest.approx(expected, rel=1e-9)


def test_a_test_sampler_that_draws_at_random_causes_a_warning():
    result = run(task_of(DATA, samplers.loader_of("weighted", DATA)), 4)
    assert "draws other samples in each pass" in result.summary["warnings"][0]


# Refusals.


class Endless:
    def __iter__(self):
        return itertools.cycle(range(SAMPLES))

    def __len__(self):
        return SAMPLES


class InOrder(IterableDataset):
    def __iter__(self):
        return iter(DATA)


def refused(options, **keys):
    return lambda: run(task_of(DataLoader(DATA, **options)), **keys)


REFUSALS = {
    "remove task.partition": refused({}, **{"task.partition": {"kind": "dirichlet", "alpha": 1}}),
    r"Task\(..., validation=data\)": refused({}, **{"task.validation": 0.2}),
    "takes no shards": lambda: run(task_of(DataLoader(DATA), shards=[[0], [1], [2]])),
    "the loader's sampler draws": refused({}, **{"task.sampling": "replacement"}),
    "all workers draw from": refused({}, weighting="samples"),
    "their size cannot be set": refused({"batch_sampler": UNEVEN}, batch_size=8),
    "set task.batch_size=4": refused(
        {"batch_size": 4}, scale_lr={"rule": "linear", "reference_batch": 8}
    ),
    "seems to be endless": refused({"sampler": Endless()}),
    "RandomSampler seems to be endless": refused({"sampler": RandomSampler(DATA, True, 10**30)}),
    "decentral.Stream": lambda: task_of(DataLoader(InOrder())),
    "must yield integers": refused({"sampler": UNEVEN}),
    "must yield lists of integers": refused({"batch_sampler": range(4)}),
    "indices from 0 to 99": refused({"sampler": range(100)}),
    "epoch 0 has none": refused({"batch_size": 64, "drop_last": True}),
    "cannot be copied": refused({"sampler": (index for index in range(4))}),
    "pass only one of them": lambda: task_of(DataLoader(DATA, collate_fn=list), collate=copy.copy),
}


@pytest.mark.parametrize("message", REFUSALS)
def test_what_a_run_cannot_do_with_a_loader_is_refused(message):
    with pytest.raises(decentral.UserError, match=message):
        REFUSALS[message]()


def test_a_linear_model_learns_the_balance_of_a_weighted_sampler():
    y = (torch.arange(200) < 10).long()
    sampler = torch.utils.data.WeightedRandomSampler((1 / y.bincount())[y], 200)
    loader = DataLoader(TensorDataset(torch.zeros(200, 4), y), 16, sampler=sampler)
    model = run(decentral.Task(nn.Linear(4, 2), cross_entropy, loader), steps=200).model
    assert model.bias.softmax(0)[1].item() == pytest.approx(0.5, abs=0.1)


def linear_task(*data, **arguments):
    torch.manual_seed(0)
    return decentral.Task(nn.Linear(3, 2), cross_entropy, *data, **arguments)


def points(count=48):
    x = torch.randn(count, 3, generator=torch.Generator().manual_seed(0))
    return TensorDataset(x, (x.sum(1) > 0).long())


def scaled(samples):
    x, y = default_collate(samples)
    return 3 * x, y


def assert_same_runs(task, expected):
    found, wanted = (
        decentral.run(config_of(each, steps=None, epochs=1)) for each in (task, expected)
    )
    assert same_model(found, wanted)
    assert found.summary["final"]["eval_loss"] == wanted.summary["final"]["eval_loss"]


@pytest.mark.parametrize("is_assigned", [False, True])
def test_new_data_bring_their_own_sampler_and_collate_fn(is_assigned):
    subset = DataLoader(points(), 4, sampler=SubsetRandomSampler(range(24)))
    small = DataLoader(points(12), 4)
    for first, second in [
        (points(), subset),
        (DataLoader(points(), 4, collate_fn=scaled), subset),
        (small, points(192)),
    ]:
        task = linear_task(first, DataLoader(points(), 8))
        if is_assigned:
            task.train = second
        else:
            task = replace(task, train=second)
        assert_same_runs(task, linear_task(second, DataLoader(points(), 8)))


def test_the_argument_collate_serves_loaders_without_their_own():
    task = linear_task(
        DataLoader(points(), 32, shuffle=True), DataLoader(points(), 48), collate=scaled
    )
    found = decentral.run(config_of(task))
    expected = decentral.run(config_of(linear_task(points(), points(), collate=scaled)))
    assert found.metrics.eval_loss.iloc[-1] == pytest.approx(expected.metrics.eval_loss.iloc[-1])


def test_a_task_leaves_the_names_order_and_loaders_to_its_user():
    task = linear_task(points(96))
    task.order, task.loaders, task.test = 3, "mine", points()
    task.__post_init__()
    assert_same_runs(task, linear_task(points(96), points()))
