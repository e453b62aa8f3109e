"""`decentral.launch`: loops of one's own on workers that are lost and replaced."""

import contextlib
import errno
import json
import os
import random
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import psutil
import pytest
import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, TensorDataset

import decentral
from decentral.analysis.results import runs
from decentral.cli import main
from decentral.errors import UserError, WorkerError
from decentral.launcher.batches import Batches
from decentral.training.ddp_recipe import CONVERTED_FOR
from decentral.wrapper import checkpoint
from decentral.wrapper.elastic import Launched
from decentral.wrapper.peers.pace import StepTimer
from tests.helpers.samplers import SAMPLERS, SAMPLES, loader_of, plain_batches

PERIOD = 4


class Loop:
    """A loop over numbered batches, in which processes die, or something else happens.

    deaths: (worker, process, step) of processes that kill themselves. A worker that takes the place
        of one that has died does not die again. The step `steps` is the last checkpoint.
    wait: the step at which all wait until such a worker is ready to join.
    """

    lr, momentum = 0.1, 0.5

    def __init__(self, folder, steps=24, method="local_sgd", deaths=(), wait=None, **options):
        self.folder, self.steps, self.method = folder, steps, method
        self.deaths, self.wait = deaths, wait
        self.options: dict[str, Any] = {"period": PERIOD} | options

    def __call__(self, worker):
        """Returns the model, the steps and numbers of its batches, and the scheduler's steps."""
        optimizer, model, scheduler = self.build(worker)
        if self.has_died(worker):
            self.mark(worker, "back").touch()
        taken = []
        ending = Ending(lambda: self.happen(worker, self.steps))
        for step, number in worker.steps(int, self.steps, scheduler=scheduler, ending=ending):
            taken.append((step, number))
            ending.is_near = step == self.steps - 1
            self.happen(worker, step)
            if not optimizer.rests():
                self.loss(model, number).backward()
                optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            worker.log(step=step, worker=worker.number)
        weight: Any = model.weight.detach()
        weight = weight.full_tensor() if worker.processes > 1 else weight
        return weight.tolist(), taken, scheduler.last_epoch

    def build(self, worker):
        torch.manual_seed(worker.number)  # all take the weights of the first
        model = nn.Linear(4, 2, bias=False, dtype=torch.float64)
        if worker.processes > 1:
            fully_shard(model)
        inner = torch.optim.SGD(model.parameters(), lr=self.lr, momentum=self.momentum)
        optimizer = decentral.wrap(model, inner, self.method, **self.options)
        return optimizer, model, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)

    def loss(self, model, number):
        x = torch.randn(4, generator=torch.Generator().manual_seed(number), dtype=torch.float64)
        return (model(x[None]) - 1).square().sum()

    def happen(self, worker, step):
        if (worker.number, worker.process, step) in self.deaths and not self.has_died(worker):
            self.mark(worker).touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if self.wait is None:
            return
        if self.mark(worker, "back").exists():
            self.mark(worker, "joined").touch()
        while step == self.wait and not self.all_are("back"):
            time.sleep(0.01)
        if step >= self.wait and not self.all_are("joined"):
            # Workers join only at an average, so the others slow down instead of waiting.
            time.sleep(min(2, 0.02 * 1.3 ** (step - self.wait)))

    def all_are(self, event):
        return len(list(self.folder.glob(f"{event}-*"))) == len(self.deaths)

    def mark(self, worker, event="died"):
        return self.folder / f"{event}-{worker.number}"

    def has_died(self, worker):
        return self.mark(worker).exists()


class Ending:
    """A part of a checkpoint that calls `happen` when it is saved after the last step."""

    def __init__(self, happen):
        self.is_near, self.happen = False, happen

    def state_dict(self):
        if self.is_near:
            self.happen()
        return {}

    def load_state_dict(self, state):
        assert not state


def check_batches(results, steps, rtol=1e-12):
    """All ended with the same model, and nobody took a batch of another."""
    models, batches, epochs = zip(*results, strict=True)
    np.testing.assert_allclose(models, [models[0]] * len(models), rtol=rtol)
    numbers = [number for taken in batches for _, number in taken]
    assert len(numbers) == len(set(numbers))
    assert {taken[-1][0] for taken in batches} == {steps - 1}
    assert set(epochs) == {steps}


@pytest.mark.smoke
def test_a_launched_run_equals_one_by_hand(launch, tmp_path):
    loop = Loop(tmp_path, steps=8)
    results = launch(loop, 2)
    check_batches(results, 8)
    assert [number for _, number in results[1][1]] == list(range(1, 16, 2))
    torch.manual_seed(0)
    first = nn.Linear(4, 2, bias=False, dtype=torch.float64)
    models = [first, nn.Linear(4, 2, bias=False, dtype=torch.float64)]
    models[1].load_state_dict(first.state_dict())
    inner = [torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5) for model in models]
    for step in range(8):
        for worker, (model, optimizer) in enumerate(zip(models, inner, strict=True)):
            optimizer.param_groups[0]["lr"] = 0.1 * 0.99**step
            optimizer.zero_grad()
            loop.loss(model, 2 * step + worker).backward()
            optimizer.step()
        if step % PERIOD == PERIOD - 1:
            mean = (models[0].weight.data + models[1].weight.data) / 2
            for model in models:
                model.weight.data = mean.clone()
    np.testing.assert_allclose(results[0][0], models[0].weight.tolist(), rtol=1e-12)


