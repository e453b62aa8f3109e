"""A run stops if a callback or a stream changes what the model or the loss reads, and only then."""

import copy
import itertools
import queue
import random
from argparse import Namespace
from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

import decentral
from tests.helpers.programs import Variational, mlp, points
from tests.helpers.recipes import Reverse

pytestmark = pytest.mark.slow

WEIGHT = 1.0


def run(model, loss, callbacks=(), overrides=None, **keys):
    torch.manual_seed(1)
    data = points()
    task = decentral.Task(model, loss, **{"train": data[:-8], "test": data[-8:]} | keys)
    config = {"workers": 2, "steps": 6, "dtype": "float64", "record": {"every": 1, "batch_size": 3}}
    config |= {"optimizer": {"name": "sgd", "lr": 0.1}, "algorithm": "parallel_sgd"}
    config["task"] = {"name": task, "batch_size": 4}
    return decentral.run(config, callbacks=callbacks, **overrides or {})


def assert_same_losses(result, expected):
    for column in "loss", "eval_loss":
        found, right = (each.metrics[column].dropna().tolist() for each in (result, expected))
        assert found == pytest.approx(right, rel=1e-12)


def refused(text="changed a value"):
    return pytest.raises(decentral.RunError, match=f"{text}.*before_step")


def new_model():
    torch.manual_seed(0)
    return mlp()


def variational():
    torch.manual_seed(0)
    return Variational()


def sample_from(model, progress):
    model.load_state_dict(progress.model.state_dict())
    model.eval()(torch.randn(5, 4))


def fill(tensor, value):
    tensor.fill_(value)


CHANGES = {
    "number": lambda model, value: setattr(model, "beta", value),
    "new tensor": lambda model, value: setattr(model, "beta", torch.tensor(value)),
    "buffer": lambda model, value: fill(model.gamma, value),
    "new buffer": lambda model, value: setattr(model, "gamma", torch.tensor(value)),
    "array": lambda model, value: model.array.fill(value),
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
@pytest.mark.parametrize("samples", [False, True])
def test_a_callback_that_anneals_the_model_stops_the_run(change, samples):
    def callback(progress):
        if samples:
            sample_from(model, progress)
        change(model, progress.step / 4)

    model = variational()
    with refused("by step 1, a callback has changed"):
        run(model, model.loss, [callback])


def weighted(output, target):
    return WEIGHT * F.cross_entropy(output, target)


@pytest.mark.parametrize("engine", ["sim", "ray"])
@pytest.mark.parametrize(("changed_at", "found_at"), [(3, 4), (5, 6)])
@pytest.mark.nightly_except("3-4-sim", "5-6-sim", "3-4-ray")
def test_a_single_change_is_found_later_and_leaves_a_checkpoint(
    engine, changed_at, found_at, monkeypatch, tmp_path, request
):
    def callback(progress):
        if progress.step == changed_at:
            monkeypatch.setitem(globals(), "WEIGHT", 0.5)

    if engine == "ray":
        request.getfixturevalue("cluster")
    with refused(f"by step {found_at}"):
        run(new_model(), weighted, [callback], {"engine": engine, "out": tmp_path})
    assert (tmp_path / f"checkpoints/step-{found_at:08}").is_dir()


def test_a_change_is_found_before_a_pause_and_allowed_after_the_last_step():
    def change_at(step):
        model = variational()

        def callback(progress):
            if progress.step == step:
                model.beta = 0.3
                progress.stop()

        return run(model, model.loss, [callback])

    with refused("by step 3"):
        change_at(3)
    assert change_at(6).summary["final"]["step"] == 6


def test_a_change_that_affects_only_the_gradient_is_found():
    def loss(model, batch):
        return F.cross_entropy(model[2](Reverse.apply(model[:2](batch[0]), model.weight)), batch[1])

    model = new_model()
    model.weight = 0.0
    with refused():
        run(model, loss, [lambda _: setattr(model, "weight", 0.5)])


@pytest.mark.parametrize("samples", [False, True])
def test_a_callback_that_unfreezes_a_parameter_stops_the_run(samples):
    def callback(progress):
        if samples:
            sample_from(model, progress)
        model[0].requires_grad_(True)

    model = new_model()
    model[0].requires_grad_(False)
    with refused("unfrozen 0.weight"):
        run(model, F.cross_entropy, [callback])


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (lambda model: model[0].requires_grad_(False), "frozen 0.weight"),
        (lambda model: model[1].eval(), "switched the mode of 1"),
        (lambda model: setattr(model, "1", nn.ReLU()), "changed a value"),
    ],
)
def test_a_callback_that_freezes_or_replaces_a_layer_stops_the_run(change, text):
    def callback(progress):
        change(model)

    model = new_model()
    with refused(text):
        run(model, F.cross_entropy, [callback])


