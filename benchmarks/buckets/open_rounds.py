"""What does it cost if sites train on while their rounds are open?

Four simulated sites train a small GPT on the source code of Python's standard library, for 20
periods. They either wait for each round, or their links are so slow that a round stays open for a
period.

    python -m benchmarks.buckets.open_rounds --out benchmarks/results/buckets/open_rounds.json
"""

import os
import statistics
import tempfile
from pathlib import Path
from typing import Annotated, Any

import typer

import decentral
from benchmarks.common import machine

SITES, ROUNDS, STEP_S = 4, 20, 1.0
WAYS = {"waiting": {"delay": 0}, "open": {}}
MODELS = 6  # the number of sequential model transfers in a round


def main(
    seeds: Annotated[int, typer.Option(min=1)] = 3,
    period: Annotated[int, typer.Option(min=2)] = 50,
    width: Annotated[int, typer.Option(min=4, help="Of the model.")] = 48,
    out: Annotated[Path | None, typer.Option(help="Write the figures there, as JSON.")] = None,
) -> None:
    """Train, and print the held-out loss above that of sites that wait."""
    load, rows = os.getloadavg()[0], list[dict[str, Any]]()
    with tempfile.TemporaryDirectory() as folder:
        text = Path(folder, "text.txt")
        files = sorted(Path(os.__file__).parent.glob("*.py"))
        text.write_bytes(bytes(b for file in files for b in file.read_bytes() if b < 128))
        model = {"name": "gpt", "width": width, "layers": 2, "heads": 2}
        task = {"name": "text", "file": str(text), "model": model, "context": 32}
        config = {
            "workers": SITES,
            "steps": ROUNDS * period,
            "task": task | {"batch_size": 12, "test_fraction": 0.02},
            "optimizer": {"name": "adamw", "lr": 6e-3},
            "lr_schedule": {"name": "cosine", "T_max": (ROUNDS - 1) * period, "eta_min": 6e-4},
            "record": {"every": ROUNDS * period},
            "sim": {"threads": 1},
        }
        config["lr_schedule"]["warmup"] = period
        size = (
            4
            * decentral.run(config, steps=1, lr_schedule=None, algorithm="parallel_sgd").summary[
                "parameters"
            ]
        )
        for method in "diloco", "local_sgd":
            waiting: list[float] = []
            for way, over in WAYS.items():
                gbps = 8e-9 * size * MODELS / (0.95 * period * STEP_S)
                keys = config | {
                    "algorithm": {"name": method, "period": period},
                    "network": {"compute_ms": 1e3 * STEP_S, "bandwidth_gbps": gbps},
                    "over": {"quorum": SITES, **over},
                }
                last = [decentral.run(keys, seed=seed).metrics.iloc[-1] for seed in range(seeds)]
                losses = [float(each.eval_loss) for each in last]
                waiting = waiting or losses
                above = [own / other - 1 for own, other in zip(losses, waiting, strict=True)]
                rounds = int(last[0].rounds_closed)
                rows.append({"method": method, "way": way, "rounds": rounds, "losses": losses})
                each = ", ".join(f"{share:+.1%}" for share in above)
                typer.echo(
                    f"{method}, {way}: {rounds} rounds, {statistics.mean(above):+.1%} ({each})"
                )
    if out is not None:
        result = {"benchmark": "open_rounds", "settings": {"period": period, "width": width}}
        machine.write(result | {"runs": rows, "machine": machine.describe(load)}, out)


if __name__ == "__main__":
    typer.run(main)
