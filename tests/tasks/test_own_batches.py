"""Each worker reads its own loader as a plain loop does, also in FedAvg's local epochs."""

import copy
import random
from itertools import count, islice

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    DistributedSampler,
    TensorDataset,
    WeightedRandomSampler,
    get_worker_info,
)

import decentral
from decentral.core.weighting import Participation
from decentral.engines.simulator.stacked_gradient import StackedGradient
from tests.helpers.runs import crash

pytestmark = pytest.mark.slow

WORKERS, LR = 3, 0.05


class Rows(Dataset):
    """Samples that depend on the worker, and on the epoch that the loop has set."""

    epoch = 0

    def __init__(self, size, worker):
        self.x = torch.randn(size, 3, generator=torch.Generator().manual_seed(worker)).double()

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        return self.x[index], self.x[index, :1] + index / 8 + self.epoch


class RowsWithEpochs(Rows):
    def set_epoch(self, epoch):
        self.epoch = epoch


def random_loader(rng, worker, kind, readers):
    size, batch = rng.randint(7, 15), rng.randint(2, 5)
    data, drop_last = kind(size, worker), rng.random() < 0.5
    options = {"batch_size": batch, "drop_last": drop_last}
    options = rng.choice(
        [
            options,
            options | {"sampler": rng.choices(range(size), k=size - 1)},
            options | {"sampler": DistributedSampler(data, 1, 0, seed=worker)},
            {"batch_size": 2, "sampler": DistributedSampler(data, 2, worker % 2)},
            {"batch_sampler": BatchSampler(range(size - 1, -1, -1), batch, drop_last)},
            {"batch_sampler": [[0], [1, 2, 3], [5, 4]]},
        ]
    )
    return DataLoader(data, num_workers=readers, **options)


def clients(workers, seed, draw, readers=0):
    rng = random.Random(draw)
    kind = rng.choice([Rows, RowsWithEpochs])
    loaders = [random_loader(rng, worker, kind, readers) for worker in range(workers)]
    torch.manual_seed(0)
    task = decentral.Task(nn.Linear(3, 1).double(), nn.MSELoss(), loaders)
    clients.loaders = loaders
    return task


def one_pass(loader, epoch):
    for part in loader.dataset, loader.sampler:
        if hasattr(part, "set_epoch"):
            part.set_epoch(epoch)
    return [*loader]


def endless(loader):
    for epoch in count():
        yield from one_pass(loader, epoch)


def local_model(model, batches):
    """Return the flat weights after SGD on `batches`, and the loss of each batch."""
    model, losses = copy.deepcopy(model), []
    for x, y in batches:
        model.zero_grad()
        (loss := nn.functional.mse_loss(model(x), y)).backward()
        torch.optim.SGD(model.parameters(), LR).step()
        losses.append(loss.item())
    return flat(model), losses


def flat(model):
    return parameters_to_vector(model.parameters()).detach()


def plain_local_sgd(draw, steps_in_round=(4,) * WORKERS, rounds=3):
    model = clients(WORKERS, 0, draw).model
    streams = [*map(endless, clients.loaders)]
    for _ in range(rounds):
        pairs = zip(streams, steps_in_round, strict=True)
        local = [local_model(model, islice(stream, steps))[0] for stream, steps in pairs]
        vector_to_parameters(torch.stack(local).mean(0), model.parameters())
    return flat(model)


def plain_fedavg(draw, share, epochs=2, rounds=4):
    """Algorithm 1 of McMahan et al. 2017. Return the model, and each round's mean batch loss."""
    model, means = clients(WORKERS, 0, draw).model, []
    for number in range(rounds):
        drawn = Participation(share, 1, 0).drawn(number, range(WORKERS))
        total, samples, losses = 0, 0, []
        for loader in (each for each, flag in zip(clients.loaders, drawn, strict=True) if flag):
            passes = (one_pass(loader, number * epochs + k) for k in range(epochs))
            weights, own = local_model(model, (batch for each in passes for batch in each))
            size = len(loader.sampler) if loader.batch_size else sum(map(len, loader.batch_sampler))
            total, samples, losses = total + size * weights, samples + size, losses + own
        vector_to_parameters(total / samples, model.parameters())
        means.append(sum(losses) / len(losses))
    return flat(model), means


