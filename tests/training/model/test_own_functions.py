"""A loss or a metric that refers to the model is copied together with it."""

import copy
import pickle
import queue
from argparse import Namespace
from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

import decentral
from decentral.training.model import own_functions
from decentral.training.model.changed_tensors import ChangedTensors
from tests.helpers.programs import Saver, Trainer, Variational, mlp, points

pytestmark = pytest.mark.slow

SAVER = None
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


def new_model():
    torch.manual_seed(0)
    return mlp()


def penalty():
    return WEIGHT * SAVER.output.square().mean()


def reads_globals(output, target):
    return F.cross_entropy(output, target) + penalty()


def takes_model(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1]) + WEIGHT * model[:2](batch[0]).square().mean()


@pytest.mark.parametrize("is_compiled", [False, True])
def test_a_loss_reaches_a_hook_through_globals_which_a_callback_still_changes(
    is_compiled, monkeypatch
):
    def anneal(progress):
        globals()["WEIGHT"] = 1 / progress.step

    model = new_model()
    monkeypatch.setitem(globals(), "SAVER", Saver(model[1]))
    monkeypatch.setitem(globals(), "WEIGHT", 1.0)
    result = run(
        torch.compile(model, backend="eager") if is_compiled else model, reads_globals, [anneal]
    )
    globals()["WEIGHT"] = 1.0
    expected = run(new_model(), takes_model, [anneal])
    assert [*result.metrics.loss] == pytest.approx([*expected.metrics.loss], rel=1e-12)
    assert SAVER.output is None


class Weighted(nn.Module):
    def __init__(self, args):
        super().__init__()
        self.args = args

    def forward(self, output, target):
        return self.args.weight * F.cross_entropy(output, target)


def test_a_callback_changes_settings_that_the_loss_shares_with_the_model():
    model = new_model()
    model.args = args = Namespace(weight=1.0)
    losses = run(model, Weighted(args), [lambda _: setattr(args, "weight", 0.0)]).metrics.loss
    assert (losses[0] > 0, losses.iloc[-1]) == (True, 0)


def test_only_a_metric_that_reads_the_pass_is_averaged_over_batches():
    model = new_model()
    saver = Saver(model[1])
    metrics = {
        "size": lambda output, target: saver.output.square().mean(),
        "largest": lambda output, target: output.max() / model[2].out_features,
    }
    result = run(model, F.cross_entropy, metrics=metrics)
    torch.manual_seed(1)
    x = torch.stack([x for x, _ in points()[-8:]])
    final = result.summary["final"]
    assert final["eval_size"] == pytest.approx(result.model[:2](x).square().mean().item())
    assert final["eval_largest"] == pytest.approx(result.model(x).max().item() / 3)
    pickle.dumps(result.model)  # it holds none of the lambdas


def test_a_metric_that_names_the_model_and_is_nan_on_a_batch_gets_the_whole_test_set():
    model = new_model()

    def precision(output, target, label=2):
        return (output[:, label] * (target == label)).sum() / (target == label).sum()

    x = torch.randn(8, 4, dtype=torch.float64)
    test = x, torch.tensor([0, 0, 0, 0, 0, 0, 0, 2])
    metrics = {
        "plain": precision,
        "naming": lambda output, target: precision(output, target, model[2].out_features - 1),
    }
    result = run(model, F.cross_entropy, metrics=metrics, test=test)
    assert result.summary["final"]["eval_naming"] == pytest.approx(result.model(x)[7, 2].item())


def test_a_loss_that_reaches_the_model_through_an_object_in_a_closure_is_refused():
    holder = Namespace(model=new_model())
    with pytest.raises(decentral.UserError, match="trains copies of the model"):
        run(holder.model, lambda out, y: F.cross_entropy(out, y) + holder.model[0].weight.sum())


def test_such_an_object_may_hold_the_untrained_model_as_a_teacher():
    def distilled(holder):
        def loss(model, batch):
            output = model(batch[0])
            return (output - holder.teacher(batch[0]).detach() - 1).square().mean()

        return loss

    model = new_model().double()
    expected = run(new_model(), distilled(Namespace(teacher=new_model().double())))
    assert_same_losses(run(model, distilled(Namespace(teacher=model))), expected)


