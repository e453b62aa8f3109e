"""A task's `before_step` and `after_step` give the weights of a plain loop, on both engines."""

import copy
from functools import partial
from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import decentral
from tests.helpers.recipes import (
    ADAMW,
    RECIPES,
    STEPS,
    X,
    Y,
    barf,
    classify,
    dino,
    mlp,
    parts_of,
    plain_loop,
    train,
)

pytestmark = pytest.mark.slow

ON_RAY = {"engine": "ray", "ray.cpus_per_worker": 0}


def penalized(model, batch):
    output = model(batch[0])
    return F.cross_entropy(output, batch[1]) + model.beta * output.square().mean()


def anneal(model, now):
    model.beta = now.step / now.steps


def annealing():
    return {"model": mlp(), "loss": penalized, "before_step": anneal}


def accumulating():
    def by_epoch(model, now):
        model.beta = now.epoch / 4

    return annealing() | {"before_step": by_epoch, "accumulate": 2}


def steered():
    def callback(progress):
        return {"beta": progress.step / 8} if progress.step % 3 == 0 else None

    def before_step(model, now):
        model.beta = now.values.get("beta", 0.0)

    return annealing() | {"before_step": before_step, "callback": callback}


def gan():
    def take_turns(model, now):
        model.turn = now.step % 2
        model["critic"].requires_grad_(model.turn == 0)
        model["generator"].requires_grad_(model.turn == 1)

    def loss(model, batch):
        fake = model["critic"](model["generator"](batch[0].flip(1).sin()))
        if model.turn:
            return F.softplus(-fake).mean()
        return F.softplus(fake).mean() + F.softplus(-model["critic"](batch[0])).mean()

    model = nn.ModuleDict({"generator": mlp(6, 6), "critic": mlp(6, 1)})
    return {"model": model, "loss": loss, "optimizer": ADAMW, "before_step": take_turns}


def switching_once():
    """Each change is made in one step only, so a resume must restore it."""

    def before_step(model, now):
        if now.step == 2:
            model[0].requires_grad_(False)
            model[1].eval()
            model.beta *= 0.5
            model.offset += 1
        if now.step == 10:
            model[0].requires_grad_(True)

    def loss(model, batch):
        return penalized(model, (batch[0] + model.offset, batch[1]))

    model = nn.Sequential(nn.Linear(6, 5), nn.BatchNorm1d(5), *mlp(5))
    model.beta, model.offset = 1.0, torch.zeros(6)
    return {"model": model, "loss": loss, "before_step": before_step}


def unfreezing_in_evaluation_mode():
    def before_step(model, now):
        model[0].requires_grad_(now.step >= 5)

    backbone = nn.Sequential(nn.Linear(6, 6), nn.BatchNorm1d(6)).eval().requires_grad_(False)
    return {"model": nn.Sequential(backbone, mlp()), "before_step": before_step}


def keeping_activations_later():
    def loss(model, batch):
        if model.beta > 0.3:
            model.kept, earlier = model(batch[0]).detach(), model.kept
            return classify(model, batch) * (1 + earlier.square().mean())
        return classify(model, batch)

    model = mlp()
    model.kept = torch.zeros(4, 3, dtype=torch.float64)
    return annealing() | {"model": model, "loss": loss}


def latching_an_outer_variable():
    """The trial of the last step must not leave the value set."""

    def before_step(model, now):
        if now.step >= 5:
            state["scale"] = 0.5

    state = {"scale": 1.0}
    loss = lambda model, batch: state["scale"] * classify(model, batch)  # noqa: E731
    return {"model": mlp(), "loss": loss, "before_step": before_step}


def reading_weights():
    """From step 4 on, one call for all stacked workers would be wrong."""

    def before_step(model, now):
        model.beta = model[0].weight.norm().item() if now.step >= 4 else 0.0

    return annealing() | {"before_step": before_step}


def scaling_statistics():
    def before_step(model, now):
        model[0].running_mean.mul_(0.5)

    return {"model": nn.Sequential(nn.BatchNorm1d(6), *mlp()), "before_step": before_step}


def assigning_a_buffer():
    def before_step(model, now):
        model.beta = torch.tensor(now.step / 8).double()

    model = mlp()
    model.register_buffer("beta", torch.tensor(0.0))
    return annealing() | {"model": model, "before_step": before_step}


