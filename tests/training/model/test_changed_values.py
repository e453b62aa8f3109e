"""Python values that training changes go wherever the weights go."""

import io
from collections import defaultdict, deque

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

import decentral
from decentral.training.model.changed_tensors import ChangedTensors
from decentral.utils.states import load_safely
from tests.helpers.runs import same_model

pytestmark = pytest.mark.slow

X = torch.randn(24, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
DATA = X, X[:, :1].sin()


def run(make, loss=F.mse_loss, **keys):
    torch.manual_seed(0)
    config = {
        "workers": 2,
        "steps": 9,
        "dtype": "float64",
        "task": {"name": decentral.Task(make(), loss, DATA, DATA), "sampling": "full"},
        "optimizer": {"name": "sgd", "lr": 0.05},
        "algorithm": "parallel_sgd",
        "record": {"every": 1, "evaluate_every": 2},
    }
    return decentral.run(config, **keys)


def resumed(make, make_loss, out, **keys):
    for steps in 3, 6, 9:
        result = run(make, make_loss(), steps=steps, out=out, auto_resume=True, **keys)
    return result


def plain_loop(make, loss):
    torch.manual_seed(0)
    model = make().double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    for _ in range(9):
        optimizer.zero_grad()
        loss(model(DATA[0]), DATA[1]).backward()
        optimizer.step()
    return model


class Annealed(nn.Linear):
    """Counts its passes in either mode."""

    def __init__(self):
        super().__init__(4, 1)
        self.temperature, self.calls, self.phase, self.is_warm = 4.0, 0, "cold", None

    def forward(self, x):
        self.calls += 1
        if self.training:
            self.temperature *= 0.9
            self.phase, self.is_warm, self.last = "warm", True, x.detach()
        return super().forward(x) / self.temperature + 0.01 * self.calls


class Cached(nn.Linear):
    def __init__(self, kind):
        super().__init__(4, 1)
        self.kind, self.length = kind, 0.0 if kind == "in place" else 0
        if kind == "attribute":
            self.table = None
        elif kind == "array":
            self.table = np.zeros(0)
        else:
            dtype = torch.int64 if kind == "integers" else torch.float64
            table = torch.zeros(0 if kind == "buffer" else 100, dtype=dtype)
            self.register_buffer("table", table, persistent=False)

    def forward(self, x):
        if self.length < 100:
            self.length += 100
            if self.kind in ("in place", "integers"):
                self.table.fill_(2)
            else:
                self.table = np.full(100, 2.0) if self.kind == "array" else x.new_full([100], 2)
        return super().forward(x) * self.table[99]


class WarmedUp(nn.Module):
    """Has an index into its history."""

    def __init__(self):
        super().__init__()
        self.batches, self.history = 0, []

    def forward(self, output, target):
        loss = F.mse_loss(output, target)
        if not self.training:
            return loss
        self.history.append(loss.detach())
        self.batches += 1
        return loss * self.batches / 9 + 0 * self.history[self.batches - 1]


@pytest.mark.parametrize("engine", ["sim", "ray"])
@pytest.mark.nightly_except("sim")
def test_a_resumed_run_and_each_returned_model_have_the_values_of_a_plain_loop(
    engine, tmp_path, request
):
    if engine == "ray":
        request.getfixturevalue("cluster")
    plain = plain_loop(Annealed, WarmedUp())
    keys = {"engine": engine, "ema": 0.5, "record.metric_for_best_model": "loss"}
    result = resumed(Annealed, WarmedUp, tmp_path, **keys)
    read_again = run(Annealed, WarmedUp(), out=tmp_path, auto_resume=True, **keys)
    for each in result, read_again:
        torch.testing.assert_close(each.model.weight, plain.weight)
        assert each.best_model.calls == each.summary["best"]["step"]
        for model in each.model, each.ema_model:
            for name in "temperature", "calls", "phase", "is_warm":
                assert repr(getattr(model, name)) == repr(getattr(plain, name))


@pytest.mark.parametrize("kind", ["attribute", "array", "buffer", "in place", "integers"])
def test_a_number_never_describes_a_cache_that_is_absent(kind, tmp_path):
    result = resumed(lambda: Cached(kind), lambda: F.mse_loss, tmp_path, record={})
    torch.testing.assert_close(result.model(X), plain_loop(lambda: Cached(kind), F.mse_loss)(X))


def test_a_new_worker_gets_the_values():
    faults = [{"kind": "kill", "worker": 0, "step": 4}]
    result = run(Annealed, faults=faults, on_worker_failure="replace")
    assert result.model.calls == 9


def test_a_trained_loss_is_returned_with_its_values():
    loss = WarmedUp()
    loss.scale = nn.Parameter(torch.ones(()))
    loss.register_forward_hook(lambda layer, _, value: value * layer.scale)
    assert run(Annealed, loss).loss_module.batches == 9


def test_containers_keep_their_types_and_a_switched_mode_is_restored():
    def make():
        model = nn.Sequential(nn.Linear(1, 1), nn.Dropout())
        model.recent, model.counts = deque(maxlen=2), defaultdict(int)
        model.stats, model.beta = {"a.b": 0}, 0
        return model

    model, fresh = make(), make()
    changed = ChangedTensors(model, None)
    model.recent += [1.0, 2.0]
    model.counts[3] += 1
    model.stats["a.b"], model.beta = 2, np.float32(0.5)
    model[1].eval()
    torch.save(changed.state_dict(model, None), file := io.BytesIO())
    ChangedTensors(fresh, None).load_state_dict(fresh, None, load_safely(file))
    for name in "recent", "counts", "stats", "beta":
        assert repr(getattr(fresh, name)) == repr(getattr(model, name))
    assert [layer.training for layer in fresh.modules()] == [True, True, False]


class Projected(nn.Module):
    def __init__(self, prototypes):
        super().__init__()
        self.inner = nn.Module()
        self.inner.prototypes = prototypes

    def forward(self, output, target):
        return F.mse_loss(output @ self.inner.prototypes, target)


@pytest.mark.parametrize("is_module", [False, True])
def test_a_restart_restores_a_tensor_also_in_the_loss_that_shares_it(is_module, tmp_path):
    def train(start, **keys):
        shared = torch.randn(1, 1, generator=torch.Generator().manual_seed(start)).double()
        initial = shared.clone()

        def make():
            model = nn.Linear(4, 1)
            model.prototypes = shared
            return model

        loss = Projected(shared) if is_module else lambda y, t: F.mse_loss(y @ shared.to(y), t)
        result = run(make, loss, **keys)
        assert shared.equal(initial)
        return result

    train(0, steps=4, out=tmp_path, auto_resume=True)
    assert same_model(train(1, out=tmp_path, auto_resume=True), train(0))
