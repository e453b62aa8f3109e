"""Stores buckets of a release, and a simulated run with one: python released_buckets.py RELEASE

Run it with that release. It writes released/buckets/RELEASE.tar.xz, which test_released_buckets.py
opens with later ones. expected.json has the common model after each round, and the run's losses.
"""

import json
import sys
import tarfile
import tempfile
from collections import OrderedDict
from pathlib import Path

import torch
from torch import nn

import decentral

PERIOD, ROUNDS, SAVED, STEPS = 2, 12, 15, 30
METHODS = {
    "diloco": {},
    "isoloco": {},
    "streaming_diloco": {"fragments": 1, "delay": 0, "keep": 0.0, "wire": {"name": "int4"}},
}
SIMULATED = {
    "workers": 3,
    "task": {"name": "quadratic", "dim": 3},
    "optimizer": {"name": "sgd", "lr": 0.1},
    "algorithm": {"name": "diloco", "period": 4},
    "network": {"compute_ms": 10},
    "over": {"grace_s": 0.02},
    "record": {"every": 5},
    "checkpoint": {"every": 5},
}


def train(url: str, method: str, first: int, rounds: int, **over) -> list[dict[str, list]]:
    """A site takes these rounds alone. Returns the common model before and after each."""
    torch.manual_seed(first)
    layers = OrderedDict(embed=nn.Embedding(5, 3), hidden=nn.Linear(3, 3), last=nn.Linear(3, 1))
    model = nn.Sequential(layers)
    own, bucket = (
        torch.optim.SGD(model.parameters(), lr=0.1),
        decentral.Bucket(url, grace_s=0, **over),
    )
    optimizer = decentral.wrap(model, own, method, period=PERIOD, over=bucket, **METHODS[method])
    models = []
    for number in range(first, first + rounds + 1):
        with optimizer.averaged():
            models.append({name: p.tolist() for name, p in model.named_parameters()})
        for _ in range(PERIOD if number < first + rounds else 0):
            optimizer.zero_grad()
            (model(torch.tensor([number % 5, 1])) - 1).square().mean().backward()
            optimizer.step()
    optimizer.close()
    return models


def main(release: str) -> None:
    with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryDirectory() as other:
        expected = {}
        for method in METHODS:
            for place in (folder, other):
                models = train(f"{place}/{method}", method, 0, ROUNDS, delay=0)
            expected[method] = models + train(f"{other}/{method}", method, ROUNDS, 2, delay=0)[1:]
        decentral.run(SIMULATED, out=f"{folder}/run", steps=SAVED)
        # The end of a run closes a round, so an extended run differs from an uninterrupted one.
        decentral.run(SIMULATED, out=f"{other}/run", steps=SAVED)
        decentral.resume(f"{other}/run", steps=STEPS - 5)
        expected["run"] = [*decentral.resume(f"{other}/run", steps=STEPS).metrics.loss]
        Path(folder, "expected.json").write_text(json.dumps(expected))
        path = Path(__file__).parents[1] / "released" / "buckets" / f"{release}.tar.xz"
        with tarfile.open(path, "w:xz") as archive:
            archive.add(folder, ".")


if __name__ == "__main__":
    main(sys.argv[1])
