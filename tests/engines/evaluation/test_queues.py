"""A queue stays with its worker, and running statistics are averaged."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import decentral
from decentral.engines.evaluation import probe, queues
from tests.helpers.runs import same_model

pytestmark = pytest.mark.slow

# Each worker's samples have its number plus one as their only value.
X = torch.arange(1.0, 3.0).repeat_interleave(8).unsqueeze(1).repeat(1, 3)


def rows(model, x):
    model.memory[(model.count * 4 + torch.arange(4)) % len(model.memory)] = x


def columns(model, x):
    model.memory[:, int(model.count) % 3] = x[0, 0]


def shifted(model, x):
    model.memory = torch.cat([model.memory[4:], x])


def per_class(model, x):
    model.memory[x[:, 0].long()] = 0.5 * model.memory[x[:, 0].long()] + x


def at_random(model, x):
    row = torch.randint(10, (), generator=model.generator)
    model.memory[row] = 0.5 * model.memory[row] + x[0]


def in_turn(model, x):
    model.memory[int(model.count) % 10].lerp_(x[0], 0.5)


QUEUES = {update.__name__: update for update in (rows, columns, shifted)}
STATISTICS = {update.__name__: update for update in (per_class, at_random, in_turn)}


class Remembering(nn.Linear):
    def __init__(self, update):
        super().__init__(3, 3)
        self.update, self.generator = update, torch.Generator().manual_seed(0)
        self.register_buffer("memory", torch.randn(10, 3))
        self.register_buffer("centre", torch.zeros(3))
        self.register_buffer("count", torch.tensor(0))

    def forward(self, x):
        output = super().forward(x) + self.memory.mean(0)
        if self.training:
            self.update(self, x)
            self.centre.lerp_(x.mean(0), 0.5)
            self.count += 1
        return output


def remembering(workers, seed, update: str):
    model = Remembering((QUEUES | STATISTICS)[update])
    return decentral.Task(model, F.mse_loss, (X, X), (X, X), shards=torch.arange(16).split(8))


def run(update, **keys):
    config = {
        "workers": 2,
        "steps": 12,
        "task": {"name": f"{__name__}:remembering", "batch_size": 4, "update": update},
        "optimizer": {"name": "sgd", "lr": 0.01},
        "algorithm": {"name": "local_sgd", "period": 3},
    }
    return decentral.run(config, **keys)


@pytest.mark.parametrize(
    ("update", "engine"),
    [*((name, "sim") for name in QUEUES), pytest.param("rows", "ray", marks=pytest.mark.nightly)],
)
def test_a_queue_stays_with_its_worker_also_after_a_resume(update, engine, tmp_path, request):
    if engine == "ray":
        request.getfixturevalue("cluster")
    for steps in 6, 12:
        result = run(update, steps=steps, out=tmp_path, auto_resume=True, engine=engine)
    assert result.model.memory.unique().tolist() == [1]
    assert result.model.centre.tolist() == pytest.approx([1.5] * 3, abs=1e-3)
    torch.testing.assert_close(result.model.state_dict(), run(update).model.state_dict())


@pytest.mark.parametrize("update", STATISTICS)
def test_a_statistic_is_averaged(update, monkeypatch):
    result = run(update)
    monkeypatch.setattr(probe, "find_queues", lambda *_: ())
    assert same_model(result, run(update))


def test_constants_and_norms_need_no_trial(monkeypatch, small):
    calls = []
    monkeypatch.setattr(queues, "_trial_passes", lambda *_: calls.append(1))
    model = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3))
    model.register_buffer("table", torch.randn(5))
    decentral.run(small, task={"name": decentral.Task(model, F.mse_loss, (X, X)), "batch_size": 2})
    assert not calls


@pytest.mark.parametrize(
    "keys",
    [
        {"ema": 0.5},
        {"algorithm": {"name": "gossip_pga", "period": 6, "overlap": True}, "topology": "ring"},
        {"algorithm": "ad_psgd", "topology": "ring"},
        pytest.param({"engine": "ray", "ema": 0.5}, marks=pytest.mark.nightly),
    ],
)
def test_a_checkpoint_with_an_averaged_queue_resumes(keys, tmp_path, monkeypatch, request):
    if "engine" in keys:
        request.getfixturevalue("cluster")
    keys = keys | {"out": tmp_path, "auto_resume": True}
    with monkeypatch.context() as patch:
        patch.setattr(probe, "find_queues", lambda *_: ())
        run("rows", steps=6, **keys)
    values = run("rows", steps=7, **keys).model.memory.unique().tolist()
    assert values[0] == 1  # new keys
    assert 1 < values[-1] < 2  # averaged keys