def leaving_vmap():
    def loss(model, batch):
        value = classify(model, batch)
        return value * value.item() if model.beta > 0.3 else value

    return annealing() | {"loss": loss}


class Trainer:
    def __init__(self):
        self.model, self.beta, self.calls = mlp(), 0.0, 0

    def loss(self, model, batch):
        return classify(self.model, batch) + self.beta * self.model[0].weight.square().sum()

    def before_step(self, model, now):
        self.beta = now.step / 100

    def after_step(self, model, now):
        self.calls += 1
        self.model[2].weight.mul_(1 - 1 / (9 + self.calls))


def with_a_trainer():
    trainer = Trainer()
    return {name: getattr(trainer, name) for name in ("model", "loss", "before_step", "after_step")}


class Smoothed(nn.Module):
    def __init__(self):
        super().__init__()
        self.smoothing = 0.0

    def forward(self, model, batch):
        return F.cross_entropy(model(batch[0]), batch[1], label_smoothing=self.smoothing)


def annealing_the_loss():
    def before_step(model, now):
        loss.smoothing = now.step / 32

    loss = Smoothed()
    return {"model": mlp(), "loss": loss, "before_step": before_step}


def scaled_loss(model, batch, settings):
    return settings.scale * classify(model, batch)


def annealing_bound_settings():
    def before_step(model, now):
        settings.scale = 1 - now.step / 32

    settings = SimpleNamespace(scale=1.0)
    loss = partial(scaled_loss, settings=settings)
    return {"model": mlp(), "loss": loss, "before_step": before_step}


OTHERS = (
    *(unfreezing_in_evaluation_mode, keeping_activations_later, latching_an_outer_variable),
    *(annealing, accumulating, steered, gan, switching_once, reading_weights),
    *(scaling_statistics, assigning_a_buffer, leaving_vmap, with_a_trainer, annealing_the_loss),
    annealing_bound_settings,
)


def assert_equals_plain_loop(result, recipe, *arguments):
    expected = plain_loop(recipe, *arguments)
    torch.testing.assert_close(result.model.state_dict(), expected, rtol=0, atol=1e-9)


@pytest.mark.parametrize("recipe", [*RECIPES, *OTHERS])
def test_a_simulation_equals_a_plain_loop(recipe):
    assert_equals_plain_loop(
        train(recipe, **{"record.every": 1 if recipe is steered else 7}), recipe
    )


@pytest.mark.parametrize("recipe", [annealing, accumulating, gan, barf])
def test_parallel_sgd_equals_one_model_that_takes_all_batches(recipe):
    assert_equals_plain_loop(train(recipe, "parallel_sgd"), recipe, "parallel_sgd")


@pytest.mark.parametrize("recipe", [*RECIPES, *OTHERS])
def test_a_resumed_simulation_equals_a_plain_loop(recipe, tmp_path):
    assert train(recipe, stop_at=7, out=tmp_path).summary["status"] == "stopped"
    assert_equals_plain_loop(train(recipe, out=tmp_path), recipe)


@pytest.mark.system
@pytest.mark.parametrize("recipe", [*RECIPES, steered, gan, switching_once, with_a_trainer])
@pytest.mark.nightly_except("steered")
def test_a_resumed_run_on_ray_equals_a_plain_loop(cluster, recipe, tmp_path):
    train(recipe, stop_at=7, out=tmp_path, **ON_RAY)
    assert_equals_plain_loop(train(recipe, out=tmp_path, **ON_RAY), recipe)


class Taught(nn.Module):
    """Returns scores, because FSDP refuses a loss that takes the model."""

    def __init__(self):
        super().__init__()
        self.student = nn.ModuleList([nn.Linear(6, 5), nn.Linear(5, 3)])
        self.teacher = nn.Linear(5, 3).requires_grad_(False)
        self.student[0].requires_grad_(False)

    def forward(self, x):
        hidden = self.student[0](x).tanh()
        return self.student[1](hidden) + self.beta * self.teacher(hidden)


