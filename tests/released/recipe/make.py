"""Stores runs with `ddp_recipe` whose workers mix slowly: python make.py RELEASE

Run it with release 0.13, which counted all n workers. It writes RELEASE.tar.xz, with the states of
`run`, of a wrapped optimizer and of `decentral.save` in and after the warm-up, and with the losses
of the same runs up to step STEPS in expected.json.
"""

import json
import os
import sys
import tarfile
import tempfile
from pathlib import Path

import torch

import decentral

SAVED, STEPS, WORKERS = (2, 6), 12, 2
METHOD = {"name": "local_sgd", "period": 100, "ddp_recipe": True, "ddp_warmup": 4}
CONFIG = {
    "workers": 3,
    "dtype": "float64",
    "task": {"name": "quadratic", "dim": 3},
    "optimizer": {"name": "adamw", "lr": 0.1, "betas": [0.9, 0.95]},
    "gradient": {"clip_norm": 0.5},
    "algorithm": METHOD,
    "faults": [{"kind": "kill", "worker": 1, "step": 8}, {"kind": "join", "worker": 1, "step": 10}],
    "on_worker_failure": "shrink",
    "network": {"compute_ms": 1},
    "record": {"every": 1},
    "checkpoint": {"every": 2},
}
ON_RAY = CONFIG | {"steps": STEPS, "engine": "ray", "ray": {"cpus_per_worker": 0.25}}


def wrapped():
    torch.manual_seed(0)
    model = torch.nn.Linear(3, 1).double()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1, betas=(0.9, 0.95))
    return model, decentral.wrap(model, optimizer, METHOD)


def train(model, optimizer, rank: int, stop: int) -> list[float]:
    losses = []
    for step in range(optimizer.steps, stop):
        generator = torch.Generator().manual_seed(WORKERS * step + rank)
        x = torch.randn(4, 3, dtype=torch.float64, generator=generator)
        optimizer.zero_grad()
        loss = (model(x) - x[:, :1]).square().mean()
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    return losses


def save_wrapped(rank: int, folder: str) -> list[float]:
    model, optimizer = wrapped()
    losses = []
    for stop in SAVED:
        losses += train(model, optimizer, rank, stop)
        state = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
        torch.save(state, f"{folder}/state-{stop}-{rank}.pt")
        decentral.save(f"{folder}/saved-{stop}", model, optimizer).result()
    return losses + train(model, optimizer, rank, STEPS)


def main(release: str) -> None:
    sys.path.append(str(Path(__file__).parents[3]))
    from tests.helpers.offline_ray import offline_environment
    from tests.helpers.processes import run_on_ranks
    from tests.helpers.runs import crash

    with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryDirectory() as home:
        os.environ.update(offline_environment(Path(home)))
        crash(ON_RAY, Path(folder, "ray"), SAVED[0] + 1)
        for stop in SAVED:
            crash(CONFIG | {"steps": STEPS}, Path(folder, f"run-{stop}"), stop + 1)
        expected = {
            "run": [*decentral.run(CONFIG, steps=STEPS).metrics.loss],
            "wrapped": run_on_ranks(WORKERS, save_wrapped, folder),
        }
        Path(folder, "expected.json").write_text(json.dumps(expected))
        with tarfile.open(Path(__file__).parent / f"{release}.tar.xz", "w:xz") as archive:
            archive.add(folder, ".")


if __name__ == "__main__":
    main(sys.argv[1])
