"""How long does the codec of `compress_gradients` take for a number, on one core or on a GPU?

    python -m benchmarks.networks.codec --out benchmarks/results/networks/codec.json

It encodes a gradient of four matrices with 1,024 numbers in a row, chunk by chunk as the hook does.
Then it decodes the mean of two messages into the gradient. Eager and compiled code take turns, and
times are medians over the rounds.
"""

import os
import statistics
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Annotated
from unittest.mock import patch

import torch
import typer
from torch import Tensor

from benchmarks.common import machine
from benchmarks.common.timing import in_turns
from decentral.cli.tools.profile.link import now
from decentral.network.codecs import quantization_kernels as kernels
from decentral.network.codecs.chunks import Chunk, encoded_size, split_into_chunks
from decentral.network.codecs.quantization import BITS, compile_codec


def encode(chunks: Sequence[Chunk], gradient: Tensor) -> None:
    for chunk in chunks:
        chunk.encode(chunk.read(gradient, 1))


def write_mean(chunks: Sequence[Chunk], pairs: Sequence[Tensor], gradient: Tensor) -> None:
    for chunk, pair in zip(chunks, pairs, strict=True):
        chunk.write(chunk.decode_mean(pair), gradient)


def eagerly(function: Callable[[], None]) -> None:
    """Call `function` without the compiled code."""
    with (
        patch.object(kernels.encode, "_compiled", None),
        patch.object(kernels.decode_mean, "_compiled", None),
    ):
        function()


def main(
    bits: Annotated[list[int] | None, typer.Option(help="Only these. Can be repeated.")] = None,
    rows: Annotated[int, typer.Option(min=1, help="Of each matrix.")] = 2048,
    rounds: Annotated[int, typer.Option(min=1)] = 21,
    out: Annotated[Path | None, typer.Option(help="Write the figures there, as JSON.")] = None,
) -> None:
    """Time the codec with each number of bits."""
    torch.set_num_threads(1)
    load, results = os.getloadavg()[0], []
    device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
    exact = torch.randn(4 * rows * 1024, device=device)
    decoded = torch.empty_like(exact)
    torch.ones(2**22)  # once a large tensor is freed, as in any training, malloc reuses its pages
    for each in (each for each in BITS if not bits or each in bits):
        chunks = split_into_chunks(((rows, 1024),) * 4, each, exact.is_cpu)
        began = now(device)
        compile_codec(each, device, pairs=True)
        result: dict[str, float] = {"bits": each, "compile_s": now(device) - began}
        pairs = [chunk.encode(chunk.read(exact, 1)).repeat(2, 1) for chunk in chunks]
        work = {
            "encode": partial(encode, chunks, exact),
            "mean": partial(write_mean, chunks, pairs, decoded),
        }
        work |= {f"eager_{name}": partial(eagerly, function) for name, function in work.items()}
        for name, seconds in in_turns(work, rounds).wall_s.items():
            result[f"{name}_ns"] = statistics.median(seconds) / len(exact) * 1e9
        result["fewer_bytes"] = exact.nbytes / encoded_size(chunks, 2)
        result["squared_error"] = float((decoded - exact).square().sum() / exact.square().sum())
        results.append(result)
        print(", ".join(f"{name} {value:.3g}" for name, value in result.items()))
    if out is not None:
        settings = {"rows": rows, "rounds": rounds, "device": device.type}
        figures = {"benchmark": "codec", "settings": settings, "codecs": results}
        machine.write(figures | {"machine": machine.describe(load)}, out)


if __name__ == "__main__":
    typer.run(main)
