"""Workers die, hang and join: the run continues as its config says, or explains why not."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace

import numpy as np
import psutil
import pytest
import ray
import yaml

from decentral.config.reading import load
from decentral.core.coordinator.failures import Failure
from decentral.core.coordinator.time_split import TimeSplit
from decentral.core.segment import Report
from decentral.engines.cluster.processes import local_head, ray_cluster
from decentral.engines.coordinator.run_coordinator import RunCoordinator
from decentral.engines.engine import RunEngine
from decentral.engines.preflight import prepare
from decentral.errors import WorkerError
from decentral.network.timeout import AdaptiveTimeout
from tests.helpers.manual_clock import ManualClock

# How long a worker waits for the others.


@pytest.fixture
def clock():
    return ManualClock()


@pytest.mark.parametrize(("computed_s", "expected_s"), [(0, 600), (50, 600), (500, 1500)])
def test_patience_only_lengthens_the_timeout_and_only_once(clock, computed_s, expected_s):
    timeout = AdaptiveTimeout(factor=3.0, min_s=600.0, clock=clock)
    clock.sleep(computed_s)
    with timeout:
        clock.sleep(400.0)
        assert timeout.duration == timedelta(seconds=expected_s)
        assert timeout.remaining_s == expected_s - 400
        timeout.reset()
    assert timeout.remaining_s == 0
    with timeout:
        assert timeout.seconds == 600


def test_overlapped_work_counts_for_the_timeout_and_waiting_does_not(clock):
    timeout = AdaptiveTimeout(factor=3.0, min_s=10.0, clock=clock)
    clock.sleep(0.5)
    with timeout:  # the exchange starts
        clock.sleep(100.0)
    clock.sleep(7.0)  # the gradient
    with timeout:
        assert timeout.seconds == 3 * 7.5


# What the coordinator asks an engine for.


class Scripted(RunEngine):
    """`asked` has the segments, and `told` those that were announced with each."""

    members = (0, 1, 2)

    def __init__(self):
        self.asked, self.told = [], []

    @property
    def is_ahead(self):
        return bool(self.told[-1])

    def train(self, segment, ahead=()):
        self.asked.append(segment)
        self.told.append([(s.start, s.stop) for s in ahead])
        return Report(
            stop=segment.stop,
            loss=np.ones(3),
            not_finite_at=np.full(3, np.inf),
            deviation=np.full(3, 4.0) if segment.record else None,
            bytes_sent=0,
            events=[],
            lr=0.1,
            next_lr=0.1,
        )

    def evaluate(self, grace_s):
        return {"eval_loss": 1.0}, {}

    def evaluate_workers(self, grace_s):
        return {}

    def diagnose(self, step):
        return {}


def ahead(quick, seconds=1000.0, **changes):
    """A coordinator that records and averages in every fourth of 24 steps, and evaluates at step
    12, with its engine.

    The engine wants `seconds` of announced work. That begins after the first segment, when the time
    of a step is known.
    """
    record = {"every": 4, "evaluate_every": 12}
    config = load(quick | {"workers": 3, "steps": 24, "record": record} | changes)
    engine = Scripted()
    engine.ahead_s = seconds
    return RunCoordinator(prepare(config), engine), engine


def test_the_time_until_a_failure_is_noticed_counts_as_recovery(quick, clock):
    """A segment takes 4 s. One waits 11 s for a lost machine, and then 2 s for the rendezvous."""
    failures = []

    class Failing(Scripted):
        @property
        def failures(self):
            return failures

        def train(self, segment, ahead=()):
            clock.sleep(4.0)
            if segment.start == 8:
                clock.sleep(13.0)
                failures.append(Failure(8, [3], "worker 3 has vanished", 3, recovery_s=2.0))
            return replace(super().train(segment, ahead), busy_s=np.full(3, 3.0))

    times = TimeSplit(clock.now)
    times.switch("waiting")
    config = load(quick | {"workers": 3, "record": {"every": 4}})
    list(RunCoordinator(prepare(config), Failing(), times=times).records())
    assert times.seconds()["recovery"] == 13.0


def test_segments_are_announced_up_to_the_next_evaluation(quick):
    coordinator, engine = ahead(quick)
    settled = []
    for _ in coordinator.records():
        settled.append((coordinator.step, coordinator.may_stop))
    # The workers' own models are evaluated one step before the last average.
    assert [segment.stop for segment in engine.asked] == [4, 8, 11, 12, 16, 20, 23, 24]
    rest = [(16, 20), (20, 23)]
    assert engine.told == [[], [(8, 11)], [], [], rest, rest[1:], [], []]
    # Whoever stops, evaluates or saves does so where nobody is beyond what was reported.
    assert settled == [(s.stop, s.stop in (4, 11, 12, 23, 24)) for s in engine.asked]


@pytest.mark.parametrize(
    "changes",
    [
        {"algorithm": {"name": "gossip_aga"}},
        {"faults": [{"kind": "kill", "worker": 2, "step": 23}]},
        {"norm_test": {"tolerance": 0.5, "max_accumulate": 4}, "gradient": {"accumulate": 2}},
        {"checkpoint": {"every": 4}},
        {"diagnostics": {"every": 4, "gradient_norms": {}}},
    ],
)
def test_segments_that_may_change_are_not_announced(quick, changes):
    coordinator, engine = ahead(quick, **changes)
    list(coordinator.records())
    assert len(engine.told) >= 6
    assert not any(engine.told)


def test_segments_are_announced_for_as_long_as_the_engine_asks(quick):
    coordinator, engine = ahead(quick)
    coordinator._step_s = 0.25
    engine.ahead_s = 1.5  # six steps: until the segment that reaches them
    next(coordinator.records())
    assert engine.told == [[(4, 8)]]


# On Ray.


@pytest.mark.slow
def test_a_failed_start_of_ray_is_repeated_and_leaves_no_process(alone, monkeypatch, tmp_path):
    started = []

    def init(**options):
        of_ray, other = (
            subprocess.Popen(
                [sys.executable, "-c", "import sys; sys.stdin.read()", word], stdin=subprocess.PIPE
            )
            for word in (ray.__file__, "another")
        )
        started.append((of_ray, other))
        raise Exception("The current node timed out during startup.")

    monkeypatch.setattr(ray, "init", init)
    with pytest.raises(WorkerError, match=r"in 3 attempts: The current node timed out"):
        local_head.start_cluster(2, str(tmp_path), None)
    assert len(started) == 3
    for of_ray, other in started:
        with of_ray, other:  # waits, with its standard input closed
            assert other.poll() is None
            of_ray.wait(timeout=20)
        assert (of_ray.returncode, other.returncode) == (-signal.SIGKILL, 0)


SLOW_AGENT = """
import sys, time
if sys.argv[0].endswith("agent.py"):
    time.sleep(40)
