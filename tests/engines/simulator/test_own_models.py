"""The simulator computes what a plain loop over torch modules computes, or refuses the model."""

import copy
import logging
import random
from functools import partial

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

import decentral
from decentral.config.reading import load
from decentral.engines.experiment import build
from decentral.engines.simulator.stacked_gradient import StackedGradient
from decentral.tasks import Sampler
from decentral.training.model.flat_model import FlatModel
from decentral.training.model.module_gradient import ModuleGradient
from tests.helpers.own_layers import LAYERS, NOISES, WIDTH, Noisy, Warms

pytestmark = pytest.mark.slow

CLASSES, SAMPLES, PERIOD = 3, 90, 4
_draws = torch.Generator().manual_seed(0)
X = torch.randn(SAMPLES, WIDTH, generator=_draws, dtype=torch.float64)
Y = (X[:, :CLASSES] + torch.randn(SAMPLES, CLASSES, generator=_draws)).argmax(1)


class Anneals(nn.Module):
    """A loss that counts its calls in training."""

    def __init__(self):
        super().__init__()
        self.calls = 0

    def forward(self, output, target):
        self.calls += torch.is_grad_enabled()
        return F.cross_entropy(output, target, label_smoothing=1 / (2 + self.calls))


def regularised(model, batch):
    x, y = batch
    return F.cross_entropy(model(x), y) + 1e-2 * model[-1].weight.square().sum()


LOSSES = {
    "cross entropy": lambda: F.cross_entropy,
    "class weights": lambda: nn.CrossEntropyLoss(torch.tensor([1.0, 3, 0.5]).double()),
    "ignored class": lambda: partial(F.cross_entropy, ignore_index=1),
    "smoothed": lambda: nn.CrossEntropyLoss(label_smoothing=0.1),
    "takes the model": lambda: regularised,
    "counts its calls": Anneals,
}
OPTIMIZERS = {
    "sgd": (torch.optim.SGD, {"lr": 0.05, "momentum": 0.8, "weight_decay": 0.01}),
    # A larger eps, because Adam blows rounding up where a true gradient is zero.
    "adamw": (torch.optim.AdamW, {"lr": 0.01, "eps": 1e-4, "weight_decay": 0.1}),
    "rmsprop": (torch.optim.RMSprop, {"lr": 0.003, "eps": 1e-4}),
}


def model_of(layers):
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Linear(WIDTH, WIDTH), *(LAYERS[name][0]() for name in layers), nn.Linear(WIDTH, CLASSES)
    )


def config_of(task, workers=3, steps=6, optimizer="sgd", **keys):
    return {
        "workers": workers,
        "steps": steps,
        "dtype": "float64",
        "task": {"name": task, "batch_size": 12},
        "optimizer": {"name": optimizer, **OPTIMIZERS[optimizer][1]},
        "algorithm": {"name": "local_sgd", "period": PERIOD},
        "network": {"compute_ms": 1},
        "record": {"every": 1},
    } | keys


def floats_of(model):
    buffers = [buffer for buffer in model.buffers() if buffer.is_floating_point()]
    return [p for p in model.parameters() if p.requires_grad] + buffers


@torch.no_grad()
def average(models):
    for tensors in zip(*map(floats_of, models), strict=True):
        if not all(tensor.equal(tensors[0]) for tensor in tensors):
            mean = torch.stack(tensors).mean(0)
            for tensor in tensors:
                tensor.copy_(mean)


