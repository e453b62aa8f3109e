"""Collated batches, kept activations and recurrent layers are stacked, with unchanged results."""

import itertools
import random
import threading
from collections import UserDict, deque
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import ClassVar

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import default_collate

import decentral
from decentral.engines.experiment import build
from decentral.engines.simulator import pass_sizes
from decentral.engines.simulator.fast.parallel_passes import shares_only_constants
from decentral.engines.simulator.stacked_pass import StackedPass

pytestmark = pytest.mark.slow

WORKERS, STEPS = 5, 6
X = torch.randn(90, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)
PAIRS = [*zip(X, Y, strict=True)]
RAGGED = [(X[i : i + 1 + i % 5], Y[i]) for i in range(80)]
MEMORY = torch.zeros(2, 4, dtype=torch.float64)


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 3)).double()


def run(task, accumulate=1, **keys):
    config = {"workers": WORKERS, "steps": STEPS, "algorithm": "parallel_sgd"}
    config |= {"optimizer": {"name": "sgd", "lr": 0.3}, "gradient": {"accumulate": accumulate}}
    return decentral.run(config | {"task": {"name": task, "batch_size": 2}}, **keys)


def assert_plain(result, model, loss, data, collate=default_collate, accumulate=1):
    sampler = build(result.config).data.sampler([*range(WORKERS)])
    optimizer = torch.optim.SGD(model.parameters(), 0.3)
    for step in range(STEPS):
        optimizer.zero_grad()
        for micro in range(step * accumulate, (step + 1) * accumulate):
            for row, indices in enumerate(sampler.indices(micro)):
                torch.manual_seed(sampler.seed(micro, row))
                (loss(model, collate([data[i] for i in indices])) / WORKERS / accumulate).backward()
        optimizer.step()
    torch.testing.assert_close(result.model.state_dict(), model.state_dict(), rtol=1e-9, atol=1e-12)


@pytest.fixture
def widths(monkeypatch):
    """The number of workers in each stacked pass."""
    found, vmapped = [], StackedPass.vmapped

    def noting(self, model, parameters, buffers, batch):
        found.append(len(batch[0]))
        return vmapped(self, model, parameters, buffers, batch)

    monkeypatch.setattr(StackedPass, "vmapped", noting)
    return found


@dataclass
class Scaled:
    x: torch.Tensor
    y: torch.Tensor
    scale: int


class WithAttribute(UserDict):
    scale = 1


def padded(samples):
    x, y = zip(*samples, strict=True)
    return pad_sequence(x, batch_first=True), torch.stack(y)


def scaled(samples):
    x, y = default_collate(samples)
    return Scaled(x, y, int(y[0]))


def with_attribute(samples):
    batch = WithAttribute(zip("xy", default_collate(samples), strict=True))
    batch.scale = int(batch["y"][0])
    return batch


def in_one_memory(samples):
    x, y = default_collate(samples)
    return MEMORY[: len(x)].copy_(x), y


def of_pair(model, batch):
    return cross_entropy(model(batch[0]), batch[1])


def of_sequences(model, batch):
    return cross_entropy(model(batch[0]).mean(1), batch[1])


def of_fields(model, batch):
    return cross_entropy(model(batch.x) * batch.scale, batch.y)


def of_entries(model, batch):
    return cross_entropy(model(batch["x"]) * batch.scale, batch["y"])


COLLATED = {
    "equal shapes": (of_pair, PAIRS, lambda samples: tuple(default_collate(samples))),
    "padding": (of_sequences, RAGGED, padded),
    "a number": (of_fields, PAIRS, scaled),
    "an attribute": (of_entries, PAIRS, with_attribute),
    "one memory": (of_pair, PAIRS, in_one_memory),
}


@pytest.mark.parametrize("accumulate", [1, 2])
@pytest.mark.parametrize("name", COLLATED)
def test_collated_batches_of_one_form_are_stacked(name, accumulate, widths):
    loss, data, collate = COLLATED[name]
    result = run(decentral.Task(network(), loss, data, collate=collate), accumulate)
    assert_plain(result, network(), loss, data, collate, accumulate)
    assert max(widths) > 2  # the trial has two workers


