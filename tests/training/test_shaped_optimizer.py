"""Optimizers that need shapes, against plain loops that have one model and optimizer per worker."""

import copy
import shutil
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils._pytree import tree_leaves

import decentral
from decentral.config.reading import load
from decentral.core.segment import Averaging, Segment
from decentral.engines.experiment import build
from decentral.engines.simulator.engine import Simulator
from decentral.training.optim.lamb import Lamb
from decentral.training.optim.muon import Muon
from decentral.training.optim.needs_shapes import NeedsShapes
from decentral.training.optim.own_optimizer import own_factory
from tests.helpers.own_optimizers import MatrixDecay, Shampoo, TrustRatio
from tests.helpers.runs import Diary, same_model

pytestmark = pytest.mark.slow

KINDS: dict[str, Any] = {"lamb": Lamb, "adafactor": torch.optim.Adafactor, "muon": Muon}
KINDS |= {"torch.optim:Muon": torch.optim.Muon}
KINDS |= {f"{k.__module__}:{k.__name__}": k for k in (Shampoo, TrustRatio, MatrixDecay)}
SHAMPOO = {"name": f"{Shampoo.__module__}:Shampoo", "lr": 0.02}


def task(workers, seed, poisoned: bool = False):
    """Some matrices have as many rows as there are workers. Worker 1 may have a sample with NaN."""
    torch.manual_seed(seed)
    x = torch.randn(48, 5)
    y = x[:, :4].argmax(1)
    shards = [*torch.arange(48).chunk(workers)]
    if poisoned:
        x[shards[1][0], 0] = torch.nan
    model = nn.Sequential(nn.Linear(5, 3), nn.Tanh(), nn.Linear(3, 7), nn.Tanh(), nn.Linear(7, 4))
    return decentral.Task(model, nn.functional.cross_entropy, (x, y), shards=shards)


CONFIG = {
    "workers": 3,
    "steps": 9,
    "dtype": "float64",
    "task": {"name": f"{__name__}:task", "batch_size": 4},
    "optimizer": SHAMPOO,
    "algorithm": {"name": "local_sgd", "period": 3},
    "network": {"compute_ms": 1},
    "checkpoint": {"every": 6},
}


def plain_loops(config, make, schedule=None):
    """Return the result of Local SGD in which `make(model)` creates each worker's optimizers."""
    experiment, workers = build(config), [*range(config.workers)]
    (x, y), sampler = experiment.task.train.tensors, experiment.data.sampler(workers)
    models = [copy.deepcopy(experiment.task.model).double() for _ in workers]
    optimizers = [make(model) for model in models]
    schedulers = [schedule(each) for own in optimizers for each in own if schedule]
    for step in range(config.steps):
        for model, own, rows in zip(models, optimizers, sampler.indices(step), strict=True):
            model.zero_grad()
            nn.functional.cross_entropy(model(x[rows].double()), y[rows]).backward()
            for optimizer in own:
                optimizer.step()
        for scheduler in schedulers:
            scheduler.step()
        if step % 3 == 2:
            for same in zip(*(model.parameters() for model in models), strict=True):
                mean = torch.stack(same).mean(0)
                for parameter in same:
                    parameter.data.copy_(mean)
    return models[0].state_dict()


def assert_close(result, expected):
    torch.testing.assert_close(result.model.state_dict(), expected, rtol=1e-9, atol=1e-12)


@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.parametrize("name", [name for name in KINDS if "muon" not in name.lower()])
def test_workers_take_the_steps_of_plain_loops(name, workers):
    config = load(CONFIG, {"workers": workers, "optimizer.name": name})
    expected = plain_loops(config, lambda model: [KINDS[name](model.parameters(), lr=0.02)])
    assert_close(decentral.run(config), expected)


@pytest.mark.parametrize("name", ["muon", "torch.optim:Muon", SHAMPOO["name"]])
def test_two_optimizers_take_the_steps_of_plain_loops(name):
    chosen = {"matrices": {"name": name, "lr": 0.05}, "others": {"name": "lamb", "lr": 0.02}}
    config = load(CONFIG | {"optimizer": chosen, "lr_schedule": {"name": "cosine"}})

    def make(model):
        others = [model[0].bias, model[2].bias, *model[4].parameters()]
        return [KINDS[name]([model[0].weight, model[2].weight], lr=0.05), Lamb(others, lr=0.02)]

    expected = plain_loops(config, make, lambda o: torch.optim.lr_scheduler.CosineAnnealingLR(o, 9))
    assert_close(decentral.run(config), expected)


