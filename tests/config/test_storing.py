"""Options that are Python objects, and variables in `checkpoint.path`."""

import threading
from argparse import Namespace
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import yaml
from torch import nn

import decentral
from decentral.config.reading import REMOVE, dump, load, with_expanded_path
from decentral.config.storing import to_json
from decentral.engines.checkpoints.resume_command import resume_command
from decentral.engines.checkpoints.resuming import check_same_config
from decentral.errors import UserError
from tests.helpers.runs import python, small_config


@dataclass
class Settings:
    value: Any


def task(workers, seed, setting):
    setting.classes = 3
    x = torch.randn(40, 3)
    return decentral.Task(nn.Linear(3, 3), nn.functional.cross_entropy, (x, x.argmax(1)))


def config_with(setting):
    return load(small_config(), {"task": {"name": task, "setting": setting}, "steps": 5})


def cyclic(i):
    value = Namespace(i=i)
    value.parent = value
    return value


OBJECTS = {
    "late_field": lambda i: Namespace(**{f"field_{k}": 0 for k in range(99)}, last=i),
    "long_field": lambda i: Namespace(text="a" * 99 + str(i) + "a" * 99),
    "nested": lambda i: Namespace(a={"b": [Namespace(c={"x", "y", "z", i})]}, d=[object()]),
    "tensor": lambda i: torch.eye(99, dtype=torch.bfloat16)[:, 50 + i],
    "sparse": lambda i: (torch.eye(3) * (i + 1)).to_sparse(),
    "array": lambda i: np.arange(3) + i,
    "class": lambda i: [nn.GELU, nn.ReLU][i],
    "builtin": lambda i: [torch.tanh, torch.relu][i],
    "method": lambda i: [torch.Tensor.tanh, torch.Tensor.relu][i],
    "dtype": lambda i: [torch.float16, torch.bfloat16][i],
    "module": lambda i: nn.Sequential(nn.Linear(2, 2), nn.Dropout(i / 2)),
    "partial": lambda i: partial(max, i),
    "lambda": lambda i: [lambda x: x + 1, lambda x: x - 1][i],
    "closure": lambda i: lambda x: x + i,
    "in_dataclass": lambda i: Settings((Path("a"), torch.tensor(i))),
    "set": lambda i: {"x", "y", "z", str(i)},
    "bytes": lambda i: bytes([255, i]),
    "range": range,
    "lock": lambda i: Namespace(lock=threading.Lock(), i=i),
    "cyclic": cyclic,
}


@pytest.mark.parametrize("name", OBJECTS)
def test_a_stored_object_matches_only_an_equal_one(name):
    make = OBJECTS[name]
    stored = load(to_json(config_with(make(0))))
    check_same_config(stored, config_with(make(0)))
    check_same_config(load(yaml.safe_load(dump(config_with(make(0))))), config_with(make(0)))
    with pytest.raises(UserError, match=r"keeps its task\.setting"):
        check_same_config(stored, config_with(make(1)))


@pytest.mark.nightly
def test_stored_objects_match_in_another_process():
    stored = {name: to_json(config_with(make(0))) for name, make in OBJECTS.items()}
    code = f"""from {__name__} import *
for name, stored in {stored!r}.items():
    check_same_config(load(stored), config_with(OBJECTS[name](0)))"""
    here = Path(__file__).parent
    python("-c", code, cwd=here, PYTHONPATH=str(here.parents[1]), PYTHONHASHSEED="7")


@pytest.mark.slow
def test_a_run_resumes_with_an_object_that_its_task_modifies(tmp_path):
    setting = Namespace(dropout=0.1)
    for steps, given in (5, setting), (6, setting), (7, Namespace(dropout=0.1)):
        decentral.run(config_with(given), steps=steps, out=tmp_path, auto_resume=True)
    with pytest.raises(UserError, match="only its name"):
        decentral.resume(tmp_path, steps=8)
    other: dict[str, Any] = {"task.setting": Namespace(dropout=0.2), "steps": 8}
    with pytest.raises(UserError, match="To continue anyway, delete this key"):
        decentral.resume(tmp_path, **other)
    file = tmp_path / "config.yaml"
    file.write_text(dump(load(file, {"task.setting": REMOVE})))
    assert "task.setting has changed" in str(decentral.resume(tmp_path, **other).summary)


def test_the_resume_command_names_the_cluster_and_the_objects(small):
    on_ray = load(small, {"engine": "ray", "ray.address": "auto"})
    assert resume_command(Path("a b"), on_ray) == "decentral run --resume 'a b' ray.address=auto"
    expected = "decentral.resume('a', **{'task.setting': ...})"
    assert resume_command(Path("a"), config_with(nn.GELU)) == expected


@pytest.mark.slow
def test_only_the_users_own_checkpoint_path_is_expanded(small, tmp_path, monkeypatch):
    def expanded(source, path=None):
        overrides = {"checkpoint.path": path} if path else {}
        return with_expanded_path(load(source, overrides), source, overrides).checkpoint.path

    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("SCRATCH", raising=False)
    config = small | {"checkpoint": {"path": "$SCRATCH/ck", "every": 20}}
    with pytest.raises(UserError, match=r"SCRATCH .* is not set"):
        decentral.run(config, out="run")
    monkeypatch.setenv("SCRATCH", str(tmp_path / "scratch"))
    decentral.run(config, out="run")
    assert Path("scratch/ck/step-00000020").is_dir()
    assert expanded(small, "s3://bucket/${SCRATCH}") == "s3://bucket/${SCRATCH}"
    Path("run/config.yaml").write_text(dump(load(config)))
    assert expanded("run/config.yaml") == "$SCRATCH/ck"
    Path("scratch").rename("$SCRATCH")  # as earlier releases named it
    assert decentral.resume("run", steps=21).summary["status"] == "done"
    assert not Path("scratch").exists()
