"""What bad_days.py trains: a task for `decentral run`, and a loop for `decentral launch`.

Files in `folder` say what goes wrong. Each process notes there when it takes a step.
"""

import os
import signal
import time
from pathlib import Path

import ray
import torch

import decentral

FEATURES, PERIOD, STEP_S = 63, 10, 0.25
TIMEOUT_S = 130  # after which a worker counts as hanging; a stall is shorter
MODEL_BYTES = 4 * (FEATURES + 1)


def host() -> str | None:
    """The address of this worker's host. None in the driver."""
    if ray.is_initialized() and ray.get_runtime_context().get_actor_id():
        return ray.util.get_node_ip_address()
    return None


def die_if(flag: Path) -> None:
    if flag.exists():
        os.kill(os.getpid(), signal.SIGKILL)


class Model(torch.nn.Linear):
    """It takes `build_s` to build, and STEP_S for a step until the faults are over."""

    def __init__(self, folder: str, build_s: float):
        super().__init__(FEATURES, 1)
        self.folder, self.host = Path(folder), host()
        if self.host is not None:
            die_if(self.folder / f"dies at start {self.host}")
            time.sleep(build_s)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if self.host is not None and self.training:
            steps = self.folder / "steps" / f"{os.getpid()}@{self.host}"
            if not steps.exists():
                die_if(self.folder / f"dies in first step {self.host}")
            while (self.folder / "stalls").exists():
                time.sleep(0.5)
            time.sleep(0 if (self.folder / "over").exists() else STEP_S)
            with steps.open("a") as file:
                print(time.time(), file=file)
        return super().forward(x)


def samples(count: int, seed: int) -> tuple[torch.Tensor, torch.Tensor]:
    x = torch.randn(count, FEATURES, generator=torch.Generator().manual_seed(seed))
    return x, x.mean(dim=1, keepdim=True)


def task(workers: int, seed: int, folder: str = "", build_s: float = 0) -> decentral.Task:
    return decentral.Task(Model(folder, build_s), torch.nn.functional.mse_loss, samples(500, seed))


def train(worker, folder: str, build_s: float, steps: int) -> None:
    model = Model(folder, build_s)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    options = {"topology": "complete", "period": PERIOD, "timeout_s": TIMEOUT_S}
    optimizer = decentral.wrap(model, optimizer, "gossip_pga", **options)
    for _, (x, y) in worker.steps(lambda number: samples(8, number), steps):
        optimizer.zero_grad()
        loss = torch.nn.functional.mse_loss(model(x), y)
        loss.backward()
        optimizer.step()
        worker.log(loss=loss)