@pytest.mark.parametrize("name", ["lamb", SHAMPOO["name"]])
def test_a_resumed_run_with_groups_and_one_cycle_equals_plain_loops(tmp_path, name):
    groups = {"optimizer.param_groups": [{"params": "4", "lr": 0.05, "weight_decay": 0.3}]}
    schedule = {"name": "one_cycle", "total_steps": 10}
    config = load(CONFIG, groups | {"optimizer.name": name, "lr_schedule": schedule})

    def make(model):
        head = {"params": model[4].parameters(), "weight_decay": 0.3}
        return [KINDS[name]([{"params": model[:4].parameters()}, head], lr=0.02)]

    decentral.run(config, steps=3, out=tmp_path)
    resumed = decentral.resume(tmp_path, steps=9)
    one_cycle = torch.optim.lr_scheduler.OneCycleLR
    assert_close(resumed, plain_loops(config, make, lambda o: one_cycle(o, [0.02, 0.05], 10)))


def test_the_trial_steps_give_a_preconditioner_no_long_flat_tensor():
    """Shampoo would need minutes to invert a matrix with a row for each element."""
    lengths = []

    class Measuring(Shampoo):
        def direction(self, g, *others):
            lengths.extend(g.shape)
            return super().direction(g, *others)

    assert isinstance(own_factory(Measuring, {"lr": 0.1}, "optimizer"), NeedsShapes)
    assert 0 < max(lengths) < 100


class ShapedAdam(torch.optim.Adam):
    """Adam with a list in its state, so that it cannot step flat parameters."""

    def step(self, closure=None):
        super().step()
        for state in self.state.values():
            state["history"] = []


SKIPPING = {
    "participation": {"participation": 0.5, "workers": 4},
    "pace": {"pace": "by_speed", "faults": [{"kind": "slow", "worker": 1, "factor": 2.5}]},
    "float16": {"dtype": "float32", "gradient.autocast": "float16"},
    "asynchronous": {"algorithm": {"name": "ad_psgd"}, "topology": "ring"},
    "bucket": {"algorithm": {"name": "diloco", "period": 3}, "over": {}},
}


@pytest.mark.parametrize("case", SKIPPING)
def test_workers_without_common_steps_train_as_with_a_flat_optimizer(monkeypatch, tmp_path, case):
    monkeypatch.setattr("decentral.training.model.loss_scaling.INITIAL_SCALE", 2.0**20)  # overflows
    config = load(CONFIG, SKIPPING[case] | {"lr_schedule": {"name": "exponential", "gamma": 0.9}})
    flat, shaped = (
        decentral.run(
            config, **{"optimizer.name": name, "optimizer.fused": False}
        ).model.state_dict()
        for name in ("adam", f"{__name__}:ShapedAdam")
    )
    # In float16, a different rounding of a weight can change a gradient by 1e-3.
    torch.testing.assert_close(shaped, flat, rtol=0, atol=1e-4 if case == "float16" else 1e-12)
    whole = decentral.run(config)
    decentral.run(config, out=tmp_path)
    shutil.rmtree(max((tmp_path / "checkpoints").glob("step-*")))
    assert same_model(decentral.resume(tmp_path), whole)


def trained(steps=4, **changes):
    simulator = Simulator(build(load(CONFIG, changes)))
    simulator.train(Segment(0, steps, Averaging.NOBODY, False, record=False))
    return simulator


def states_of(simulator):
    return copy.deepcopy(simulator.replica.state_dict()["optimizer"]["workers"])


def test_a_joining_worker_copies_the_state_of_the_first_other_worker():
    simulator = trained()
    before = states_of(simulator)
    assert [*before[0]["state"]][:2] == ["0.weight", "0.bias"]
    simulator.regroup([0, 1, 2], new=[0])
    torch.testing.assert_close(states_of(simulator), [before[1], *before[1:]], rtol=0, atol=0)
    simulator.regroup([0, 2])
    torch.testing.assert_close(states_of(simulator), before[1:], rtol=0, atol=0)


