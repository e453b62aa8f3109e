"""Whatever happens to a run, it keeps its newest intact checkpoint, and can continue from it."""

import errno
import hashlib
import json
import os
import shutil
import tempfile
import threading
from contextlib import suppress
from functools import cache
from itertools import count
from pathlib import Path

import pytest
import torch
from hypothesis import HealthCheck, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

import decentral
from decentral import RunError, UserError
from decentral.core.synchronous import SynchronousReplica
from decentral.engines.checkpoints.checkpoint_writer import CheckpointWriter
from decentral.engines.loop import save_policy
from decentral.records.checkpoint_timer import CheckpointTimer
from tests.helpers.manual_clock import ManualClock
from tests.helpers.runs import Diary, same_model, small_config

pytestmark = pytest.mark.slow

OPERATIONS = "mkdir", "fsync", "replace", "rename", "link", "unlink", "remove", "rmdir"
STEP_S = 200.0  # so that a default run saves every three steps
CONFIG = small_config() | {
    "workers": 2,
    "task": {"name": f"{__name__}:task", "batch_size": 4},
    "record": {"every": 1},
    "checkpoint": {},
}
world = {"samples": 32, "diverges_at": None}


def task(workers, seed):
    x = torch.randn(world["samples"], 2)
    model = torch.nn.Linear(2, 1)
    model.bias.requires_grad_(False)
    return decentral.Task(model, torch.nn.functional.mse_loss, (x, x[:, :1]))


@cache
def uninterrupted(samples, seed, steps):
    assert world["samples"] == samples
    return decentral.run(CONFIG, seed=seed, steps=steps, watcher=Diary())


def is_intact(folder):
    with suppress(OSError, ValueError):
        files = json.loads((folder / "checksums.json").read_text())
        hashes = {name: hashlib.sha256((folder / name).read_bytes()).hexdigest() for name in files}
        return all(hashes[name] == file["sha256"] for name, file in files.items())
    return False