def plain_loop(config, make_model, make_loss):
    """Local SGD by hand: the loss of each step, and the mean model's state and test loss."""
    n = config["workers"]
    sampler = build(load(config)).data.sampler([*range(n)])
    models, losses = [make_model().double() for _ in range(n)], [make_loss() for _ in range(n)]
    kind, options = OPTIMIZERS[config["optimizer"]["name"]]
    optimizers = [kind([p for p in m.parameters() if p.requires_grad], **options) for m in models]

    def loss_of(worker, rows):
        model, loss = models[worker], losses[worker]
        if loss is regularised:
            return loss(model, (X[rows], Y[rows]))
        return loss(model(X[rows]), Y[rows])

    history = []
    for step in range(config["steps"]):
        history.append(0.0)
        for worker, rows in enumerate(sampler.indices(step)):
            optimizers[worker].zero_grad()
            loss = loss_of(worker, rows)
            loss.backward()
            for parameter in optimizers[worker].param_groups[0]["params"]:
                parameter.grad = parameter.grad.to_dense()
            optimizers[worker].step()
            history[-1] += loss.item() / n
        if (step + 1) % PERIOD == 0:
            average(models)
    average(models)
    with torch.no_grad():
        for same in zip(*(model.parameters() for model in models), strict=True):
            if not same[0].requires_grad:  # the mean model has the mean teacher
                same[0].copy_(torch.stack(same).mean(0))
    state = copy.deepcopy(models[0].state_dict())
    with torch.no_grad():
        models[0].eval()
        return history, state, loss_of(0, slice(None)).item()


def assert_as_a_plain_loop(layers, loss="cross entropy", **keys):
    task = decentral.Task(model_of(layers), LOSSES[loss](), (X, Y), (X, Y))
    config = config_of(task, **keys)
    result = decentral.run(config, **{"record.batch_size": len(X)})
    history, state, eval_loss = plain_loop(config, partial(model_of, layers), LOSSES[loss])
    np.testing.assert_allclose(result.metrics.loss, history, rtol=1e-9)
    torch.testing.assert_close(result.model.state_dict(), state, rtol=1e-9, atol=1e-9)
    assert result.summary["final"]["eval_loss"] == pytest.approx(eval_loss, rel=1e-9)


def warnings_of(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize("name", LAYERS)
def test_a_layer_trains_as_in_a_plain_loop_and_a_line_says_if_it_is_not_stacked(name, caplog):
    assert_as_a_plain_loop([name], steps=14)
    told = [text for text in warnings_of(caplog) if "each with its own module" in text]
    assert len(told) == (not LAYERS[name][1])


@pytest.mark.parametrize(
    "seed", [*range(6), *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(6, 24))]
)
def test_random_models_losses_and_optimizers_train_as_in_a_plain_loop(seed):
    """For more than 50 steps, after which passes may be replayed.

    A third of the models has only layers of torch, and another third can be stacked.
    """
    draws = random.Random(seed)
    stacked = [name for name in LAYERS if LAYERS[name][1]]
    layers = draws.choices([stacked[:3], stacked, [*LAYERS]][seed % 3], k=draws.randint(1, 4))
    keys = {"workers": draws.choice([1, 2, 3, 5]), "optimizer": draws.choice([*OPTIMIZERS])}
    assert_as_a_plain_loop(layers, draws.choice([*LOSSES]), steps=draws.randint(55, 62), **keys)


@pytest.mark.parametrize("name", ["activation checkpointing", "assigned buffers", "padding row"])
def test_a_model_that_is_too_large_to_stack_is_checked_too(name, monkeypatch):
    monkeypatch.setattr(
        "decentral.engines.simulator.choice_of_path.workers_at_once", lambda *given: 1
    )
    assert_as_a_plain_loop([name])


def test_a_difference_that_nobody_has_listed_is_found(monkeypatch, caplog):
    def wrong(indices, weight, **options):
        return F.embedding(indices, weight * 1.01 - 0.01 * weight.detach())

    monkeypatch.setattr("decentral.engines.simulator.fast.stacked_layers._embedding", wrong)
    assert_as_a_plain_loop(["padding row"])
    assert "another gradient of 1.table.weight" in warnings_of(caplog)[0]


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_rounding_is_no_reason_to_run_workers_one_by_one(dtype, caplog):
    task = decentral.Task(model_of(["views", "batch norm", "linear"] * 3), F.cross_entropy, (X, Y))
    decentral.run(config_of(task, dtype=dtype))
    assert not warnings_of(caplog)


