"""A user's model trains with Gossip-PGA on two hosts, as a job that launch/README.md submits.

The hosts get the user's code only through the job's working directory, and only the first host
has the run directory.
"""

import json
import re
import time
from concurrent.futures import ThreadPoolExecutor

import pandas
import pytest
import torch

import decentral
from tests.helpers import hosts
from tests.helpers.launch_steps import TOKEN, block, machines, start_by_hand
from tests.helpers.runs import assert_same_records, rows_of, summary_of

pytestmark = [pytest.mark.system, pytest.mark.timeout(900)]

USER_CODE = """
import itertools, os, pathlib, signal, socket, time
import torch
from torch import nn
import decentral

passes = itertools.count()

def die_once():
    # Kill one process of the second host, in a gossip step of the third epoch.
    if next(passes) == 28 and socket.gethostname() == "node1":
        try:
            (pathlib.Path.home() / "killed").touch(exist_ok=False)
        except FileExistsError:
            return
        os.kill(os.getpid(), signal.SIGKILL)

class Classifier(nn.Module):
    def __init__(self, fails):
        super().__init__()
        self.fails = fails
        self.body = nn.Sequential(nn.Linear(40, 301), nn.LayerNorm(301), nn.Tanh())
        self.middle, self.head = nn.Linear(301, 127), nn.Linear(127, 3)

    def forward(self, x):
        if self.fails and self.training:
            time.sleep(0.2)  # so that few steps pass while a replacement starts
            die_once()
        return self.head(self.middle(self.body(x)).tanh())

def task(workers, seed, fails: bool = False):
    x = torch.randn(260, 40)
    y = x[:, :3].argmax(1)
    train, test = (x[:192], y[:192]), (x[192:], y[192:])
    return decentral.Task(Classifier(fails), nn.CrossEntropyLoss(), train, test)
"""
STEPS_PER_EPOCH = 12
CONFIG = {
    "engine": "ray",
    "workers": 2,
    "epochs": 3,
    "dtype": "float64",
    "task": {"name": "job_model:task", "batch_size": 8},
    "optimizer": {
        "name": "sgd",
        "lr": 0.01,
        "momentum": 0.9,
        "param_groups": {"head": {"params": "head", "lr": 0.02}},
    },
    "lr_schedule": {"name": "exponential", "gamma": 0.98, "interval": "epoch"},
    "algorithm": {"name": "gossip_pga", "period": 8},
    "topology": {"name": "ring", "weights": "lazy"},  # otherwise two workers gossip exactly
    "network": {"compute_ms": 100},
    "record": {"every": 4, "evaluate_every": "epoch", "metric_for_best_model": "loss"},
}
ADDRESS, SUBMIT = block("Run", "job submit").split("\n", 1)


@pytest.fixture(scope="module")
def two_hosts():
    pytest.importorskip("aiohttp_cors", reason="ray job submit needs decentral[cluster]")
    if reason := hosts.why_not():
        pytest.skip(reason)
    with machines(2) as made:
        start_by_hand(made, cpus=2)
        yield made


@pytest.fixture
def out(two_hosts, tmp_path):
    """The run directory, in the first host's own home folder."""
    return two_hosts.shared / "home-node0" / tmp_path.name


@pytest.fixture
def submit(two_hosts, tmp_path, monkeypatch):
    """A function that submits CONFIG with further keys, waits, and returns the job's output."""
    project = tmp_path / "project"
    project.mkdir()
    (project / "job_model.py").write_text(USER_CODE)
    (project / "config.yaml").write_text(json.dumps(CONFIG))
    monkeypatch.syspath_prepend(project)

    def run(job, keys):
        command = SUBMIT.replace("/shared/runs/first", f"$HOME/{tmp_path.name}")
        command = command.replace("-id first", f"-id {job}")
        command = command.replace(" quickstart ", f" config.yaml {keys} ")
        printed = two_hosts.run(0, f"{TOKEN}{ADDRESS}\ncd {project}\n{command}", timeout_s=600)
        print(printed)
        assert "2 workers on 2 nodes" in printed
        assert "through the driver" in " ".join(printed.split())
        return printed

    return run


def wait_for_record(folder, job, condition):
    """Return when a complete record meets `condition`, and fail if the `job` ends first."""
    path = folder / "metrics.jsonl"
    while True:
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        if any(condition(json.loads(line)) for line in lines):
            return
        assert not job.done(), job.result()
        time.sleep(0.2)


def test_a_job_survives_a_killed_worker_and_a_stop_and_equals_its_simulation(
    two_hosts, submit, out
):
    keys = "ray.processes_per_worker=2 ray.cpus_per_worker=2 ray.fsdp=false task.fails=true"
    with ThreadPoolExecutor() as pool:
        job = pool.submit(submit, "first", f"{keys} epochs=200")
        try:
            wait_for_record(out, job, lambda row: (row["workers_lost"], row["workers"]) == (1, 2))
        finally:
            two_hosts.run(0, f"{TOKEN}{ADDRESS}\nray job stop first")
        printed = job.result()
    died, joined, stopped = (
        int(re.search(rf"{event} at step (\d+)", printed)[1])
        for event in ("died", "joined", "stopped")
    )
    assert (out / f"checkpoints/step-{stopped:08}").is_dir()

    epochs = stopped // STEPS_PER_EPOCH + 2
    submit("second", f"{keys} epochs={epochs}")
    summary = summary_of(out)
    assert summary["status"] == "done"
    (failure,) = summary["failures"]
    (worker,) = failure["lost"]

    # The survivor finishes the step of the failure without averaging.
    faults = [
        {"kind": "cut", "link": [0, 1], "start": died, "stop": failure["step"]},
        {"kind": "kill", "worker": worker, "step": failure["step"]},
        {"kind": "join", "worker": worker, "step": joined},
    ]
    simulated = decentral.run(
        CONFIG, engine="sim", epochs=epochs, faults=faults, on_worker_failure="shrink"
    )
    assert [row["step"] for row in rows_of(out)] == [*simulated.metrics.step]
    alone = joined - failure["step"]  # each of these steps reads half as many samples
    assert summary["final"]["step"] == epochs * STEPS_PER_EPOCH + (alone + 1) // 2
    assert summary["best"] == pytest.approx(simulated.summary["best"], abs=1e-9)
    for file, model in ("model.pt", simulated.model), ("best_model.pt", simulated.best_model):
        torch.testing.assert_close(torch.load(out / file), model.state_dict(), rtol=0, atol=1e-9)


@pytest.mark.nightly
def test_bits_and_overlap_give_the_simulated_run_with_few_bytes(two_hosts, submit, out):
    def sent():
        return int(two_hosts.run(1, "cat /sys/class/net/eth0/statistics/tx_bytes"))

    keys = {"algorithm.bits": 2, "algorithm.overlap": True, "epochs": 10}
    keys |= {"record.evaluate_every": 60, "ray.cpus_per_worker": 2}
    before = sent()
    submit("bits", " ".join(f"{key}={value}" for key, value in keys.items()))
    on_card = sent() - before
    simulated = decentral.run(CONFIG, engine="sim", **keys)
    assert_same_records(pandas.DataFrame(rows_of(out)), simulated.metrics)
    model_bytes = sum(parameter.nbytes for parameter in simulated.model.parameters())
    # The card also carries Ray's messages, and the models for evaluations.
    assert simulated.summary["final"]["bytes_sent"] / 2 < on_card < 120 * model_bytes / 8