def test_a_callback_is_checked_beside_a_hook_that_sets_an_outer_variable():
    def before_step(model, now):
        model.beta = settings["scale"] = 1 + now.step

    def loss(model, batch):
        return F.cross_entropy(model(batch[0]) * model.beta / settings["scale"], batch[1])

    def change_once(progress):
        if progress.step == 3:
            model[1] = nn.ReLU()

    settings, model = {"scale": 1}, new_model()
    assert run(model, loss, [lambda _: None], before_step=before_step).summary["status"] == "done"
    with refused("by step 4"):
        run(model, loss, [change_once], before_step=before_step)


class Annealer:
    def __init__(self):
        self.limit, self.records = 1.0, 0

    def before_step(self, model, now):
        model.beta = self.limit * now.step / now.steps

    def after_step(self, model, now):
        model[0].weight.clamp_(-self.limit, self.limit)


@pytest.mark.parametrize("hook", ["before_step", "after_step"])
@pytest.mark.parametrize("is_outer", [False, True])
def test_a_callback_that_changes_what_a_hook_reads_stops_the_run(hook, is_outer):
    def train(name):
        def callback(progress):
            if progress.step == 3:
                setattr(annealer, name, 0.01)

        def outer(model, now):
            (annealer.before_step if hook == "before_step" else annealer.after_step)(model, now)

        annealer, model = Annealer(), variational()
        function = outer if is_outer else getattr(annealer, hook)
        return run(model, model.loss, [callback], **{hook: function})

    assert train("records").summary["status"] == "done"
    with refused("by step 4"):
        train("limit")


def test_the_check_never_calls_after_step(tmp_path):
    def after_step(model, now):
        torch.save(model.state_dict(), tmp_path / "last.pt")

    result = run(new_model(), F.cross_entropy, [lambda _: None], after_step=after_step)
    torch.testing.assert_close(torch.load(tmp_path / "last.pt"), result.model.state_dict())


def test_a_callback_that_loads_weights_and_fills_a_buffer_beside_a_hook_stops_the_run():
    def callback(progress):
        sample_from(model, progress)
        model.gamma.fill_(0.7)

    model = variational()
    with refused():
        run(model, model.loss, [callback], before_step=lambda model, now: None)


class Noisy(nn.Module):
    """No pass is repeatable."""

    def __init__(self):
        super().__init__()
        self.weight, self.last, self.best = 1.0, 0.0, 0.0

    def forward(self, output, target):
        self.last = random.SystemRandom().uniform(1, 2)
        return self.weight * self.last * F.cross_entropy(output, target)


def test_a_callback_may_change_what_the_loss_assigns_or_never_reads():
    def train(name):
        def callback(progress):
            loss(torch.ones(1, 2), torch.tensor([0]))
            setattr(loss, name, progress.step / 4)

        loss = Noisy()
        return run(new_model(), loss, [callback])

    assert train("best").summary["status"] == "done"
    with refused("by step 1, a callback has changed .*: loss.weight"):
        train("weight")