@pytest.mark.parametrize("accumulate", [1, 3])
@pytest.mark.parametrize("length", [3, 4, 5])
def test_a_later_shape_may_reach_code_that_cannot_be_stacked(length, accumulate):
    def loss(model, batch):
        factor = batch[0].abs().max().item() if batch[0].shape[1] == length else 1
        return factor * of_sequences(model, batch)

    result = run(decentral.Task(network(), loss, RAGGED, collate=padded), accumulate)
    assert_plain(result, network(), loss, RAGGED, padded, accumulate)


class Trainer:
    def __init__(self):
        self.model, self.hidden = network(), []
        self.model.register_forward_pre_hook(self.clear)
        self.model[1].register_forward_hook(self.keep)

    def clear(self, model, inputs):
        self.hidden.clear()

    def keep(self, layer, inputs, output):
        self.hidden.append(output)

    def loss(self, output, target):
        return cross_entropy(output, target) + self.hidden[0].abs().mean()


def test_a_hook_that_keeps_an_activation_for_the_loss_is_stacked(widths):
    trainer, plain = Trainer(), Trainer()
    result = run(decentral.Task(trainer.model, trainer.loss, (X, Y), (X, Y)))
    assert_plain(result, plain.model, lambda model, b: plain.loss(model(b[0]), b[1]), PAIRS)
    assert widths.count(WORKERS) >= STEPS
    expected = plain.loss(plain.model(X), Y).item()
    assert result.summary["final"]["eval_loss"] == pytest.approx(expected)
    assert trainer.hidden == []


class Checked(nn.Module):
    """Raises an error if the activation of its last pass is NaN."""

    last = None

    def forward(self, output, target):
        if self.last is not None:
            torch.distributions.Normal(self.last.detach(), 1)
        self.last = output.tanh()
        return cross_entropy(output, target)


def test_the_nan_of_the_trial_does_not_fail_a_run():
    assert_plain(run(decentral.Task(network(), Checked(), (X, Y))), network(), of_pair, PAIRS)


class Keeping(nn.Sequential):
    def forward(self, x):
        self.hidden = self[1](self[0](x))
        return self[2](self.hidden)


def test_evaluations_do_not_end_the_stacking_of_kept_activations(widths):
    record = {"every": 2, "evaluate_every": 2}
    run(decentral.Task(Keeping(*network()), cross_entropy, (X, Y), (X, Y)), record=record)
    assert widths.count(WORKERS) == STEPS


class Positions(nn.Sequential):
    """Has a table that grows with the longest sequence."""

    def __init__(self):
        super().__init__(*network())
        self.grow(4)

    def grow(self, length):
        self.length = length
        self.register_buffer("table", torch.arange(length).double()[:, None], persistent=False)

    def forward(self, x):
        if x.shape[1] > self.length:
            self.grow(x.shape[1])
        return super().forward(x + self.table[: x.shape[1]])


@pytest.mark.parametrize("seed", range(3))
def test_a_cache_may_grow_with_a_batch_that_no_other_worker_has(seed):
    data = [(x[:4], y) for x, y in RAGGED[:39]] + [(X[:9], Y[0])]
    result = run(decentral.Task(Positions(), of_sequences, data, collate=padded), seed=seed)
    assert_plain(result, Positions(), of_sequences, data, padded)


def test_a_run_that_has_stopped_stacking_resumes_with_the_same_draws(tmp_path):
    first = None

    def loss(model, batch):
        loss = of_sequences(model, batch)
        if batch[0].shape[1] == 5:
            return random.random() * loss
        return loss if batch[0].shape[1] == first else torch.rand(()) * loss

    data = [(x[:4], y) for x, y in RAGGED[:39]] + [(X[:5], Y[0])]
    task = decentral.Task(network(), loss, data, collate=padded)
    sampler = build(run(task, steps=1).config).data.sampler([0])
    first = max(len(data[index][0]) for index in sampler.indices(0)[0])  # the trial draws nothing
    whole = run(task, steps=8).model
    run(task, steps=4, out=tmp_path, checkpoint={"every": 4})
    resumed = run(task, steps=8, out=tmp_path, checkpoint={"every": 4}, auto_resume=True).model
    torch.testing.assert_close(resumed.state_dict(), whole.state_dict(), rtol=0, atol=0)


