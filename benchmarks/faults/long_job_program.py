"""What long_job.py trains: a task for `decentral run`, and a loop for `decentral launch`.

The model sleeps for the durations of a real job, multiplied by `scale`. Each process appends the
time of each of its steps to a file in `folder`.
"""

import os
import time
from pathlib import Path

import torch
from torch.nn.functional import mse_loss

import decentral
from benchmarks.faults.bad_days_program import FEATURES, host, samples
from decentral import Worker

STEP_S, FIRST_STEP_S, STALL_S, EVALUATION_S = 5.0, 120.0, 90.0, 120.0
SLOWDOWN = 1.5  # of one process
BATCH_SIZE, TRAIN_SAMPLES, TEST_SAMPLES = 8, 2000, 40_000
EVALUATED_SAMPLES = 11_000  # by each worker, approximately


def claim(flag: Path) -> bool:
    """Remove the file `flag`, and return whether this process was the one to do so."""
    try:
        flag.unlink()
    except FileNotFoundError:
        return False
    return True


class Model(torch.nn.Linear):
    def __init__(self, folder: str, scale: float):
        super().__init__(FEATURES, 1)
        self.folder = Path(folder)
        self.scale = scale
        self.host = host()
        self.is_slow = self.host is not None and claim(self.folder / "slow")

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if self.host is not None and self.training:
            self.take_step()
        elif self.host is not None:
            time.sleep(self.scale * EVALUATION_S * len(x) / EVALUATED_SAMPLES)
        return super().forward(x)

    def take_step(self) -> None:
        steps = self.folder / "steps" / str(os.getpid())
        if not steps.exists():
            time.sleep(self.scale * FIRST_STEP_S)
        elif claim(self.folder / "stall"):
            time.sleep(self.scale * STALL_S)
        else:
            time.sleep(self.scale * STEP_S * (SLOWDOWN if self.is_slow else 1))
        with steps.open("a") as file:
            print(time.time(), "slow" if self.is_slow else "fast", file=file)


def task(workers: int, seed: int, folder: str, scale: float) -> decentral.Task:
    data = samples(TRAIN_SAMPLES, seed), samples(TEST_SAMPLES, seed + 1)
    return decentral.Task(Model(folder, scale), mse_loss, *data)


def train(worker: Worker, folder: str, scale: float, period: int, steps: int) -> None:
    model = Model(folder, scale)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    optimizer = decentral.wrap(model, optimizer, "gossip_pga", "ring", period=period)
    for step, (x, y) in worker.steps(lambda number: samples(BATCH_SIZE, number), steps):
        optimizer.zero_grad()
        loss = mse_loss(model(x), y)
        loss.backward()
        optimizer.step()
        worker.log(loss=loss)
        if (step + 1) % (steps // 2) == 0 and worker.is_first:
            time.sleep(scale * EVALUATION_S)