def with_dropout(ignores_number, worker):
    model = nn.Sequential(nn.Dropout(), nn.Linear(4, 10))
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = decentral.wrap(model, inner, "local_sgd", period=3)
    torch.manual_seed(worker.number)
    own = torch.Generator().manual_seed(0)

    def batch(number):
        generator = own if ignores_number else torch.Generator().manual_seed(number)
        x = torch.randn(16, 4, generator=generator)
        return x, torch.randint(10, (16,), generator=generator)

    for _, (x, y) in worker.steps(batch, 9):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()


@pytest.mark.parametrize("ignores_number", [True, pytest.param(False, marks=pytest.mark.nightly)])
def test_workers_that_get_the_same_batches_cause_a_warning(ignores_number, launch, tmp_path):
    launch(partial(with_dropout, ignores_number), 2, out=tmp_path / "run")
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert sum("same batches" in each for each in summary.get("warnings", ())) == ignores_number


@pytest.mark.parametrize(
    ("sizes", "policy"),
    [
        ((1, 1, 1), "replace"),
        ((1, 2, 3), "replace"),
        ((2, 2, 2), "replace"),
        ((3, 3, 2), "replace"),
        ((1, 1, 1), "shrink"),
        ((2, 2, 2), "shrink"),
        ((2, 1, 2), "shrink"),
    ],
)
@pytest.mark.nightly_except("sizes1-replace")
def test_the_others_go_on_after_a_loss(sizes, policy, launch, tmp_path, capfd):
    replaces = policy == "replace"
    loop = Loop(tmp_path, 60, deaths=[(1, sizes[1] - 1, 9)], wait=20 if replaces else None)
    results = launch(
        loop,
        3,
        sizes=sizes,
        on_worker_failure=policy,
        out=tmp_path / "run",
        save_every=PERIOD,  # also in the step at which a worker joins
    )
    check_batches(results, 60)
    about = json.loads((tmp_path / "run" / "checkpoint" / "checkpoint.json").read_text())
    assert about["workers"] == 2 + replaces
    assert len(results) == 2 + replaces
    said = capfd.readouterr().out
    assert re.search(
        r"worker 1 \(process \d+ on node .*; 2 workers continue from step 12 after", said
    )
    assert ("worker 1 joined at step" in said) == replaces


class ComesToRest(Loop):
    """The last 40 steps only average."""

    def loss(self, model, number):
        return super().loss(model, number) * (number < 3 * (self.steps - 40))

    momentum = 0.0


@pytest.mark.nightly
def test_a_worker_is_replaced_while_a_quantized_average_is_in_flight(launch, tmp_path):
    options = {"topology": "ring", "bits": 2, "overlap": True}
    loop = ComesToRest(tmp_path, 80, "gossip_pga", [(1, 0, 9)], wait=20, **options)
    results = launch(loop, 3, out=tmp_path / "run", save_every=25)
    assert len(results) == 3
    check_batches(results, 80, rtol=1e-5)  # with different anchors, the models would stay apart


class WithAdam(Loop):
    """Also returns the number of workers for which Adam's state is converted."""

    def build(self, worker):
        torch.manual_seed(worker.number)
        model = nn.Linear(4, 2, bias=False, dtype=torch.float64)
        self.inner = torch.optim.AdamW(model.parameters(), lr=self.lr, betas=(0.9, 0.95))
        optimizer = decentral.wrap(model, self.inner, self.method, **self.options)
        return optimizer, model, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)

    def __call__(self, worker):
        return super().__call__(worker), self.inner.param_groups[0][CONVERTED_FOR][0]


@pytest.mark.nightly
@pytest.mark.parametrize("warmup", [5, 9, 10, 60])
def test_a_worker_is_replaced_around_the_switch_of_ddp_recipe(launch, tmp_path, warmup):
    options = {"ddp_recipe": True, "ddp_warmup": warmup, "bits": 16}
    loop = WithAdam(tmp_path, 80, deaths=[(1, 0, 9)], wait=20, **options)
    results, converted_for = zip(*launch(loop, 3, out=tmp_path / "run"), strict=True)
    assert converted_for == (3, 3, 3)
    check_batches(results, 80)


@pytest.mark.nightly
def test_a_run_says_what_it_lacks_for_another_worker(launch, tmp_path, capfd):
    """Of 10 CPUs two workers take 8, and train until the user is told about the third."""
    told, printed = tmp_path / "told", []

    class UntilTold(Loop):
        def happen(self, worker, step):
            while not told.exists():
                time.sleep(0.1)

    def watch():
        while "waiting for room" not in "".join(printed) and time.monotonic() < end:
            time.sleep(0.1)
            printed.append(capfd.readouterr().out)
        told.touch()

    end = time.monotonic() + 120
    watching = threading.Thread(target=watch)
    watching.start()
    launch(UntilTold(tmp_path, 4), 3, cpus_per_worker=4, min_workers=2)
    watching.join()
    said = " ".join("".join(printed).split())
    assert "waiting for room for worker 2: each worker needs 4 CPU, and 2 are free" in said


@pytest.mark.nightly
def test_a_loss_during_the_last_checkpoint_leads_to_another(launch, tmp_path):
    loop = Loop(tmp_path, 8, deaths=[(1, 0, 8)])
    out = tmp_path / "run"
    results = launch(loop, 3, on_worker_failure="shrink", out=out)
    check_batches(results, 8)
    about = json.loads((out / "checkpoint" / "checkpoint.json").read_text())
    assert len(results) == about["workers"] == 2
    assert len([*out.glob("checkpoint/parts-*")]) == 1, "unfinished ones are removed"