def test_an_own_schedule_may_change_what_the_loss_reads():
    class Settings:
        factor = 1

    def schedule(optimizer):
        def rate(step):
            Settings.factor = int(step < 70)
            return 1.0

        return torch.optim.lr_scheduler.LambdaLR(optimizer, rate)

    def loss(output, target):
        return Settings.factor * cross_entropy(output, target)

    task = decentral.Task(network(), loss, (X, Y))
    short, long = (run(task, steps=n, lr_schedule={"name": schedule}).model for n in (70, 90))
    torch.testing.assert_close(long.state_dict(), short.state_dict())


class Sequences(nn.Module):
    """Reads each sample as two time steps, and uses all results of its recurrent layer."""

    def __init__(self, kind, learns_start=False, **options):
        super().__init__()
        torch.manual_seed(0)
        self.layer = kind(2, options.pop("hidden_size", 3), **options).double()
        count = self.layer.num_layers * (1 + self.layer.bidirectional)
        self.start = nn.Parameter(torch.randn(count, 1, 3).double()) if learns_start else None

    def forward(self, x):
        x = x.view(-1, 2, 2)
        start = None if self.start is None else self.start.expand(-1, len(x), -1).contiguous()
        output, final = self.layer(x if self.layer.batch_first else x.transpose(0, 1), start)
        output = output if self.layer.batch_first else output.transpose(0, 1)
        final = torch.cat(final if isinstance(final, tuple) else [final], -1)
        weights = torch.arange(1, len(final) + 1).view(-1, 1, 1)  # so that their order matters
        return torch.cat([output.flatten(1), (weights * final).sum(0)], 1)


def normalized():
    model = Sequences(nn.GRU)
    nn.utils.parametrizations.weight_norm(model.layer, "weight_hh_l0")
    return model


DEEP = {"num_layers": 2, "bidirectional": True}
RECURRENT = {  # the model, and whether it is stacked
    "lstm": (lambda: Sequences(nn.LSTM, batch_first=True), True),
    "deep lstm": (lambda: Sequences(nn.LSTM, **DEEP, dropout=0.3), True),
    "gru": (lambda: Sequences(nn.GRU, learns_start=True, **DEEP), True),
    "gru without biases": (lambda: Sequences(nn.GRU, bias=False, batch_first=True), True),
    "tanh": (lambda: Sequences(nn.RNN, **DEEP), True),
    "relu": (lambda: Sequences(nn.RNN, nonlinearity="relu"), True),
    "weight norm": (normalized, False),
    "projected": (lambda: Sequences(nn.LSTM, proj_size=2), False),
    "large": (lambda: Sequences(nn.LSTM, hidden_size=200), False),
}


@pytest.mark.parametrize("name", RECURRENT)
def test_recurrent_layers_are_stacked(name, widths):
    make, is_stacked = RECURRENT[name]
    result = run(decentral.Task(make(), cross_entropy, (X, Y), (X, Y)), record={"every": 2})
    assert widths.count(WORKERS) == STEPS * is_stacked
    assert_plain(result, make(), of_pair, PAIRS)


class Noisy(nn.Module):
    def __init__(self, noise):
        super().__init__()
        self.network, self.noise = network(), noise

    def forward(self, x):
        return self.noise(self.network[1:](self.noise(self.network[0](x))))


def drop_in_place(x):
    nn.functional.dropout(x, 0.3, inplace=True)
    return x


NOISES = {  # the function, and whether it is stacked
    "dropout": (nn.Dropout(0.3), True),
    "in place": (drop_in_place, True),
    "randn_like": (lambda x: x + 0.1 * torch.randn_like(x), True),
    "randn": (lambda x: x + 0.1 * torch.randn(x.shape), False),
}


@pytest.mark.parametrize("name", NOISES)
def test_collated_workers_draw_the_numbers_of_a_plain_loop(name, widths):
    noise, is_stacked = NOISES[name]
    task = decentral.Task(Noisy(noise), of_sequences, RAGGED, collate=padded)
    result = run(task, accumulate=2)
    assert (max(widths) > 2) == is_stacked
    assert_plain(result, Noisy(noise), of_sequences, RAGGED, padded, accumulate=2)


@pytest.mark.parametrize("length", [3, 4, 5])
def test_draws_that_only_a_later_shape_reaches_are_those_of_a_plain_loop(length):
    def noise(x):
        return nn.functional.dropout(x, 0.3) if x.shape[1] == length else x

    result = run(decentral.Task(Noisy(noise), of_sequences, RAGGED, collate=padded))
    assert_plain(result, Noisy(noise), of_sequences, RAGGED, padded)