@pytest.mark.parametrize("name", ["lamb", SHAMPOO["name"]])
@pytest.mark.parametrize("method", [CONFIG["algorithm"], {"name": "gossip_sgd"}], ids=str)
def test_a_worker_that_is_not_finite_gets_a_finite_state(tmp_path, method, name):
    changes = {"task.poisoned": True, "optimizer.name": name, "algorithm": method}
    result = decentral.run(load(CONFIG, changes), topology="ring", steps=12, out=tmp_path)
    assert all(p.isfinite().all() for p in result.model.parameters())
    state = torch.load(tmp_path / "checkpoints/step-00000012/workers.pt")["optimizer"]["workers"]
    assert all(t.isfinite().all() for t in tree_leaves(state) if torch.is_tensor(t))


# Real workers.

REPLACED = [{"kind": "kill", "worker": 0, "step": 3}, {"kind": "join", "worker": 0, "step": 6}]
MUON = {"matrices": {"name": "muon", "lr": 0.05}, "others": {"name": "adamw", "lr": 0.02}}
GOSSIP = {"algorithm": {"name": "gossip_pga", "period": 3}, "topology": "ring"}
LAMB = {"name": "lamb", "lr": 0.02, "weight_decay_exclude": "norms_and_biases"}
ON_RAY = {
    "shampoo": GOSSIP | {"faults": REPLACED, "lr_schedule": {"name": "one_cycle"}},
    "muon": GOSSIP | {"faults": REPLACED, "optimizer": MUON},
    "lamb": {"faults": REPLACED, "optimizer": LAMB, "algorithm": {"name": "parallel_sgd"}},
    "repair": GOSSIP | {"task.poisoned": True},
    "participation": {"participation": 0.5, "optimizer.name": "adafactor"},
    "pace": SKIPPING["pace"] | {"optimizer": MUON},
}


def on_ray(config, processes):
    ray = {"processes_per_worker": processes, "fsdp": False} if processes > 1 else {}
    return load(config, {"engine": "ray", "ray": ray})


@pytest.mark.system
@pytest.mark.parametrize("processes", [1, 2])
@pytest.mark.parametrize("case", ON_RAY)
@pytest.mark.nightly_except("shampoo-2")
def test_real_workers_train_as_simulated_ones(cluster, case, processes):
    config, diary = load(CONFIG, ON_RAY[case] | {"steps": 12}), Diary()
    real = decentral.run(on_ray(config, processes), watcher=diary)
    assert_close(real, decentral.run(config).model.state_dict())
    assert any("optimizer's whole state" in line for line in diary.said) == (processes > 1)


def fragile_task(workers, seed):
    """Only a scalar, which lies in the first process's shard, gets a gradient that is NaN."""
    built = task(workers, seed)
    built.model.scale = nn.Parameter(torch.tensor(0.0))
    marked = built.train.tensors[0][16, 0].item()  # a sample of worker 1

    def loss(model, batch):
        root = (model.scale * 0 + float(marked not in batch[0][:, 0])).sqrt()
        return nn.functional.cross_entropy(model(batch[0]), batch[1]) + root

    return decentral.Task(built.model, loss, built.train.tensors, shards=built.shards)


@pytest.mark.system
@pytest.mark.nightly
def test_all_processes_repair_their_state_if_one_shard_is_not_finite(cluster, tmp_path):
    config = load(CONFIG, {"task.name": f"{__name__}:fragile_task", "optimizer": LAMB})
    real = decentral.run(on_ray(config, 2), out=tmp_path)
    assert (tmp_path / "checkpoints/step-00000009").exists()
    assert_close(real, decentral.run(config).model.state_dict())


@pytest.mark.system
@pytest.mark.parametrize("processes", [1, 2])
@pytest.mark.parametrize("optimizer", [SHAMPOO, MUON], ids=["shampoo", "muon"])
@pytest.mark.nightly
def test_real_workers_resume_with_more_workers(cluster, tmp_path, optimizer, processes):
    config, results = load(CONFIG | {"optimizer": optimizer, "workers": 2, "steps": 6}), []
    for each in config, on_ray(config, processes):
        decentral.run(each, out=tmp_path / each.engine)
        results.append(decentral.resume(tmp_path / each.engine, workers=3, steps=12))
    assert_close(results[1], results[0].model.state_dict())
