"""SLURM and systemd send SIGTERM to every process of a job. The job still saves a checkpoint."""

import json
import signal
import subprocess
import sys
import time
from contextlib import suppress

import psutil
import pytest

pytestmark = pytest.mark.system

PROGRAM = """
import pathlib, time, torch, decentral
from torch.utils.data import DataLoader, TensorDataset

def loader():
    x = torch.randn(2000, 8, generator=torch.Generator().manual_seed(0))
    return DataLoader(TensorDataset(x, (x[:, 0] > 0).long()), 8, num_workers=1)

def pause(step):
    if step == 7:
        pathlib.Path("paused").touch()
        while not pathlib.Path("signalled").exists():
            time.sleep(0.01)

def task(workers, seed):
    model, loss = torch.nn.Linear(8, 2), torch.nn.functional.cross_entropy
    return decentral.Task(model, loss, loader(), before_step=lambda _, now: pause(now.step))

def train(worker):
    model = torch.nn.Linear(8, 2)
    own = torch.optim.SGD(model.parameters(), 0.1)
    optimizer = decentral.wrap(model, own, "local_sgd", period=5)
    for step, (x, y) in worker.steps(loader(), 10**6):
        pause(step)
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
"""
CONFIG = """
{workers: 2, steps: 1000000, task: {name: 'mine:task'}, optimizer: {name: sgd, lr: 0.1},
 algorithm: {name: local_sgd, period: 5}}
"""
SWEEP = "compare job.yaml network.compute_ms=1 compare.processes=1 compare.seeds=2"
COMMANDS = {
    "run": "run job.yaml engine=ray",
    "simulator": "run job.yaml engine=sim",
    "launch": "launch mine:train --workers 2",
    "compare": SWEEP,
    "compare on Ray": f"{SWEEP} compare.on=ray",
}


@pytest.mark.parametrize("order", ["driver first", "driver last"])
@pytest.mark.parametrize("name", COMMANDS)
@pytest.mark.nightly_except("run-driver last", "launch-driver last")
def test_sigterm_to_every_process_saves_a_checkpoint(name, order, tmp_path):
    stop(COMMANDS[name], order, signal.SIGTERM, tmp_path)


@pytest.mark.parametrize(
    ("order", "number"),
    [("driver", signal.SIGTERM), ("driver first", signal.SIGINT), ("driver last", signal.SIGHUP)],
)
@pytest.mark.nightly_except("driver-15")
def test_any_stop_of_a_sweep_saves_a_checkpoint_and_starts_no_further_run(order, number, tmp_path):
    stop(SWEEP, order, number, tmp_path)
    (summary,) = tmp_path.glob("out/points/*/summary.json")
    assert json.loads(summary.read_text())["status"] == "stopped"


@pytest.mark.nightly
def test_ctrl_c_saves_a_sweep_on_ray(tmp_path):
    stop(COMMANDS["compare on Ray"], "driver", signal.SIGINT, tmp_path)
    (summary,) = tmp_path.glob("out/points/*/summary.json")
    assert json.loads(summary.read_text())["status"] == "stopped"


def stop(words, order, number, tmp_path):
    """Send the signal `number` to a command's processes, and verify that it saves and stops."""
    (tmp_path / "mine.py").write_text(PROGRAM)
    (tmp_path / "job.yaml").write_text(CONFIG)
    command = [sys.executable, "-m", "decentral", *words.split(), "--out", "out"]
    with psutil.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as driver:
        try:
            while not (tmp_path / "paused").exists():
                assert driver.poll() is None
                time.sleep(0.05)
            others = driver.children(recursive=True)
            orders = {"driver first": [driver, *others], "driver last": [*others, driver]}
            for process in orders.get(order, [driver]):
                with suppress(psutil.NoSuchProcess):
                    process.send_signal(number)
            (tmp_path / "signalled").touch()
            said = driver.stdout.read()
            assert driver.wait(120) == 130, said
        finally:
            with suppress(psutil.NoSuchProcess):
                driver.kill()
    assert "--resume" in said
    assert any((tmp_path / "out").rglob("checkpoint*/*"))
    assert "failed" not in said
