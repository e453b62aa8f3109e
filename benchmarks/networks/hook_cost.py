"""How much does `compress_gradients` add to a step, if the link has no limit?

    python -m benchmarks.networks.hook_cost --out benchmarks/results/networks/hook_cost.json

Two hosts with one core each take forward and backward passes of three models: alone, with DDP, and
with 2-bit gradients, in turns. Hosts are network namespaces. Needs root and iproute2.
"""

import copy
import json
import os
import statistics
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import torch
import transformers
import typer
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import decentral
from benchmarks.common import machine, ranks


def models(width: int) -> Iterator[tuple[str, nn.Module, dict[str, Any]]]:
    """Yield the name of each model, the model and a batch."""
    tokens = torch.randint(1000, (4, 128))
    sizes = {"hidden_size": width, "num_hidden_layers": 6, "num_attention_heads": 6}
    gpt = transformers.GPT2Config(vocab_size=16_000, n_positions=128, **sizes)
    yield "GPT-2", transformers.GPT2LMHeadModel(gpt), {"input_ids": tokens, "labels": tokens}
    bert = transformers.BertConfig(intermediate_size=4 * width, **sizes)
    batch = {"input_ids": tokens.view(8, 64), "labels": torch.arange(8) % 2}
    yield "BERT", transformers.BertForSequenceClassification(bert), batch
    channels = [width // 6 * 2**stage for stage in range(4)]
    resnet = transformers.ResNetConfig(layer_type="basic", depths=[2] * 4, hidden_sizes=channels)
    batch = {"pixel_values": torch.randn(16, 3, 96, 96), "labels": torch.arange(16) % 2}
    yield "ResNet-18", transformers.ResNetForImageClassification(resnet), batch


def take_step(model: nn.Module, batch: dict[str, Any], step: int) -> None:
    model.zero_grad()
    model(**batch).loss.backward()


def measure(rank: int, width: int, rounds: int) -> Iterator[dict[str, Any]]:
    """Yield for each model the median seconds of a step, and the cost of each parameter."""
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {cores[rank % len(cores)]})
    ranks.join(rank, 2)
    for name, model, batch in models(width):
        ways = {way: DistributedDataParallel(copy.deepcopy(model)) for way in ("ddp", "bits")}
        decentral.compress_gradients(ways["bits"], bits=2, machine=rank)
        steps = {way: partial(take_step, m, batch) for way, m in (ways | {"alone": model}).items()}
        seconds = ranks.in_turns(steps, rounds, 1).seconds
        size = sum(p.numel() for p in model.parameters())
        row = {"model": name, "parameters": size}
        row |= {f"{way}_s": statistics.median(times) for way, times in seconds.items()}
        for way in ways:
            added = [a - b for a, b in zip(seconds[way], seconds["alone"], strict=True)]
            row[f"{way}_ns"] = statistics.median(added) / size * 1e9
        yield row


def main(
    width: Annotated[int, typer.Option(min=6, help="Of the models; a multiple of 6.")] = 384,
    rounds: Annotated[int, typer.Option(min=1)] = 31,
    out: Annotated[Path | None, typer.Option(help="Write the figures there, as JSON.")] = None,
    rank: Annotated[int | None, typer.Option(hidden=True)] = None,
) -> None:
    """Time the steps on two hosts."""
    if rank is not None:
        print(json.dumps([*measure(rank, width, rounds)]))
        return
    ranks.check_hosts()
    load = os.getloadavg()[0]
    with ranks.hosts.hosts(2, rate_mbit=100_000) as made:
        options = f"--width={width}", f"--rounds={rounds}"
        rows = ranks.on_hosts(made, "benchmarks.networks.hook_cost", *options)
    print(*rows, sep="\n")
    if out is not None:
        figures = {"benchmark": "hook_cost", "settings": {"width": width, "rounds": rounds}}
        machine.write(figures | {"models": rows, "machine": machine.describe(load)}, out)


if __name__ == "__main__":
    typer.run(main)