class FullDisk(Loop):
    """Worker 1 cannot write the checkpoint of step 8."""

    def happen(self, worker, step):
        if worker.number == 1 and step == 7:

            def fail(tensors, file, _):
                file.write_bytes(bytes(8))
                checkpoint.save_file = save_file
                raise OSError(errno.ENOSPC, "No space left on device")

            save_file, checkpoint.save_file = checkpoint.save_file, fail


def test_a_run_goes_on_if_one_checkpoint_cannot_be_written(launch, tmp_path, capfd):
    out = tmp_path / "run"
    check_batches(launch(FullDisk(tmp_path, 16), 2, save_every=4, out=out), 16)
    assert "No space left on device" in capfd.readouterr().err
    assert len([*out.glob("checkpoint/parts-*")]) == 1


@pytest.mark.nightly
def test_a_run_goes_on_from_checkpoints_without_frozen_layers(launch, tmp_path):
    out = tmp_path / "run"

    def train(worker, steps):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(100, 100).requires_grad_(False), nn.Linear(100, 1))
        inner = torch.optim.SGD(model[1].parameters(), lr=0.1)
        optimizer = decentral.wrap(model, inner, "local_sgd", period=2)
        for _, number in worker.steps(float, steps, frozen=False):
            model(torch.full((1, 100), number)).sum().backward()
            optimizer.step()
        return optimizer.steps

    assert launch(partial(train, steps=4), 2, out=out) == [4, 4]
    assert sum(file.stat().st_size for file in out.rglob("*.safetensors")) < 100 * 100
    assert launch(partial(train, steps=8), 3, out=out, resume=True) == [8, 8, 8]


class WithFixedSpeeds(Loop):
    """Worker 3 counts as half as fast. With measured times, the load would decide who rests."""

    lr = 0.02

    def __call__(self, worker):
        with mock.patch.object(StepTimer, "end_step", return_value=1.0 + (worker.number == 3)):
            return super().__call__(worker)


@pytest.mark.parametrize(
    ("method", "options"),
    [
        ("parallel_sgd", {"period": None}),
        ("diloco", {"pace": "by_speed"}),
        ("streaming_diloco", {"fragments": 2, "delay": 1, "wire": {"name": "int4"}}),
        ("sparseloco", {}),
        ("hierarchical_sgd", {"groups": 2, "group_period": 2}),
        ("gossip_pga", {"topology": {"name": "one_peer_exponential"}}),
        ("gossip_cta", {"period": None, "topology": "ring"}),
        ("gt_pga", {"topology": "ring"}),
        ("noloco", {"topology": "random_matchings"}),
    ],
)
@pytest.mark.nightly
def test_every_kind_of_method_survives(method, options, launch, tmp_path, capfd):
    loop = WithFixedSpeeds(tmp_path, 48, method, [(1, 0, 9), (2, 0, 10)], wait=20, **options)
    results = launch(loop, 4)
    assert "joined" in capfd.readouterr().out
    assert len(results) == 4
    models = np.array([model for model, _, _ in results])
    torch.manual_seed(0)
    first = nn.Linear(4, 2, bias=False).weight.norm().item()
    assert np.linalg.norm(models.mean(0)) < 0.7 * first, "the best weights are 0"


def stop_run(driver, out):
    """Send SIGTERM to the driver as soon as it knows of the loop."""
    while not (out / "metrics.jsonl").exists():
        time.sleep(0.01)
    os.kill(driver, signal.SIGTERM)
    assert Launched.current is not None
    while not Launched.current.rendezvous.is_stopping:
        time.sleep(0.01)
    time.sleep(0.5)  # the other worker reaches the next average


@pytest.mark.system
@pytest.mark.nightly
def test_a_run_can_be_stopped_and_continued(launch, tmp_path, capfd):
    out = tmp_path / "run"

    def train(worker):
        loop = Loop(tmp_path, 400)
        optimizer, model, scheduler = loop.build(worker)
        numbers = []
        for step, number in worker.steps(int, 40, scheduler=scheduler):
            numbers.append(number)
            if worker.number == 0 and step == 9 and not (tmp_path / "stopped").exists():
                (tmp_path / "stopped").touch()
                stop_run(driver, out)
            loop.loss(model, number).backward()
            optimizer.step()
            scheduler.step()
            worker.log(loss=step)
        return optimizer.steps, numbers, scheduler.last_epoch, model.weight.tolist()

    driver = os.getpid()
    with pytest.raises(KeyboardInterrupt, match="stopped after step 12"):
        launch(train, 2, out=out, record_every=3)
    assert "stopping soon" in capfd.readouterr().out
    results = launch(train, 3, out=out, record_every=3, resume=True)
    steps, numbers, epochs, models = zip(*results, strict=True)
    assert steps == epochs == (40, 40, 40)
    assert models[0] == models[1] == models[2]
    assert numbers[2][:2] == [26, 29]  # 24 were taken before
    rows = [json.loads(line) for line in (out / "metrics.jsonl").read_text().splitlines()]
    assert [row["step"] for row in rows] == [*range(3, 40, 3), 40]
    assert [row["workers"] for row in rows] == [2] * 4 + [3] * 10
    assert rows[5]["loss"] == 17
    assert rows[5]["time_s"] > rows[4]["time_s"]
    with pytest.raises(UserError, match="holds a run"):
        launch(train, 2, out=out)


