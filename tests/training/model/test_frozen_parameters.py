"""A run stops if it cannot train a parameter that is unfrozen after its start, and only then."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.optim.lr_scheduler import LambdaLR

import decentral

pytestmark = pytest.mark.slow

CONFIG = {
    "workers": 3,
    "steps": 8,
    "dtype": "float64",
    "optimizer": {"name": "adamw", "lr": 0.01},
    "algorithm": {"name": "local_sgd", "period": 2},
    "record": {"every": 2},
}


class Model(nn.Module):
    def __init__(self, unfreezes=False):
        super().__init__()
        self.backbone = nn.ModuleList([nn.Linear(4, 5), nn.Linear(5, 5)]).requires_grad_(False)
        self.head = nn.Linear(5, 3)
        self.unfreezes = unfreezes
        self.register_buffer("step", torch.tensor(0))

    def forward(self, x):
        self.step += self.training
        if self.unfreezes:
            self.backbone.requires_grad_(bool(self.step > 3))
        for layer in self.backbone:
            x = layer(x).tanh()
        return self.head(x)


def plain(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1])


def gradually(model, batch):
    for layer, start in zip(model.backbone, (2, 5), strict=True):
        layer.requires_grad_(bool(model.step > start))
    return plain(model, batch)


def in_odd_steps(model, batch):
    model.backbone.requires_grad_(bool(model.step % 2 == 0 and model.step > 0))
    return plain(model, batch)


def by_attribute(model, batch):
    model.backbone[0].weight.requires_grad = True  # unlike requires_grad_(), this works in vmap
    return plain(model, batch)


def run(model, loss, before_step=None, **keys):
    x = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))
    task = decentral.Task(model, loss, (x, x[:, :3].argmax(1)), before_step=before_step)
    return decentral.run(CONFIG, task={"name": task, "batch_size": 4}, **keys)


def refused():
    return pytest.raises(decentral.RunError, match=r"(?s) backbone\.0\.weight.*before_step")


@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.parametrize("loss", [gradually, in_odd_steps])
def test_a_loss_that_unfreezes_a_parameter_stops_the_run(loss, workers):
    with refused():
        run(Model(), loss, workers=workers)


def test_a_parameter_that_the_first_pass_unfreezes_is_refused():
    with pytest.raises(decentral.UserError, match=r"(?s) backbone\.0\.weight.*before_step"):
        run(Model(), by_attribute)


def test_a_model_that_unfreezes_a_parameter_stops_the_run():
    with refused():
        run(Model(unfreezes=True), plain)


def test_stacked_workers_stop_if_a_hook_makes_the_loss_unfreeze_a_parameter():
    def loss(model, batch):
        model.backbone[0].weight.requires_grad = model.is_late
        return plain(model, batch)

    def before_step(model, now):
        model.is_late = now.step > 3

    with refused():
        run(Model(), loss, before_step)


def unfreezing(model, step):
    """Return callbacks that unfreeze the backbone of the user's `model` at `step`."""

    def unfreeze(progress):
        model.backbone.requires_grad_(progress.step >= step)

    return [unfreeze]


ON_RAY = {"engine": "ray", "workers": 2, "ray.cpus_per_worker": 0}
FSDP = ON_RAY | {"ray.processes_per_worker": 2, "ray.fsdp": True}


@pytest.mark.system
@pytest.mark.parametrize("case", ["loss", "callback", "model", "model with fsdp"])
@pytest.mark.nightly_except("loss")
def test_a_run_on_ray_stops(cluster, case):
    model = Model(unfreezes="model" in case)
    keys = FSDP if "fsdp" in case else ON_RAY
    callbacks = unfreezing(model, 4) if case == "callback" else []
    loss = gradually if case == "loss" else F.cross_entropy
    with refused():
        run(model, loss, callbacks=callbacks, **keys)


def like_a_gan(model, batch):
    model.head.requires_grad_(False)
    loss = model(batch[0]).square().mean()
    model.head.requires_grad_(True)
    return loss + plain(model, batch)


def temporarily(model, batch):
    model.backbone.requires_grad_(True)
    loss = plain(model, batch)
    model.backbone.requires_grad_(False)
    return loss


def under_no_grad(model, batch):
    model.backbone[0].weight.requires_grad = True
    with torch.no_grad():
        features = model.backbone[0](batch[0])
    return F.cross_entropy(model.head(features), batch[1])


@pytest.mark.parametrize("loss", [plain, like_a_gan, temporarily, under_no_grad])
def test_a_loss_that_does_not_try_to_train_frozen_parameters_runs(loss):
    assert run(Model(), loss).summary["status"] == "done"


def test_callbacks_may_unfreeze_their_copy_and_prepare_the_model_for_a_later_run():
    def unfreeze_copy(progress):
        progress.model.requires_grad_(True)

    model = Model()
    callbacks = [unfreeze_copy, *unfreezing(model, CONFIG["steps"])]
    assert run(model, plain, callbacks=callbacks).summary["status"] == "done"


def test_a_group_whose_rate_starts_at_0_trains_from_the_chosen_step():
    def schedule(optimizer):
        return LambdaLR(optimizer, [lambda step: 1.0, lambda step: float(step >= 4)])

    model = Model().double().requires_grad_(True)
    moved = {}

    def measure(progress):
        change = progress.model.backbone[0].weight - model.backbone[0].weight
        moved[progress.step] = change.abs().max().item() > 1e-12  # averages round

    groups = {"backbone": {"params": "backbone", "lr": 0.005}}
    keys = {"optimizer.param_groups": groups, "lr_schedule.name": schedule}
    run(model, plain, callbacks=[measure], **keys)
    assert [moved[step] for step in (2, 4, 6, 8)] == [False, False, True, True]
