"""Workers with their own modules run backward passes in threads, with unchanged results."""

import threading

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.checkpoint import checkpoint

import decentral
from decentral.engines.simulator.fast import background_passes
from tests.engines.simulator.test_stacking import PAIRS, X, Y, assert_plain, network, of_pair, run

pytestmark = pytest.mark.slow

SCRATCH = torch.zeros(2, 4, dtype=torch.float64)


class Branching(nn.Module):
    """Cannot be stacked. Only some batches reach `rare`, which the first ones do not."""

    def __init__(self, rare=None, before=None, threshold=0.8):
        super().__init__()
        self.network, self.rare, self.before = network(), rare, before
        self.dropout, self.threshold = nn.Dropout(0.3), threshold

    def body(self, x):
        return self.network[1:](self.dropout(self.network[0](x)))

    def forward(self, x):
        is_rare = x[0, 0].item() > self.threshold and self.rare
        x = self.before(x) if self.before else x
        return self.rare(self, x) if is_rare else self.body(x)


class NoisyGradient(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        return gradient * torch.rand(())


def hooked(model, x):
    output = model.body(x)
    output.register_hook(lambda gradient: gradient * torch.rand(()))
    return output


def in_scratch(x):
    """NumPy does not tell autograd of the change."""
    if len(x) > len(SCRATCH):
        return x
    SCRATCH.numpy()[: len(x)] = x.numpy()
    return SCRATCH[: len(x)]


MODELS = {  # the arguments of Branching, and whether threads run backward passes
    "dropout": ({}, True),
    "input in place": ({"before": lambda x: x.mul_(2)}, True),
    "hook": ({"rare": hooked}, True),
    "function": ({"rare": lambda model, x: NoisyGradient.apply(model.body(x))}, True),
    "checkpoint": ({"rare": lambda model, x: checkpoint(model.body, x, use_reentrant=False)}, True),
    "global memory": ({"before": in_scratch}, True),
    "always a hook": ({"rare": hooked, "threshold": -9}, False),
}


@pytest.mark.parametrize("name", MODELS)
def test_only_backward_passes_without_python_run_in_threads(name, monkeypatch):
    options, has_threads = MODELS[name]
    monkeypatch.setattr(background_passes, "MIN_BYTES", 0)
    threads, backward = set(), torch.Tensor.backward

    def noting(*arguments, **keywords):
        threads.add(threading.current_thread())
        return backward(*arguments, **keywords)

    monkeypatch.setattr(torch.Tensor, "backward", noting)
    task = decentral.Task(Branching(**options), cross_entropy, (X, Y))
    alone, result = (run(task, accumulate=2, sim={"threads": count}) for count in (1, 2))
    assert (len(threads) > 1) == has_threads
    torch.testing.assert_close(result.model.state_dict(), alone.model.state_dict(), rtol=0, atol=0)
    assert_plain(result, Branching(**options), of_pair, PAIRS, accumulate=2)


def test_a_model_with_a_large_frozen_part_keeps_all_threads(monkeypatch):
    monkeypatch.setattr(background_passes, "MIN_BYTES", 0)
    backbone = nn.Sequential(nn.Linear(4, 50), nn.Linear(50, 4)).double().requires_grad_(False)
    model = nn.Sequential(backbone, Branching())
    seen, start = [], background_passes.BackgroundPasses.start
    monkeypatch.setattr(
        background_passes.BackgroundPasses, "start", lambda *given: seen.append(start(*given))
    )
    run(decentral.Task(model, cross_entropy, (X, Y)), sim={"threads": 2})
    assert not seen