@pytest.mark.system
@pytest.mark.nightly
def test_the_last_record_of_a_stopped_run_counts_each_byte_once(launch, tmp_path):
    out = tmp_path / "run"

    def train(worker):
        loop = Loop(tmp_path, 400)
        optimizer, model, scheduler = loop.build(worker)
        for step, number in worker.steps(int, 40, scheduler=scheduler):
            if worker.number == 0 and step == 9:
                stop_run(driver, out)
            loop.loss(model, number).backward()
            optimizer.step()
        worker.log(own_bytes=optimizer.bytes_sent)

    driver = os.getpid()
    with pytest.raises(KeyboardInterrupt, match="stopped after step"):
        launch(train, 2, out=out, record_every=7)
    first, *_, last = map(json.loads, (out / "metrics.jsonl").read_text().splitlines())
    assert last["bytes_sent"] == 2 * last["own_bytes"] > first["bytes_sent"]


@pytest.mark.system
@pytest.mark.nightly
def test_a_resume_without_a_worker_counts_the_bytes_since_the_last_record(launch, tmp_path):
    out = tmp_path / "run"

    def train(worker):
        loop = Loop(tmp_path, period=1)
        optimizer, model, scheduler = loop.build(worker)
        for step, number in worker.steps(int, 20, scheduler=scheduler):
            if (worker.workers, worker.number, step) == (3, 0, 11):
                stop_run(driver, out)
            loop.loss(model, number).backward()
            optimizer.step()
            worker.log(own_bytes=optimizer.bytes_sent)

    driver = os.getpid()
    with pytest.raises(KeyboardInterrupt, match=r"stopped after step 1\d"):
        launch(train, 3, out=out)
    launch(train, 2, out=out, resume=True)
    first, last = map(json.loads, (out / "metrics.jsonl").read_text().splitlines())
    total = first["own_bytes"] + 2 * last["own_bytes"]  # means of slightly different counts
    assert last["bytes_sent"] == pytest.approx(total, rel=0.005)


def test_a_stop_within_a_period_resumes_exactly(launch, tmp_path):
    out, driver = tmp_path / "run", os.getpid()

    class Stopped(Loop):
        def happen(self, worker, step):
            if step == 2:
                self.mark(worker, "arrived").touch()
                while len([*tmp_path.glob("arrived-*")]) < 2:
                    time.sleep(0.01)
                stop_run(driver, out)

    options = {"method": "diloco", "period": 10}
    with pytest.raises(KeyboardInterrupt, match="stopped after step 3"):
        launch(Stopped(tmp_path, **options), 2, out=out)
    resumed = launch(Loop(tmp_path, **options), 2, out=out, resume=True)
    whole = launch(Loop(tmp_path, **options), 2)
    assert [model for model, _, _ in resumed] == [model for model, _, _ in whole]


@pytest.mark.nightly
def test_a_hanging_worker_is_dropped_after_the_timeout_of_wrap(launch, tmp_path, capfd):
    class Hanging(Loop):
        def happen(self, worker, step):
            if (worker.number, step) == (1, 5):
                time.sleep(3600)

    assert len(launch(Hanging(tmp_path, timeout_s=5), 2, on_worker_failure="shrink")) == 1
    assert "(see timeout_s of wrap)" in " ".join(capfd.readouterr().out.split())


@pytest.mark.nightly
def test_a_run_stops_if_too_few_workers_are_left(launch, tmp_path):
    loop = Loop(tmp_path, deaths=[(1, 0, 9)])
    with pytest.raises(WorkerError, match=r"worker 1 .* died; 2 workers are left"):
        launch(loop, 3, min_workers=3)
    with pytest.raises(WorkerError, match=r"^worker 0 \(process \d+ on node \S+\) died$"):
        launch(Loop(tmp_path, deaths=[(0, 0, 9)]), 3, on_worker_failure="stop")


def test_user_errors_end_the_run(launch):
    def fails(worker):
        raise ValueError("a mistake of mine")

    with pytest.raises(WorkerError, match=r"worker \d failed: ValueError: a mistake of mine\n"):
        launch(fails, 2)

    def wraps_differently(worker):
        model = nn.Linear(1, 1)
        inner = torch.optim.SGD(model.parameters(), 0.1)
        decentral.wrap(model, inner, "local_sgd", period=2 + worker.number)
        next(worker.steps(int, 10))

    with pytest.raises(WorkerError, match=r"algorithm\.period is \d on worker \d and \d on"):
        launch(wraps_differently, 2)

    def wraps_late(worker):
        worker.steps(int, 10)

    with pytest.raises(WorkerError, match=r"call decentral\.wrap before"):
        launch(wraps_late, 1)


