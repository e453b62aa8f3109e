"""How long does the codec of `compress_gradients` take for a number, on one core or on a GPU?

    python -m benchmarks.networks.codec --out benchmarks/results/networks/codec.json

It encodes and decodes a gradient of four matrices, each with 1,024 numbers in a row, chunk by chunk
as the hook does. Decoding includes the copy into the gradient. Times are medians over the rounds.
"""

import os
import statistics
from pathlib import Path
from typing import Annotated

import torch
import typer

from benchmarks.common import machine
from decentral.algorithms.chunks import encoded_size, split_into_chunks
from decentral.algorithms.quantization import BITS
from decentral.tools.profile.link import now


def main(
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
    for bits in BITS:
        chunks, times = split_into_chunks(((rows, 1024),) * 4, bits, exact.is_cpu), []
        for _ in range(rounds):
            began = now(device)
            messages = [chunk.encode(chunk.read(exact, 1)) for chunk in chunks]
            encoded = now(device)
            for chunk, message in zip(chunks, messages, strict=True):
                chunk.write(chunk.decode(message)[0], decoded)
            times.append((encoded - began, now(device) - encoded))
        encode_s, decode_s = map(statistics.median, zip(*times, strict=True))
        result = {
            "bits": bits,
            "encode_ns": encode_s / len(exact) * 1e9,
            "decode_ns": decode_s / len(exact) * 1e9,
            "fewer_bytes": exact.nbytes / encoded_size(chunks, 2),
            "squared_error": float((decoded - exact).square().sum() / exact.square().sum()),
        }
        results.append(result)
        print(", ".join(f"{name} {value:.3g}" for name, value in result.items()))
    if out is not None:
        settings = {"rows": rows, "rounds": rounds, "device": device.type}
        figures = {"benchmark": "codec", "settings": settings, "codecs": results}
        machine.write(figures | {"machine": machine.describe(load)}, out)


if __name__ == "__main__":
    typer.run(main)
