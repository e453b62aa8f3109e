"""The check that workers, and a resumed run, have built the driver's task."""

import os

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import decentral
from decentral import Task, UserError, WorkerError
from decentral.config.reading import load
from decentral.engines.cluster.worker_start import build_again, parts_of
from decentral.engines.experiment import build
from decentral.errors import NodeError
from decentral.tasks.checks.fingerprint import data_fingerprint, differences, model_fingerprint

X = torch.randn(10_000, 7, generator=torch.Generator().manual_seed(0))
Y = torch.arange(10_000) % 3
CONFIG = {
    "workers": 2,
    "steps": 2,
    "algorithm": "parallel_sgd",
    "optimizer": {"name": "sgd", "lr": 0.1},
}


class Lazy:
    def __init__(self, x, y, augment=lambda x: x):
        self.x, self.y, self.augment = x, y, augment

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        return self.augment(self.x[index]), self.y[index]


def task(data=(X, Y), seed=0, **options):
    torch.manual_seed(seed)
    return Task(nn.Linear(7, 3), cross_entropy, data, **options)


def compared(*tasks):
    return differences(*(model_fingerprint(each) | data_fingerprint(each) for each in tasks))


@pytest.mark.parametrize("form", [lambda *data: data, Lazy], ids=["tensors", "Dataset"])
def test_other_labels_orders_and_sizes_are_found_but_rounding_is_not(form):
    first = task(form(X, Y))
    assert compared(first, task(form(X, (Y + 1) % 3))) == "the targets of train"
    assert compared(first, task(form(X.flip(0), Y))) == "input 1 of train"
    assert "in train (9,999 instead of 10,000)" in compared(first, task(form(X[1:], Y[1:])))
    assert "the initial value of weight" in compared(first, task(form(X, Y), seed=1))
    assert compared(first, task(form(X * (1 + 1e-6 * X.flip(0)), Y))) is None
    assert compared(first, task(form(-X, Y), check_data=False)) is None


def test_one_changed_sample_in_memory_is_found():
    assert compared(task(), task((X.index_fill(0, torch.tensor(4321), 0), Y))) == "input 1 of train"


@pytest.mark.parametrize("probability", [0.02, 0.5])
def test_augmentation_with_a_generator_of_its_own_is_no_difference(probability):
    generator = np.random.default_rng(0)
    data = Lazy(X, Y, lambda x: -x if generator.random() < probability else x + torch.rand(7))
    assert not any(compared(task(data), task(data)) for _ in range(5))


def test_a_resumed_run_needs_the_same_data_but_not_the_same_initial_weights(tmp_path):
    decentral.run(CONFIG, engine="sim", task=task(), checkpoint={"every": 2}, out=tmp_path)
    with pytest.raises(UserError, match="from that of the checkpoint in the targets of train"):
        decentral.resume(tmp_path, steps=4, **{"task.name": task((X, (Y + 1) % 3))})
    resumed = decentral.resume(tmp_path, steps=4, **{"task.name": task(seed=1)})
    assert resumed.summary["final"]["step"] == 4


def by_process(workers, seed, driver: int, has_shards: bool = False):
    shards = torch.arange(100).chunk(workers) if has_shards else None
    return task((X, (Y + (os.getpid() != driver)) % 3), shards=shards)


@pytest.mark.slow
@pytest.mark.usefixtures("cluster")
def test_a_worker_with_other_labels_stops_the_run_unless_it_has_its_own_shard():
    chosen = {"name": by_process, "driver": os.getpid()}
    with pytest.raises(WorkerError, match=r"worker \d .* on node .* the targets of train.* a set"):
        decentral.run(CONFIG, engine="ray", task=chosen)
    result = decentral.run(CONFIG, engine="ray", task=chosen | {"has_shards": True})
    assert result.summary["status"] == "done"


def test_renumbered_tags_are_found_although_most_samples_have_none(monkeypatch):
    monkeypatch.setattr("decentral.tasks.checks.fingerprint.MAX_TAGGED_S", 3600)
    tags = (X > 2.5).long()
    assert compared(task(Lazy(X, tags)), task(Lazy(X, tags))) is None
    assert compared(task(Lazy(X, tags)), task(Lazy(X, 2 * tags))) == "the targets of train"


def test_a_resume_says_what_it_cannot_compare(tmp_path, capsys):
    random = task(Lazy(X, Y, lambda x: x + np.random.default_rng().random()))
    for steps in (2, 4):
        decentral.run(CONFIG, task=random, steps=steps, out=tmp_path, auto_resume=True)
    assert "same data: each read changes input 1 of train" in capsys.readouterr().err


def unseeded(workers, seed):
    made = task(seed=os.getpid())
    made.model.bias.requires_grad_(False)
    return made


@pytest.mark.usefixtures("cluster")
@pytest.mark.nightly
def test_workers_with_other_weights_get_those_of_the_driver(tmp_path, capsys):
    for steps in (2, 4):
        config = CONFIG | {"task": unseeded, "steps": steps}
        result = decentral.run(config, engine="ray", out=tmp_path, auto_resume=True)
        torch.testing.assert_close(
            result.model.state_dict(), decentral.run(config).model.state_dict()
        )
    assert "other initial weights" in capsys.readouterr().err
    decentral.run(CONFIG, engine="ray", task=task())
    assert "other initial weights" not in capsys.readouterr().err


EDITED = """
import torch, decentral
def loss(output, target):
    return 1.0 * output.square().mean()
def task(workers, seed):
    return decentral.Task(torch.nn.Linear(1, 1), loss, (torch.ones(8, 1),) * 2)
"""


def test_a_worker_refuses_code_that_has_changed_since_the_start(write_module, tmp_path):
    write_module("edited", EDITED)
    parts = parts_of(build(load(CONFIG, {"task": "edited:task"})))
    (tmp_path / "edited.py").write_text(EDITED + "def unused(): ...  # and a comment")
    assert build_again(parts).other_weights == []
    (tmp_path / "edited.py").write_text(EDITED.replace("1.0", "2.0"))
    with pytest.raises(NodeError, match=r"edited\.py has changed"):
        build_again(parts)