def test_a_function_need_not_train(launch):
    assert launch(lambda worker: worker.number, 2) == [0, 1]


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        ({"workers": 0}, "workers: must be greater than 0; got 0"),
        ({"min_workers": 3}, "min_workers: must be at most workers, which is 2; got 3"),
        ({"sizes": [1, 2, 1]}, "sizes: must have a number for each of the 2 workers"),
        ({"on_worker_failure": "retry"}, "'replace', 'shrink' or 'stop'; got 'retry'"),
        ({"save_every": 5}, "save_every: needs a folder; set out as well"),
        ({"resume": True, "out": "nothing"}, "resume: there is no checkpoint"),
        ({"gpus_per_worker": 3, "processes_per_worker": 2}, "2 processes cannot share 3 GPUs"),
        ({"gpus_per_worker": 1, "processes_per_worker": 2}, "because each needs its own"),
        ({"train": print, "gpus_per_worker": -1}, "^gpus_per_worker: must be at least 0"),
        ({"train": lambda: 0}, "train: cannot be called with a worker"),
    ],
)
def test_wrong_arguments_are_refused_before_anything_starts(arguments, told, monkeypatch):
    monkeypatch.setattr("decentral.launcher.Driver", None)
    with pytest.raises(UserError, match=told):
        decentral.launch(**{"train": print, "workers": 2} | arguments)


def test_batches_are_dealt_out_in_passes():
    numbers = torch.arange(50)
    data = Batches(DataLoader(TensorDataset(numbers), batch_size=4, shuffle=True), seed=1)
    parts = [data.read(first, 3) for first in range(3)]
    steps = [[next(part)[0].tolist() for part in parts] for _ in range(8)]
    passes = [batch for step in steps for batch in step]
    first, second = np.array(passes).reshape(2, 48).tolist()
    assert len({*first}) == len({*second}) == 48  # the last two samples make no batch
    assert first != second
    again = data.read(7, 3)  # a worker that joins at step 2
    assert next(again)[0].tolist() == passes[7]


@pytest.mark.parametrize("name", SAMPLERS)
def test_the_batches_of_a_sampler_are_dealt_out_in_turn(name):
    loader = loader_of(name, TensorDataset(torch.arange(SAMPLES)), collate_fn=None)
    expected = plain_batches(name, seed=5, count=30)
    for first in 0, 2, 13:
        batches = Batches(loader, seed=5).read(first, 3)
        assert [next(batches)[0].tolist() for _ in range(5)] == expected[first::3][:5]


def test_a_distributed_sampler_only_shuffles():
    data = TensorDataset(torch.arange(50))
    loaders = DataLoader(data, 4, True), DataLoader(data, 4, sampler=DistributedSampler(data, 2, 1))
    plain, distributed = (next(Batches(each, seed=1).read(20, 3))[0] for each in loaders)
    assert plain.equal(distributed)


FORKED = {"num_workers": 1, "multiprocessing_context": "fork"}  # as on a worker


class Growing(torch.utils.data.Dataset):
    """Returns the index, the epoch that was set last, the reading process and a random number."""

    def __init__(self):
        self.options = {"epoch": torch.zeros((), dtype=torch.int64)}

    def __len__(self):
        return 12

    def __getitem__(self, index):
        return index, int(self.options["epoch"]), os.getpid(), torch.rand(())