@pytest.mark.parametrize("length", [2, 3, 4, 5])
def test_a_later_shape_may_add_draws_of_another_kind(length):
    def noise(x):
        x = nn.functional.dropout(x, 0.3)
        return x + 0.1 * torch.randn(x.shape) if x.shape[1] == length else x

    result = run(decentral.Task(Noisy(noise), of_sequences, RAGGED, collate=padded))
    assert_plain(result, Noisy(noise), of_sequences, RAGGED, padded)


def test_attention_without_dropout_stays_stacked(widths):
    def make():
        torch.manual_seed(0)
        attention = nn.TransformerEncoderLayer(4, 2, 8, dropout=0.0, batch_first=True)
        return nn.Sequential(attention, network()).double()

    def collate(samples):
        x, y = default_collate(samples)
        return x.unsqueeze(1).repeat(1, 3, 1), y

    result = run(decentral.Task(make(), of_sequences, PAIRS, collate=collate))
    assert widths.count(WORKERS) == STEPS
    assert_plain(result, make(), of_sequences, PAIRS, collate)


def convolutional():
    torch.manual_seed(0)
    layers = nn.Unflatten(1, (1, 2, 2)), nn.Conv2d(1, 4, 1), nn.Dropout2d(0.3), nn.Flatten()
    return nn.Sequential(*layers, nn.Linear(16, 3), nn.Dropout(0.3)).double()


@pytest.mark.parametrize("chunk", [1, 2])
def test_convolutions_with_dropout_run_in_threads_and_equal_a_plain_loop(chunk, monkeypatch):
    monkeypatch.setitem(pass_sizes.CHUNK_WORKERS_WITH_CONVOLUTIONS, "cpu", chunk)
    threads, call = set(), StackedPass.__call__

    def noting(*arguments):
        threads.add(threading.current_thread())
        return call(*arguments)

    monkeypatch.setattr(StackedPass, "__call__", noting)
    result = run(decentral.Task(convolutional(), cross_entropy, (X, Y)), sim={"threads": 2})
    assert threads - {threading.current_thread()}
    assert_plain(result, convolutional(), of_pair, PAIRS)


KEPT = []


def keep(layer, inputs, output):
    KEPT.append(output)


def with_kept(model, batch):
    return of_pair(model, batch) + KEPT.pop().abs().mean()


def with_global_list(model):
    model[1].register_forward_hook(keep)
    return model, with_kept


FOUND = {}


def store(layer, inputs, output):
    FOUND["hidden"] = output


def with_found(model, batch):
    return of_pair(model, batch) + FOUND["hidden"].abs().mean()


def with_global_dict(model):
    model[1].register_forward_hook(store)
    return model, with_found


def test_a_hook_may_keep_an_activation_in_a_global_dict(widths):
    for callbacks in [], [lambda progress: None]:  # the second run finds what the first has left
        result = run(decentral.Task(*with_global_dict(network()), (X, Y)), callbacks=callbacks)
        assert_plain(result, *with_global_dict(network()), PAIRS)
        run(decentral.Task(*with_global_dict(network()), (X, Y)), steps=1)
    assert widths.count(WORKERS) >= 2 * STEPS


TOTAL = 0


def with_global_sum(model):
    def add(layer, inputs, output):
        global TOTAL
        TOTAL += output.abs().mean()

    def loss(model, batch):
        global TOTAL
        value, TOTAL = of_pair(model, batch) + TOTAL, 0
        return value

    model[1].register_forward_hook(add)
    return model, loss


def with_closure_sum(model):
    total = 0

    def add(layer, inputs, output):
        nonlocal total
        total += output.abs().mean()

    def loss(model, batch):
        nonlocal total
        value, total = of_pair(model, batch) + total, 0
        return value

    model[1].register_forward_hook(add)
    return model, loss


class Penalties:
    kept: ClassVar = []


def with_class_attribute(model):
    model[1].register_forward_hook(lambda layer, inputs, output: Penalties.kept.append(output))
    return model, lambda model, batch: of_pair(model, batch) + Penalties.kept.pop().abs().mean()


MANAGER = SimpleNamespace(kept=[])


def with_global_object(model):
    model[1].register_forward_hook(lambda layer, inputs, output: MANAGER.kept.append(output))
    return model, lambda model, batch: of_pair(model, batch) + MANAGER.kept.pop().abs().mean()


