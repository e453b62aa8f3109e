"""A small GPT whose linear layers are padded by sleep, and the novels that it learns."""

from functools import partial
from pathlib import Path
from typing import Literal

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.common.words import CONTEXT, word_passages
from benchmarks.networks.whole_job_programs.padding import padded
from decentral.tasks.text import GPT

VOCABULARY, WIDTH, LAYERS, HEADS = 2048, 64, 4, 4
INITIAL_SCALE = 4  # GPT-2's initial weights suit a width of 768, and learn slowly here


class PaddedLinear(nn.Module):
    """A linear layer that takes at least `seconds` to train."""

    def __init__(self, linear: nn.Linear, seconds: float):
        super().__init__()
        self.weight, self.bias = linear.weight, linear.bias
        self.seconds = seconds

    def forward(self, x: Tensor) -> Tensor:
        seconds = self.seconds * self.training
        return padded(partial(functional.linear, x, bias=self.bias), self.weight, seconds)


def transformer(step_s: float, seed: int = 0) -> nn.Module:
    """Return a GPT for words, whose linear layers share `step_s` in proportion to their size."""
    torch.manual_seed(seed)
    model = GPT(CONTEXT, VOCABULARY, WIDTH, LAYERS, HEADS)
    for parameter in model.parameters():
        if parameter.dim() == 2:
            parameter.data *= INITIAL_SCALE
    layers = {name: each for name, each in model.named_modules() if isinstance(each, nn.Linear)}
    weights = sum(layer.weight.numel() for layer in layers.values())
    for name, layer in layers.items():
        model.set_submodule(name, PaddedLinear(layer, step_s * layer.weight.numel() / weights))
    return model


def prepare_novels(file: Path, folder: Path, held_out: Literal["validation", "test"]) -> None:
    """Save the training passages, and the `held_out` passages."""
    passages = word_passages(file, VOCABULARY)
    torch.save([passages["train"], passages[held_out]], folder / "data.pt")