def config_of(draw, readers=0, **keys):
    return {
        "workers": WORKERS,
        "task": {"name": f"{__name__}:clients", "draw": draw, "readers": readers},
        "optimizer": {"name": "sgd", "lr": LR},
        "algorithm": {"name": "local_sgd", "period": 4},
        "network": {"compute_ms": 1, "latency_ms": 0, "bandwidth_gbps": 1e6},
        "record": {"every": 1},
        "checkpoint": {"every": 3},
        **keys,
    }


def fedavg_of(draw, share, readers=0):
    method = {"name": "local_sgd", "local_epochs": 2}
    keys = {"epochs": 8, "weighting": "samples", "participation": share}
    return config_of(draw, readers, algorithm=method, **keys)


def resumed(config, out):
    crash(config, out, 5)
    return decentral.run(config, out=out, auto_resume=True)


@pytest.mark.parametrize("draw", range(10))
def test_each_worker_gets_the_batches_of_a_plain_loop(draw, tmp_path):
    result = resumed(config_of(draw, readers=draw % 2, steps=12), tmp_path)
    torch.testing.assert_close(flat(result.model), plain_local_sgd(draw))


@pytest.mark.parametrize("draw", range(8))
def test_local_epochs_equal_a_plain_loop_of_fedavg(draw, tmp_path):
    share = [1.0, 0.67, 0.34][draw % 3]
    result = resumed(fedavg_of(draw, share, readers=draw % 2), tmp_path)
    weights, losses = plain_fedavg(draw, share)
    torch.testing.assert_close(flat(result.model), weights)
    assert result.metrics.communication_rounds.iloc[-1] == 4
    assert result.metrics.loss.gt(0).all()
    period = {"every": result.config.algorithm.period}
    by_round = decentral.run(fedavg_of(draw, share), record=period, checkpoint=None).metrics
    assert [*by_round.loss] == pytest.approx(losses)


@pytest.mark.parametrize("draw", range(4))
@pytest.mark.nightly_except("1")
def test_ray_and_a_resume_read_the_same_batches(cluster, draw, tmp_path):
    on_ray = {"engine": "ray"}
    result = resumed(fedavg_of(draw, 0.67, readers=draw % 2) | on_ray, tmp_path / "rounds")
    torch.testing.assert_close(flat(result.model), plain_fedavg(draw, 0.67)[0])
    # After a global average, the replacement starts from the model that it would have had.
    faults = {"faults": [{"kind": "kill", "worker": 1, "step": 4}], "on_worker_failure": "replace"}
    result = decentral.run(config_of(draw, draw % 2, steps=12, checkpoint=None) | on_ray | faults)
    torch.testing.assert_close(flat(result.model), plain_local_sgd(draw))


def test_a_slow_worker_skips_none_of_its_batches():
    slow = [{"kind": "slow", "worker": 2, "factor": 2}]
    result = decentral.run(config_of(3, steps=12, pace="by_speed", faults=slow, checkpoint=None))
    torch.testing.assert_close(flat(result.model), plain_local_sgd(3, (4, 4, 2)))


def uses_of(train, batch_size=None, **keys):
    """Return how often each of the 12 samples is trained on, given batches of one-hot rows."""
    model = nn.Linear(12, 1, bias=False).double()
    nn.init.zeros_(model.weight)
    task = decentral.Task(model, lambda output, target: -output.sum(), train)
    chosen = {"name": task} | ({"batch_size": batch_size} if batch_size else {})
    config = config_of(0, task=chosen, workers=len(train), checkpoint=None)
    result = decentral.run(config | keys | {"optimizer": {"name": "sgd", "lr": len(train)}})
    return result, flat(result.model).round().long().tolist()


def one_hot(*sizes):
    return [TensorDataset(x, x[:, 0]) for x in torch.eye(12).double().split(sizes)]


