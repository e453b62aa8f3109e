"""Epochs, the best model, parameter groups, own optimizers and a frozen bfloat16 base."""

import copy
import json
import math

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import decentral
from decentral import Task, UserError
from decentral.analysis.sweeps.spec import read_sweep
from decentral.config.reading import load
from decentral.engines.experiment import build
from tests.helpers import bucketed_task
from tests.helpers.own_optimizers import Distributed, Lookahead, Noisy, OldStyle, Secretive
from tests.helpers.runs import CrashAt, Diary, PowerCut

pytestmark = pytest.mark.slow

X = torch.randn(90, 4, generator=torch.Generator().manual_seed(0))
Y = torch.arange(90) % 3


class Adapted(nn.Module):
    def __init__(self, base):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(4, 8), nn.LayerNorm(8), nn.Tanh())
        self.head = nn.Linear(8, 3)
        if base:
            self.body.bfloat16().requires_grad_(False)
        self.base = base

    def forward(self, x):
        assert self.base == (self.body[0].weight.dtype == torch.bfloat16)
        return self.head(self.body(x))


def task(workers, seed, base: bool = False):
    """The classes are random, so the test loss soon rises."""
    torch.manual_seed(seed)
    metrics = {"spread": lambda output, target: output.numpy().std().item()}
    return Task(Adapted(base), cross_entropy, (X[:50], Y[:50]), (X[50:], Y[50:]), metrics=metrics)


CONFIG = {
    "workers": 3,
    "epochs": 4,  # of ceil(50 / 12) = 5 steps
    "task": {"name": task, "batch_size": 4},
    "optimizer": {"name": "adamw", "lr": 0.05},
    "algorithm": "parallel_sgd",
    "network": {"compute_ms": 1},
}
BEST = {"record": {"evaluate_every": "epoch", "metric_for_best_model": "loss"}}
GROUPS = {"head": {"params": "head", "lr": 0.2}, "bias": {"params": ["*.bias"], "weight_decay": 0}}


def run(keys=(), **arguments):
    return decentral.run(CONFIG, **{"watcher": Diary(), **dict(keys), **arguments})


def assert_same(a, b, **tolerances):
    torch.testing.assert_close(a.state_dict(), b.state_dict(), **tolerances)


def train(model, optimizer, config):
    sampler = build(config).data.sampler([*range(config.workers)])
    for step in range(config.steps):
        rows = sampler.indices(step).flatten()
        optimizer.zero_grad()
        with torch.autocast("cpu", enabled=model.base):
            loss = cross_entropy(model(X[rows].to(model.head.weight)), Y[rows])
        loss.backward()
        optimizer.step()
    return model


@pytest.fixture(params=["sim", "ray"])
def engine(request):
    if request.param == "ray":
        request.getfixturevalue("cluster")
    return request.param


@pytest.mark.parametrize(
    ("keys", "steps"),
    [
        ({}, 20),
        ({"epochs": 1.5}, 8),
        ({"gradient.accumulate": 2}, 12),
        ({"task.validation": 0.3}, 12),
        ({"task.sampling": "full", "task.batch_size": None}, 4),
        ({"steps_per_epoch": 7}, 28),
        ({"steps": 9}, 9),
    ],
)
def test_an_epoch_is_one_pass_of_all_workers_over_the_data(keys, steps):
    assert build(load(CONFIG, keys)).config.steps == steps


def test_evaluations_checkpoints_and_the_schedule_follow_the_epochs(tmp_path):
    keys = {"record": {"every": 1, "evaluate_every": "epoch"}, "checkpoint": {"every": "epoch"}}
    keys["lr_schedule"] = {"name": "cosine", "warmup_ratio": 0.2}
    for epochs in 4, 6, 7:  # a longer run keeps its warm-up
        result = run(keys, epochs=epochs, out=tmp_path, auto_resume=True)
        metrics, decay = result.metrics, 5 * epochs - 4
        assert [*metrics.dropna(subset="eval_loss").step] == [*range(5, 5 * epochs + 1, 5)]
        assert [*metrics.lr[:4]] == pytest.approx([0.0125, 0.025, 0.0375, 0.05])
        assert metrics.lr.iloc[-1] == pytest.approx(0.025 * (1 - math.cos(math.pi / decay)))
    assert result.config.checkpoint.every == 5
    assert decentral.resume(tmp_path, epochs=8).config.steps == 40