"""


@pytest.mark.system
@pytest.mark.nightly
@pytest.mark.parametrize("slow", ["agent", "raylet"])
def test_a_slow_start_of_ray_is_awaited(alone, monkeypatch, tmp_path, slow):
    start = local_head.services.start_ray_process

    def start_late(command, kind, *arguments, **options):
        if kind == "raylet":
            command = ["sh", "-c", 'sleep 40; exec "$@"', "sh", *command]
        return start(command, kind, *arguments, **options)

    if slow == "agent":
        (tmp_path / "sitecustomize.py").write_text(SLOW_AGENT)
        monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    else:
        monkeypatch.setattr(local_head.services, "start_ray_process", start_late)
    with local_head.local_cluster(1, "json", logs=False):
        assert ray.get(ray.remote(lambda: 7).remote()) == 7


@pytest.mark.system
@pytest.mark.nightly
def test_sigterm_during_the_start_of_ray_acts_like_ctrl_c(quick, tmp_path):
    """The signal comes when Ray's C++ code would handle it, with a stack trace."""
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(quick | {"engine": "ray"}))
    script = """
import os, signal
from ray import _raylet
from decentral.cli import main

def connect(*arguments, connect=_raylet.CoreWorker):
    made = connect(*arguments)
    os.kill(os.getpid(), signal.SIGTERM)
    return made

_raylet.CoreWorker = connect
main(["run", "config.yaml", "--out", "out"])
"""
    command = [sys.executable, "-c", script]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (130, "")
    assert not (tmp_path / "out").exists()


@pytest.mark.system
@pytest.mark.nightly
def test_a_run_that_loses_rays_head_ends_with_a_summary(quick, tmp_path):
    config = quick | {"engine": "ray", "workers": 2, "steps": 10_000_000}
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(config))
    command = [sys.executable, "-m", "decentral", "run", "config.yaml", "--out", "out"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=-1, stderr=-1, text=True) as process:
        assert process.stdout is not None
        while not process.stdout.readline().startswith("step "):
            pass
        ray_processes = psutil.Process(process.pid).children()
        (head,) = [p for p in ray_processes if "gcs_server" in " ".join(p.cmdline()[:1])]
        head.kill()
        _, error = process.communicate(timeout=50)  # Ray by itself ends the process after 60 s
    assert process.returncode == 1
    assert re.fullmatch(
        r"error: the head of the Ray cluster, at \S+, has died \(SIGKILL\); .*\n", error
    )
    summary = json.loads((tmp_path / "out/summary.json").read_text())
    assert summary["status"] == "failed"
    assert summary["error"] in error


def test_the_head_of_a_failed_start_is_not_taken_for_the_present_one(monkeypatch, tmp_path):
    """A process that nobody has waited for stays in the list of children."""
    monkeypatch.setattr(ray, "get_runtime_context", lambda: SimpleNamespace(gcs_address="x:1"))
    server = tmp_path / "gcs_server"
    server.symlink_to(shutil.which("cat"))
    with (
        subprocess.Popen([server], stdin=subprocess.PIPE) as failed,
        subprocess.Popen([server], stdin=subprocess.PIPE) as present,
    ):
        failed.kill()
        os.waitid(os.P_PID, failed.pid, os.WEXITED | os.WNOWAIT)
        children = [psutil.Process(process.pid) for process in (failed, present)]
        monkeypatch.setattr(psutil.Process, "children", lambda self: children)
        head = ray_cluster.ClusterHead()
        assert head._process == children[1]
        head.check()


@pytest.mark.slow
@pytest.mark.parametrize("joined", [False, True])
def test_a_slow_answer_of_rays_head_does_not_end_a_run(cluster, monkeypatch, clock, joined):
    head = ray_cluster.ClusterHead(clock)
    assert head._process is not None, "this process has started the cluster"
    if joined:
        head._process = None

    def no_answer(address):
        clock.sleep(10)
        raise TimeoutError("timed out")

    with monkeypatch.context() as busy:
        busy.setattr(ray_cluster, "_check_address", no_answer)
        clock.sleep(100)  # in which this process did not look
        head.check()
        clock.sleep(100)
        head.check()
    head.check()  # it answers again
    monkeypatch.setattr(ray_cluster, "_check_address", no_answer)
    for _ in range(2):
        head.check()
    if joined:
        clock.sleep(10)
        with pytest.raises(WorkerError, match="has not answered for 40 s"):
            head.check()
