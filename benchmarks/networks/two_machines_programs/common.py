"""The options, the text, the GPT and the report of plain_loop.py."""

import argparse
import json
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

LENGTH = 64
BATCH = 8  # of one machine
LAYERS = 2
HEADS = 4
HELD_OUT = 512  # samples


def options() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("text", type=Path, help="a text file; its bytes are the tokens")
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--width", type=int, required=True)
    parser.add_argument("--lr", type=float, required=True)
    parser.add_argument("--accumulate", type=int, default=1, help="batches in a step")
    parser.add_argument("--fp16", action="store_true", help="use torch's hook for float16")
    parser.add_argument("--powersgd", type=int, help="use torch's PowerSGD hook with this rank")
    parser.add_argument("--bits", type=int, help="use decentral.compress_gradients")
    parser.add_argument("--diloco", type=int, help="use DiLoCo with this period")
    parser.add_argument("--overlapped", type=int, help="use 2-bit Local SGD with this period")
    parser.add_argument("--bucket-mb", type=float, help="bucket_cap_mb of DDP")
    torch.manual_seed(0)
    return parser.parse_args()


def add_torch_hook(model: DistributedDataParallel, options: argparse.Namespace) -> None:
    """Register the communication hook of torch that the options name, if any."""
    if options.fp16:
        model.register_comm_hook(None, default_hooks.fp16_compress_hook)
    if options.powersgd:
        # By default it would begin only at step 1,000.
        state = powerSGD_hook.PowerSGDState(
            None, options.powersgd, start_powerSGD_iter=max(2, options.steps // 20)
        )
        model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)


def local_method(options: argparse.Namespace) -> dict[str, Any] | None:
    """Return the arguments of `decentral.wrap`, or None if the options keep DDP."""
    if options.diloco:  # with the outer settings that decentral advises
        return {"algorithm": "diloco", "period": options.diloco, "lr": 0.7, "momentum": 0.5}
    if options.overlapped:
        return {"algorithm": "local_sgd", "period": options.overlapped, "bits": 2, "overlap": True}
    return None


def samples(text: Path) -> tuple[Tensor, Tensor]:
    """Return the shuffled training samples and the held-out samples, [samples, LENGTH] each.

    All runs read the samples in this order, so that their losses can be compared.
    """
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
        return nn.functional.cross_entropy(
            self.head(x)[:, :-1].flatten(0, 1), tokens[:, 1:].flatten()
        )


def report(setup_s: float, seconds: float, loss: float) -> None:
    """Print the result of a training, as the last line."""
    print("\n" + json.dumps({"setup_s": setup_s, "seconds": seconds, "loss": loss}), flush=True)
    if dist.is_initialized():
        dist.destroy_process_group()