@pytest.mark.parametrize("persistent", [False, True])
@pytest.mark.parametrize("sampler", [None, range(12)])
def test_a_loader_begins_each_epoch_as_in_torch(sampler, persistent):
    data = Growing()
    if persistent:  # only shared memory reaches such processes
        data.options["epoch"].share_memory_()
    loader = DataLoader(data, 2, sampler=sampler, persistent_workers=persistent, **FORKED)
    batches = Batches(loader, seed=0).read(0, 2, offset=1)
    state = torch.get_rng_state()
    processes, noise = [], set()
    for step in range(9):
        indices, epochs, readers, numbers = next(batches)
        assert (indices[0], epochs[0]) == (2 + 4 * (step % 3), step // 3)
        processes.append(int(readers[0]))
        noise.add(float(numbers[0]))
        data.last_step = step  # starts no process
        if step % 3 == 2:
            data.options["epoch"] += 1
    assert len({*processes}) == (1 if persistent else 3)
    assert len(noise) == 9
    assert torch.get_rng_state().equal(state)


def test_all_processes_begin_an_epoch_in_the_same_step():
    data = Growing()
    source = Batches(DataLoader(data, 4, **FORKED), seed=0)
    parts = [source.read(0, 2, offset) for offset in range(2)]
    seen = []
    for step in range(5):  # an epoch has one and a half steps
        data.options["epoch"].fill_(step)
        seen.append([int(next(part)[1][0]) for part in parts])
    assert seen == [[0, 0], [0, 0], [2, 2], [3, 3], [3, 3]]


class Endless(IterableDataset):
    def __iter__(self):
        return iter(int, 1)


@pytest.mark.parametrize(
    ("source", "told"),
    [
        ([1, 2], "needs a torch DataLoader, or a function"),
        (DataLoader(TensorDataset(torch.arange(3)), batch_size=4), "3 samples, less than a batch"),
        (DataLoader(TensorDataset(torch.arange(3)), batch_size=None), "a batch_size"),
        (DataLoader(Endless()), "needs a dataset with indices"),
    ],
)
def test_data_that_cannot_be_dealt_out_is_refused(source, told):
    with pytest.raises(UserError, match=told):
        Batches(source, seed=0)


OWN = """
def train(worker, text: str, times: int = 1):
    with open(f"{text}-{worker.number}", "w") as file:
        file.write(str(times))
"""


def test_the_command_calls_a_function_of_a_file(launch, tmp_path, capsys):
    (tmp_path / "own.py").write_text(OWN)
    name, out = f"{tmp_path / 'own.py'}:train", tmp_path / "run"
    with pytest.raises(SystemExit) as stopped:
        main(["launch", name, "--workers=2", f"--out={out}", f"text={tmp_path}/said", "times=3"])
    assert not stopped.value.code
    assert [(tmp_path / f"said-{worker}").read_text() for worker in (0, 1)] == ["3", "3"]
    assert capsys.readouterr().out.endswith(f"written to {out}\n")
    for words, told in (
        ([f"{tmp_path / 'own.py'}:test"], "has no function 'test'"),
        (["nowhere.py:train"], "cannot read nowhere.py"),
        ([name, "text=a", "texts=a"], "unexpected keyword argument 'texts'"),
        ([name], "missing a required argument: 'text'"),
    ):
        with pytest.raises(SystemExit) as stopped:
            main(["launch", *words, "--workers=2"])
        assert stopped.value.code == 2
        assert told in capsys.readouterr().err


LOOP = """
import torch
from torch import nn

import decentral


def train(worker, lr: float, steps: int = 8):
    model = nn.Linear(1, 1)
    inner = torch.optim.AdamW(model.parameters(), lr=lr)
    optimizer = decentral.wrap(model, inner, "gossip_pga", "ring", period=4)
    for step, _ in worker.steps(int, steps):
        worker.log(loss=step + worker.number)
        optimizer.step()
    with optimizer.averaged():
        worker.log(eval_accuracy=0.5)
"""


def test_a_launched_run_is_a_run(launch, tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("own.py").write_text(LOOP)

    def call(*words):
        with pytest.raises(SystemExit) as stopped:
            main([*words])
        return stopped.value.code, capsys.readouterr()

    options = "--workers=2", "--record-every=4", "--loggers=tensorboard", "--out=run"
    assert call("launch", "own.py:train", "lr=0.1", *options)[0] == 0
    run = runs.read(Path("run"))
    assert run.finished
    assert (run.config.algorithm.name, run.config.topology.name) == ("gossip_pga", "ring")
    assert (run.config.steps, run.config.workers) == (8, 2)
    assert run.config.optimizer.options["lr"] == 0.1
    assert run.columns["loss"].tolist() == [3.5, 7.5]
    np.testing.assert_array_equal(run.columns["eval_accuracy"], [np.nan, 0.5])
    assert run.columns["bytes_sent"].tolist() == [8 * 4 * 2, 8 * 8 * 2]
    assert "own:" in Path("run/code.json").read_text()
    assert [*Path("run/tensorboard").iterdir()]

    code, said = call("run", "--resume=run")
    assert code == 2
    assert "continue it with decentral launch --resume DIR" in said.err
    assert call("launch", "--resume=run", "steps=12")[0] == 0
    assert runs.read(Path("run")).columns["loss"].tolist() == [3.5, 7.5, 11.5]
    assert "done at step 12" in call("watch", "run")[1].out
    # The bytes of workers that are gone stay, and new workers begin with none.
    for workers, steps in ((1, 16), (2, 20)):
        assert call("launch", "--resume=run", f"--workers={workers}", f"steps={steps}")[0] == 0
    assert (runs.read(Path("run")).columns["bytes_sent"] / 64).tolist() == [1, 2, 3, 3, 4]
    Path("run/config.yaml").unlink()  # as the first release of `launch` left it
    assert "FILE.py:FUNCTION --workers 2 --resume run" in call("launch", "--resume=run")[1].err
    assert "--workers: is required" in call("launch", "own.py:train")[1].err


HOW_IT_ENDS = """
import time


def train(worker, how: str):
    print("it has begun", flush=True)
    if how == "error":
        raise RuntimeError("an error of one's own")
    if how != "success":
        time.sleep(600)
"""
SIGNALS = {"interrupt": signal.SIGINT, "kill": signal.SIGKILL}


@pytest.mark.system
@pytest.mark.parametrize(
    "how",
    [
        "success",
        "error",
        "interrupt",
        "kill",
    ],
)
@pytest.mark.nightly
def test_nothing_is_left_after_a_run(how, tmp_path):
    """No process, and no file in the folder for temporary files."""
    (tmp_path / "own.py").write_text(HOW_IT_ENDS)
    command = [sys.executable, "-m", "decentral", "launch", "own.py:train", "--workers=2"]
    with tempfile.TemporaryDirectory(dir="/tmp") as temporary:  # Ray's sockets need short paths
        mark = {"TMPDIR": temporary}  # all that the run starts inherits it

        def left():
            found = []
            for process in psutil.process_iter():
                with contextlib.suppress(psutil.Error):
                    if process.environ().get("TMPDIR") == temporary:
                        found.append(process.cmdline())
            return found, os.listdir(temporary)

        with subprocess.Popen(
            [*command, f"how={how}", f"--out={tmp_path / 'out'}"],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            cwd=tmp_path,
            env=os.environ | mark,
        ) as process:
            assert process.stdout is not None
            for line in process.stdout:
                if "it has begun" in line and how in SIGNALS:
                    assert left()[0]
                    process.send_signal(SIGNALS[how])
                    break
            process.stdout.close()
            process.wait(timeout=60)
        end = time.monotonic() + 30
        while any(left()) and time.monotonic() < end:
            time.sleep(0.2)
        assert left() == ([], [])


class Named(nn.Linear):
    """A layer with a state that is no tensor."""

    name = ""

    def get_extra_state(self):
        return self.name

    def set_extra_state(self, state):
        self.name = state


class Unfreezing(Loop):
    """Unfreezes and names a layer at step 4, which a worker that joins later does not see."""

    def build(self, worker):
        torch.manual_seed(worker.number)
        self.model = Named(4, 2, dtype=torch.float64)
        self.model.bias.requires_grad_(False)
        optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.5)
        optimizer = decentral.wrap(self.model, optimizer, "diloco", period=PERIOD)
        return optimizer, self.model, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)

    def happen(self, worker, step):
        if step == 4:
            self.model.bias.requires_grad_(True)
            self.model.name = "layer"
        super().happen(worker, step)

    def __call__(self, worker):
        weight, taken, epochs = super().__call__(worker)
        assert self.model.name == "layer"
        return [*weight, self.model.bias.tolist() * 2], taken, epochs