class Counted(nn.Sequential):
    def __init__(self):
        super().__init__(*new_model())
        self.count, self.items = 0, []

    def forward(self, x):
        return super().forward(x) * (1 + (self.count + len(self.items)) / 8)

    def loss(self, output, target):
        self.count += self.training
        self.items += [1] * self.training
        return F.cross_entropy(output, target)


def test_forward_sees_what_the_loss_has_counted():
    model = Counted()
    expected = run(Counted(), lambda model, batch: model.loss(model(batch[0]), batch[1]))
    assert_same_losses(run(model, model.loss), expected)
    assert (model.count, model.items) == (0, [])


def test_diagnostics_use_the_state_of_the_workers_loss():
    class Separate(Trainer):
        def loss(self, model, batch):
            output = model(batch[0])
            if model.training:
                self.center.lerp_(output.detach().mean(0), 0.1)
            return F.cross_entropy(output - 5 * self.center, batch[1])

    norms = []
    for holds_model in True, False:
        torch.manual_seed(0)
        trainer = Separate()
        model = trainer.model
        if not holds_model:
            del trainer.model
        diagnostics = {"every": 6, "gradient_norms": {"batches": 2}}
        result = run(model, trainer.loss, overrides={"diagnostics": diagnostics})
        norms.append(result.metrics.gradient_square_full.iloc[-1])
    assert norms[0] == pytest.approx(norms[1], rel=1e-12)


@pytest.mark.parametrize("name", ["loss.center", "model._decentral_functions.loss.center"])
def test_the_state_of_a_loss_loads_under_the_names_of_earlier_releases(name):
    trainer = Trainer()
    trainer.model.register_buffer("scale", torch.tensor(1.0))
    trainer.model._decentral_functions = {"loss": trainer}
    state = {name: torch.ones(3, dtype=torch.float64), "loss.model.scale": torch.tensor(2.0)}
    ChangedTensors(trainer.model, trainer).load_state_dict(trainer.model, trainer, state)
    assert trainer.center.tolist() == [1, 1, 1]


# What callbacks and streams change.


def variational():
    torch.manual_seed(0)
    return Variational()


def annealed(**overrides):
    """Run `takes_model`, whose weight is a global variable, with a callback that anneals it."""
    try:
        anneal = lambda progress: globals().update(WEIGHT=progress.step / 4)  # noqa: E731
        return run(new_model(), takes_model, [anneal], overrides)
    finally:
        globals()["WEIGHT"] = 1.0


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
def test_a_callback_anneals_the_loss_of_a_model(change, samples):
    def callback(progress):
        if samples:
            sample_from(model, progress)
        change(model, progress.step / 4)

    model = variational()
    assert_same_losses(run(model, model.loss, [callback]), annealed())


@pytest.mark.parametrize(
    "overrides",
    [
        {"algorithm": "ad_psgd", "topology": "ring", "network": {"compute_ms": 1}},
        {"workers": 3, "faults": [{"kind": "kill", "worker": 0, "step": 2}]},
    ],
    ids=["asynchronous", "replaced worker"],
)
@pytest.mark.parametrize("name", ["number", "buffer"])
def test_annealing_reaches_all_kinds_of_workers(name, overrides):
    model = variational()
    result = run(model, model.loss, [lambda p: CHANGES[name](model, p.step / 4)], overrides)
    assert_same_losses(result, annealed(**overrides))


@pytest.mark.parametrize("name", ["buffer", "new buffer"])
def test_annealing_continues_after_a_resume(name, tmp_path):
    def callback(progress):
        CHANGES[name](model, progress.step / 4)
        if progress.step == 3:
            progress.stop()

    for _ in range(2):
        model = variational()
        result = run(model, model.loss, [callback], {"out": tmp_path, "auto_resume": True})
    assert [*result.metrics.loss] == pytest.approx([*annealed().metrics.loss], rel=1e-12)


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


def swap(settings, _):
    settings.now, settings.next = settings.next, settings.now


def advance(settings, _):
    settings.now = settings.stages.pop(0)


def take_last(settings, _):
    settings.now = settings.stages.pop().eval()