def taught(workers, seed):
    def before_step(model, now):
        anneal(model, now)
        model.student[0].requires_grad_(now.step >= 4 and now.step != 6)

    def after_step(model, now):
        model.student[1].weight.clamp_(-0.3, 0.3)
        model.teacher.weight.lerp_(model.student[1].weight, 0.2)

    hooks = {"before_step": before_step, "after_step": after_step}
    return decentral.Task(Taught(), F.cross_entropy, (X, Y), (X, Y), **hooks)


def run(task, **keys):
    config = {"workers": 2, "steps": STEPS, "dtype": "float64", "optimizer": ADAMW}
    config |= {"algorithm": {"name": "gossip_pga", "period": 4}, "topology": "ring"}
    config |= {"task": {"name": task, "batch_size": 4}, "network": {"compute_ms": 1}}
    return decentral.run(config, **keys)


@pytest.mark.system
@pytest.mark.parametrize("fsdp", [True, False])
@pytest.mark.nightly
def test_the_processes_of_a_worker_call_the_hooks_of_a_task_named_in_a_config(cluster, fsdp):
    name = f"{__name__}:taught"
    result = run(name, **ON_RAY, **{"ray.processes_per_worker": 2, "ray.fsdp": fsdp})
    expected = run(name)
    torch.testing.assert_close(result.model.state_dict(), expected.model.state_dict())
    losses = [each.summary["final"]["eval_loss"] for each in (result, expected)]
    assert losses[0] == pytest.approx(losses[1])


def task_with(model=None, loss=classify, **hooks):
    torch.manual_seed(0)
    return decentral.Task(mlp() if model is None else model, loss, (X, Y), (X, Y), **hooks)


@pytest.mark.parametrize("recipe", [annealing, gan, barf, assigning_a_buffer])
def test_workers_stay_stacked(recipe, capsys):
    train(recipe)
    assert "one by one" not in capsys.readouterr().err


def test_stacked_workers_with_dropout_resume_exactly(tmp_path):
    def dropping():
        return annealing() | {"model": nn.Sequential(nn.Dropout(), *mlp())}

    train(dropping, stop_at=7, out=tmp_path)
    states = [each.model.state_dict() for each in (train(dropping, out=tmp_path), train(dropping))]
    torch.testing.assert_close(*states, rtol=0, atol=0)


def test_the_returned_model_has_the_last_attributes_and_the_users_model_has_none():
    task = task_with(loss=penalized, before_step=anneal)
    result = run(task)
    assert (result.model.beta, hasattr(task.model, "beta")) == ((STEPS - 1) / STEPS, False)
    assert penalized(result.model, (X, Y)).item() == pytest.approx(
        result.summary["final"]["eval_loss"]
    )


def test_a_run_leaves_the_users_model_frozen_and_unchanged():
    task = taught(2, 0)
    before = [(p.requires_grad, p.tolist()) for p in task.model.parameters()]
    run(task)
    assert [(p.requires_grad, p.tolist()) for p in task.model.parameters()] == before


def test_the_moving_average_sees_the_weights_after_the_hook():
    task = task_with(after_step=lambda model, now: model[0].bias.fill_(now.step))
    result = run(task, ema=0.0)
    assert result.ema_model[0].bias.unique().tolist() == [STEPS - 1]


def test_the_length_of_a_run_in_epochs_follows_its_workers():
    def before_step(model, now):
        model.now = now.step, now.steps, now.epoch

    task = task_with(before_step=before_step)
    faults = [{"kind": "kill", "worker": 2, "step": 4}]
    result = run(task, workers=3, steps=None, epochs=3, faults=faults, on_worker_failure="shrink")
    last = result.summary["final"]["step"]
    assert (last, *result.model.now) == (16, 15, 16, 2)


def test_a_worker_that_joins_gets_what_earlier_calls_have_set():
    def always(model, now):
        model[0].requires_grad_(now.step < 2)
        model.beta = float(now.step >= 2)

    def once(model, now):
        if now.step in (0, 2):
            always(model, now)

    faults = [{"kind": "kill", "worker": 0, "step": 4}]
    tasks = [task_with(loss=penalized, before_step=hook) for hook in (always, once)]
    states = [run(task, workers=3, faults=faults).model.state_dict() for task in tasks]
    torch.testing.assert_close(*states)


