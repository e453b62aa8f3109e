"""What the three programs of two_machines.py share: options, text, a small GPT and the result."""

import argparse
import json
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim.optimizer import register_optimizer_step_post_hook

LENGTH, BATCH, LAYERS, HEADS, LR = 64, 8, 4, 4, 2e-3  # the batch is that of one machine
HELD_OUT = 256  # samples
_steps_ended: list[float] = []


def _note_step(optimizer: torch.optim.Optimizer, *_: object) -> None:
    if isinstance(optimizer, torch.optim.AdamW):
        _steps_ended.append(time.perf_counter())


register_optimizer_step_post_hook(_note_step)


def options() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("text", type=Path, help="a text file; its bytes are the tokens")
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--width", type=int, required=True)
    torch.manual_seed(0)
    return parser.parse_args()


def samples(text: Path) -> tuple[Tensor, Tensor]:
    """Those to train on, and held-out ones from all over the text: [samples, LENGTH]."""
    tokens = torch.frombuffer(bytearray(text.read_bytes()), dtype=torch.uint8).long()
    rows = tokens[: len(tokens) // LENGTH * LENGTH].view(-1, LENGTH)
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    return rows[HELD_OUT:], rows[:HELD_OUT]


def rate(step: int, steps: int) -> float:
    """The factor of the learning rate: up for a tenth of the steps, then down to 0."""
    return min((step + 1) / (0.1 * steps), (steps - step) / (0.9 * steps))


class GPT(nn.Module):
    """Returns its loss in predicting each next byte."""

    def __init__(self, width: int):
        super().__init__()
        self.embed, self.place = nn.Embedding(256, width), nn.Embedding(LENGTH, width)
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(
                width, HEADS, 4 * width, 0.0, batch_first=True, norm_first=True
            )
            for _ in range(LAYERS)
        )
        self.head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 256))

    def forward(self, tokens: Tensor) -> Tensor:
        mask = nn.Transformer.generate_square_subsequent_mask(LENGTH)
        x = self.embed(tokens) + self.place.weight
        for layer in self.layers:
            x = layer(x, mask, is_causal=True)
        return nn.functional.cross_entropy(self.head(x)[:, :-1].mT, tokens[:, 1:])


def seconds_since(began: float) -> dict[str, float]:
    """Of the whole training, and without its start: from the end of the first step on."""
    now = time.perf_counter()
    return {"seconds": now - began, "steps_s": now - _steps_ended[0]}


def report(seconds: dict[str, float], loss: float) -> None:
    """Print the result of a training, as the last line."""
    print("\n" + json.dumps({**seconds, "loss": loss}), flush=True)
    if dist.is_initialized():
        dist.destroy_process_group()