@pytest.mark.nightly
def test_a_new_worker_trains_what_the_others_do(launch, tmp_path):
    loop = Unfreezing(tmp_path, 40, deaths=[(1, 0, 9)], wait=20)
    check_batches(launch(loop, 3), 40)


def two_networks(worker, method, wraps):
    """Train two networks in turns, as a GAN does, and return their weights."""
    networks = nn.ModuleList([nn.Linear(2, 1), nn.Linear(2, 1)])
    inner = [torch.optim.SGD(network.parameters(), lr=0.1) for network in networks]
    wrap = partial(decentral.wrap, algorithm=method, period=2)
    if method == "gossip_pga":
        wrap = partial(wrap, topology="ring")
    if wraps == "each":
        optimizers = [wrap(*pair) for pair in zip(networks, inner, strict=True)]
    else:
        unused = nn.Linear(2, 1)
        wrap(unused, torch.optim.SGD(unused.parameters(), lr=0.1))
        optimizers = [wrap(networks, inner)] * 2
    for _, x in worker.steps(lambda number: torch.randn(4, 2), 4):
        for network, optimizer in zip(networks, optimizers, strict=True):
            optimizer.zero_grad()
            network(x).square().mean().backward()
            optimizer.step()
    return [parameter.tolist() for parameter in networks.parameters()]


@pytest.mark.parametrize(("method", "workers"), [("gossip_pga", 1), ("local_sgd", 2)])
def test_an_optimizer_of_an_earlier_wrap_is_refused(launch, method, workers):
    with pytest.raises(WorkerError, match=r"only the last wrap .* in one call"):
        launch(partial(two_networks, method=method, wraps="each"), workers)


def test_a_lone_worker_of_local_sgd_may_wrap_twice(launch):
    assert launch(partial(two_networks, method="local_sgd", wraps="each"), 1)


def test_a_later_wrap_replaces_an_unused_one_and_averages_two_networks(launch):
    first, second = launch(partial(two_networks, method="gossip_pga", wraps="together"), 2)
    assert first == second


def read_samples(worker, seeds, steps=4):
    """Return the samples of a loop for each of `seeds`. None seeds the generator by the system."""
    model = nn.Linear(1, 1)
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = decentral.wrap(model, inner, "local_sgd", period=2)
    loops = []
    for loop, seed in enumerate(seeds, 1):
        generator = torch.Generator()
        generator.manual_seed(generator.seed() if seed is None else seed + worker.number)
        loader = DataLoader(range(32), 4, shuffle=True, generator=generator)
        loops.append([])
        for _, batch in worker.steps(loader, loop * steps):
            loops[-1] += batch.tolist()
            optimizer.step()
    return loops


def samples_in_order(seed, drawn, offset, steps=4):
    batches = Batches(DataLoader(range(32), 4, shuffle=True), seed).read(drawn, 2, offset)
    return [sample for _ in range(steps) for sample in next(batches).tolist()]


def test_the_generator_of_the_first_worker_decides_the_order(launch):
    results = launch(partial(read_samples, seeds=[5, 9]), 2)
    for offset, loops in enumerate(results):
        assert loops == [samples_in_order(5, 0, offset), samples_in_order(9, 8, offset)]
    assert sorted(results[0][0] + results[1][0]) == [*range(32)]


def test_the_generator_of_a_sampler_counts_too():
    generator = torch.Generator().manual_seed(7)
    sampler = torch.utils.data.WeightedRandomSampler([1.0] * 8, 8, generator=generator)
    assert Batches(DataLoader(range(8), 2, sampler=sampler), seed=0).preferred_seed == 7


def test_a_resumed_run_keeps_its_order(launch, tmp_path):
    before = launch(partial(read_samples, seeds=[None], steps=2), 2, out=tmp_path / "run")
    after = launch(partial(read_samples, seeds=[None]), 2, out=tmp_path / "run", resume=True)
    assert sorted(sample for (loop,) in before + after for sample in loop) == [*range(32)]


@pytest.mark.nightly
def test_a_checkpoint_without_seeds_continues_in_the_order_of_the_generator(launch, tmp_path):
    def begin(worker):
        state_dict = worker.state_dict
        worker.state_dict = lambda: state_dict() | {"order_seeds": None}
        return read_samples(worker, [3], steps=2)

    launch(begin, 2, out=tmp_path / "run")
    after = launch(partial(read_samples, seeds=[5]), 2, out=tmp_path / "run", resume=True)
    assert after == [[samples_in_order(5, 4, offset, steps=2)] for offset in range(2)]