def test_trials_before_the_run_leave_no_trace_in_the_loss():
    """These are the first batch, the check of stacking, and the timing of a step for the clock."""

    class Noting(Anneals):
        seen = []  # noqa: RUF012 copies of the loss share the attributes of a class

        def forward(self, output, target):
            value = super().forward(output, target)
            self.seen.extend([self.calls] * self.training)
            return value

    loss = Noting()
    task = decentral.Task(nn.Sequential(Warms(), nn.Linear(WIDTH, CLASSES)), loss, (X, Y))
    decentral.run(config_of(task, network={}))
    assert (Noting.seen[-1], loss.calls) == (6, 0)  # the run leaves no trace either


def gradients_of(noise, workers):
    """Of workers that all have the same model and the same samples."""
    torch.manual_seed(0)
    task = decentral.Task(Noisy(noise), F.cross_entropy, (X, Y))
    sampler = Sampler([torch.arange(1)] * 3, 16, 0, "replacement", workers)
    model = FlatModel(task.model, torch.float64)
    if len(workers) == 1:
        return ModuleGradient(model, task, sampler)
    return StackedGradient(model, task, sampler, len(workers))


@pytest.mark.parametrize("name", NOISES)
def test_each_worker_draws_its_own_numbers_which_follow_from_the_seed(name):
    noise, is_stacked = NOISES[name]
    first, again = gradients_of(noise, [0, 1, 2]), gradients_of(noise, [0, 1, 2])
    assert (first.modules is None) == is_stacked
    losses = first(5)
    assert len(losses.unique()) == 3
    assert not torch.equal(first(6), losses)
    assert torch.equal(again(5), losses)
    if not is_stacked:  # these are even the numbers of a worker on a cluster
        assert torch.equal(gradients_of(noise, [2])(5), losses[2])


def unseeded(workers, seed):
    scale = np.random.rand() + random.random()
    return decentral.Task(nn.Linear(WIDTH, CLASSES), F.cross_entropy, (X * scale, Y))


def test_a_task_need_not_seed_itself_and_a_run_leaves_the_generators_alone():
    ends = []
    for outside, seed in (1, 0), (2, 0), (2, 1):
        torch.manual_seed(outside), np.random.seed(outside), random.seed(outside)
        expected = torch.rand(()).item(), np.random.rand(), random.random()
        torch.manual_seed(outside), np.random.seed(outside), random.seed(outside)
        ends.append(decentral.run(config_of(unseeded, seed=seed)).metrics.loss.iloc[-1])
        assert (torch.rand(()).item(), np.random.rand(), random.random()) == expected
    assert ends[0] == ends[1] != ends[2]


def test_targets_that_a_callback_changes_count_also_after_passes_were_recorded(monkeypatch):
    def losses(changes=True):
        targets = Y.clone()

        def callback(progress):
            if changes and progress.step == 6:
                targets[::5] = -100

        task = decentral.Task(model_of([]), nn.CrossEntropyLoss(), (X, targets))
        return decentral.run(config_of(task, steps=12), callbacks=[callback]).metrics.loss

    expected = losses()
    monkeypatch.setattr("decentral.engines.simulator.fast.recorded_pass.CALLS_BEFORE", 2)
    assert losses().equals(expected)
    assert (losses(changes=False) != expected).tolist() == [False] * 6 + [True] * 6


@pytest.mark.parametrize("later", [lambda y: np.random.rand(), lambda y: y.float().mean().item()])
def test_a_loss_that_stops_being_stackable_goes_on_in_modules_of_its_own(later, caplog):
    """The step at which that shows is repeated, so the counter of BatchNorm counts it once."""

    def losses(layers):
        is_late = []

        def loss(output, target):
            return F.cross_entropy(output, target) * (later(target) if is_late else 1)

        def before_step(model, now):
            is_late[:] = [True] * (now.step >= 3)

        task = decentral.Task(model_of(layers), loss, (X, Y), before_step=before_step)
        result = decentral.run(config_of(task))
        assert result.model[1].num_batches_tracked == 6
        return result.metrics.loss

    stacked_at_first = losses(["batch norm"])
    assert len(warnings_of(caplog)) == 1
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(LAYERS, "counts", (Counts, False))
        np.testing.assert_allclose(stacked_at_first, losses(["batch norm", "counts"]), rtol=1e-9)