SETTINGS = {
    "namespace": (Namespace(weight=1.0), lambda s: s.weight, lambda s, v: setattr(s, "weight", v)),
    "slots": (Slots(1.0), lambda s: s.weight, lambda s, v: setattr(s, "weight", v)),
    "dict": ({}, lambda s: s.get("weight", 1.0), lambda s, v: s.update(weight=v)),
    "long dict": (dict.fromkeys(range(2000), 1.0), lambda s: s[7], lambda s, v: s.update({7: v})),
    "list": ([1.0], lambda s: s[-1], lambda s, v: s.append(v)),
    "large array": (np.ones(2**18), lambda s: float(s[77]), lambda s, v: s.put(77, v)),
    "big-endian array": (np.ones(3, ">g"), lambda s: float(s[1]), lambda s, v: s.put(1, v)),
    "swapped arrays": (Namespace(now=np.ones(1), next=np.zeros(1)), lambda s: s.now.item(), swap),
    "swapped objects": (Namespace(now=Slots(1.0), next=Slots(0.0)), lambda s: s.now.weight, swap),
    "stages": (
        Namespace(now=Slots(1.0), stages=[Slots(k / 8) for k in range(8)]),
        lambda s: s.now.weight,
        advance,
    ),
    "last stage, edited": (
        Namespace(now=nn.Dropout(), stages=[nn.Dropout() for _ in range(8)]),
        lambda s: float(s.now.training),
        take_last,
    ),
    "teacher": (
        nn.Linear(1, 1).requires_grad_(False),
        lambda s: s.bias.sum(),
        lambda s, v: fill(s.bias, v),
    ),
}


@pytest.mark.parametrize("name", SETTINGS)
def test_a_callback_changes_the_settings_of_an_object_that_holds_the_model(name):
    settings, read, write = SETTINGS[name]
    results = []
    for holds_model in True, False:
        own, model = copy.deepcopy(settings), new_model()

        def separate(model, batch, own=own):
            return penalized(model(batch[0]), batch[1], model, partial(read, own))

        loss = Holder(model, own, read).loss if holds_model else separate
        results.append(run(model, loss, [lambda p, own=own: write(own, p.step / 4)]))
    assert_same_losses(*results)


def test_a_run_warns_that_an_array_cannot_change_its_shape_in_place(capsys):
    holder = Holder(new_model(), np.ones(1), lambda array: float(array[-1]))
    run(holder.model, holder.loss, [lambda _: holder.settings.resize(2, refcheck=False)])
    assert "assign a new array" in capsys.readouterr().err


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
    "swap": lambda trainer: setattr(trainer, "model", Generating()),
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
    assert run(model, model.loss, [callback]).model[0].messages is messages