class Restarts(RuleBasedStateMachine):
    """Repeats one command. A start either continues a run, or begins a new one at step 0."""

    def __init__(self):
        super().__init__()
        world.update(samples=32, diverges_at=None)
        self.root = Path(tempfile.mkdtemp())
        self.disk = self.root / "disk"
        self.disk.mkdir()
        self.run_of = {}  # by the name of a start: (first start's name, samples, seed)
        self.saved = {}  # the newest step that each run has saved
        self.violations = []

    def teardown(self):
        shutil.rmtree(self.root)

    @initialize(
        every=st.sampled_from([None, None, 4]),
        is_external=st.booleans(),
        auto=st.booleans(),
        is_killed=st.sampled_from([True, True, False]),
    )
    def configure(self, every, is_external, auto, is_killed):
        self.store = self.disk / ("store" if is_external else "run/checkpoints")
        self.keys = {"every": every, "keep": 1, "path": str(self.store) if is_external else None}
        self.auto_resume = auto
        if is_killed:  # so that a default run has only an automatic checkpoint
            self.kill_when(lambda: self.saved)

    def checkpoints(self):
        """Return the run, the step and the folder of all intact checkpoints, oldest first."""
        found = []
        for folder in filter(is_intact, self.disk.rglob("step-*")):
            state = json.loads((folder / "coordinator.json").read_text())
            found.append((self.run_of[state["config"]["name"]], state["step"], folder))
        return sorted(found, key=lambda each: each[1])

    def check_law(self):
        newest = {run: step for run, step, _ in self.checkpoints()}
        self.violations += [run for run, step in self.saved.items() if newest.get(run, 0) < step]
        self.saved = newest

    def start(self, before_operation=lambda name: None, stop_after=None, seed=0):
        """Run the command for seven more steps, and check the law after each file operation."""
        current = [each for each in self.checkpoints() if each[2].parent == self.store]
        run, step, _ = current[-1] if current else (None, 0, None)
        name, lock, depth = f"start-{len(self.run_of)}", threading.RLock(), []
        self.run_of[name] = name, world["samples"], seed
        is_same = run is not None and run[1:] == self.run_of[name][1:]
        if is_same:
            self.run_of[name] = run

        def watched(operation):
            def call(*arguments, **named):
                with lock:
                    if depth:  # an operation of this test
                        return operation(*arguments, **named)
                    depth.append(1)
                    try:
                        before_operation(operation.__name__)
                        operation(*arguments, **named)
                        return self.check_law()
                    finally:
                        depth.pop()

            return call

        diary = Diary(stop_after and step + stop_after)
        keys = {"name": name, "steps": step + 7, "seed": seed, "checkpoint": self.keys}
        with pytest.MonkeyPatch.context() as patches, suppress(UserError, RunError):
            patches.setattr(tempfile, "tempdir", str(self.root))
            for operation in OPERATIONS:
                patches.setattr(os, operation, watched(getattr(os, operation)))
            out = self.disk / "run"
            decentral.run(CONFIG, out=out, auto_resume=self.auto_resume, watcher=diary, **keys)
        self.auto_resume = True
        begun = [entry[2] for entry in diary.entries if entry[0] == "begin"]
        assert begun in ([], [step if is_same else 0])
        return is_same, step

    def copy_disk(self):
        shutil.copytree(self.disk, self.root / "copy")

    def restore_disk(self):
        shutil.rmtree(self.disk)
        (self.root / "copy").rename(self.disk)

    @rule(stop_after=st.none() | st.integers(1, 6))
    def train(self, stop_after):
        continues, step = self.start(stop_after=stop_after)
        if continues or len(self.run_of) == 1:
            assert self.saved[[*self.run_of.values()][-1]] == step + (stop_after or 7)

    @rule(number=st.sampled_from(range(70)), changes_data=st.booleans())
    def kill(self, number, changes_data):
        world["samples"] += changes_data
        numbers = count()
        self.kill_when(lambda: next(numbers) == number)

    def kill_when(self, is_time):
        """Keep the files as they were before the first operation at which `is_time()`."""
        saved = []

        def before_operation(name):
            if not saved and is_time():
                self.copy_disk()
                saved.append(self.saved)

        self.start(before_operation)
        if saved:
            self.restore_disk()
            (self.saved,) = saved

    @rule(number=st.integers(0, 25), failures=st.sampled_from([1, 1000]))
    def fill_disk(self, number, failures):
        numbers = count()

        def before_operation(name):
            if name == "fsync" and number <= next(numbers) < number + failures:
                raise OSError(errno.ENOSPC, "No space left on device")

        self.start(before_operation)

    @rule(after=st.integers(0, 6))
    def diverge(self, after):
        world["diverges_at"] = max(self.saved.values(), default=0) + after
        self.start()
        world["diverges_at"] = None

    @precondition(lambda self: self.saved)
    @rule()
    def change_data(self):
        world["samples"] += 1
        self.start()

    @precondition(lambda self: self.saved)
    @rule()
    def change_key(self):
        self.start(seed=1)

    @invariant()
    def newest_checkpoints_remain_and_resume(self):
        self.check_law()
        assert self.violations == []
        for run, step, folder in self.checkpoints():
            if step != self.saved[run]:
                continue
            _, samples, seed = run
            earlier = [part for part in folder.parts if part.startswith("earlier-")]
            self.copy_disk()
            with pytest.MonkeyPatch.context() as patches:
                patches.setitem(world, "samples", samples)
                diary = Diary(stop_at=step + 1)
                directory = self.disk.joinpath("run", *earlier)
                result = decentral.resume(directory, steps=step + 99, watcher=diary)
                whole = uninterrupted(samples, seed, step + 1)
            self.restore_disk()
            assert ("begin", step + 99, step) in diary.entries
            assert same_model(result, whole)
            assert [*result.metrics.loss] == [*whole.metrics.loss]


@pytest.fixture(autouse=True)
def long_steps(monkeypatch):
    clock, run_step, begin = ManualClock(), SynchronousReplica.run_step, CheckpointWriter.begin

    def slow(replica, segment, step):
        clock.sleep(STEP_S)
        if step == world["diverges_at"]:
            replica.x.fill_(float("nan"))
        run_step(replica, segment, step)

    def whole(writer, coordinator, engine, *kinds):  # so that the order of operations is fixed
        begin(writer, coordinator, engine, *kinds)
        writer.finish()

    monkeypatch.setattr(SynchronousReplica, "run_step", slow)
    monkeypatch.setattr(CheckpointWriter, "begin", whole)
    monkeypatch.setattr(save_policy, "CheckpointTimer", lambda keys: CheckpointTimer(keys, clock))


@pytest.mark.parametrize("examples", [8, 100])
@pytest.mark.nightly_except("8")
@pytest.mark.timeout(1800)
def test_saved_work_is_never_lost(examples):
    limits = settings(
        max_examples=examples,
        stateful_step_count=5,
        deadline=None,
        database=None,
        suppress_health_check=list(HealthCheck),
    )
    run_state_machine_as_test(seed(0)(Restarts), settings=limits)


@pytest.mark.nightly
@pytest.mark.parametrize("is_external", [False, True])
def test_a_run_may_be_killed_at_each_operation_that_sets_it_aside(is_external):
    for number in range(45):
        machine = Restarts()
        machine.configure(every=None, is_external=is_external, auto=True, is_killed=True)
        machine.kill(number=number, changes_data=True)
        machine.newest_checkpoints_remain_and_resume()
        machine.train(stop_after=None)
        machine.newest_checkpoints_remain_and_resume()
        assert len(machine.saved) == 2
        machine.teardown()