def test_a_loss_with_outer_state_is_neither_disturbed_nor_blamed_on_a_callback():
    def train(callbacks):
        calls, generator = [], np.random.default_rng(0)

        def loss(model, batch):
            calls.append(generator.random())
            return F.cross_entropy(model(batch[0]), batch[1]) * (
                (len(calls) > 24 and calls[-1]) or 1
            )

        return run(new_model(), loss, callbacks, {"steps": 16})

    assert_same_losses(train([lambda _: None]), train([]))


def test_what_later_passes_change_in_outer_variables_is_not_blamed_on_a_callback():
    def loss(output, target):
        state["calls"] += 1
        if state["calls"] % 5 == 0:
            state["weight"] *= 0.9
        return state["weight"] * F.cross_entropy(output, target)

    state = {"calls": 0, "weight": 1.0}
    assert run(new_model(), loss, [lambda _: None], {"steps": 20}).summary["status"] == "done"


def test_the_check_takes_no_batch_from_a_second_loader():
    def train(callbacks):
        def loss(model, batch):
            return F.cross_entropy(model(batch[0]), batch[1]) + model(next(others)).square().mean()

        model = new_model()
        others = itertools.cycle(torch.randn(7, 2, 4, dtype=torch.float64))
        return run(model, loss, callbacks)

    assert_same_losses(train([lambda _: None]), train([]))


def test_a_change_is_found_beside_an_open_file_and_if_only_a_statistic_shows_it(tmp_path):
    def callback(progress):
        holder.log = log
        holder.model[1].momentum = 0.5

    holder = Holder(nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), *mlp()), None, lambda _: 1.0)
    with open(tmp_path / "log", "w") as log, refused():
        run(holder.model, holder.loss, [callback])


def test_a_loaded_counter_may_return_to_its_initial_value():
    def loss(model, batch):
        model.turn.copy_((model.turn + model.training) % 3)
        return F.cross_entropy(model(batch[0]), batch[1]) * (1 + model.turn)

    model = new_model()
    model.register_buffer("turn", torch.tensor(0))
    assert run(model, loss, [partial(sample_from, model)]).summary["status"] == "done"