def test_shuffled_local_epochs_use_each_sample_once_and_the_clock_waits_for_the_largest():
    method = {"name": "local_sgd", "local_epochs": 3}
    result, uses = uses_of(one_hot(2, 3, 7), 2, algorithm=method, epochs=6)
    assert uses == [6] * 12
    assert result.config.steps == 2 * 3 * 4
    assert result.metrics.sim_time_s.iloc[-1] == pytest.approx(0.024, rel=1e-3)


def test_a_round_takes_the_time_of_its_largest_sampled_worker():
    keys = {"algorithm": {"name": "local_sgd", "local_epochs": 1}, "participation": 0.34}
    result, _ = uses_of(one_hot(2, 3, 7), 1, epochs=6, **keys)
    drawn = [Participation(0.34, 1, 0).drawn(number, range(3)) for number in range(6)]
    steps = sum(int(mask @ [2, 3, 7]) for mask in drawn)
    assert result.metrics.sim_time_s.iloc[-1] == pytest.approx(steps * 1e-3, rel=1e-3)


def test_a_weighted_sampler_has_its_distribution_and_follows_the_seed():
    def train():
        first, second = one_hot(2, 10)
        sampler = WeightedRandomSampler([1, 3], 8)
        return {0: DataLoader(first, 4, sampler=sampler), 1: DataLoader(second, 5, shuffle=True)}

    uses = [uses_of(train(), steps=200, seed=seed, record={})[1] for seed in (0, 0, 1)]
    assert uses[0] == uses[1] != uses[2]
    assert uses[0][2:] == [100] * 10
    assert uses[0][:2] == pytest.approx([200, 600], abs=40)  # 3 standard deviations


@pytest.mark.parametrize(("option", "uses"), [("local_epochs", 0), ("period", 2)])
def test_a_worker_may_have_no_full_batch(option, uses):
    loaders = [DataLoader(each, 5, shuffle=True, drop_last=True) for each in one_hot(2, 10)]
    result, found = uses_of(loaders, steps=2, algorithm={"name": "local_sgd", option: 1})
    assert found == [uses] * 2 + [1] * 10
    assert "drop_last leaves no batch for worker 0" in result.summary["warnings"][0]


def test_the_local_epochs_of_a_stored_config_can_be_changed():
    first = decentral.run(fedavg_of(1, 1.0), checkpoint=None)
    again = decentral.run(first.config, **{"algorithm.local_epochs": 4})
    assert again.metrics.communication_rounds.iloc[-1] == 2


def test_fedavg_races_against_a_method_with_a_period(tmp_path):
    methods = {
        name: {"algorithm": {"name": "local_sgd", name: 2}} for name in ("local_epochs", "period")
    }
    config = config_of(1, steps=8)
    config["compare"] = {"methods": methods, "seeds": 1, "budget": {"seconds": 0.03}}
    del config["algorithm"], config["checkpoint"]
    assert [*decentral.compare(config, out=tmp_path).table.status] == ["done"] * 2


def test_loaders_that_only_shuffle_draw_like_shards():
    sets = one_hot(5, 7)
    loaders = [DataLoader(each, 3, shuffle=True) for each in sets]
    assert uses_of(loaders, steps=3)[1] == uses_of(sets, 3, steps=3)[1]


def test_a_sampler_omits_the_held_out_samples():
    task = decentral.Task(nn.Linear(12, 1), nn.MSELoss(), [DataLoader(s, 2) for s in one_hot(6, 6)])
    chosen = {"name": task, "validation": 0.34}
    config = decentral.Config(**config_of(0, task=chosen, workers=2, steps=2))
    data = decentral.engines.experiment.build(config).data
    read = torch.cat([data.sampler([0, 1]).indices(step) for step in range(2)], dim=1)
    assert read.tolist() == [sorted(row) for row in read.tolist()]
    assert sorted([*read.flatten().tolist(), *data.split.validation.tolist()]) == [*range(12)]