def test_a_sweep_varies_epochs_and_groups():
    grid = {"epochs": [1, 2], "workers": [1, 3], "optimizer.param_groups.head.lr": [0.1, 0.2]}
    points = read_sweep(
        CONFIG | {"compare": {"grid": grid}}, {"optimizer.param_groups": GROUPS}
    ).points
    assert [point.config.steps for point in points[::2]] == [13, 5, 26, 10]
    assert [*points[-1].values.values()] == [2, 3, 0.2]
    points = read_sweep(CONFIG | {"compare": {"one_machine": [1, 2]}}).points
    assert [point.config.steps for point in points] == [20, 20, 40]


@pytest.mark.nightly_except("sim")
def test_the_best_model_survives_a_crash(tmp_path, engine):
    whole = run(BEST, engine=engine)
    best, losses = whole.summary["best"], whole.metrics.set_index("step").eval_loss
    assert best["step"] == losses.idxmin() < 15
    assert cross_entropy(whole.best_model(X[50:]), Y[50:]).item() == pytest.approx(losses.min())
    with pytest.raises(PowerCut):
        run(BEST, engine=engine, out=tmp_path, checkpoint={"every": 8}, watcher=CrashAt(20))
    # As if the process was killed between the commit and the renaming, and before the next commit.
    (tmp_path / "best_model.pt").rename(tmp_path / f".best_model.pt.{best['step']}")
    (tmp_path / ".best_model.pt.19").write_text("not committed")
    resumed = decentral.resume(tmp_path)
    assert resumed.summary["best"] == best == json.loads((tmp_path / "best.json").read_text())
    assert_same(resumed.best_model, whole.best_model)
    torch.testing.assert_close(
        torch.load(tmp_path / "best_model.pt"), whole.best_model.state_dict()
    )
    with pytest.raises(UserError, match="has kept the lowest eval_loss"):
        decentral.resume(tmp_path, **{"record.metric_for_best_model": "accuracy"})


@pytest.mark.nightly_except("sim")
def test_another_batch_size_does_not_change_an_exact_best_value(tmp_path, engine):
    stop = [lambda progress: progress.stop() if progress.step == 20 else None]
    keys = BEST | {"task.validation": 0.3, "steps_per_epoch": 5, "epochs": 5}
    best = run(keys, engine=engine, out=tmp_path, callbacks=stop).summary["best"]
    summary = decentral.resume(tmp_path, **{"record.batch_size": 7}).summary
    assert summary["best"] == best | {"batch_size": 7}
    assert "the best model" not in str(summary.get("warnings"))


def test_the_best_model_is_chosen_on_the_validation_set():
    result = run(BEST | {"task.validation": 0.3, "record.metric_for_best_model": "accuracy"})
    best = result.summary["best"]
    assert (best["metric"], best["value"]) == (
        "validation_accuracy",
        result.metrics.validation_accuracy.max(),
    )


@pytest.mark.parametrize("greater", [True, False])
@pytest.mark.parametrize("by_name", [True, False])
def test_the_best_model_follows_the_declared_direction(greater, by_name):
    keys = {"record.greater_is_better": {"spread": greater} if by_name else greater}
    result = run(BEST | keys | {"record.metric_for_best_model": "spread"})
    values = result.metrics.eval_spread
    assert values.min() < values.max()
    assert result.summary["best"]["value"] == (values.max() if greater else values.min())


@pytest.mark.parametrize("bad", [math.nan, -math.inf])
def test_a_value_that_is_not_finite_is_never_the_best(bad):
    steps, own = [0], task(3, 0)
    own.metrics = {"error": lambda output, target: steps[-1] if steps[-1] else bad}
    keys = BEST | {"task.name": own, "record.metric_for_best_model": "error"}
    keys["record.greater_is_better"] = False
    result = run(keys, callbacks=[lambda progress: steps.append(progress.step)])
    assert not math.isfinite(result.metrics.eval_error[0])
    assert (result.summary["best"]["step"], result.summary["best"]["value"]) == (10, 5)