def test_what_passes_change_in_the_loss_is_not_blamed_on_a_callback(tmp_path):
    class Warming(nn.Module):
        calls = 0

        def forward(self, output, target):
            self.calls += self.training
            return F.cross_entropy(output, target) * (1 + self.calls // 3)

    pause = [lambda progress: progress.stop() if progress.step == 3 else None]
    for _ in range(2):
        result = run(new_model(), Warming(), pause, {"out": tmp_path, "auto_resume": True})
    torch.testing.assert_close(result.model[0].weight, run(new_model(), Warming()).model[0].weight)


@dataclass(slots=True)
class Slots:
    weight: float


def penalized(output, target, model, weight):
    return F.cross_entropy(output, target) + weight() * model[0].weight.square().sum()


class Holder:
    def __init__(self, model, settings, read):
        self.model, self.settings, self.read = model, settings, read

    def loss(self, output, target):
        return penalized(output, target, self.model, partial(self.read, self.settings))


SETTINGS = {
    "namespace": (Namespace(weight=1.0), lambda s: s.weight, lambda s, v: setattr(s, "weight", v)),
    "slots": (Slots(1.0), lambda s: s.weight, lambda s, v: setattr(s, "weight", v)),
    "list": ([1.0], lambda s: s[-1], lambda s, v: s.append(v)),
    "large array": (np.ones(2**18), lambda s: float(s[77]), np.ndarray.fill),
    "teacher": (
        nn.Linear(1, 1).requires_grad_(False),
        lambda s: s.bias.sum(),
        lambda s, v: fill(s.bias, v),
    ),
}


@pytest.mark.parametrize("name", SETTINGS)
def test_a_callback_that_changes_the_owner_of_the_loss_stops_the_run(name):
    settings, read, write = SETTINGS[name]
    holder = Holder(new_model(), copy.deepcopy(settings), read)
    with refused():
        run(holder.model, holder.loss, [lambda p: write(holder.settings, p.step / 4)])


def test_a_callback_that_replaces_the_model_in_the_owner_of_the_loss_stops_the_run():
    holder = Holder(new_model(), None, lambda _: 1.0)
    with refused("loss.model"):
        run(holder.model, holder.loss, [lambda progress: setattr(holder, "model", progress.model)])


class Centered(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("center", torch.zeros(3, dtype=torch.float64))

    def forward(self, output, target):
        self.center.lerp_(output.detach().mean(0), 0.1)
        return F.cross_entropy(output - self.center, target)


@pytest.mark.parametrize("engine", ["sim", "ray"])
@pytest.mark.nightly_except("sim")
def test_a_callback_may_call_a_loss_that_updates_itself_in_place(engine, request):
    def callback(progress):
        loss(progress.model(torch.ones(1, 4, dtype=torch.float64)), torch.tensor([0]))

    if engine == "ray":
        request.getfixturevalue("cluster")
    result = run(new_model(), loss := Centered(), [callback], {"engine": engine})
    assert_same_losses(result, run(new_model(), Centered()))


class Logging:
    """Its callback stores values whose names the loss and the hook use for other things."""

    def __init__(self):
        self.step = self.epoch = self.acc = self.shape = self.mean = 0
        self.settings = {"weight": 1.0}

    def before_step(self, model, now):
        model[0].requires_grad_(now.step >= 2 or now.epoch > 0)

    def loss(self, model, batch):
        output = model(batch[0])
        acc = (output.argmax(1) == batch[1]).double().mean()
        weight = self.settings.get("weight", 0.0) * self.settings["weight"] / output.shape[1]
        return {"loss": weight * F.cross_entropy(output, batch[1]), "acc": acc}

    def log(self, progress):
        self.step = self.epoch = self.acc = self.shape = self.mean = progress.step


def test_a_callback_may_store_values_that_only_share_a_name_with_what_is_read():
    trainer = Logging()
    train = partial(run, new_model(), trainer.loss, before_step=trainer.before_step)
    assert train([trainer.log]).summary["status"] == "done"
    with refused("loss.settings.weight"):
        train([lambda _: trainer.settings.update(weight=0.5)])


def test_a_callback_may_keep_a_history_in_the_owner_of_the_loss():
    holder = Holder(new_model(), [], lambda _: 1.0)
    run(holder.model, holder.loss, [lambda progress: holder.settings.append(progress.model)])
    assert len(holder.settings) == 6


class Cached(nn.Module):
    """Its table grows with the batch, as that of rotary embeddings grows with the sequence."""

    def __init__(self):
        super().__init__()
        self.size = 4
        self.register_buffer("table", torch.ones(4, 1), persistent=False)

    def forward(self, x):
        if len(x) > self.size:
            self.size, self.table = len(x), torch.ones(len(x), 1)
        assert len(self.table) == self.size
        return x * self.table[: len(x)]


class Merging(nn.Identity):
    """Changes its state with its mode, as a layer that merges LoRA's weights does."""

    factor = 1

    def train(self, mode=True):
        self.factor = 1 if mode else 2
        return super().train(mode)

    def forward(self, x):
        return self.factor * x


def test_sampling_from_the_users_model_leaves_the_state_of_the_workers_unchanged():
    def train(callbacks):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(4, 4), Cached(), Merging(), nn.BatchNorm1d(4), *mlp())
        model[3].weight.requires_grad_(False)
        trainer = Holder(model, None, lambda _: 1.0)
        overrides = {"algorithm": {"name": "local_sgd", "period": 4}, "buffers": "local"}
        return run(model, trainer.loss, [partial(each, model) for each in callbacks], overrides)

    result, expected = train([sample_from]), train([])
    assert_same_losses(result, expected)
    torch.testing.assert_close(result.model.state_dict(), expected.model.state_dict())
    assert "warnings" not in result.summary


class Generating(Variational):
    def __init__(self):
        super().__init__()
        self.cache, self.gain = None, 1.0
        self.gamma.fill_(0.3)
        self[0].bias.requires_grad_(False)

    def train(self, mode=True):
        self.gain = 1.0 if mode else 0.5
        return super().train(mode)

    def forward(self, x):
        return self.gain * super().forward(x if self.cache is None else x + self.cache)


USES = {
    "mode": lambda trainer: trainer.model.eval(),
    "cache": lambda trainer: setattr(trainer.model, "cache", torch.ones(4)),
    "export": lambda trainer: trainer.model.bfloat16(),
    "merge": lambda trainer: trainer.model[0].bias.add_(1),
}


@pytest.mark.parametrize("use", USES.values(), ids=USES)
def test_inference_with_the_users_model_does_not_change_the_training(use):
    class Owner:
        def __init__(self):
            torch.manual_seed(0)
            self.model = Generating()

        def loss(self, output, target):
            return self.model.loss(output, target) + self.model[0].bias.sum() * output.mean()

    def callback(progress):
        trainer.model.load_state_dict(progress.model.state_dict())
        use(trainer)

    trainer, plain = Owner(), Owner()
    assert_same_losses(run(trainer.model, trainer.loss, [callback]), run(plain.model, plain.loss))


def test_a_run_resumes_if_its_stream_stores_tensors_of_several_sizes_in_the_loss(tmp_path):
    class Reading(Holder):
        def samples(self, worker, epoch):
            self.order = torch.randperm(9 + 3 * worker)
            yield from (self.settings[index] for index in self.order)

    def train(**overrides):
        trainer = Reading(variational(), points(), lambda _: 1.0)
        stream = decentral.Stream(trainer.samples)
        return run(trainer.model, trainer.loss, overrides=overrides, train=stream)

    train(out=tmp_path, steps=3, checkpoint={"every": 3})
    resumed = train(out=tmp_path, auto_resume=True, checkpoint={"every": 3})
    torch.testing.assert_close(resumed.model.state_dict(), train().model.state_dict())


def test_a_callback_may_give_the_model_an_object_that_cannot_be_copied():
    def callback(progress):
        model[0].messages = messages
        assert progress.model is not None

    model, messages = variational(), queue.Queue()
    assert run(model, model.loss, [callback]).summary["status"] == "done"


class Tempered(nn.Module):
    def __init__(self, model=None):
        super().__init__()
        self.models, self.number = [model], 1.0
        self.register_buffer("temperature", torch.tensor(1.0))

    def forward(self, output, target):
        return F.cross_entropy(output / (self.temperature * self.number), target)


def tempered(workers, seed, holds_model: bool, change: str):
    model = new_model()
    loss = Tempered(model if holds_model else None)
    data = points()[:8]

    def samples(worker, epoch):
        if change == "in place":
            loss.temperature.fill_(1 + epoch)
        else:
            loss.number = 1.0 + epoch
        yield from data

    return decentral.Task(model, loss, decentral.Stream(samples), data)


@pytest.mark.parametrize("engine", ["sim", "ray"])
@pytest.mark.parametrize("change", ["in place", "number"])
@pytest.mark.parametrize("holds_model", [False, True])
@pytest.mark.nightly_except(
    *(f"{a}-{b}-sim" for a in (False, True) for b in ("in place", "number")), "True-number-ray"
)
def test_a_stream_that_changes_the_loss_stops_the_run(holds_model, change, engine, request):
    if engine == "ray":
        request.getfixturevalue("cluster")
    config = {"workers": 2, "steps": 6, "dtype": "float64", "record": {"every": 3}}
    config |= {"optimizer": {"name": "sgd", "lr": 0.1}, "algorithm": "parallel_sgd"}
    task = {"name": tempered, "batch_size": 4, "holds_model": holds_model, "change": change}
    with refused("the stream has changed"):
        decentral.run(config, task=task, engine=engine)
