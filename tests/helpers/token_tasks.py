"""Tasks whose batches have unequal numbers of targets, and a task whose loss calls zero_grad."""

import torch
from torch import nn
from torch.nn.functional import cross_entropy

import decentral

VOCABULARY, LENGTH, SAMPLES = 11, 12, 24


def samples(worker, epoch=0):
    """Tokens and labels. Samples 6 to 11 have no target on any worker, and others on some."""
    rng = torch.Generator().manual_seed(worker)
    x, y = torch.randint(VOCABULARY, (2, SAMPLES, LENGTH), generator=rng)
    counts = torch.randint(-4, LENGTH + 1, (SAMPLES, 1), generator=rng)
    counts[6:12] = counts[:2] = 0
    counts[12:18] *= worker > 0
    return [*zip(x, y.masked_fill(torch.arange(LENGTH) >= counts, -100), strict=True)]


def model(width=6):
    torch.manual_seed(0)
    layers = nn.Embedding(VOCABULARY, width), nn.Linear(width, width), nn.Tanh()
    return nn.Sequential(*layers, nn.Linear(width, VOCABULARY))


def token_loss(scores, labels, **options):
    return cross_entropy(scores.flatten(0, 1), labels.flatten(), **options)


def task(workers, seed, width: int = 6):
    return decentral.Task(model(width), token_loss, decentral.Stream(samples))


def weights(module):
    return nn.utils.parameters_to_vector(module.parameters()).detach().double()


class Detour(nn.Module):
    """The layer `detour` takes part only in the pass whose gradient the loss discards."""

    def __init__(self):
        super().__init__()
        self.main, self.detour = nn.Linear(4, 4), nn.Linear(4, 4)

    def forward(self, x, takes_detour=False):
        return self.main(self.detour(x) if takes_detour else x)


def adversarial_task(workers, seed, discards: str = "before"):
    """The loss calls zero_grad `before` or `after` its last forward pass, or `in place`."""

    def loss(model, batch):
        x, y = batch[0].detach().requires_grad_(), batch[1]
        if torch.is_grad_enabled():
            cross_entropy(model(x, takes_detour=True), y).backward()
        if discards in ("before", "in place"):
            model.zero_grad(set_to_none=discards == "before")
        value = cross_entropy(model(x.detach() + (0 if x.grad is None else x.grad.sign())), y)
        if discards == "after":
            model.zero_grad()
        return value

    torch.manual_seed(0)
    x = torch.randn(16, 4)
    pairs = [*zip(x, x.argmax(1), strict=True)]
    return decentral.Task(Detour(), loss, decentral.Stream(lambda *_: pairs))