class Counts(Warms):
    def forward(self, x):
        super().forward(x)
        return x


def test_a_global_generator_is_named_as_shared(caplog):
    draws = np.random.default_rng(0)
    task = decentral.Task(Noisy(lambda x: x * draws.random()), F.cross_entropy, (X, Y))
    decentral.run(config_of(task))
    assert "a global variable or generator" in warnings_of(caplog)[0]


def test_workers_keep_their_attributes_when_others_leave():
    task = decentral.Task(model_of(["list and tensor"]), F.cross_entropy, (X, Y), (X, Y))
    lengths = []
    task.model[1].register_forward_hook(lambda layer, *_: lengths.append(len(layer.past)))
    faults = [{"kind": "kill", "worker": 0, "step": 3}]
    decentral.run(config_of(task, faults=faults))
    assert lengths[-1] == max(lengths) == 6


def hides_the_model():
    model = nn.Linear(WIDTH, CLASSES).double()
    parts = type("Parts", (), {"model": model})
    return model, lambda output, y: F.cross_entropy(output, y) + parts.model.weight.norm()


class Queue(nn.Linear):
    def __init__(self):
        super().__init__(WIDTH, CLASSES)
        self.register_buffer("queue", torch.zeros(0))

    def forward(self, x):
        self.queue = torch.cat([self.queue, x[0]])
        return super().forward(x)


@pytest.mark.parametrize(
    ("make", "told"),
    [
        (hides_the_model, r"uses weight of the original.*loss\(model, batch\)"),
        (lambda: (Queue(), F.cross_entropy), "must keep its shape.* queue"),
        (lambda: (nn.LazyLinear(CLASSES), F.cross_entropy), "weight .* has no shape yet"),
        (lambda: (nn.Linear(WIDTH, 1, dtype=torch.cfloat), F.cross_entropy), "must be real"),
    ],
)
def test_what_no_copy_can_train_is_refused(make, told):
    model, loss = make()
    with pytest.raises(decentral.UserError, match=told):
        decentral.run(config_of(decentral.Task(model, loss, (X, Y))))
    assert all(parameter.grad is None for parameter in model.parameters())


# --- evaluation ---


def flattened(output, target):
    return F.cross_entropy(output.flatten(0, -2), target.flatten(), ignore_index=0)


@pytest.mark.parametrize(
    ("loss", "padding"),
    [(LOSSES["class weights"](), -100), (F.cross_entropy, -100), (flattened, 0)],
)
def test_evaluations_are_those_of_the_whole_test_set_without_padding(loss, padding):
    """The test set is cut into passes, of which one has nothing but padding."""
    padded = torch.where((torch.arange(SAMPLES) < 20) | (X[:, 3] > 0.5), padding, Y)
    task = decentral.Task(model_of([]), loss, (X, Y), (X, padded))
    result = decentral.run(config_of(task, steps=PERIOD), **{"record.batch_size": 16})
    output, final = result.model(X).detach(), result.summary["final"]
    right = (output.argmax(1) == padded)[padded != padding].double().mean().item()
    assert final["eval_loss"] == pytest.approx(loss(output, padded).item(), rel=1e-12)
    for column in ("eval_accuracy", "eval_accuracy_workers"):
        assert final[column] == pytest.approx(right, rel=1e-6)  # a share is in float32


def test_the_mean_model_leaves_out_a_worker_that_is_not_finite():
    broken = torch.where(torch.arange(SAMPLES)[:, None] >= 60, torch.nan, X)
    shards = torch.arange(SAMPLES).split(30)

    def result(inputs, n):
        task = decentral.Task(model_of(["batch norm"]), F.cross_entropy, (inputs, Y), (X, Y))
        task.shards = shards[:n]
        return decentral.run(config_of(task, workers=n, steps=PERIOD - 1))

    with_broken, without = result(broken, 3), result(X, 2)
    torch.testing.assert_close(with_broken.model.state_dict(), without.model.state_dict())
    assert with_broken.metrics.eval_loss.iloc[-1] == pytest.approx(
        without.metrics.eval_loss.iloc[-1]
    )
