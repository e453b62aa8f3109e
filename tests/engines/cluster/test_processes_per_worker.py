"""Workers of several processes, which share a model by FSDP, in runs on Ray."""

import copy
import os
import signal
import threading
import time
from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import numpy as np
import psutil
import pytest
import torch
from torch import nn

import decentral
from decentral.config.reading import load
from decentral.engines.cluster.sharded_model import ShardedModel
from decentral.engines.cluster.worker_start import Loaded, try_on_worker
from decentral.engines.experiment import build
from decentral.engines.preflight import prepare
from decentral.errors import UserError, WorkerError
from tests.helpers.processes import run_on_ranks
from tests.helpers.runs import assert_same_records

TEXT = {
    "task": {
        "name": "text",
        "file": "README.md",
        "context": 16,
        "batch_size": 4,
        "model": {"name": "gpt", "layers": 2, "width": 16, "heads": 2},
    },
    "optimizer": {"name": "adamw", "lr": 0.01},
    "gradient": {"clip_norm": 0.5, "accumulate": 2},
    "algorithm": {"name": "diloco", "period": 4},
}


def several(config, **overrides):
    own = {"engine": "ray", "ray.processes_per_worker": 2, "ray.cpus_per_worker": 0.5}
    return decentral.run(config, **own, **overrides)


@pytest.mark.system
@pytest.mark.parametrize("more", [{}, TEXT], ids=["gossip_pga", "diloco"])
@pytest.mark.nightly_except("gossip_pga")
def test_several_processes_train_a_worker_as_one_does(cluster, quick, more, capsys):
    config = quick | {"workers": 2, "steps": 12} | more
    one, shared = decentral.run(config), several(config)
    assert "evaluations use only" not in capsys.readouterr().err
    assert_same_records(*(run.metrics.drop(columns="sim_time_s") for run in (shared, one)))
    whole = shared.model.state_dict()
    for name, tensor in one.model.state_dict().items():
        np.testing.assert_allclose(whole[name], tensor, rtol=1e-9, atol=1e-12, err_msg=name)


def one_output(workers, seed):
    x = torch.randn(64, 5, generator=torch.Generator().manual_seed(0))
    return decentral.Task(nn.Linear(5, 1), nn.functional.mse_loss, (x, x[:, :1]))


@pytest.mark.nightly
def test_a_process_may_have_an_empty_shard(cluster, quick, tmp_path):
    config = quick | {"workers": 2, "steps": 12, "task": {"name": one_output, "batch_size": 4}}
    config["checkpoint"] = {"every": 6}
    config["record"] = {"every": 3, "evaluate_every": 6}
    several(config, out=tmp_path, steps=6)
    runs = several(config, out=tmp_path, auto_resume=True), decentral.run(config)
    assert_same_records(*(run.metrics.drop(columns="sim_time_s") for run in runs))


class Stages(nn.Module):
    """Lists of blocks in a list. One block is in both, and two blocks share a layer."""

    def __init__(self):
        super().__init__()
        block, layer = nn.Linear(4, 4), nn.Linear(4, 4)
        first, second = nn.Sequential(layer, nn.Tanh()), nn.Sequential(nn.Linear(4, 4), layer)
        lists = [nn.ModuleList([block, first]), nn.ModuleList([second, block])]
        self.stages: Any = nn.ModuleList(lists)

    def forward(self, x):
        for block in [block for blocks in self.stages for block in blocks]:
            x = x + block(x)
        return x


def gradients(rank):
    """Those of a model that two processes share, and of the same model in each."""
    torch.manual_seed(0)
    plain: Any = Stages().double()
    x = torch.randn(8, 4, dtype=torch.float64)
    shared: Any = copy.deepcopy(plain)
    ShardedModel(shared, torch.float64)
    plain(x).square().mean().backward()
    shared(x[rank::2]).square().mean().backward()
    own, expected = ([p.grad for p in model.parameters()] for model in (shared, plain))
    return [part.full_tensor().numpy() for part in own], [whole.numpy() for whole in expected]


def test_processes_share_nested_lists_of_blocks():
    for shared, plain in run_on_ranks(2, gradients):
        for own, expected in zip(shared, plain, strict=True):
            np.testing.assert_allclose(own, expected, atol=1e-14)


def trial(rank, config):
    experiment = build(load(config, {"engine": "ray", "ray.processes_per_worker": 2}))
    place = SimpleNamespace(processes=2)
    return try_on_worker(SimpleNamespace(state=Loaded(experiment, []), place=place, device="cpu"))


