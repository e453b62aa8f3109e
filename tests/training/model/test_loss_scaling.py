"""`gradient.autocast: float16` against loops with torch's GradScaler."""

import copy

import pytest
import torch
from torch import nn

import decentral
from decentral.config.reading import load
from decentral.engines.experiment import build
from decentral.training.model import loss_scaling

CONFIG = {
    "workers": 2,
    "steps": 16,
    "task": {"name": f"{__name__}:task", "batch_size": 4},
    "gradient": {"autocast": "float16", "clip_norm": 3.0},
    "algorithm": {"name": "local_sgd", "period": 3},
    "network": {"compute_ms": 1},
    "checkpoint": {"every": 100},
}
OPTIMIZERS = {
    "AdamW": {"lr": 0.01, "weight_decay": 0.1},
    "SGD": {"lr": 0.01, "momentum": 0.9, "dampening": 0.5},
}


def task(workers, seed):
    """The targets of worker 1 are larger, so it overflows more often."""
    loss_scaling.GROWTH_INTERVAL = 3
    torch.manual_seed(seed)
    x, y = torch.randn(32, 5), torch.randn(32, 2) + torch.tensor([[2.0]] * 16 + [[20.0]] * 16)
    model = nn.Sequential(nn.Linear(5, 7), nn.Tanh(), nn.Linear(7, 2))
    return decentral.Task(model, nn.MSELoss(), (x, y), shards=[*torch.arange(32).split(16)])


@pytest.fixture(autouse=True)
def restore_interval(monkeypatch):
    monkeypatch.setattr(loss_scaling, "GROWTH_INTERVAL", 3)


@torch.no_grad()
def average_(tensors_by_worker):
    for tensors in zip(*tensors_by_worker, strict=True):
        mean = torch.stack(tensors).mean(0)
        for tensor in tensors:
            tensor.copy_(mean)


def with_grad_scaler(config, name):
    experiment, is_ddp = build(config), config.algorithm.name == "parallel_sgd"
    (x, y), sampler = experiment.task.train.tensors, experiment.data.sampler([0, 1])
    models = [copy.deepcopy(experiment.task.model) for _ in range(2)]
    optimizers = [getattr(torch.optim, name)(m.parameters(), **OPTIMIZERS[name]) for m in models]
    scalers = [torch.amp.GradScaler("cpu", growth_interval=3) for _ in models]
    for step in range(config.steps):
        for model, scaler, rows in zip(models, scalers, sampler.indices(step), strict=True):
            model.zero_grad()
            with torch.autocast("cpu", torch.float16):
                loss = nn.functional.mse_loss(model(x[rows]), y[rows])
            scaler.scale(loss).backward()
        if is_ddp:
            average_([[p.grad for p in model.parameters()] for model in models])
        for model, scaler, optimizer in zip(models, scalers, optimizers, strict=True):
            scaler.unscale_(optimizer)
            if config.gradient.clip_norm:
                nn.utils.clip_grad_norm_(model.parameters(), config.gradient.clip_norm)
            scaler.step(optimizer)
            scaler.update()
        if step % 3 == 2 or step == config.steps - 1:
            average_([model.parameters() for model in models])
    assert is_ddp or 2**16 > scalers[0].get_scale() > scalers[1].get_scale()
    return models[0].state_dict()


@pytest.mark.parametrize("engine", ["sim", pytest.param("ray", marks=pytest.mark.system)])
@pytest.mark.parametrize("method", ["local", "parallel"])
@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.nightly_except(
    "AdamW-local-sim", "SGD-local-sim", "AdamW-parallel-sim", "AdamW-local-ray"
)
def test_a_resumed_run_equals_loops_with_grad_scaler(request, tmp_path, engine, method, name):
    if engine == "ray":
        request.getfixturevalue("cluster")
    config = CONFIG | {"optimizer": {"name": name.lower(), **OPTIMIZERS[name]}, "engine": engine}
    if method == "parallel":
        config |= {"algorithm": "parallel_sgd", "gradient": {"autocast": "float16"}}
    decentral.run(config, out=tmp_path, steps=6)
    actual = decentral.resume(tmp_path, steps=16).model.state_dict()
    # A skipped update changes a weight by about 1e-2, and another rounding in float16 by 1e-5.
    torch.testing.assert_close(actual, with_grad_scaler(load(config), name), rtol=0, atol=1e-4)


@pytest.mark.nightly_except("parallel_sgd")
@pytest.mark.parametrize("method", [CONFIG["algorithm"], "parallel_sgd"])
def test_a_worker_joins_while_the_others_still_overflow(cluster, method):
    faults = [{"kind": "kill", "worker": 0, "step": 1}, {"kind": "join", "worker": 0, "step": 3}]
    config = CONFIG | {
        "algorithm": method,
        "optimizer": {"name": "adam", "lr": 0.01},
        "faults": faults,
        "checkpoint": {},
    }
    models = [decentral.run(config, engine=each).model.state_dict() for each in ("sim", "ray")]
    torch.testing.assert_close(*models, rtol=0, atol=1e-5)


def test_an_overflow_in_another_shard_skips_the_whole_update():
    gradient = torch.ones(3)
    scaling = loss_scaling.LossScaling(gradient)
    scaling.unscale_(gradient, sum_shards=lambda overflows: overflows + 1)
    scaling.update()
    assert (gradient.tolist(), scaling.scale) == ([0, 0, 0], loss_scaling.INITIAL_SCALE / 2)
