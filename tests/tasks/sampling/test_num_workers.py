"""A DataLoader's `num_workers` loads batches in other processes, and changes no result."""

import multiprocessing
import os
import sys
import tempfile
import time
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, Dataset, Subset, TensorDataset, default_collate

import decentral
from decentral.analysis.results.groups import group
from decentral.analysis.results.runs import read_all
from decentral.utils.wall_clock import REAL_TIME
from tests.helpers.runs import Diary, same_model

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="needs Linux"),
    pytest.mark.filterwarnings("ignore:This DataLoader will create"),
]

X = torch.randn(61, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
SETTINGS = SimpleNamespace(shift=0.0)
RAY = {"engine": "ray", "workers": 2, "ray": {"cpus_per_worker": 0}}


class Noisy(Dataset):
    """Augmented samples. Each process that reads one leaves a file in `folder`."""

    def __init__(self, folder):
        self.folder = tempfile.mkdtemp(dir=folder)
        self.scale = 1.0
        self.labels = Y.numpy().copy()

    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        open(f"{self.folder}/{os.getpid()}", "w").close()
        return self.scale * X[index] + SETTINGS.shift + 0.1 * torch.randn(4), self.labels[index]

    def processes(self):
        return len(os.listdir(self.folder))


class Growing(Noisy):
    def set_epoch(self, epoch):
        self.scale = 1.0 + epoch


class IntoOneBuffer:
    """Collates into the same memory each time, which is too large to be sent as a copy."""

    def __init__(self):
        self.buffer = torch.zeros(4, 2**14)

    def __call__(self, samples):
        x, y = default_collate(samples)
        self.buffer[: len(x), :4] = x
        return self.buffer[: len(x), :4], y


def train(data, num_workers, options=None, hooks=None, **keys):
    torch.manual_seed(0)
    loader = DataLoader(
        data, num_workers=num_workers, **options or {"batch_size": 4, "shuffle": True}
    )
    task = decentral.Task(nn.Linear(4, 2), cross_entropy, loader, **hooks or {})
    config = {"workers": 3, "steps": 12, "optimizer": {"name": "sgd", "lr": 0.1}}
    config |= {"algorithm": {"name": "local_sgd", "period": 2}, "record": {"every": 4}}
    return decentral.run(config, task=task, **keys)


@pytest.fixture(autouse=True)
def no_reader_outlives_its_run():
    before = {*multiprocessing.active_children()}
    yield
    assert {*multiprocessing.active_children()} <= before


UNEVEN = [[*range(start, start + 1 + start % 3)] for start in range(50)]
COLLATED = {"batch_size": 4, "collate_fn": partial(default_collate)}
PROGRAMS = {
    "plain": (Noisy, {}),
    "set_epoch": (Growing, {}),
    "accumulation": (Noisy, {"gradient": {"accumulate": 3}}),
    "batches of several sizes": (Noisy, {"options": {"batch_sampler": UNEVEN}}),
    "collated": (Noisy, {"options": COLLATED}),
    "one by one": (Noisy, {"options": COLLATED, "hooks": {"after_step": lambda model, now: 0}}),
    "one buffer": (Noisy, {"options": COLLATED | {"collate_fn": IntoOneBuffer()}, "workers": 1}),
    "hook": (Noisy, {"hooks": {"before_step": lambda model, now: setattr(model, "a", now.step)}}),
    "callback": (Noisy, {"callbacks": [lambda progress: None]}),
    "few workers at a time": (Noisy, {"participation": 0.5}),
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_the_simulator_has_that_many_readers_and_the_same_result(name, tmp_path):
    kind, keys = PROGRAMS[name]
    alone, helped = kind(tmp_path), kind(tmp_path)
    expected = train(alone, 0, **keys)
    result = train(helped, 2, watcher=(diary := Diary()), **keys)
    assert same_model(result, expected)
    epochs = 2 if name == "set_epoch" else 1  # each has its own processes, as with a DataLoader
    assert (alone.processes(), helped.processes()) == (1, 1 + 2 * epochs)
    assert "in the background" not in str(diary.entries)


class SharedEpoch(Dataset):
    def __init__(self):
        self.epoch = multiprocessing.Value("i", 0)

    def set_epoch(self, epoch):
        self.epoch.value = epoch

    def __len__(self):
        return 20

    def __getitem__(self, index):
        return torch.eye(4)[self.epoch.value], 0.0  # weight e counts the samples of epoch e


@pytest.mark.parametrize("processes", [0, 2])
@pytest.mark.parametrize("workers", [2, 4])  # with 4, some steps have batches of two epochs
def test_a_data_set_that_shares_its_epoch_reads_each_epoch_once(processes, workers):
    model = nn.Linear(4, 1, bias=False)
    nn.init.zeros_(model.weight)
    loader = DataLoader(SharedEpoch(), 2, num_workers=processes)
    task = decentral.Task(model, lambda output, target: -output.sum(), loader)
    config = {"workers": workers, "steps": 40 // workers, "algorithm": "parallel_sgd"}
    result = decentral.run(config, task=task, optimizer={"name": "sgd", "lr": float(workers)})
    assert result.model.weight[0].round().tolist() == [20] * 4


def test_readers_follow_a_death_a_resume_and_a_join(tmp_path):
    faults = [{"kind": "kill", "worker": 1, "step": 2}, {"kind": "join", "worker": 1, "step": 8}]
    keys = {"faults": faults, "on_worker_failure": "shrink", "checkpoint": {"every": 4}}
    data = Noisy(tmp_path)
    expected = train(data, 0, **keys)
    train(data, 2, out=tmp_path / "run", steps=4, **keys)
    result = train(
        data, 1, out=tmp_path / "run", auto_resume=True, watcher=(diary := Diary()), **keys
    )
    assert ("begin", 12, 4) in diary.entries
    assert same_model(result, expected)
    assert "warnings" not in result.summary


@pytest.mark.parametrize(("readers", "processes"), [("auto", 2), (0, 0), (1, 1)])
@pytest.mark.nightly_except("auto-2")
def test_each_worker_on_ray_has_that_many_unless_the_config_overrides_it(
    readers, processes, tmp_path, cluster
):
    alone, helped = Noisy(tmp_path), Noisy(tmp_path)
    expected = train(alone, 0, **RAY)
    assert same_model(train(helped, 2, **RAY, **{"ray.readers": readers}), expected)
    assert helped.processes() - alone.processes() == 2 * processes


def with_hook(data):
    def before_step(model, now):
        data.scale = 2.0 if now.step == 5 else 1.0

    return {"hooks": {"before_step": before_step}}


def with_hook_for_a_global(data):
    def before_step(model, now):
        SETTINGS.shift = float(now.step >= 5)

    return {"hooks": {"before_step": before_step}}


def with_relabelling_hook(data):
    def before_step(model, now):
        data.labels[20:] = now.step >= 5

    return {"hooks": {"before_step": before_step}}


def with_relabelling_callback(data):
    def relabel(progress):
        data.labels[20:] = 1 - data.labels[20:]

    return {"callbacks": [relabel]}


@pytest.mark.parametrize(
    "changing",
    [with_hook, with_hook_for_a_global, with_relabelling_hook, with_relabelling_callback],
)
def test_a_change_of_the_data_set_takes_effect_in_the_next_batch(changing, tmp_path, monkeypatch):
    def changed(num_workers, **keys):
        monkeypatch.setattr(SETTINGS, "shift", 0.0)
        data = Noisy(tmp_path)
        return train(Subset(data, range(60)), num_workers, **changing(data), **keys)

    assert same_model(changed(2, watcher=(diary := Diary())), changed(0))
    assert "can change the data set" in str(diary.entries)


@pytest.mark.nightly
def test_a_hook_changes_the_data_set_of_a_worker_on_ray(tmp_path, cluster):
    data = Noisy(tmp_path)
    expected = train(data, 0, **RAY, **with_hook(data))
    assert same_model(train(data, 2, **RAY, **with_hook(data)), expected)
    assert not same_model(train(data, 0, **RAY), expected)


def test_data_that_no_other_process_can_read_still_train(tmp_path):
    class OnGpu(Noisy):
        def __getitem__(self, index):
            if multiprocessing.parent_process() is not parent:
                raise RuntimeError("Cannot re-initialize CUDA in forked subprocess")
            return super().__getitem__(index)

    parent = multiprocessing.parent_process()
    result = train(OnGpu(tmp_path), 2)
    assert same_model(result, train(Noisy(tmp_path), 0))
    (warning,) = result.summary["warnings"]
    assert "re-initialize CUDA" in warning


@pytest.mark.parametrize("kind", [ValueError, KeyboardInterrupt])
def test_readers_end_although_an_error_refers_to_the_run(kind, tmp_path):
    def fail(progress):
        if progress.step:
            raise kind

    data, before = Noisy(tmp_path), {*multiprocessing.active_children()}
    with pytest.raises((decentral.RunError, kind)) as error:
        train(data, 2, callbacks=[fail])
    assert error.tb is not None
    assert (data.processes(), {*multiprocessing.active_children()}) == (3, before)


def test_tensors_are_read_without_readers():
    children = []
    before = {*multiprocessing.active_children()}
    train(
        TensorDataset(X, Y),
        2,
        callbacks=[lambda _: children.extend(multiprocessing.active_children())],
    )
    assert {*children} <= before


def test_simulated_asynchronous_workers_read_their_own_batches_and_say_so(tmp_path):
    keys = {"algorithm": "ad_psgd", "topology": "ring", "network": {"compute_ms": 1}}
    result = train(Noisy(tmp_path), 2, watcher=(diary := Diary()), **keys)
    assert same_model(result, train(Noisy(tmp_path), 0, **keys))
    assert "only on Ray" in str(diary.entries)


def test_the_simulator_books_loading_as_data(tmp_path, monkeypatch):
    class Slow(Noisy):
        def __getitem__(self, index):
            waited.append(1.0)
            return super().__getitem__(index)

    waited = []  # each sample advances the clock by a second
    monkeypatch.setattr(REAL_TIME, "now", lambda: time.monotonic() + sum(waited))
    parts = train(Slow(tmp_path), 0).summary["time"]
    assert parts["data"] >= 12 * 3 * 4 > parts["computing"]


def test_a_report_groups_the_seeds_of_runs_with_other_readers(quick, tmp_path):
    """Earlier releases stored `ray.readers: 0`, and their sweeps can get further seeds."""
    for seed, readers in enumerate([0, "auto"]):
        decentral.run(quick, steps=2, seed=seed, ray={"readers": readers}, out=tmp_path / str(seed))
    assert len(group(read_all([tmp_path]))) == 1