def test_a_queue_that_the_hook_fills_stays_with_its_worker():
    def loss(model, batch):
        model.keys = F.normalize(model(batch[0]).detach())
        return classify(model, batch)

    def enqueue(model, now):
        model.queue.chunk(3)[now.step % 3].copy_(model.keys)

    model = mlp()
    model.register_buffer("queue", torch.zeros(12, 3))
    queue = run(task_with(model, loss, after_step=enqueue)).model.queue
    assert queue.norm(dim=1).tolist() == pytest.approx([1] * 12)


def test_random_numbers_in_a_hook_keep_equal_models_equal():
    task = task_with(after_step=lambda model, now: model[0].bias.add_(torch.randn(7)))
    result = run(task, algorithm="parallel_sgd", topology=None)
    assert result.metrics.consensus_distance.max() < 1e-12


def test_a_parameter_that_trains_only_in_the_middle_must_be_declared():
    def before_step(model, now):
        model[0].requires_grad_(now.step == 5)

    model = mlp()
    assert not run(task_with(model, before_step=before_step)).model[0].bias.equal(model[0].bias)
    model[0].requires_grad_(False)
    with pytest.raises(decentral.RunError, match=r"0.weight .*requires_grad=True.*before_step"):
        run(task_with(model, before_step=before_step))


@pytest.mark.parametrize(("index", "layer"), [(2, nn.Linear(7, 3)), (1, nn.ReLU())])
def test_a_hook_must_keep_the_layers(index, layer):
    def before_step(model, now):
        if now.step == 3:
            model[index] = layer

    with pytest.raises(decentral.RunError, match=f"replaces {index}"):
        run(task_with(before_step=before_step))


def test_a_teacher_outside_of_the_model_trains_like_one_inside():
    def loss(model, batch):
        return F.mse_loss(model(batch[0]), teacher(batch[0].flip(1)))

    def follow(model, now):
        teacher[0].weight.lerp_(model[0].weight, 0.1)

    teacher = mlp().double().requires_grad_(False)
    before = teacher[0].weight.clone()
    outside = run(task_with(loss=loss, after_step=follow))
    inside = task_with(
        loss=lambda model, batch: F.mse_loss(model(batch[0]), model.teacher(batch[0].flip(1))),
        after_step=lambda model, now: model.teacher[0].weight.lerp_(model[0].weight, 0.1),
    )
    vars(inside.model)["teacher"] = teacher
    assert [*outside.metrics.loss] == pytest.approx([*run(inside).metrics.loss], rel=1e-12)
    assert teacher[0].weight.equal(before)


@pytest.mark.parametrize("requires_grad", [True, False])
def test_a_hook_unfreezes_a_parameter_of_the_loss(requires_grad):
    class Scaled(nn.Module):
        def __init__(self):
            super().__init__()
            self.scale = nn.Parameter(torch.ones(()), requires_grad)

        def forward(self, output, target):
            return F.cross_entropy(self.scale * output, target)

    def before_step(model, now):
        loss.scale.requires_grad_(now.step == STEPS - 1)

    loss = Scaled()
    result = run(
        task_with(loss=loss, before_step=before_step), algorithm="parallel_sgd", topology=None
    )
    decayed = 1 - ADAMW["lr"] * ADAMW["weight_decay"]
    assert abs(result.loss_module.scale.item() - decayed) == pytest.approx(ADAMW["lr"], rel=1e-4)


def test_a_loss_that_uses_the_users_original_is_refused_beside_a_hook():
    class Holder:
        model = mlp().double()

    task = task_with(Holder.model, lambda model, b: classify(Holder.model, b), before_step=anneal)
    with pytest.raises(decentral.UserError, match=r"uses 0\.weight of the original"):
        run(task)


def test_after_step_may_change_an_outer_variable_that_a_layer_reads():
    class Shifted(nn.Identity):
        def forward(self, x):
            return x - state["centre"]

    def after_step(model, now):
        state["centre"] = model[1].bias.mean().item()

    state = {"centre": 0.0}

    class ByAttribute(nn.Identity):
        centre = 0.0

        def forward(self, x):
            return x - self.centre

    def set_attribute(model, now):
        model[0].centre = model[1].bias.mean().item()

    layers = mlp()
    found = run(task_with(nn.Sequential(Shifted(), *layers), after_step=after_step))
    right = run(task_with(nn.Sequential(ByAttribute(), *layers), after_step=set_attribute))
    assert [*found.metrics.loss] == pytest.approx([*right.metrics.loss], rel=1e-12)


