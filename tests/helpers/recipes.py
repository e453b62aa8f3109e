"""Published recipes that depend on the step, each as the parts of a Task, and their plain loop."""

import copy
import itertools
import math
from types import SimpleNamespace

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import decentral

WORKERS, STEPS, BATCH, PERIOD = 3, 14, 4, 3
X = torch.randn(48, 6, generator=torch.Generator().manual_seed(1), dtype=torch.float64)
Y = X[:, :3].argmax(1)
SGD = {"name": "sgd", "lr": 0.1, "momentum": 0.9}
ADAMW = {"name": "adamw", "lr": 0.02, "weight_decay": 0.1}


def mlp(inputs=6, outputs=3):
    return nn.Sequential(nn.Linear(inputs, 7), nn.Tanh(), nn.Linear(7, outputs))


def classify(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1])


class Reverse(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, weight):
        ctx.weight = weight
        return x.view_as(x)

    @staticmethod
    def backward(ctx, gradient):
        return -ctx.weight * gradient, None


def dann():
    """Domain-adversarial training (Ganin et al. 2016): the reversed gradient grows."""

    def loss(model, batch):
        features = model["features"](batch[0])
        domain = model["domain"](Reverse.apply(features, model.weight))
        adversarial = F.cross_entropy(domain, (batch[0][:, 5] > 0).long())
        return F.cross_entropy(model["classes"](features), batch[1]) + adversarial

    def before_step(model, now):
        model.weight = 2 / (1 + math.exp(-10 * now.step / now.steps)) - 1

    parts = {"features": mlp(6, 5), "classes": nn.Linear(5, 3), "domain": nn.Linear(5, 2)}
    return {"model": nn.ModuleDict(parts), "loss": loss, "before_step": before_step}


def pruning():
    """Gradual magnitude pruning (Zhu and Gupta 2017), with a new mask in every fourth step."""

    def after_step(model, now):
        weight = model[0].weight
        if now.step % 4 == 3:
            sparsity = 0.6 * (1 - (1 - now.step / now.steps) ** 3)
            model.mask.copy_(weight.abs() > weight.abs().quantile(sparsity))
        weight.mul_(model.mask)

    model = mlp()
    model.register_buffer("mask", torch.ones_like(model[0].weight, dtype=torch.bool))
    return {"model": model, "after_step": after_step}


def dino():
    """DINO (Caron et al. 2021): a teacher, its warming temperature, and a frozen last layer."""

    def loss(model, batch):
        scores = model["teacher"](batch[0].flip(1))
        target = ((scores - model.centre) / model.temperature).softmax(1)
        if model.training:
            model.centre.lerp_(scores.mean(0), 0.1)
        return F.cross_entropy(model["student"](batch[0]) / 0.5, target)

    def before_step(model, now):
        model.temperature = 0.2 + 0.1 * min(1, now.step / 6)
        model["student"][2].requires_grad_(now.epoch >= 1)

    def after_step(model, now):
        momentum = 1 - 0.3 * (1 + math.cos(math.pi * now.step / now.steps)) / 2
        pairs = zip(model["teacher"].parameters(), model["student"].parameters(), strict=True)
        for teacher, student in pairs:
            teacher.data.mul_(momentum).add_((1 - momentum) * student.data)

    student = mlp()
    teacher = copy.deepcopy(student).requires_grad_(False)
    model = nn.ModuleDict({"student": student, "teacher": teacher})
    model.register_buffer("centre", torch.zeros(3))
    hooks = {"before_step": before_step, "after_step": after_step}
    return {"model": model, "loss": loss, "optimizer": ADAMW, **hooks}


def ulmfit():
    """Gradual unfreezing (Howard and Ruder 2018): one more layer in each epoch."""

    def before_step(model, now):
        for depth, layer in enumerate(reversed(model)):
            layer.requires_grad_(depth <= now.epoch)

    model = nn.Sequential(mlp(6, 5), mlp(5, 4), nn.Linear(4, 3))
    model[:2].requires_grad_(False)
    return {"model": model, "optimizer": ADAMW, "before_step": before_step}


