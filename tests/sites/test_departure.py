"""A site whose script ends without close() contributes its last steps, if they are sound."""

import gc
import subprocess
import sys

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file
from torch import nn

import decentral
from decentral.cli.tools.bucket_models import export

pytestmark = pytest.mark.slow
LOST = "its last 15 steps may not be in the common model"
SCRIPT = """
import os, sys, threading, torch, decentral
import torch.distributed as dist

def train():
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    if "RANK" in os.environ:
        dist.init_process_group("gloo")
        model = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    over = decentral.Bucket("run", delay=0)
    optimizer = decentral.wrap(model, optimizer, "local_sgd", period=20, over=over)
    for _ in range(35):
        optimizer.zero_grad()
        model(-torch.ones(1)).backward()
        optimizer.step()
    return optimizer
"""
ENDS = {
    "at the top level": (1, "optimizer = train()", 35),
    "in a function": (1, "train(); import gc; gc.collect()", 35),
    "without its process group": (2, "optimizer = train(); dist.destroy_process_group()", 35),
    "by an exception": (1, "optimizer = train(); raise KeyboardInterrupt", 20),
}


def exported_weight(folder):
    export(str(folder / "run"), folder / "model.safetensors")
    return load_file(folder / "model.safetensors")["weight"].item()


@pytest.mark.parametrize(("processes", "end", "steps"), ENDS.values(), ids=ENDS)
@pytest.mark.nightly_except("at the top level")
def test_a_normal_exit_contributes_the_last_steps(processes, end, steps, tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT + end)
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    launcher = [*torchrun, f"--nproc-per-node={processes}"] if processes > 1 else []
    command = [sys.executable, *launcher, "train.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=200)
    assert (done.returncode == 0, LOST in done.stderr) == (steps == 35, steps < 35), done.stderr
    assert exported_weight(tmp_path) == steps


SHARDED = """
import torch, decentral
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

def train(closes=False):
    dist.init_process_group("gloo")
    model = torch.nn.Sequential(torch.nn.Linear(1, 1, bias=False), torch.nn.Linear(1, 3))
    torch.manual_seed(0)
    for parameter in model.parameters():
        torch.nn.init.normal_(parameter)
    fully_shard(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    over = decentral.Bucket("closed" if closes else "run", delay=0)
    optimizer = decentral.wrap(model, optimizer, "local_sgd", period=20, over=over)
    for _ in range(35):
        optimizer.zero_grad()
        model(torch.ones(1)).square().sum().backward()
        optimizer.step()
    if closes:
        optimizer.close()
    return optimizer
"""


@pytest.mark.nightly
def test_a_sharded_site_contributes_at_exit_what_it_does_with_close(tmp_path):
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    command = [sys.executable, *torchrun, "--nproc-per-node=2", "train.py"]
    models = []
    for place, end in ("closed", "train(True)"), ("run", "optimizer = train()"):
        (tmp_path / "train.py").write_text(f"{SHARDED}{end}; dist.destroy_process_group()")
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=200)
        assert done.returncode == 0, done.stderr
        assert LOST not in done.stderr
        export(str(tmp_path / place), tmp_path / f"{place}.safetensors")
        models.append(load_file(tmp_path / f"{place}.safetensors"))
    torch.testing.assert_close(*models, rtol=0, atol=0)


@pytest.mark.parametrize("after", ["evaluates", "overwrites", "edits .data", "lacks its quorum"])
def test_a_dropped_site_contributes_only_what_it_has_trained(after, tmp_path, caplog):
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    quorum = 2 if after == "lacks its quorum" else 1
    over = decentral.Bucket(str(tmp_path / "run"), quorum=quorum, grace_s=0)
    own = torch.optim.SGD(model.parameters(), lr=1.0)
    optimizer = decentral.wrap(model, own, "local_sgd", period=20, over=over)
    for _ in range(15):
        optimizer.zero_grad()
        model(-torch.ones(1)).backward()
        optimizer.step()
    with optimizer.averaged():
        assert model.weight.item() == 0
    if after == "overwrites":
        nn.init.constant_(model.weight, 7)
    if after == "edits .data":
        model.weight.data.fill_(7)
    departure = optimizer.site._departure
    del optimizer, own
    gc.collect()
    departure.finish(contributes=True)
    dist.destroy_process_group()
    assert exported_weight(tmp_path) == (15 if after == "evaluates" else 0)
    assert (LOST in caplog.text) == (after != "evaluates")
