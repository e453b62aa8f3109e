"""How much of the time do workers compute if the network between them is slow?

Four hosts with 50 Mbit/s each train a GPT of 5 million parameters through `decentral.wrap`: with an
average of all gradients at every step, with DiLoCo, and with Streaming DiLoCo, which sends 4 bits
for each number while the workers train on. Hosts are network namespaces on this machine. Needs root
and iproute2.

    nice -n -15 python -m benchmarks.networks.slow_links \
        --out benchmarks/results/networks/slow_links.json

The time computing is that of the same steps without any exchange, which take turns with the others.
"""

import json
import os
import time
from pathlib import Path
from typing import Annotated, Any

import torch
import torch.distributed as dist
import typer
from rich import box
from rich.console import Console
from rich.table import Table
from torch import Tensor, nn

import decentral
from benchmarks.common import machine, ranks
from benchmarks.common.ranks import hosts

HOSTS = 4
INT4 = {"name": "int4"}
METHODS: dict[str, dict[str, Any]] = {
    "parallel_sgd": {},
    "diloco": {"period": 50},
    "streaming_diloco": {"period": 50, "fragments": 2, "delay": 5, "wire": INT4},
}


def main(
    rate: Annotated[float, typer.Option(min=1, help="Mbit/s of each host.")] = 50,
    width: Annotated[int, typer.Option(min=8, help="Of the model.")] = 256,
    periods: Annotated[int, typer.Option(min=1, help="Of 50 steps, for each method.")] = 2,
    out: Annotated[Path | None, typer.Option(help="Write the figures there, as JSON.")] = None,
    rank: Annotated[int | None, typer.Option(hidden=True)] = None,
) -> None:
    """Time steps of three methods between hosts with slow network cards."""
    if rank is not None:
        print(json.dumps(measure(rank, width, periods)))
        return
    ranks.check_hosts()
    load, start = os.getloadavg()[0], time.perf_counter()
    console = Console()
    with hosts.hosts(HOSTS, rate) as made:
        measured = ranks.on_hosts(made, __spec__.name, f"--width={width}", f"--periods={periods}")
    grid = Table(
        title=f"{HOSTS} workers, {rate:g} Mbit/s, {measured['parameters'] / 1e6:.1f} million"
        " parameters",
        box=box.SIMPLE_HEAD,
    )
    for column in ("method", "ms a step", "time computing", "MB sent in 100 steps"):
        grid.add_column(column, justify="left" if column == "method" else "right")
    for name, row in measured["methods"].items():
        cells = f"{row['ms']:.0f}", f"{row['computing']:.1%}", f"{row['megabytes']:.1f}"
        grid.add_row(name, *cells)
    console.print(grid)
    if out is not None:
        result = {
            "benchmark": "slow_links",
            "settings": {"hosts": HOSTS, "mbit": rate, "width": width, "periods": periods},
            **measured,
            "seconds": time.perf_counter() - start,
            "machine": machine.describe(load),
        }
        machine.write(result, out)
        console.print(f"written to {out}")


class GPT(nn.Module):
    """Six layers that predict the next of 256 tokens."""

    def __init__(self, width: int):
        super().__init__()
        self.embed = nn.Embedding(256, width)
        layer = nn.TransformerEncoderLayer(width, 4, 4 * width, 0.0, batch_first=True)
        self.layers = nn.TransformerEncoder(layer, 6)
        self.head = nn.Linear(width, 256)

    def forward(self, tokens: Tensor) -> Tensor:
        mask = nn.Transformer.generate_square_subsequent_mask(tokens.shape[1])
        return self.head(self.layers(self.embed(tokens), mask=mask, is_causal=True))


def measure(rank: int, width: int, periods: int) -> dict[str, Any]:
    """On one host: what each method takes, until the last worker is done."""
    ranks.join(rank, HOSTS)
    torch.manual_seed(rank)
    rows: dict[str, Any] = {}
    parameters = 0
    for name, options in METHODS.items():
        model = GPT(width)
        parameters = sum(parameter.numel() for parameter in model.parameters())
        bare = torch.optim.AdamW(model.parameters(), lr=1e-4)
        optimizer = decentral.wrap(model, bare, name, **options)
        steps = 50 * periods if options else 4 * periods
        seconds, alone_s = 0.0, 0.0
        train(model, optimizer, 1)  # compares weights and gradients, and creates buffers
        sent = optimizer.bytes_sent
        part = steps // (2 * periods)
        for _ in range(2 * periods):
            seconds += timed(model, optimizer, part)
            alone_s += timed(model, bare, max(1, part // 5)) * part / max(1, part // 5)
        rows[name] = {
            "ms": seconds / steps * 1e3,
            "computing": alone_s / seconds,
            "megabytes": (optimizer.bytes_sent - sent) / steps * 100 / 1e6,
        }
    dist.destroy_process_group()
    return {"parameters": parameters, "methods": rows}


def timed(model: nn.Module, optimizer: torch.optim.Optimizer, steps: int) -> float:
    dist.barrier()
    began = time.perf_counter()
    train(model, optimizer, steps)
    dist.barrier()
    return time.perf_counter() - began


def train(model: nn.Module, optimizer: torch.optim.Optimizer, steps: int) -> None:
    for _ in range(steps):
        tokens = torch.randint(256, (4, 65))
        optimizer.zero_grad()
        logits = model(tokens[:, :-1])
        nn.functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten()).backward()
        optimizer.step()


if __name__ == "__main__":
    typer.run(main)
