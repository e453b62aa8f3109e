"""Python values that training changes go wherever the weights go."""

import io
from collections import Counter, OrderedDict, defaultdict, deque
from functools import partial

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

import decentral
from decentral.training.model.changed_tensors import ChangedTensors
from decentral.training.model.changed_values import ChangedValues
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


def test_a_long_history_of_tensors_is_restored_and_returned(tmp_path):
    class Remembering(nn.Linear):
        def __init__(self):
            super().__init__(4, 1)
            self.count, self.history = 0, []

        def forward(self, x):
            if self.training:
                self.history += [self.bias.detach() * n for n in range(20)]
                self.count += 20
            return super().forward(x) + self.history[self.count // 2] if self.count else x[:, :1]

    model = resumed(Remembering, lambda: F.mse_loss, tmp_path).model
    torch.testing.assert_close(model.history, plain_loop(Remembering, F.mse_loss).history)


@pytest.mark.parametrize("kind", ["attribute", "array", "buffer", "in place", "integers"])
def test_a_number_never_describes_a_cache_that_is_absent(kind, tmp_path):
    result = resumed(lambda: Cached(kind), lambda: F.mse_loss, tmp_path, record={})
    torch.testing.assert_close(result.model(X), plain_loop(lambda: Cached(kind), F.mse_loss)(X))


class Guarded(nn.Module):
    """Has a flag or a key for something that no checkpoint holds."""

    def __init__(self, kind, has_counter=False):
        super().__init__()
        self.has_counter = has_counter
        self.kind, self.key = kind, 0
        self.function, self.prior = torch.relu, torch.distributions.Normal(0.0, 1.0)
        self.first, self.last = nn.Linear(4, 4), nn.Linear(4, 1)
        self.first.register_buffer("table", torch.ones(4), persistent=False)
        self.register_buffer("table", None, persistent=False)
        self.register_buffer("step", torch.tensor(0))

    def build(self, x):
        if self.kind == "layer":
            self.activation = nn.Tanh()
        elif self.kind == "hook":
            self.first.register_forward_hook(lambda layer, inputs, output: output.tanh())
        elif self.kind == "gradient hook":
            self.first.weight.register_hook(lambda gradient: gradient * 0)
        elif self.kind == "function":
            self.function = torch.tanh
        elif self.kind == "distribution":
            self.prior = torch.distributions.Normal(2.0, 1.0)
        elif self.kind == "frozen":
            self.first.requires_grad_(False)
        elif self.kind == "filled in a child":
            self.first.table.fill_(2)
        elif self.kind == "resized in a child":
            self.first.table = x.new_full([1], 2)
        elif self.kind == "function in a child":
            self.first.function = torch.tanh
        else:
            self.table = x.new_full([4], 2)

    def forward(self, x):
        self.step += self.training
        key = {"float key": 0.5, "resized in a child": 1}.get(self.kind, True)
        if self.has_counter:
            if self.key == 0:
                self.build(x)
            self.key += 1
        elif self.key != key and (self.kind != "frozen" or self.step >= 2):
            self.build(x)
            self.key = key
        hidden = self.first(x) * self.first.table
        if self.kind == "layer":
            hidden = self.activation(hidden)
        elif self.kind == "function in a child":
            hidden = self.first.function(hidden)
        elif self.kind == "float key":
            hidden = hidden * self.table
        return self.last(self.function(hidden) + self.prior.mean)


GUARDED = ["layer", "hook", "frozen", "float key", "gradient hook", "function", "distribution"]
GUARDED += ["filled in a child", "resized in a child", "function in a child"]


@pytest.mark.parametrize("kind", GUARDED)
def test_a_flag_is_never_restored_without_what_it_guards(kind, tmp_path):
    result = resumed(lambda: Guarded(kind), lambda: F.mse_loss, tmp_path, record={})
    torch.testing.assert_close(result.model(X), plain_loop(lambda: Guarded(kind), F.mse_loss)(X))


@pytest.mark.parametrize("kind", ["layer", "hook", "filled in a child", "function in a child"])
def test_a_counter_is_never_restored_without_what_it_guards(kind, tmp_path):
    make = partial(Guarded, kind, has_counter=True)
    result = resumed(make, lambda: F.mse_loss, tmp_path, record={})
    torch.testing.assert_close(result.model(X), plain_loop(make, F.mse_loss)(X))


def test_a_counter_is_restored_above_activations_which_are_not_stored(tmp_path):
    class Encoder(nn.Linear):
        def forward(self, x):
            self.mean = super().forward(x)
            self.posterior = torch.distributions.Normal(self.mean, 1.0)
            return self.mean

    class Counting(nn.Sequential):
        calls = 0

        def forward(self, x):
            self.calls += self.training
            return super().forward(x)

    model = resumed(lambda: Counting(Encoder(4, 1)), lambda: F.mse_loss, tmp_path).model
    assert model.calls == 9
    assert not hasattr(model[0], "mean")


def test_a_hidden_state_is_restored_with_its_batch_size(tmp_path):
    class Recurrent(nn.RNNCell):
        def __init__(self):
            super().__init__(4, 1)
            self.batch, self.hidden = 0, None

        def forward(self, x):
            if self.batch != len(x):
                self.batch, self.hidden = len(x), x.new_zeros(len(x), 1)
            self.hidden = super().forward(x, self.hidden.detach())
            return self.hidden

    result = resumed(Recurrent, lambda: F.mse_loss, tmp_path, record={}, workers=1)
    torch.testing.assert_close(result.model(X), plain_loop(Recurrent, F.mse_loss)(X))


class AboveCaches(nn.Module):
    def __init__(self):
        super().__init__()
        self.cached, self.frozen = Cached("buffer"), Guarded("frozen")
        self.temperature, self.calls, self.is_late = 4.0, 0, False

    def forward(self, x):
        self.calls += 1
        if self.training:
            self.temperature *= 0.9
        output = self.cached(x) + self.frozen(x)
        return output / self.temperature + 0.01 * self.calls + self.is_late


@pytest.mark.parametrize("engine", ["sim", "ray"])
@pytest.mark.nightly_except("sim")
def test_values_above_a_cache_are_restored_if_they_keep_changing_or_a_hook_sets_them(
    engine, tmp_path, request
):
    if engine == "ray":
        request.getfixturevalue("cluster")

    def before_step(model, now):
        if now.step == 1:
            model.is_late = True

    def train(**keys):
        torch.manual_seed(0)
        task = decentral.Task(AboveCaches(), F.mse_loss, DATA, DATA, before_step=before_step)
        return run(AboveCaches, task={"name": task, "sampling": "full"}, **keys).model

    for steps in 3, 6, 9:
        model = train(steps=steps, out=tmp_path, auto_resume=True, engine=engine)
    assert (model.calls, model.is_late) == (9, True)
    assert model.temperature == pytest.approx(4 * 0.9**9)
    torch.testing.assert_close(model.state_dict(), train().state_dict())


@pytest.mark.parametrize(
    ("value", "is_stored"),
    [
        (deque([1.0], maxlen=3), True),
        (defaultdict(list, {1: [deque([2])]}), True),
        (Counter("aab"), True),
        (OrderedDict(a=1), True),
        (defaultdict(lambda: 1, a=2), False),
    ],
)
def test_a_new_container_keeps_its_type_or_is_left_out(value, is_stored):
    model, fresh = nn.Linear(1, 1), nn.Linear(1, 1)
    model.created = fresh.created = None
    changed = ChangedTensors(model, None)
    model.created = value
    torch.save(changed.state_dict(model, None), file := io.BytesIO())
    ChangedTensors(fresh, None).load_state_dict(fresh, None, load_safely(file))
    assert repr(fresh.created) == repr(value if is_stored else None)


def test_a_copy_in_another_precision_gets_a_float_above_a_cache():
    model, precise = AboveCaches(), AboveCaches().double()
    model(X.float())
    assert ChangedValues(precise, None).state_dict(model, None) == {"model.temperature": 3.6}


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


def test_a_list_that_release_0_15_has_stacked_is_loaded():
    model, rows = nn.Linear(1, 1), torch.arange(6.0).view(3, 2)
    stacked = {"container": "list", "argument": None, "items": {"tensor": rows, "is_cpu": True}}
    ChangedTensors(model, None).load_state_dict(model, None, {"model.history": stacked})
    torch.testing.assert_close(model.history, [*rows])
