"""Whatever the loss and the hooks reach belongs to the worker, however they reach it."""

import random
import textwrap

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import Dataset, default_collate

import decentral
from decentral.engines.experiment import build
from decentral.utils.generators import seed_generators
from tests.helpers.programs import mlp, points
from tests.helpers.runs import crash

pytestmark = pytest.mark.slow

STEPS, PERIOD, LR = 8, 3, 0.1
# The initial state, what the loss does with it, and what `after_step` does.
STYLES = {
    "number": ("0", "STATE += 1; loss = loss * STATE / 8", ""),
    "object": ("Counter()", "loss = loss * STATE.next() / 8", ""),
    "dict": ("{'n': 0}", "STATE['n'] += 1; loss = loss * STATE['n'] / 8", ""),
    "list": ("[]", "STATE.append(loss.item()); loss = loss * len(STATE) / sum(STATE)", ""),
    "tensor": (
        "torch.ones(()).double()",
        "loss = loss / STATE.lerp_(loss.detach(), 0.5).item()",
        "",
    ),
    "replaced": (
        "torch.ones(()).double()",
        "STATE = (STATE + loss.detach()) / 2; loss /= STATE",
        "",
    ),
    "teacher": (
        "mlp().double().requires_grad_(False)",
        "follow(STATE, model); loss = loss + (out - STATE(x)).square().mean()",
        "",
    ),
    "unfrozen teacher": (
        "mlp().double()",
        "loss = loss + (out - STATE(x).detach()).square().mean()",
        "STATE.load_state_dict(model.state_dict()) if now.step % 3 == 0 else None",
    ),
    "numpy's generator": ("np.random.default_rng(0)", "loss = loss * STATE.random()", ""),
    "numpy's old generator": ("np.random.RandomState(0)", "loss = loss * STATE.random()", ""),
    "Python's generator": ("random.Random(0)", "loss = loss * STATE.random()", ""),
    "torch's generator": ("torch.Generator()", "loss = loss * torch.rand((), generator=STATE)", ""),
    "layers": ("[net]", "loss = loss + sum(each.penalty for each in STATE)", ""),
    "model and count": (
        "{'net': net, 'n': 0}",
        "STATE['n'] += 1; loss = loss + STATE['net'].penalty * STATE['n']",
        "",
    ),
    "hook": ("{'size': 1.0}", "loss = loss * STATE['size']", "STATE['size'] *= 0.9"),
}
WAYS = {
    "self": """
class Trainer:
    def __init__(self):
        self.state = {initial}
    def loss(self, model, batch):
        {loss}
    def after_step(self, model, now):
        {hook}
trainer = Trainer()
loss, after_step = trainer.loss, trainer.after_step
""",
    "closure": """
def make():
    state = {initial}
    def loss(model, batch):
        nonlocal state
        {loss}
    def after_step(model, now):
        {hook}
    return loss, after_step
loss, after_step = make()
""",
    "global": """
state = {initial}
def loss(model, batch):
    global state
    {loss}
def after_step(model, now):
    {hook}
""",
    "global of a class": """
state = {initial}
class Loss:
    def __call__(self, model, batch):
        global state
        {loss}
loss = Loss()
def after_step(model, now):
    {hook}
""",
}


class Counter:
    count = 0

    def next(self):
        self.count += 1
        return self.count


class Penalized(nn.Sequential):
    penalty = 0.0

    def forward(self, x):
        self.penalty = self[0](x).square().mean()
        return super().forward(x)


@torch.no_grad()
def follow(teacher, model):
    for mean, parameter in zip(teacher.parameters(), model.parameters(), strict=True):
        mean.lerp_(parameter, 0.5)