SETTINGS = SimpleNamespace(scale=1.0)


def scale_output(layer, inputs, output, settings):
    return settings.scale * output


class Scaler:
    def __init__(self, settings):
        self.settings = settings

    def hook(self, layer, inputs, output):
        return self.settings.scale * output


@pytest.mark.parametrize("bound_by", ["the loss", "a partial hook", "a method"])
def test_a_hook_may_change_global_settings_that_other_objects_hold(bound_by):
    def before_step(model, now):
        SETTINGS.scale = now.step / now.steps

    model, loss = mlp(), classify
    if bound_by == "the loss":
        loss = partial(scaled_loss, settings=SETTINGS)
    elif bound_by == "a partial hook":
        model[1].register_forward_hook(partial(scale_output, settings=SETTINGS))
    else:
        model[1].register_forward_hook(Scaler(SETTINGS).hook)
    initial = copy.deepcopy(model.state_dict())
    result = run(
        task_with(model, loss, before_step=before_step), steps=1, **{"optimizer.weight_decay": 0.0}
    )
    # The scale of the only step is 0, so the first layer gets no gradient.
    torch.testing.assert_close(result.model[0].weight, initial["0.weight"].double())
    assert SETTINGS.scale == 1.0


def test_a_hook_may_change_a_data_set_that_the_loss_binds():
    class Samples(torch.utils.data.TensorDataset):
        scale, step = 0.5, None

    def before_step(model, now):
        data.step = now.step

    data = Samples(X, Y)
    loss = partial(scaled_loss, settings=data)
    result = run(decentral.Task(mlp(), loss, data, before_step=before_step))
    assert data.step == result.config.steps - 1


log = []


def test_a_global_variable_is_not_mistaken_for_an_attribute():
    def loss(output, target):
        return output.square().add(1).log().mean()

    hooks = {"after_step": lambda _, now: log.append(now.step)}
    result = run(task_with(mlp(), loss, **hooks, evaluate=lambda _: {"calls": len(log)}))
    assert result.summary["final"]["eval_calls"] == STEPS


def test_a_hook_that_reaches_only_the_users_original_is_refused():
    class Holder:
        model = mlp()

    task = task_with(Holder.model, before_step=lambda _, now: anneal(Holder.model, now))
    with pytest.raises(decentral.UserError, match=r"changes model\.beta through an outer"):
        run(task)
    assert not hasattr(Holder.model, "beta")


@pytest.mark.parametrize(
    ("hooks", "keys", "message"),
    [
        ({"before_step": anneal}, {"algorithm": "ad_psgd"}, "before_step needs steps"),
        ({"after_step": anneal}, {"algorithm": "ad_psgd"}, "after_step needs steps"),
        (
            {"after_step": anneal},
            {"algorithm": {"name": "dpa", "steps": STEPS}, "optimizer": {"name": "sgd", "lr": 0.1}},
            "one model",
        ),
        (
            {"before_step": lambda model, now: now.values["beta"]},
            {},
            "before_step fails in the first step",
        ),
        ({"after_step": lambda model: None}, {}, r"after_step. must be a function of \(model, now"),
        ({"after_step": 3}, {}, "must be a function"),
    ],
)
def test_a_hook_that_cannot_work_is_refused_before_the_first_step(hooks, keys, message):
    with pytest.raises(decentral.UserError, match=message):
        run(task_with(**hooks), **keys)


def test_a_stream_has_epochs_only_if_their_length_is_set():
    parts = parts_of(dino)
    stream = decentral.Stream(lambda worker, epoch: zip(X[worker::2], Y[worker::2], strict=True))
    task = decentral.Task(parts.model, parts.loss, stream, before_step=parts.before_step)
    with pytest.raises(decentral.UserError, match="steps_per_epoch"):
        run(task)
    assert run(task, steps_per_epoch=5).summary["status"] == "done"