def test_a_loss_module_stays_fixed_if_the_config_says_so():
    """The module multiplies the logits by its parameters, which start at 1."""
    keys = {"task.feature": "loss_module", "optimizer.train_loss_module": False}
    result = decentral.run(bucketed_task.CONFIG, **keys)
    assert result.loss_module is None
    assert_same(result.model, decentral.run(bucketed_task.CONFIG).model)


def test_scale_lr_also_scales_the_rates_of_groups():
    scale = {"rule": "linear", "reference_batch": 6}  # half of the global batch
    keys = {"optimizer.param_groups": GROUPS, "epochs": 1}
    doubled = keys | {"optimizer.lr": 0.1, "optimizer.param_groups.head.lr": 0.4}
    assert_same(run(keys, scale_lr=scale).model, run(doubled).model)


@pytest.mark.parametrize("kind", [torch.optim.AdamW, OldStyle])
@pytest.mark.nightly_except("sim-AdamW", "sim-OldStyle", "ray-OldStyle")
def test_groups_and_optimizer_classes_train_as_in_a_plain_loop(kind, engine):
    options = {"lr": 0.05, "weight_decay": 0.3}
    optimizer = {"name": kind, **options, "param_groups": GROUPS}
    result = run(optimizer=optimizer, dtype="float64", engine=engine)
    model = task(1, 0).model.double()
    groups = [
        {
            "params": p,
            "lr": 0.2 if "head" in name else 0.05,
            "weight_decay": 0.3 * ("weight" in name),
        }
        for name, p in model.named_parameters()
    ]
    assert_same(result.model, train(model, kind(groups, **options), result.config))
    assert {*result.metrics.lr} == {0.05}


def test_a_frozen_base_stays_in_bfloat16(engine, tmp_path):
    keys = {"task.base": True, "gradient.autocast": "bfloat16", "workers": 1, "epochs": 1}
    keys["callbacks"] = [lambda progress: {"norm": progress.model.body(X).norm()}]
    result, model = run(keys, engine=engine, out=tmp_path), task(1, 0, base=True).model
    train(model, torch.optim.AdamW(model.head.parameters(), 0.05), result.config)
    assert_same(result.model, copy.deepcopy(model).float())  # also compares the dtypes
    assert torch.load(tmp_path / "model.pt")["body.0.weight"].dtype == torch.bfloat16
    with torch.autocast("cpu"):
        expected = cross_entropy(model(X[50:]), Y[50:]).item()
    assert result.summary["final"]["eval_loss"] == pytest.approx(expected, rel=1e-4)


REFUSED = {
    "cannot be combined with steps": {"steps": 3, "epochs": 2},
    "length of an epoch is unknown": {
        "algorithm": {"name": "local_sgd", "period": 2},
        "pace": "by_speed",
    },
    "has no metric 'f1'": BEST | {"record.metric_for_best_model": "f1"},
    "which direction": BEST | {"record.metric_for_best_model": "spread"},
    "matches no trainable parameter": {"optimizer.param_groups": [{"params": "hea", "lr": 1}]},
    "another group already": {"optimizer.param_groups": GROUPS | {"all": {"params": "*", "lr": 1}}},
    "needs one learning rate": {
        "optimizer.param_groups": GROUPS,
        "algorithm": {"name": "slowmo", "period": 2},
    },
    "calls torch.distributed.is_initialized.*decentral launch": {"optimizer.name": Distributed},
    "draws random numbers": {"optimizer.name": Noisy},
    "undo the workers' averages": {"optimizer.name": Lookahead},
    "has other state": {"optimizer.name": Secretive},
    "refuses its options": {"optimizer.name": OldStyle, "optimizer.beta": 1},
    "must be a subclass": {"optimizer.name": "os:abort"},
}


@pytest.mark.parametrize("message", REFUSED)
def test_mistakes_are_refused_before_the_first_step(message):
    with pytest.raises(UserError, match=message):
        run(REFUSED[message], watcher=CrashAt(1))
