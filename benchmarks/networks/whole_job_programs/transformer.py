"""A small GPT whose linear layers are padded by sleep, and the novels that it learns."""

import json
from functools import partial
from pathlib import Path
from typing import Literal

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.networks.whole_job_programs.padding import padded
from decentral.tasks.text import GPT

CONTEXT, WIDTH, LAYERS, HEADS = 32, 96, 4, 4
INITIAL_SCALE = 4  # GPT-2's initial weights suit a width of 768, and learn slowly here
PARTS = ("test", "validation", *8 * ["train"])  # novels are assigned to these in turn
PASSAGES = {"train": 200, "validation": 50, "test": 50}  # from each novel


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
    """Return a GPT for bytes, whose linear layers share `step_s` in proportion to their size."""
    torch.manual_seed(seed)
    model = GPT(CONTEXT, 256, WIDTH, LAYERS, HEADS)
    for parameter in model.parameters():
        if parameter.dim() == 2:
            parameter.data *= INITIAL_SCALE
    layers = {name: each for name, each in model.named_modules() if isinstance(each, nn.Linear)}
    weights = sum(layer.weight.numel() for layer in layers.values())
    for name, layer in layers.items():
        model.set_submodule(name, PaddedLinear(layer, step_s * layer.weight.numel() / weights))
    return model


def prepare_novels(file: Path, folder: Path, held_out: Literal["validation", "test"]) -> None:
    """Save random passages of the training novels, and of the `held_out` novels."""
    passages: dict[str, list[Tensor]] = {part: [] for part in PASSAGES}
    draws = torch.Generator().manual_seed(0)
    with file.open(encoding="utf-8") as lines:
        for index, line in enumerate(lines):
            part = PARTS[index % len(PARTS)]
            text = torch.frombuffer(bytearray(json.loads(line)["text"], "utf-8"), dtype=torch.uint8)
            every = text.unfold(0, CONTEXT + 1, CONTEXT + 1)
            chosen = torch.randperm(len(every), generator=draws)[: PASSAGES[part]]
            passages[part].append(every[chosen].long())
    sets = (torch.cat(passages[part]) for part in ("train", held_out))
    torch.save([(x[:, :-1].contiguous(), x[:, 1:].contiguous()) for x in sets], folder / "data.pt")
