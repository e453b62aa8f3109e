"""Accelerate's `save_state` and `load_state` with workers that have different models."""

import importlib.util
from contextlib import nullcontext
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file
from torch import nn

import decentral
from tests.helpers.processes import run_on_ranks, with_accelerate

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not importlib.util.find_spec("accelerate"), reason="needs accelerate"),
]


class Run:
    """DiLoCo with random batches, a frozen layer, a teacher, and a registered moving average."""

    def __init__(self, wraps_last, loads_first=None):
        from accelerate import Accelerator

        torch.manual_seed(0)
        layers = nn.Linear(3, 40), nn.Linear(40, 1), nn.Linear(40, 1)
        self.module = nn.Sequential(*layers[:2]).double()
        self.module[0].requires_grad_(False)
        self.module[0].teacher = layers[2].double().requires_grad_(False)
        self.ema = nn.Linear(40, 1).double()
        optimizer = torch.optim.AdamW(self.module[1].parameters(), lr=0.1)
        self.accelerator = accelerator = Accelerator(cpu=True)
        accelerator.register_for_checkpointing(self.ema)
        if wraps_last:
            self.model, optimizer = accelerator.prepare(self.module, optimizer)
            if loads_first:
                accelerator.load_state(loads_first)
        else:
            self.model = accelerator.prepare_model(self.module, evaluation_mode=True)
        self.averaging = decentral.wrap(self.model, optimizer, "diloco", period=4)
        self.optimizer = self.averaging if wraps_last else accelerator.prepare(self.averaging)
        torch.manual_seed(dist.get_rank())

    def train(self, steps):
        for _ in range(steps):
            self.optimizer.zero_grad()
            self.accelerator.backward(self.model(torch.randn(5, 3).double()).square().mean())
            self.optimizer.step()
            for average in (self.ema, self.module[0].teacher):
                average.weight.data.lerp_(self.module[1].weight.data, 0.2)
        tensors = *self.module.parameters(), self.ema.weight
        return torch.cat([tensor.flatten() for tensor in tensors]).tolist()


def resumes(folder, wraps_last, in_averaged):
    run = Run(wraps_last)
    for steps in (2, 4):
        run.train(steps)
        with run.averaging.averaged() if in_averaged else nullcontext():
            run.accelerator.save_state(folder)
            saved = run.module[1].weight.tolist()
    whole = run.train(5)
    assert dist.get_rank() or load_file(folder / "model.safetensors")["1.weight"].tolist() == saved
    [part] = folder.glob(f"decentral/*/worker-{dist.get_rank()}/*.safetensors")
    assert "model/0.weight" not in load_file(part), "Accelerate has it"
    resumed = Run(wraps_last)
    resumed.accelerator.load_state(folder)
    assert resumed.train(5) == whole


def on_the_first_alone(folder):
    run = Run(False)
    run.train(6)
    with run.averaging.averaged():
        mean = run.train(0)[:-40]  # without the moving average
        if dist.get_rank() == 0:
            run.accelerator.save_state(folder)
    dist.barrier()
    with mock.patch("decentral.wrapper.accelerated.warn") as warn:
        resumed = Run(False)
        resumed.accelerator.load_state(folder)
        assert "call save_state on every process" in warn.call_args[0][0]
        assert (resumed.train(0)[:-40], resumed.averaging.steps) == (mean, 6)
        run = Run(True)
        run.train(2)
        run.accelerator.save_state(folder / "early")
        dist.barrier()
        Run(True, loads_first=folder / "early")
        assert dist.get_rank() or "call it after wrap" in warn.call_args[0][0]


@pytest.mark.parametrize(("wraps_last", "in_averaged"), [(False, True), (True, False)])
def test_save_state_and_load_state_resume_exactly(tmp_path, wraps_last, in_averaged):
    run_on_ranks(2, with_accelerate, resumes, tmp_path, wraps_last, in_averaged)


def test_a_script_that_cannot_resume_exactly_goes_on_with_a_warning(tmp_path):
    run_on_ranks(2, with_accelerate, on_the_first_alone, tmp_path)
