"""A model whose parameters get a gradient only in some steps, and its plain training loop."""

import copy

import torch
from torch import nn

import decentral
from decentral.config.reading import load
from decentral.engines.experiment import build

KINDS = {"sgd": torch.optim.SGD, "adamw": torch.optim.AdamW, "nadam": torch.optim.NAdam}
KINDS |= {"adagrad": torch.optim.Adagrad, "asgd": torch.optim.ASGD, "rprop": torch.optim.Rprop}
KINDS |= {"adafactor": torch.optim.Adafactor}
ADAMW = {"name": "adamw", "lr": 0.05, "weight_decay": 0.3}
SGD = {"name": "sgd", "lr": 0.1, "momentum": 0.9, "dampening": 0.3, "weight_decay": 0.1}
PERIOD = 3
LOCAL = {"name": "local_sgd", "period": PERIOD}


class Experts(nn.Module):
    """Each sample passes one of seven experts. Without `routes`, all pass the first, and stack."""

    def __init__(self, routes):
        super().__init__()
        self.routes = routes
        self.never = nn.Parameter(torch.ones(3))
        self.zero = nn.Parameter(torch.ones(1))  # its gradient is 0, and not None
        self.rare_zero = nn.Parameter(torch.ones(1))  # likewise, but only in some batches
        self.body = nn.Linear(4, 5)
        self.experts = nn.ModuleDict({str(k): nn.Linear(5, 3) for k in range(7)})

    def forward(self, x):
        hidden = self.body(x).tanh() + 0 * self.zero
        if not self.routes:
            return self.experts["0"](hidden)
        chosen = (x[:, 0].abs() * 100).long() % len(self.experts)
        if (chosen == 0).any():
            hidden = hidden + 0 * self.rare_zero
        return torch.stack(
            [self.experts[str(int(k))](h) for k, h in zip(chosen, hidden, strict=True)]
        )


def task(workers, seed, routes: bool = True):
    torch.manual_seed(0)
    x = torch.randn(60, 4)
    return decentral.Task(Experts(routes), nn.functional.cross_entropy, (x, x[:, 1:].argmax(1)))


def with_a_bad_sample(workers, seed):
    made = task(workers, seed)
    made.train.tensors[0][7, 1] = torch.nan
    return made


def config(**changes):
    base = {"workers": 3, "steps": 9, "dtype": "float64", "optimizer": ADAMW, "algorithm": LOCAL}
    base |= {"task": {"name": f"{__name__}:task", "batch_size": 2}, "network": {"compute_ms": 1}}
    return load(base | {"record": {"every": 3}}, changes)


def plain_loop(config, before_step=lambda model, step: None, make_optimizer=None):
    """Return the mean of the flat parameters after Local SGD or DDP with torch's optimizers."""
    experiment = build(config)
    task, accumulate, n = experiment.given, config.gradient.accumulate, config.workers
    count = n if config.algorithm.name == "local_sgd" else 1
    models = [copy.deepcopy(task.model).double() for _ in range(count)]

    def configured(model):
        return KINDS[config.optimizer.name](model.parameters(), **config.optimizer.options)

    optimizers = [*map(make_optimizer or configured, models)]
    sampler = experiment.data.sampler([*range(n)])
    for step in range(config.steps):
        drawn = [True] * n
        if experiment.participation is not None:
            drawn = experiment.participation.drawn(step, [*range(n)]).tolist()
        for model in models:
            before_step(model, step)
            model.zero_grad()
        for worker in filter(drawn.__getitem__, range(n)):
            for micro in range(step * accumulate, (step + 1) * accumulate):
                x, y = (each[sampler.indices(micro)[worker]] for each in task.train.tensors)
                loss = task.compute(models[worker % count], (x.double(), y))[0]
                if loss.requires_grad:
                    (loss * count / n / accumulate).backward()
        for optimizer in optimizers:
            optimizer.step()
        if (step + 1) % PERIOD == 0:
            mean = torch.stack([*map(flat, models)])[drawn[:count]].mean(0)
            for model in models:
                nn.utils.vector_to_parameters(mean.clone(), model.parameters())
    return torch.stack([*map(flat, models)]).mean(0)


def flat(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def assert_close(found, expected):
    torch.testing.assert_close(found, expected, rtol=1e-9, atol=1e-11)
