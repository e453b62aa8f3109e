"""The tasks of outer_settings.py: a GPT that trains in seconds, from the start or with LoRA."""

import copy
import functools
import os
from pathlib import Path

import torch
from torch import Tensor, nn

import decentral
from benchmarks.methods.language_models import gpt
from decentral.tasks import seeded
from decentral.tasks.text import next_character_loss

WIDTH, CONTEXT, ASCII = 32, 16, 128  # 30,000 parameters
HELD_OUT = 4096  # samples
RANK = 4


@functools.cache
def read(file: str | None) -> dict[str, Tensor]:
    """The characters of a text in samples [samples, CONTEXT + 1], as `train` and `test`. Without a
    file, the text is the source code of Python's standard library."""
    files = [Path(file)] if file else sorted(Path(os.__file__).parent.glob("*.py"))
    text = torch.frombuffer(bytearray(b"".join(map(Path.read_bytes, files))), dtype=torch.uint8)
    samples = text[text < ASCII].long().unfold(0, CONTEXT + 1, CONTEXT + 1)
    samples = samples[torch.randperm(len(samples), generator=torch.Generator().manual_seed(0))]
    held_out = min(HELD_OUT, len(samples) // 10)
    return {"train": samples[held_out:], "test": samples[:held_out]}


def _task(model: nn.Module, x: Tensor) -> decentral.Task:
    return decentral.Task(model=model, loss=next_character_loss, train=(x[:, :-1], x[:, 1:]))


def characters(workers: int, seed: int, *, file: str) -> decentral.Task:
    """A new GPT learns the text."""
    return _task(gpt(WIDTH, seed, CONTEXT, ASCII), read(file)["train"])


class LoRA(nn.Module):
    """A frozen layer W, and the adapters that train: W x + B A x (arXiv 2106.09685)."""

    def __init__(self, frozen: nn.Linear):
        super().__init__()
        self.frozen = frozen
        self.a = nn.Linear(frozen.in_features, RANK, bias=False)
        self.b = nn.Linear(RANK, frozen.out_features, bias=False)
        nn.init.zeros_(self.b.weight)

    def forward(self, x: Tensor) -> Tensor:
        return self.frozen(x) + self.b(self.a(x))


@functools.cache
def pretrained(file: str, steps: int) -> nn.Module:
    """The GPT after one worker has trained it on the text."""
    config = {
        "workers": 1,
        "steps": steps,
        "algorithm": "parallel_sgd",
        "task": {"name": f"{__name__}:characters", "file": file, "batch_size": 32},
        "optimizer": {"name": "adamw", "lr": 8e-3, "weight_decay": 0.1},
        "lr_schedule": {"name": "cosine", "T_max": steps},
        "record": {"every": steps},
    }
    return decentral.run(config).model


def adapters(workers: int, seed: int, *, file: str, pretraining_steps: int) -> decentral.Task:
    """A GPT that has learnt the text learns Python, with LoRA in all linear layers."""
    model = copy.deepcopy(pretrained(file, pretraining_steps)).requires_grad_(False)
    with seeded(seed):
        for module in [*model.modules()]:
            for name, layer in module.named_children():
                if isinstance(layer, nn.Linear):
                    setattr(module, name, LoRA(layer))
    return _task(model, read(None)["train"])
