"""The task of own_disks.py. As a script, this is the command `decentral` with measurements."""

import atexit
import json
import os
import runpy
import time
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import mse_loss

import decentral

LAYERS = 8
STEP_S = 0.25
SLOW_STEP_S = 4.0  # while the file `slow` exists, so that few steps pass until a replacement joins


def task(workers: int, seed: int, width: int, folder: str) -> decentral.Task:
    """Return a regression task. Each process that trains leaves its id in `folder`."""

    def loss(output: Tensor, target: Tensor) -> Tensor:
        Path(folder, f"pid-{os.getpid()}").touch()
        time.sleep(SLOW_STEP_S if Path(folder, "slow").exists() else STEP_S)
        return mse_loss(output, target)

    model = nn.Sequential(*(nn.Linear(width, width, bias=False) for _ in range(LAYERS)))
    x = torch.randn(48, width)
    return decentral.Task(model, loss, (x, x.flip(1)))


def peak_bytes(pid: int) -> int:
    """Return the peak resident memory of a process."""
    status = Path(f"/proc/{pid}/status").read_text()
    return 1024 * int(status.partition("VmHWM:")[2].split()[0])


def log(**measurement: float) -> None:
    with open("measurements.jsonl", "a") as file:
        print(json.dumps(measurement), file=file)


def measure_checkpoints() -> None:
    """Log how long the workers take no steps at each checkpoint, and how long its files take."""
    from decentral.engines.cluster.engine import RayEngine  # workers need not import it

    run = RayEngine.train
    save = RayEngine.save
    trained_at = None
    has_saved = False

    def timed_run(engine: RayEngine, segment: Any, ahead: Any = ()) -> Any:
        nonlocal trained_at, has_saved
        if trained_at is None:
            log(first_step=segment.start)
        elif has_saved:
            log(pause_s=time.monotonic() - trained_at)
        report = run(engine, segment, ahead)
        trained_at = time.monotonic()
        has_saved = False
        return report

    def timed_save(engine: RayEngine, storage: Any, folder: str) -> Any:
        nonlocal has_saved
        has_saved = True
        began = time.monotonic()
        files = save(engine, storage, folder)
        log(copy_s=time.monotonic() - began)
        files.add_done_callback(lambda _: log(transfer_s=time.monotonic() - began))
        return files

    setattr(RayEngine, run.__name__, timed_run)
    setattr(RayEngine, save.__name__, timed_save)


if __name__ == "__main__":
    measure_checkpoints()
    atexit.register(lambda: log(peak_bytes=peak_bytes(os.getpid())))
    runpy.run_module("decentral", run_name="__main__")