def test_a_list_of_test_sets_equals_test_shards():
    train, test = [Rows(8, worker) for worker in range(2)], [Rows(3, 5), Rows(6, 6)]
    loaders = [DataLoader(test[0], 2), DataLoader(test[1], 4, sampler=[5, 1, 2])]
    shards = {"test": test[0] + test[1], "test_shards": [[0, 1, 2], [8, 4, 5]]}
    model, tables = nn.Linear(3, 1), []
    for held_out in {"test": loaders}, shards:
        task = {"name": decentral.Task(model, nn.MSELoss(), train, **held_out), "batch_size": 2}
        config = config_of(0, task=task, workers=2, steps=3, checkpoint=None)
        tables.append(decentral.run(config).workers)
    assert "own_loss" in tables[0]
    assert [*tables[0].own_loss] == pytest.approx([*tables[1].own_loss])


class NeedsItsProcess(Rows):
    opened_by = None

    def __getitem__(self, index):
        assert get_worker_info().num_workers == 1
        return self.x[index], self.x[index, :1] * (self.opened_by or 1)


@pytest.mark.parametrize("has_init", [False, True])
def test_each_data_set_sees_the_process_of_its_own_loader(has_init):
    def opener(number):
        return lambda _: setattr(get_worker_info().dataset, "opened_by", number)

    def trained(kind):
        loaders = []
        for number in 2, 3:
            data = kind(4, number)
            data.opened_by = number if has_init and kind is Opened else None
            start = opener(number) if has_init else None
            readers = int(kind is NeedsItsProcess)
            loaders.append(DataLoader(data, 2, num_workers=readers, worker_init_fn=start))
        torch.manual_seed(0)
        task = decentral.Task(nn.Linear(3, 1), nn.MSELoss(), loaders)
        return flat(
            decentral.run(config_of(0, task=task, workers=2, steps=4, checkpoint=None)).model
        )

    class Opened(Rows):
        def __getitem__(self, index):
            return self.x[index], self.x[index, :1] * (self.opened_by or 1)

    torch.testing.assert_close(trained(NeedsItsProcess), trained(Opened))


@pytest.mark.parametrize(
    "keys",
    [
        {"participation": 0.34},
        {"pace": "by_speed", "faults": [{"kind": "slow", "worker": 0, "factor": 4}]},
        {"algorithm": {"name": "scaffold", "local_epochs": 1}},
    ],
    ids=["participation", "pace", "local epochs"],
)
def test_the_simulator_computes_only_the_workers_that_train(keys, monkeypatch):
    computed, compute = [], StackedGradient._pass
    monkeypatch.setattr(
        StackedGradient,
        "_pass",
        lambda self, chosen, mode: computed.extend(chosen.rows) or compute(self, chosen, mode),
    )
    uses_of(one_hot(1, 3, 8), 2, steps=8, **keys)
    assert len(computed) == {"participation": 8, "pace": 18, "algorithm": 14}[next(iter(keys))]


def test_scaffold_with_local_epochs_reaches_the_pooled_optimum():
    sizes = 2, 5, 9
    targets = [torch.full((size, 1), float(size)).double() for size in sizes]
    train = [TensorDataset(torch.ones_like(y) * (1 + k / 2), y) for k, y in enumerate(targets)]
    task = {"name": decentral.Task(nn.Linear(1, 1, False), nn.MSELoss(), train), "batch_size": 1}
    config = config_of(0, task=task, epochs=60, weighting="samples", dtype="float64", record={})
    method = {"name": "scaffold", "local_epochs": 1}
    result = decentral.run(config, algorithm=method, checkpoint=None, **{"optimizer.lr": 0.02})
    x, y = (torch.cat(each) for each in zip(*(data.tensors for data in train), strict=True))
    assert result.model.weight.item() == pytest.approx(float((x * y).sum() / (x * x).sum()))


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"algorithm.period": 3}, "replaces algorithm.period"),
        ({"algorithm.local_epochs": 0.5}, "must be a positive integer"),
        ({"task.sampling": "replacement"}, "needs passes over each worker's own samples"),
        ({"algorithm.name": "gossip_pga", "topology": "ring"}, "needs all workers"),
        ({"steps_per_epoch": 1}, "the largest worker needs"),
    ],
)
def test_local_epochs_refuse_what_has_no_passes_or_rounds(keys, message):
    with pytest.raises(decentral.UserError, match=message):
        decentral.run(fedavg_of(0, 1.0), checkpoint=None, **keys)