def test_the_seed_reaches_numpy_and_random(launch):
    def draw(worker):
        return torch.rand(()).item(), np.random.rand(), random.random()

    first, second = launch(draw, 2, seed=3)
    assert launch(draw, 1, seed=3) == [first]
    assert not {*first} & {*second}


def test_the_processes_of_a_worker_draw_different_numbers_with_numpy(launch):
    def draws(worker):
        found = [None, None]
        torch.distributed.all_gather_object(found, (np.random.rand(), random.random()))
        return found

    ((first, second),) = launch(draws, 1, processes_per_worker=2)
    assert not {*first} & {*second}


def evaluate_first(worker, steps=8, folder=None):
    """Return the weight in `averaged` before the loop, and the last. Worker 1 dies if `folder`."""
    model = nn.Linear(1, 1, bias=False)
    nn.init.constant_(model.weight, 1.0 + worker.number)
    inner = torch.optim.SGD(model.parameters(), lr=1.0)
    optimizer = decentral.wrap(model, inner, "local_sgd", period=2)
    with optimizer.averaged():
        untrained = model.weight.item()
    worker.log(untrained=untrained)
    loop = Loop(folder, deaths=[(1, 0, 3)], wait=6)
    if folder and loop.has_died(worker):
        loop.mark(worker, "back").touch()
    for step, _ in worker.steps(int, steps):
        if folder:
            loop.happen(worker, step)
        model.weight.grad = torch.full((1, 1), 2.0 * worker.number if step == 0 else 1.0)
        optimizer.step()
    return untrained, model.weight.item()


def test_the_mean_before_the_loop_is_the_first_workers_model(launch, tmp_path):
    out = tmp_path / "run"
    assert launch(evaluate_first, 2, out=out) == [(1, -7)] * 2
    assert launch(partial(evaluate_first, steps=12), 3, out=out, resume=True) == [(1, -11)] * 3
    rows = [json.loads(line) for line in (out / "metrics.jsonl").read_text().splitlines()]
    assert [row.get("untrained") for row in rows] == [1, None, None]


@pytest.mark.nightly
def test_a_new_worker_evaluates_alone_while_the_others_train(launch, tmp_path):
    assert launch(partial(evaluate_first, steps=40, folder=tmp_path), 2) == [(1, -39), (2, -39)]


def with_scaler(worker, passes_scaler):
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters(), 1.0), "parallel_sgd")
    scaler = torch.amp.GradScaler("cpu", growth_interval=1)
    for _ in worker.steps(int, 3, **({"scaler": scaler} if passes_scaler else {})):
        optimizer.zero_grad()
        scaler.scale(model.weight.sum() * (1 + worker.number)).backward()
        scaler.step(optimizer)
        scaler.update()
    return model.weight.item()


@pytest.mark.nightly
def test_averaged_gradients_require_a_scaler_that_new_workers_can_copy(launch):
    assert launch(partial(with_scaler, passes_scaler=True), 2) == [-4.5, -4.5]
    with pytest.raises(decentral.WorkerError, match="scaler=scaler"):
        launch(partial(with_scaler, passes_scaler=False), 2)


@pytest.mark.parametrize("method", ["local_sgd", "gossip_pga"])
def test_a_worker_may_skip_a_bad_batch(method, launch):
    def train(worker):
        model = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(model.weight)
        inner = torch.optim.SGD(model.parameters(), lr=1.0)
        topology = "ring" if method == "gossip_pga" else None
        optimizer = decentral.wrap(model, inner, method, topology, period=4)
        numbers = []
        for _, number in worker.steps(int, 8):
            if number == 7:  # at a global average
                continue
            numbers.append(number)
            model.weight.grad = torch.full((1, 1), float(number))
            optimizer.step()
        return numbers, model.weight.item()

    even, odd = [*range(0, 16, 2)], [1, 3, 5, 9, 11, 13, 15, 17]
    weight = -(sum(even) + sum(odd)) / 2
    assert launch(train, 2) == [(even, weight), (odd, weight)]


@pytest.mark.nightly
def test_a_mean_before_the_loop_hides_no_mistake(launch):
    def train(worker, in_loop):
        model = nn.Linear(1, 1)
        inner = torch.optim.SGD(model.parameters(), lr=0.1)
        optimizer = decentral.wrap(model, inner, "local_sgd", period=4)
        optimizer.average()
        if in_loop:
            next(worker.steps(DataLoader(range(8), sampler=range(worker.number, 8)), 4))
        optimizer.step()

    with pytest.raises(WorkerError, match="the first epoch of the sampler differs"):
        launch(partial(train, in_loop=True), 2)
    with pytest.raises(WorkerError, match=r"loop over worker\.steps"):
        launch(partial(train, in_loop=False), 1)


@pytest.mark.nightly
@pytest.mark.parametrize("method", ["diloco", "parallel_sgd"])
def test_a_mean_before_the_loop_does_not_change_sharded_training(method, launch, tmp_path):
    class Evaluating(Loop):
        def build(self, worker):
            optimizer, model, scheduler = super().build(worker)
            with optimizer.averaged():
                self.loss(model, 0)
            assert optimizer.consensus_distance() == 0
            return optimizer, model, scheduler

    options = {"steps": 8, "method": method, "period": PERIOD if method == "diloco" else None}
    evaluated = launch(Evaluating(tmp_path, **options), 2, sizes=(1, 2))
    assert evaluated == launch(Loop(tmp_path, **options), 2, sizes=(1, 2))