class Sharing(nn.Module):
    found: ClassVar = {}

    def forward(self, x):
        self.found["hidden"] = x
        return x


def with_shared_attribute(model):
    def loss(model, batch):
        return of_pair(model, batch) + model[2].found["hidden"].abs().mean()

    return model.insert(2, Sharing()), loss


def with_deque(model):
    kept = deque()
    model[1].register_forward_hook(lambda layer, inputs, output: kept.appendleft(output))
    return model, lambda model, batch: of_pair(model, batch) + kept.pop().abs().mean()


def with_hook_on_all_layers(model):
    """The hook stores nothing in its first call, and the loss leaves nothing behind."""
    kept = []

    def keep_if_convolution(layer, inputs, output):
        if isinstance(layer, nn.Conv2d):
            kept.append(output)

    def loss(model, batch):
        scores = model(batch[0])
        penalty = kept.pop().abs().mean()
        return cross_entropy(scores, batch[1]) + penalty

    for layer in model:
        layer.register_forward_hook(keep_if_convolution)
    return model, loss


def with_sum_over_some_layers(model):
    total = 0

    def add_if_convolution(layer, inputs, output):
        nonlocal total
        if isinstance(layer, nn.Conv2d):
            total += output.abs().mean()

    def loss(model, batch):
        nonlocal total
        scores = model(batch[0])
        penalty, total = total, 0
        return cross_entropy(scores, batch[1]) + penalty

    for layer in model:
        layer.register_forward_hook(add_if_convolution)
    return model, loss


def with_list_slot(model):
    slots = [None]

    def keep_in_slot(layer, inputs, output):
        slots[0] = output

    def loss(model, batch):
        scores = model(batch[0])
        penalty, slots[0] = slots[0].abs().mean(), None
        return cross_entropy(scores, batch[1]) + penalty

    model[1].register_forward_hook(keep_in_slot)
    return model, loss


def with_list_beside_a_table(model):
    table = [dict.fromkeys("abcdef", 0.5) for _ in range(1000)]
    found = {"student": {"features": []}}

    def loss(model, batch):
        scores = model(batch[0])
        penalty = found["student"]["features"].pop().abs().mean()
        return cross_entropy(scores, batch[1]) + table[0]["a"] * penalty

    model[1].register_forward_hook(lambda _, x, y: found["student"]["features"].append(y))
    return model, loss


def store_in(found, layer, inputs, output):
    found["hidden"] = output


def with_partial_and_closure(model):
    found = {}
    model[1].register_forward_hook(partial(store_in, found))
    return model, lambda model, batch: of_pair(model, batch) + found["hidden"].abs().mean()


BOUND = {}


def with_partial_and_global(model):
    BOUND.clear()
    model[1].register_forward_hook(partial(store_in, BOUND))
    return model, lambda model, batch: of_pair(model, batch) + BOUND["hidden"].abs().mean()


@pytest.fixture
def overlapping_passes(monkeypatch):
    """Let two threads meet between their hooks and their losses, if passes run in threads."""
    monkeypatch.setitem(pass_sizes.CHUNK_WORKERS_WITH_CONVOLUTIONS, "cpu", 2)
    meeting, flatten = threading.Barrier(2), nn.Flatten.forward

    def after_another_thread(self, x):
        if threading.current_thread() is not threading.main_thread():
            with suppress(threading.BrokenBarrierError):
                meeting.wait(0.5)
        return flatten(self, x)

    monkeypatch.setattr(nn.Flatten, "forward", after_another_thread)


@pytest.mark.parametrize(
    "with_hook",
    [
        with_global_dict,
        with_global_list,
        with_global_sum,
        with_closure_sum,
        with_class_attribute,
        with_global_object,
        with_shared_attribute,
        with_deque,
        with_partial_and_closure,
        with_partial_and_global,
    ],
)
@pytest.mark.usefixtures("overlapping_passes")
def test_a_pass_in_a_thread_gets_its_own_activation_from_an_outer_variable(with_hook):
    result = run(decentral.Task(*with_hook(convolutional()), (X, Y)), sim={"threads": 2})
    assert_plain(result, *with_hook(convolutional()), PAIRS)


