"""A run outlives two clusters, whose hosts have unequal links and share only an S3 server."""

import json
import sys
import time
from contextlib import nullcontext, suppress
from pathlib import Path

import psutil
import pytest
import torch
from torch import nn

import decentral
from tests.helpers import hosts, s3
from tests.helpers.runs import rows_of, summary_of

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1200)]

WIDTH, STEP_S, BUCKET_HOST = 512, 0.025, 4
MODEL_BYTES = 4 * WIDTH**2
MBIT = 8e-6 * MODEL_BYTES / (16 * STEP_S)
CONFIG = {
    "workers": {"min": 3, "max": 4},
    "steps": 330,
    "engine": "ray",
    "ray": {"address": "auto"},
    "task": {"name": f"{__name__}:task", "batch_size": 4},
    "optimizer": {"name": "adamw", "lr": 1e-3},
    "algorithm": {"name": "gossip_pga", "period": 8, "bits": 2, "overlap": True},
    "topology": "one_peer_exponential",
    "record": {"evaluate_every": 150, "metric_for_best_model": "loss"},
    "checkpoint": {"every": 100, "path": f"s3://{s3.BUCKET}/run"},
}
SERVER = """
import json, pathlib, signal, sys
from tests.helpers import s3
with s3.server(pathlib.Path(sys.argv[1]), sys.argv[2]) as environment:
    print(json.dumps(environment), flush=True)
    signal.pause()
"""
AWAIT = """
import s3fs, sys, time
while not s3fs.S3FileSystem(use_listings_cache=False).exists(sys.argv[1]):
    time.sleep(0.2)
"""


def task(workers, seed):
    model, x = nn.Linear(WIDTH, WIDTH, bias=False), torch.randn(64, WIDTH)
    model.register_forward_hook(lambda *_: time.sleep(STEP_S))
    return decentral.Task(model, nn.MSELoss(), (x, x), (x, x))


def models_per_worker(made):
    """Return what each of four workers has uploaded and downloaded so far, with TCP's overhead."""
    files = [f"/sys/class/net/eth0/statistics/{way}_bytes" for way in ("rx", "tx")]
    counts = made.run(BUCKET_HOST, "cat", *files).stdout.split()
    return [int(count) / 4 / MODEL_BYTES for count in counts]


def test_the_same_command_finishes_on_a_third_cluster(tmp_path, monkeypatch):
    if reason := hosts.why_not() or s3.why_not():
        pytest.skip(reason)
    (tmp_path / "config.yaml").write_text(json.dumps(CONFIG))
    command = sys.executable, "-m", "decentral", "run", f"{tmp_path}/config.yaml", "--auto-resume"
    traffic = []
    with hosts.hosts(5) as made:
        server = made.start(
            BUCKET_HOST, sys.executable, "-c", SERVER, str(tmp_path), made.addresses[BUCKET_HOST]
        )
        for name, value in json.loads(server.stdout.readline()).items():
            monkeypatch.setenv(name, value)
        for host, factor in enumerate((4, 2, 1, 0.7)):
            made.set_rate(factor * MBIT, only=host)
        for count, lost_after in (4, 100), (4, 200), (3, None):
            with hosts.ray_hosts(count, network=nullcontext(made)) as (_, environment):
                disk = Path(environment["RAY_TMPDIR"])  # only the head sees it
                variables = [f"{name}={value}" for name, value in environment.items()]
                driver = made.start(0, "env", "-C", disk, *variables, *command, "--out", "run")
                if lost_after is None:
                    print(driver.communicate()[0])
                    rows, summary = rows_of(disk / "run"), summary_of(disk / "run")
                else:
                    file = f"{s3.BUCKET}/run/step-{lost_after:08}/checksums.json"
                    made.run(BUCKET_HOST, sys.executable, "-c", AWAIT, file, timeout_s=240)
                    traffic.append(models_per_worker(made))
                for process in [each for host in range(count) for each in made.processes(host)]:
                    with suppress(psutil.NoSuchProcess):
                        process.kill()
    up, down = traffic[0][0], traffic[1][1] - traffic[0][1]
    print(f"models per link: {up:.2f} for a checkpoint, and {down:.2f} for a resume")
    assert (summary["status"], summary["failures"]) == ("done", [])
    assert [row["step"] for row in rows] == [*range(10, 331, 10)]
    assert [row["workers"] for row in rows] == [4] * 20 + [3] * 13
    assert up < 4
    assert down < 5
