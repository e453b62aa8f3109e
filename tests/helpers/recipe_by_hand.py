"""The equations of `algorithm.ddp_recipe`, written out for separate models in float64."""

import copy
import math

import numpy as np
import torch
from torch.nn.utils import clip_grad_norm_, get_total_norm

from decentral.config.reading import load
from decentral.engines.experiment import build
from tests.helpers import bucketed_task

WARMUP = 3
RECIPE = {"name": "gossip_pga", "period": 4, "ddp_recipe": True, "ddp_warmup": WARMUP}
ADAMW = {"name": "adamw", "lr": 0.01, "betas": [0.8, 0.9], "eps": 1e-3, "weight_decay": 0.3}
CONFIG = bucketed_task.CONFIG | {
    "workers": 4,
    "steps": 10,
    "algorithm": RECIPE,
    "optimizer": ADAMW,
    "gradient": {"clip_norm": 0.7},  # some steps are clipped, and some parameters in them
    "lr_schedule": {"name": "exponential", "gamma": 0.9},
    "record": {"every": 1},
}
LOCAL = {"algorithm": RECIPE | {"name": "local_sgd"}, "topology": None}
RARE = LOCAL | {"algorithm.period": 32}  # k is 2.4 for four workers, and 2.3 for three


class HandWrittenAdam:
    """Adam or AdamW, whose second moment takes g^2 / k."""

    def __init__(self, parameters, options):
        self.parameters, self.options = parameters, options
        self.m, self.v, self.top = ([torch.zeros_like(p) for p in parameters] for _ in range(3))
        self.beta2 = options["betas"][1]
        self.ratio = 1  # n / k
        self.steps = dict.fromkeys(parameters, 0)

    @torch.no_grad()
    def step(self, lr, n, k):
        (beta1, given), decay = self.options["betas"], self.options["weight_decay"]
        beta2 = min(given ** (1 / n), max(given, 0.999))
        for p, m, v, top in zip(self.parameters, self.m, self.v, self.top, strict=True):
            t = self.steps[p] + 1
            if t > 1:  # the bias-corrected moment stays when beta2 changes
                for moment in (v, top):
                    moment *= (1 - beta2 ** (t - 1)) / (1 - self.beta2 ** (t - 1))
                    moment *= n / k / self.ratio
            if p.grad is None:
                continue
            self.steps[p] = t
            is_coupled = self.options["name"] == "adam"
            g = p.grad + decay * p * is_coupled
            p *= 1 - lr * decay * (not is_coupled)
            m.copy_(beta1 * m + (1 - beta1) * g)
            v.copy_(beta2 * v + (1 - beta2) * g**2 / k)
            top.copy_(top.maximum(v) if self.options.get("amsgrad") else v)
            p -= lr * m / (1 - beta1**t) / ((top / (1 - beta2**t)).sqrt() + self.options["eps"])
        self.beta2, self.ratio = beta2, n / k


def effective_neighbours_by_hand(n, matrices, period, gossip_period=1):
    """Return n_W(0.95), by following the covariance of x <- W (sqrt(0.95) x + noise)."""
    eye, mean = np.eye(n), np.full((n, n), 1 / n)
    matrices = [W.toarray() for W in matrices] or [eye]
    cycle = math.lcm(period or 1, len(matrices) * gossip_period)
    covariance, variances = np.zeros((n, n)), []
    for step in range(600 + cycle):  # 0.95^600 is 4e-14
        W = eye
        if period and (step + 1) % period == 0:
            W = mean
        elif (step + 1) % gossip_period == 0:
            W = matrices[step // gossip_period % len(matrices)]
        covariance = W @ (0.95 * covariance + eye) @ W.T
        variances.append(covariance.trace() / n)
    return 1 / (1 - 0.95) / np.mean(variances[600:])


def by_hand(config):
    """Return the mean model's parameters after the run of `config`.

    The last worker may be killed. `optimizer.name` is adam, adamw, or sgd without momentum.
    """
    experiment = build(config := load(config))
    n, clip_norm, options = config.workers, config.gradient.clip_norm, config.algorithm.options
    x, y = experiment.task.train.tensors
    models = [copy.deepcopy(experiment.task.model).double() for _ in range(n)]
    weights = [[*model.parameters()] for model in models]
    settings = config.optimizer.options | {"name": config.optimizer.name}
    is_adam = config.optimizer.name != "sgd"
    optimizers = [HandWrittenAdam(own, settings) for own in weights] if is_adam else []
    period = options.get("period")
    deaths = [fault.step for fault in config.faults]
    coefficients = [1.0] * n
    for step in range(config.steps):
        if step in deaths:
            n -= 1
            models, weights, optimizers = models[:n], weights[:n], optimizers[:n]
        if step == 0 or step in deaths:
            members = [*range(n)]
            sampler = experiment.data.sampler(members, members)
            matrices = experiment.topology_of(members).matrices if config.topology else ()
            k = min(n, 1.5 * effective_neighbours_by_hand(n, matrices, period))
        is_warmup = step < options["ddp_warmup"]
        for model, rows in zip(models, sampler.indices(step), strict=True):
            loss = experiment.task.loss(model(x[rows].double()), y[rows])
            model.zero_grad()
            loss.backward()
        for same in zip(*weights, strict=True) if is_warmup else ():
            if gradients := [p.grad for p in same if p.grad is not None]:
                for parameter in same:
                    parameter.grad = sum(gradients) / n
        for i, own in enumerate(weights if clip_norm else ()):
            own = [p for p in own if p.grad is not None]
            norm = get_total_norm([p.grad for p in own]).item()
            if is_warmup:
                clip_grad_norm_(own, clip_norm)
            else:
                norm /= math.sqrt(k) if is_adam or k == n else 1
                for parameter in own:
                    parameter.grad *= coefficients[i]
                    clip_grad_norm_(parameter, clip_norm)
            coefficients[i] = min(1, clip_norm / (norm + 1e-6))
        lr = settings["lr"] * 0.9**step
        for optimizer in optimizers:
            optimizer.step(lr, *((1, 1) if is_warmup else (n, k)))
        for own in () if is_adam else weights:
            torch.optim.SGD(own, lr).step()
        if (step + 1) % (period or math.inf) == 0 or step + 1 == config.steps:
            mix(weights, torch.full((n, n), 1 / n, dtype=float))
        elif config.topology is not None:
            mix(weights, torch.tensor(matrices[0].toarray()))
    return dict(models[0].named_parameters())


@torch.no_grad()
def mix(tensors_by_worker, W):
    for tensors in zip(*tensors_by_worker, strict=True):
        mixed = torch.tensordot(W, torch.stack(tensors), dims=1)
        for tensor, value in zip(tensors, mixed, strict=True):
            tensor.copy_(value)