@pytest.mark.slow
@pytest.mark.parametrize("more", [{}, TEXT], ids=["mlp", "gpt"])
def test_a_sharded_trial_gives_the_plan_of_the_driver(quick, more):
    for plan, _ in run_on_ranks(2, trial, quick | more):
        expected = prepare(load(quick | more)).evaluation
        assert plan.batch_size <= expected.batch_size  # gathered parameters count as activations
        assert replace(plan, batch_size=expected.batch_size) == expected


def processes():
    """Those of this test's workers. Others on the machine belong to other runs."""
    found = []
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            if "ray::Process" in str(process.cmdline()):
                found.append(process)
    return found


@pytest.mark.system
@pytest.mark.nightly
def test_a_worker_that_has_lost_a_process_is_replaced(cluster, quick, tmp_path):
    def kill():
        while not (tmp_path / "metrics.jsonl").exists():
            time.sleep(0.1)
        os.kill(processes()[0].pid, signal.SIGKILL)

    killer = threading.Thread(target=kill)
    killer.start()
    config = quick | {"workers": 3, "on_worker_failure": "replace"}
    run = several(config, steps=400, out=tmp_path, **{"record.every": 10})
    killer.join()
    assert run.summary["status"] == "done"
    assert run.metrics.workers.min() == 2
    assert run.metrics.loss.iloc[-1] < run.metrics.loss.iloc[0]
    end = time.monotonic() + 10
    while processes() and time.monotonic() < end:
        time.sleep(0.1)
    assert not processes()


@pytest.mark.system
@pytest.mark.nightly
def test_a_run_with_several_processes_resumes_where_it_was(cluster, quick, tmp_path):
    config = quick | {"workers": 2, "checkpoint": {"every": 12}}
    whole = several(config, steps=24)
    several(config, steps=12, out=tmp_path)
    with pytest.raises(UserError, match="which is 2; got 1"):
        decentral.resume(tmp_path, steps=24, ray={"processes_per_worker": 1})
    resumed = decentral.resume(tmp_path, steps=24)
    np.testing.assert_allclose(resumed.metrics.loss, whole.metrics.loss, rtol=1e-12)


BROKEN = """
import torch
from torch import nn
import decentral


class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 64

    def __getitem__(self, index):
        if index == 3:
            raise ValueError("sample 3 is broken")
        return torch.ones(2), 0


def task(workers, seed):
    return decentral.Task(nn.Linear(2, 2), nn.functional.cross_entropy, Samples())
"""


@pytest.mark.system
@pytest.mark.nightly
def test_an_error_in_one_process_ends_the_run_and_is_shown(cluster, quick, write_module):
    write_module("broken", BROKEN)
    task = {"name": "broken:task", "batch_size": 2}
    with pytest.raises(WorkerError, match="sample 3 is broken"):
        several(quick | {"task": task, "workers": 2, "dtype": "float32"}, steps=40)


FAILS_LATER = """
import os
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
import decentral


class Odd(Exception):
    "Pickle writes it, but cannot read it."

    def __init__(self, first, second):
        super().__init__(f"{first} {second}")


RANKS = set()  # remembered from training, because every process has rank 0 in an evaluation


def fail(here, where):
    if dist.is_initialized():
        RANKS.add(dist.get_rank())
    if here == where and 1 in RANKS:
        raise Odd("broken in the", where)


def task(workers, seed, where, folder):
    trained = []

    def loss(output, target):
        fail("step", where)
        if torch.is_grad_enabled():
            trained.append(True)
        elif trained:
            fail("evaluation", where)
        return nn.functional.cross_entropy(output, target)

    Path(folder, str(os.getpid())).touch()
    if where == "start" and len(os.listdir(folder)) == 3:  # after the driver and one process
        raise ValueError("broken in the start")
    data = torch.ones(64, 2), torch.zeros(64, dtype=torch.long)
    return decentral.Task(nn.Linear(2, 2), loss, data, data)
"""


@pytest.mark.system
@pytest.mark.parametrize("where", ["start", "step", "evaluation"])
@pytest.mark.nightly_except("step")
def test_an_error_in_the_second_process_alone_ends_the_run(
    cluster, quick, tmp_path, write_module, where
):
    write_module("fails_later", FAILS_LATER)
    (tmp_path / "processes").mkdir()
    options = {"where": where, "folder": str(tmp_path / "processes")}
    task = {"name": "fails_later:task", "batch_size": 2} | options
    alone = {"workers": 1, "algorithm": {"name": "local_sgd", "period": 4}, "topology": None}
    config = quick | alone | {"task": task, "dtype": "float32", "engine": "ray"}
    config |= {"ray": {"processes_per_worker": 2}, "record": {"every": 4}}
    with pytest.raises(decentral.RunError, match=f"broken in the {where}") as raised:
        decentral.run(config, out=tmp_path / "run")
    assert (tmp_path / "run/model.pt").exists() == (where == "evaluation")
    assert "fails_later.py" in str(raised.value)