def task(workers, seed, style, way):
    """Build a program with its own global variables, as a new process has them."""
    initial, loss, hook = STYLES[style]
    loss = (
        "x, y = batch; out = model(x); loss = F.cross_entropy(out, y)\n"
        f"if model.training: {loss}\n"
        "return loss"
    )
    indent = " " * (4 if way == "global" else 8)
    loss = textwrap.indent(loss, indent).lstrip()
    source = WAYS[way].format(initial=initial, loss=loss, hook=hook or "pass")
    names = globals() | {"np": np, "random": random, "net": Penalized(*mlp()).double()}
    exec(source.replace("STATE", "self.state" if way == "self" else "state"), names)
    after_step = names["after_step"] if hook else None
    return decentral.Task(names["net"], names["loss"], points(), after_step=after_step)


def config_of(function, **options):
    return {
        "workers": 2,
        "steps": STEPS,
        "dtype": "float64",
        "task": {"name": function, "batch_size": 4, **options},
        "optimizer": {"name": "sgd", "lr": LR},
        "algorithm": {"name": "local_sgd", "period": PERIOD},
        "record": {"every": 1, "evaluate_every": 2},
        "checkpoint": {"every": 4},
    }


def plain_losses(config):
    """Return the losses of a plain loop of Local SGD, in which each worker has its own program."""
    experiment = build(config)
    sampler, data = experiment.data.sampler([0, 1]), experiment.task.train
    workers = []
    for _ in range(2):
        seed_generators(0)
        workers.append(task(2, 0, **config.task.options))
    losses = [0.0] * STEPS
    for step in range(STEPS):
        for own, rows in zip(workers, sampler.indices(step), strict=True):
            own.model.zero_grad()
            loss = own.loss(own.model, default_collate([data[row] for row in rows]))
            loss.backward()
            torch.optim.SGD(own.model.parameters(), LR).step()
            losses[step] += loss.item() / 2
        if (step + 1) % PERIOD == 0:
            for a, b in zip(*(own.model.parameters() for own in workers), strict=True):
                b.data.copy_(a.data.lerp_(b.data, 0.5))
        for own in workers if workers[0].after_step else ():
            own.after_step(own.model, decentral.Now(step, STEPS, None, {}))
    return losses


def assert_right_with_a_resume(config, out):
    crash(config, out, 6)
    result = decentral.run(config, out=out, auto_resume=True)
    assert result.summary.get("warnings", []) == []
    assert [*result.metrics.loss] == pytest.approx(plain_losses(result.config), rel=1e-12)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("style", STYLES)
def test_the_simulator_and_a_resume_equal_a_plain_loop(style, way, tmp_path):
    assert_right_with_a_resume(config_of(task, style=style, way=way), tmp_path)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("style", STYLES)
@pytest.mark.nightly_except("number-closure")
def test_ray_and_a_resume_equal_a_plain_loop(cluster, style, way, tmp_path):
    config = config_of(task, style=style, way=way) | {"engine": "ray"}
    assert_right_with_a_resume(config, tmp_path)


def run(task, **keys):
    return decentral.run(config_of(task), **{"checkpoint": None} | keys)


def test_the_users_variables_keep_their_values():
    count, state = 0, {"n": 0}

    def loss(output, target):
        nonlocal count
        count += 1
        state["n"] += 1
        return {"loss": F.cross_entropy(output, target), "count": torch.tensor(count + state["n"])}

    result = run(decentral.Task(mlp(), loss, points()))
    assert (count, state) == (0, {"n": 0})
    assert [*result.metrics.loss_part_count] == [2 * (step + 1) for step in range(STEPS)]


def test_a_backward_pass_reads_the_workers_variables():
    settings = {"scale": 1.0}

    class Scale(torch.autograd.Function):
        forward = staticmethod(lambda context, x: x.clone())
        backward = staticmethod(lambda context, gradient: gradient * settings["scale"])

    def before_step(model, now):
        settings["scale"] = 0.0

    def loss(output, target):
        return F.cross_entropy(Scale.apply(output), target)

    model = mlp().double()
    result = run(decentral.Task(model, loss, points(), before_step=before_step))
    torch.testing.assert_close(result.model.state_dict(), model.state_dict())