def test_a_callback_that_replaces_a_layer_gets_a_warning():
    model = variational()
    result = run(model, model.loss, [lambda _: setattr(model, "1", nn.ReLU())])
    assert "has replaced the model, a layer" in result.summary["warnings"][0]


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
def test_a_stream_sets_the_temperature_of_the_loss(holds_model, change, engine, request):
    if engine == "ray":
        request.getfixturevalue("cluster")
    config = {"workers": 2, "steps": 6, "dtype": "float64", "record": {"every": 3}}
    config |= {"optimizer": {"name": "sgd", "lr": 0.1}, "algorithm": "parallel_sgd"}
    task = {"name": tempered, "batch_size": 4, "holds_model": holds_model, "change": change}
    result = decentral.run(config, task=task, engine=engine)

    plain = tempered(2, 0, False, "number")
    model = plain.model.double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in range(6):
        x, y = (torch.stack(each)[step % 2 * 4 :][:4] for each in zip(*plain.test, strict=True))
        optimizer.zero_grad()
        F.cross_entropy(model(x) / (1 + step // 2), y).backward()
        optimizer.step()
    torch.testing.assert_close(result.model.state_dict(), model.state_dict())


# What the copies share.


class Owner:
    """Notes the memory of the `large` tensor and the `data` that each of its copies uses."""

    def __init__(self, data, changes):
        self.model, self.data, self.changes = new_model(), data, changes
        self.large = torch.zeros(2**19, dtype=torch.float64)
        self.constant = self.large.clone()
        self.model.register_buffer("step", torch.tensor(0))

    def loss(self, output, target):
        if self.model.training:
            SEEN.add((self.large.data_ptr(), id(self.data)))
            if self.changes == "later":
                self.model.step += 1
            if self.changes == "at once" or self.model.step > 2:
                self.large[12_345] += output.detach().mean()
        return F.cross_entropy(output * (1 + self.large[12_345].item()), target)


SEEN = set()


@pytest.fixture
def little_room(monkeypatch):
    """Let more than 6 MiB be too much to copy."""
    monkeypatch.setattr(own_functions, "MAX_BYTES", 6 * 2**20)


@pytest.mark.usefixtures("little_room")
def test_copies_share_the_data_and_large_tensors_that_stay_constant():
    owner = Owner(points(), changes="never")
    run(
        owner.model, owner.loss, [lambda p: SEEN.clear() if p.step == 1 else None], train=owner.data
    )
    assert {(owner.large.data_ptr(), id(owner.data))} == SEEN


@pytest.mark.usefixtures("little_room")
@pytest.mark.parametrize("changes", ["at once", "later"])
def test_each_worker_has_its_own_large_tensor_if_training_changes_it(changes):
    owner = Owner(points(), changes)
    run(
        owner.model, owner.loss, [lambda p: SEEN.clear() if p.step == 1 else None], train=owner.data
    )
    assert (len(SEEN), owner.large.any()) == (2, False)


class Following:
    """The first numbers of its `bank` follow the model's bias, which they equal at the start."""

    def __init__(self, bank, min_distance):
        self.model, self.bank, self.min_distance = new_model().double(), bank, min_distance
        torch.as_tensor(bank)[:3] = self.model[2].bias.detach()

    def loss(self, output, target):
        mean, bias = torch.as_tensor(self.bank).data[:3], self.model[2].bias.detach()
        if self.model.training and (mean - bias).norm() >= self.min_distance:
            mean.lerp_(bias, 0.5)
        return F.cross_entropy(output - 10 * mean, target)


@pytest.mark.parametrize(
    ("zeros", "min_distance", "has_room"),
    [(torch.zeros, 0.02, True), (torch.zeros, 0.0, False), (np.zeros, 0.02, False)],
    ids=["conditional", "moving average", "array"],
)
def test_a_large_bank_that_the_first_pass_leaves_unchanged_trains_like_a_small_one(
    zeros, min_distance, has_room, request
):
    if not has_room:
        request.getfixturevalue("little_room")
    dtype = torch.float64 if zeros is torch.zeros else np.float64
    small, large = (Following(zeros(size, dtype=dtype), min_distance) for size in (3, 2**20))
    initial = large.bank[:3].tolist()
    local = {"algorithm": {"name": "local_sgd", "period": 3}}
    assert_same_losses(*(run(each.model, each.loss, overrides=local) for each in (large, small)))
    assert large.bank[:3].tolist() == initial


def test_the_owner_of_the_loss_may_be_the_data_set():
    class Problem(Holder):
        def __len__(self):
            return len(self.settings)

        def __getitem__(self, index):
            return self.settings[index]

    data = points()
    problem, plain = (kind(new_model(), data, lambda _: 1.0) for kind in (Problem, Holder))
    result = run(problem.model, problem.loss, train=problem)
    assert_same_losses(result, run(plain.model, plain.loss, train=data))


def test_a_loss_that_keeps_an_activation_survives_the_failure_of_a_worker():
    class Keeping:
        def __init__(self):
            self.model, self.hidden = new_model(), None

        def loss(self, model, batch):
            self.hidden = self.model[:2](batch[0])
            output = self.model[2](self.hidden)
            return F.cross_entropy(output, batch[1]) + self.hidden.square().mean()

    keys = {"workers": 3, "faults": [{"kind": "kill", "worker": 0, "step": 2}]}
    trainer = Keeping()
    result = run(trainer.model, trainer.loss, overrides=keys)
    assert_same_losses(result, run(new_model(), takes_model, overrides=keys))


def test_copies_write_to_the_users_log_file_and_queue(tmp_path):
    class Logging(Trainer):
        def loss(self, output, target):
            print("pass", file=self.log)
            self.messages.put("pass")
            return super().loss(output, target)

    trainer = Logging()
    with open(tmp_path / "log", "w") as trainer.log:
        trainer.messages = queue.Queue()
        run(trainer.model, trainer.loss)
    assert len((tmp_path / "log").read_text().split()) == trainer.messages.qsize() > 12
