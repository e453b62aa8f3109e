"""The numbers in a task's global variables must be equal in each process, and after a resume."""

import json
import re
import sys
from pathlib import Path

import pytest
import torch

import decentral
from decentral.tasks.checks.fingerprint import differences
from decentral.tasks.checks.settings import variables_fingerprint

PROJECT = """
import argparse, math, torch, decentral
KL_WEIGHT, USE_KL, UNUSED = 1.0, True, 3
args = argparse.Namespace(scale=2.0, rank=0, progress=0.0)
OPTIONS = {"model": {"dropout": 0.0}, "threads": 4}
STEP, STATE = 0, {"weight": 0.0}
class Model(torch.nn.Linear):
    def forward(self, x):
        return super().forward(torch.nn.functional.dropout(x, OPTIONS["model"]["dropout"]))
def before_step(model, now):
    global STEP
    STEP = STATE["weight"] = args.progress = now.step
    model.kl_weight = KL_WEIGHT * min(1, now.step / 10)
def loss(model, batch):
    weight = USE_KL * model.kl_weight + STEP + STATE["weight"] + args.progress
    return weight / math.pi * args.scale * model(batch[0]).square().mean()
def task(workers, seed):
    return decentral.Task(Model(4, 1), loss, (torch.randn(64, 4),), before_step=before_step)
"""
CONFIG = {
    "workers": 2,
    "steps": 4,
    "optimizer": {"name": "sgd", "lr": 0.01},
    "algorithm": {"name": "local_sgd", "period": 2},
}


@pytest.fixture
def project(write_module, request):
    name = f"settings_{re.sub(r'[^a-z0-9]', '_', request.node.name)}"
    write_module(name, PROJECT)
    return __import__(name)


def test_the_fingerprint_has_the_numbers_that_the_code_only_reads(project, monkeypatch):
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 0)
    found = variables_fingerprint(project.task(2, 0))
    assert {name.partition(".")[2]: value for name, value in found.items()} == {
        "KL_WEIGHT": 1.0,
        "USE_KL": True,
        "args.scale": 2.0,
        "OPTIONS.model.dropout": 0.0,
    }


@pytest.mark.parametrize("gpus", [0, 1])
def test_flags_are_compared_only_between_processes_with_the_same_device(project, monkeypatch, gpus):
    task = project.task(2, 0)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    expected = variables_fingerprint(task)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: gpus)
    project.USE_KL = False
    assert bool(differences(expected, variables_fingerprint(task))) == bool(gpus)


@pytest.mark.slow
def test_a_resume_needs_the_same_numbers_unless_the_run_has_not_stored_them(project, tmp_path):
    decentral.run(CONFIG, task=project.task, out=tmp_path / "run", checkpoint={"every": 2})
    decentral.resume(tmp_path / "run", steps=6)
    project.KL_WEIGHT = 0.1
    with pytest.raises(decentral.UserError, match=r"KL_WEIGHT \(0.1 instead of 1.0\)"):
        decentral.resume(tmp_path / "run", steps=8)
    file = tmp_path / "run" / "task.json"
    stored = json.loads(file.read_text())
    del stored["variables"]
    file.write_text(json.dumps(stored))
    assert decentral.resume(tmp_path / "run", steps=8).summary["final"]["step"] == 8


@pytest.mark.slow
def test_a_run_continues_after_a_constant_was_edited(project, tmp_path):
    task = f"{project.__name__}:task"
    decentral.run(CONFIG, task=task, out=tmp_path / "run", checkpoint={"every": 2})
    Path(project.__file__).write_text(PROJECT.replace("= 1.0, True", "= 0.25, True"))
    del sys.modules[project.__name__]
    assert decentral.resume(tmp_path / "run", steps=6).summary["final"]["step"] == 6


@pytest.mark.slow
def test_ray_workers_need_the_settings_but_not_what_training_has_changed(cluster, project):
    decentral.run(CONFIG, task=project.task)
    decentral.run(CONFIG, task=project.task, engine="ray")
    project.KL_WEIGHT = 0.1
    with pytest.raises(decentral.WorkerError, match=r"KL_WEIGHT .*options of the task"):
        decentral.run(CONFIG, task=project.task, engine="ray")