def with_warm_up(model, settings):
    found = {}

    def store_if_on(layer, inputs, output):
        if settings.is_on:
            found["hidden"] = output

    def loss(model, batch):
        value = of_pair(model, batch)
        return value + found["hidden"].abs().mean() if settings.is_on else value

    model[1].register_forward_hook(store_if_on)
    return model, loss


@pytest.mark.usefixtures("overlapping_passes")
def test_a_pass_gets_its_own_activation_if_before_step_switches_a_hook_on():
    settings = SimpleNamespace(is_on=False)

    def switch_on(model, now):
        settings.is_on = now.step >= 2

    task = decentral.Task(*with_warm_up(convolutional(), settings), (X, Y), before_step=switch_on)
    result = run(task, sim={"threads": 2})
    model, loss = with_warm_up(convolutional(), settings)
    passes = itertools.count()

    def plain_loss(model, batch):
        settings.is_on = next(passes) >= 2 * WORKERS
        return loss(model, batch)

    assert_plain(result, model, plain_loss, PAIRS)


@pytest.mark.parametrize(
    "with_hook",
    [with_hook_on_all_layers, with_sum_over_some_layers, with_list_slot, with_list_beside_a_table],
)
def test_passes_take_turns_although_the_loss_undoes_its_write(with_hook):
    model, loss = with_hook(convolutional())
    assert not shares_only_constants([*model.modules(), loss])


class Keeper(nn.Identity):
    def forward(self, x):
        Keeper.latest = x
        return x


class Collector(nn.Identity):
    outputs = deque(maxlen=1)  # noqa: RUF012

    def forward(self, x):
        self.outputs.append(x)
        return x


@pytest.mark.parametrize("layer", [Keeper, Collector])
def test_passes_take_turns_if_a_layer_writes_to_its_class(layer):
    assert shares_only_constants([*convolutional().modules(), cross_entropy])
    assert not shares_only_constants([*convolutional().modules(), layer(), cross_entropy])


CALLS = 0


class Annealed(nn.Module):
    def forward(self, x):
        global CALLS
        CALLS += self.training
        return min(1.0, CALLS / 100) * x


def test_a_model_that_counts_in_a_global_variable_stops_a_run_of_several_workers():
    task = decentral.Task(nn.Sequential(network(), Annealed()), of_pair, (X, Y))
    with pytest.raises(decentral.RunError, match=r"variable CALLS.*before_step"):
        run(task)
    assert run(task, workers=1).summary["status"] == "done"


def test_forward_passes_overlap_if_they_only_read_outer_constants(monkeypatch):
    monkeypatch.setitem(pass_sizes.CHUNK_WORKERS_WITH_CONVOLUTIONS, "cpu", 2)
    meeting, flatten = threading.Barrier(2), nn.Flatten.forward
    arrivals, scale = set(), 0.5

    def with_another_thread(self, x):
        if threading.current_thread() is not threading.main_thread():
            arrivals.add(meeting.wait(60))
        return flatten(self, x)

    def loss(model, batch):
        parts = []
        parts.append(of_pair(model, batch) * scale)
        return sum(parts)

    monkeypatch.setattr(nn.Flatten, "forward", with_another_thread)
    run(decentral.Task(convolutional(), loss, (X, Y)), workers=4, sim={"threads": 2})
    assert arrivals == {0, 1}


@pytest.mark.parametrize(("workers", "is_stacked"), [(4, False), (8, True)])
def test_few_workers_keep_the_fused_lstm_of_torch(workers, is_stacked, widths):
    task = decentral.Task(Sequences(nn.LSTM).float(), cross_entropy, (X.float(), Y))
    run(task, workers=workers)
    assert widths.count(workers) == STEPS * is_stacked


def test_a_recurrent_model_has_the_draws_of_a_plain_loop_if_a_hook_switches_dropout_on(widths):
    def make():
        return nn.Sequential(Sequences(nn.GRU), nn.Dropout(0.0))

    def switch_on(model, now):
        model[1].p = 0.5 * (now.step >= 2)

    def loss(model, batch):
        model[1].p = 0.5 * (next(passes) >= 2 * WORKERS)
        return of_pair(model, batch)

    passes = itertools.count()
    result = run(decentral.Task(make(), cross_entropy, (X, Y), before_step=switch_on))
    assert widths.count(WORKERS) == STEPS
    assert_plain(result, make(), loss, PAIRS)