def test_the_model_may_have_another_name_for_what_the_loss_reads():
    def saving_into(store):
        return lambda layer, inputs, output: store.update(hidden=output)

    def trained(loss_of):
        torch.manual_seed(0)
        model, features = mlp(), {}
        model[1].register_forward_hook(saving_into(features))
        result = run(decentral.Task(model, loss_of(features), points()))
        features.clear()
        result.model(torch.ones(1, 4).double())
        assert "hidden" in features  # the returned model writes to the user's own dict
        return [*result.metrics.loss]

    found = trained(lambda features: lambda output, target: features["hidden"].square().mean())
    right = trained(lambda _: lambda model, batch: model[:2](batch[0]).square().mean())
    assert found == pytest.approx(right, rel=1e-12)


def test_a_hook_steers_the_data_through_an_object_that_both_hold():
    settings = {"step": 0}

    class Steps(Dataset):
        def __len__(self):
            return 8

        def __getitem__(self, index):
            return torch.ones(4), float(settings["step"])

    def before_step(model, now):
        settings["step"] = now.step

    def loss(output, target):
        return target.mean() + 0 * output.sum()

    result = run(decentral.Task(mlp(), loss, Steps(), before_step=before_step))
    assert [*result.metrics.loss] == [*range(STEPS)]


@pytest.mark.parametrize("kind", ["data set", "frozen network", "large tensor"])
def test_workers_with_their_own_modules_share_data_and_frozen_weights(kind, monkeypatch):
    monkeypatch.setattr("decentral.training.model.changed_tensors.MAX_BYTES", 0)
    monkeypatch.setattr("decentral.training.model.changed_tensors.MAX_PART_BYTES", 0)
    table = torch.zeros(2**12, 4)
    held = {
        "data set": torch.utils.data.TensorDataset(table),
        "frozen network": nn.Embedding.from_pretrained(table),
        "large tensor": table,
    }[kind]

    class Seen:
        addresses = set()  # noqa: RUF012 all workers share the attributes of a class

    def loss(output, target):
        Seen.addresses.add((held.weight if kind == "frozen network" else held[:1][0]).data_ptr())
        return F.cross_entropy(output, target) * (output.sum().item() < 1e9)  # cannot be stacked

    class Forgetting(decentral.Watcher):
        def advance(self, step, record):
            if step == STEPS - 1:
                Seen.addresses.clear()

    record = {"every": 1}
    run(decentral.Task(mlp(), loss, points()), workers=8, record=record, watcher=Forgetting())
    assert 1 <= len(Seen.addresses) <= 2  # of the workers, and of the evaluation


def test_a_loss_may_train_another_network_with_its_own_optimizer():
    def losses(lr):
        torch.manual_seed(0)
        critic = nn.Linear(3, 1).double()
        optimizer = torch.optim.SGD(critic.parameters(), lr)

        def loss(model, batch):
            output = model(batch[0])
            if model.training:
                optimizer.zero_grad()
                critic(output.detach()).square().mean().backward()
                optimizer.step()
            return critic(output).square().mean()

        return run(decentral.Task(mlp(), loss, points())).metrics.loss

    assert (losses(0.1) < losses(0.0)).all()


def annealed(workers, seed):
    temperature = 1.0

    class Tempered(nn.Sequential):
        def forward(self, x):
            return super().forward(x) / temperature

    def before_step(model, now):
        nonlocal temperature
        temperature = 1 / (2 + now.step)

    def evaluate(model):
        return {"temperature": temperature}

    hooks = {"before_step": before_step, "evaluate": evaluate}
    return decentral.Task(Tempered(*mlp()), F.cross_entropy, points(), **hooks)


@pytest.mark.parametrize("engine", ["sim", "ray"])
def test_evaluate_and_the_returned_model_read_the_trained_variables(engine, request):
    if engine == "ray":
        request.getfixturevalue("cluster")
    result = decentral.run(config_of(annealed), engine=engine)
    assert result.summary["final"]["eval_temperature"] == 1 / (1 + STEPS)
    x = torch.ones(1, 4).double()
    plain = nn.Sequential.forward(result.model, x)
    torch.testing.assert_close(result.model(x), plain * (1 + STEPS))
