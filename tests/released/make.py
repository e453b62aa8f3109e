"""Stores a little of what a release stores: python make.py RELEASE

Run it with that release. It writes RELEASE.tar.xz, which test_released.py opens with later ones:
runs and optimizers of `wrap` as they are after SAVED steps, and the losses up to step STEPS in
expected.json.
"""

import json
import sys
import tarfile
import tempfile
from pathlib import Path

SAVED, STEPS = 7, 14
RATES = {"name": "step", "milestones": [4, 9], "gamma": 0.6}
OPTIONS = {
    "local_sgd": {"period": 3},
    "post_local_sgd": {"period": 3},
    "qsr": {"base_period": 2, "alpha": 0.12},
    "diloco": {"period": 3},
    "noloco": {"period": 3},
    "gossip_aga": {"initial_period": 1, "warmup": 2},
    "d2": {},
    "gradient_tracking": {},
    "ad_psgd": {},
}
WRAPPED = ("qsr", "diloco", "gossip_aga", "d2")


def config(method: str) -> dict:
    return {
        "workers": 4,
        "seed": 1,
        "task": {"name": "quadratic", "dim": 3},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "lr_schedule": RATES,
        "algorithm": {"name": method, **OPTIONS[method]},
        "topology": {"name": "ring", "weights": "lazy"},
        "network": {"compute_ms": 1},
        "record": {"every": 1},
        "checkpoint": {"every": SAVED},
    }


def wrapped(method: str):
    """A model, and its optimizer of two workers."""
    import torch

    import decentral

    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(3, 2), torch.nn.Tanh(), torch.nn.Linear(2, 1))
    groups = [{"params": model[2].parameters()}, {"params": model[0].parameters()}]
    optimizer = torch.optim.SGD(groups, lr=0.1)
    topology = {"name": "ring", "weights": "lazy"}
    return model, decentral.wrap(model, optimizer, method, topology, **OPTIONS[method])


def train(model, optimizer, rank: int, steps: range) -> list[float]:
    import torch

    losses = []
    for step in steps:
        x = torch.randn(4, 3, generator=torch.Generator().manual_seed(2 * step + rank))
        optimizer.zero_grad()
        loss = (model(x) - x[:, :1]).square().mean()
        loss.backward()
        optimizer.step(loss=loss)
        losses.append(loss.item())
    return losses


def save_wrapped(rank: int, folder: str) -> dict[str, list[float]]:
    import torch

    losses = {}
    for method in WRAPPED:
        model, optimizer = wrapped(method)
        train(model, optimizer, rank, range(SAVED))
        state = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
        torch.save(state, f"{folder}/{method}-{rank}.pt")
        losses[method] = train(model, optimizer, rank, range(SAVED, STEPS))
    return losses


def main(release: str) -> None:
    sys.path.insert(0, str(Path(__file__).parents[2]))
    import decentral
    from tests.helpers.processes import run_on_ranks

    here, expected = Path(__file__).parent, {}
    with tempfile.TemporaryDirectory() as folder:
        for method in OPTIONS:
            run = Path(folder, "runs", method)
            decentral.run(config(method), out=run, steps=SAVED)
            expected[method] = [*decentral.run(config(method), steps=STEPS).metrics.loss]
        Path(folder, "wrapped").mkdir()
        expected["wrapped"] = run_on_ranks(2, save_wrapped, f"{folder}/wrapped")
        Path(folder, "expected.json").write_text(json.dumps(expected))
        with tarfile.open(here / f"{release}.tar.xz", "w:xz") as archive:
            archive.add(folder, ".")


if __name__ == "__main__":
    main(sys.argv[1])
