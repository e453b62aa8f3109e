"""Which models get a CUDA graph, as far as a machine without a GPU can tell. See test_gpu.py."""

import contextlib
import random

import numpy as np
import pytest
import torch
from torch import nn

from decentral.config.reading import load
from decentral.engines.experiment import build
from decentral.engines.simulator import engine as sim
from decentral.engines.simulator.fast import cuda_graph
from decentral.engines.simulator.fast.cuda_graph import CudaGraphs
from decentral.engines.simulator.stacked_gradient import StackedGradient


class Counting(nn.Module):
    passes = 0

    def forward(self, x):
        self.passes += 1
        return x


def waits(x):
    raise RuntimeError("called a synchronizing CUDA operation\nand more")


PASSES = {
    "an attribute": (Counting(), "changes one of its attributes"),
    "Python's draws": (lambda x: x * random.random(), "draws on the host"),
    "NumPy's draws": (lambda x: x * np.random.rand(), "draws on the host"),
    "torch's draws": (lambda x: x * torch.rand(1), "draws on the host"),
}


@pytest.fixture
def graphs(monkeypatch):
    """CudaGraphs on the CPU, which cannot record a graph or detect synchronisation."""
    monkeypatch.setattr(torch.cuda, "graph_pool_handle", lambda: None)
    monkeypatch.setattr(cuda_graph, "_forbid_synchronization", contextlib.nullcontext)
    monkeypatch.setattr(cuda_graph, "_generator", torch.Generator)
    return CudaGraphs


@pytest.mark.parametrize("name", PASSES)
def test_a_pass_with_side_effects_gets_no_graph(graphs, name, caplog):
    act, reason = PASSES[name]
    modules = act if isinstance(act, nn.Module) else nn.Identity()
    calls = graphs(modules)
    for _ in range(3):  # none is recorded, which would fail here
        calls(lambda arguments: act(arguments[0]), (torch.ones(2),), "set")
    (said,) = [record.getMessage() for record in caplog.records]
    assert reason in said


def test_a_pass_that_synchronises_is_repeated_unwatched(graphs, caplog):
    outcomes = iter([waits, torch.neg, torch.neg])
    calls = graphs(nn.Identity())
    for _ in range(2):
        got = calls(lambda arguments: next(outcomes)(arguments[0]), (torch.ones(2),), "set")
        assert got.tolist() == [-1, -1]
    (said,) = [record.getMessage() for record in caplog.records]
    assert said.endswith(": called a synchronizing CUDA operation")


def test_a_graph_is_recorded_at_the_second_call(graphs, monkeypatch):
    recorded = []
    monkeypatch.setattr(graphs, "_record", lambda self, do, arguments, key: recorded.append(key))
    calls = graphs(nn.Linear(2, 2))
    for size in (2, 2, 3):
        calls(lambda arguments: arguments[0], (torch.ones(size),), "set")
    assert recorded == [("set", ((torch.Size([2]), torch.float32),))]


def test_a_graph_is_not_replayed_after_a_variable_has_changed(graphs, monkeypatch):
    def loss(arguments):
        return settings["weight"] * arguments[0]

    def record(self, function, arguments, key):
        self._graphs[key] = function(arguments)
        return True

    monkeypatch.setattr(graphs, "_record", record)
    monkeypatch.setattr(graphs, "_replay", lambda self, key, arguments: self._graphs[key])
    settings = {"weight": 1.0}
    calls = graphs(nn.Identity(), loss)
    for weight in 1.0, 1.0, 1.0, 2.0, 2.0, 2.0, 3.0:
        settings["weight"] = weight
        assert calls(loss, (torch.ones(()),), "set") == weight


@pytest.mark.parametrize("by_graph", [True, False])
def test_a_config_can_turn_cuda_graphs_off(quick, monkeypatch, by_graph):
    seen = []

    class Seen(StackedGradient):
        def __init__(self, *arguments, cuda_graph, **options):
            seen.append(cuda_graph)
            super().__init__(*arguments, cuda_graph=cuda_graph, **options)

    monkeypatch.setattr(sim, "StackedGradient", Seen)
    sim.Simulator(build(load(quick | {"sim": {"cuda_graph": by_graph}})))
    assert seen == [by_graph]