class Barf(nn.Module):
    def __init__(self):
        super().__init__()
        self.network = mlp(6 * 4)
        self.register_buffer("window", torch.zeros(3))

    def forward(self, x):
        waves = (x.unsqueeze(-1) * 2 ** torch.arange(3)).sin() * self.window
        return self.network(torch.cat([x, waves.flatten(1)], dim=1))


def barf():
    """Coarse-to-fine positional encoding (Lin et al. 2021): a buffer opens the frequencies."""

    def before_step(model, now):
        opened = (3 * now.step / now.steps - torch.arange(3, dtype=torch.float64)).clamp(0, 1)
        model.window.copy_((1 - (math.pi * opened).cos()) / 2)

    return {"model": Barf(), "before_step": before_step}


RECIPES = dann, pruning, dino, ulmfit, barf


def parts_of(recipe):
    torch.manual_seed(0)
    defaults = {"loss": classify, "optimizer": SGD, "before_step": None, "after_step": None}
    parts = SimpleNamespace(**{"accumulate": 1, "callback": None} | defaults | recipe())
    parts.model.double()
    return parts


def loader():
    """Return batches of which worker w of n takes number n t + w at step t."""
    return DataLoader(TensorDataset(X, Y), batch_size=BATCH)


def plain_loop(recipe, method="local_sgd", workers=WORKERS):
    """Return the state_dict of the mean model. With parallel_sgd, one model takes all batches."""
    values, batches = {}, itertools.cycle(loader())
    copies = [parts_of(recipe) for _ in range(workers if method == "local_sgd" else 1)]
    options = dict(copies[0].optimizer)
    kind = {"sgd": torch.optim.SGD, "adamw": torch.optim.AdamW}[options.pop("name")]
    optimizers = [kind(each.model.parameters(), **options) for each in copies]
    epoch_steps = math.ceil(len(X) / (workers * BATCH * copies[0].accumulate))
    ever_trained = set()
    for step in range(STEPS):
        now = SimpleNamespace(step=step, steps=STEPS, epoch=step // epoch_steps, values={**values})
        taken = [next(batches) for _ in range(workers * copies[0].accumulate)]
        for row, (each, optimizer) in enumerate(zip(copies, optimizers, strict=True)):
            if each.before_step:
                each.before_step(each.model, now)
            ever_trained |= {n for n, p in each.model.named_parameters() if p.requires_grad}
            optimizer.zero_grad()
            for batch in taken[row :: len(copies)]:
                (each.loss(each.model, batch) * len(copies) / len(taken)).backward()
            optimizer.step()
        with torch.no_grad():
            if (step + 1) % PERIOD == 0:
                floats = {n for n, b in copies[0].model.named_buffers() if b.is_floating_point()}
                mean = _mean(copies)
                for each in copies:
                    averaged = {name: mean[name] for name in ever_trained | floats}
                    each.model.load_state_dict(averaged, strict=False)
            for each in copies:
                if each.after_step:
                    each.after_step(each.model, now)
        if copies[0].callback:
            values |= copies[0].callback(SimpleNamespace(step=step + 1)) or {}
    return _mean(copies)


def _mean(copies):
    states = [each.model.state_dict() for each in copies]
    return {
        name: sum(s[name] for s in states) / len(states) if first.is_floating_point() else first
        for name, first in states[0].items()
    }


def train(recipe, method="local_sgd", stop_at=None, **keys):
    """Run `recipe`, and pause after `stop_at` steps."""
    parts = parts_of(recipe)
    hooks = {"before_step": parts.before_step, "after_step": parts.after_step}
    config = {
        "task": decentral.Task(parts.model, parts.loss, loader(), **hooks),
        "workers": WORKERS,
        "steps": STEPS,
        "dtype": "float64",
        "algorithm": {"name": method} | ({"period": PERIOD} if method == "local_sgd" else {}),
        "optimizer": parts.optimizer,
        "gradient": {"accumulate": parts.accumulate},
        "record": {"every": 1},
        "network": {"compute_ms": 1},
    }
    callbacks = [parts.callback] if parts.callback else []
    if stop_at is not None:
        callbacks.append(lambda progress: progress.stop() if progress.step == stop_at else None)
    return decentral.run(config, callbacks=callbacks, auto_resume="out" in keys, **keys)
