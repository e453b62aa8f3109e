"""Runs on Ray save by the clock, before a node shuts down, and before a failure ends them."""

import json
import os
import signal
import time
from contextlib import contextmanager
from functools import partial

import pytest
import ray
import torch

import decentral
from decentral.core.synchronous import SynchronousReplica
from decentral.engines.checkpoints.checkpoints import Checkpoints
from decentral.engines.cluster.engine import RayEngine
from decentral.engines.cluster.processes import draining
from decentral.errors import WorkerError
from decentral.records import checkpoint_timer
from decentral.records.storage import Storage
from decentral.wrapper.elastic import Launched
from tests.helpers.runs import assert_same_records, same_model, saved, summary_of

pytestmark = pytest.mark.slow


def wait_for_pause(gate):
    """Prolong a step until the driver has chosen the step of a pause or a stop."""
    while gate.decision is None:
        time.sleep(0.01)


def hold_step(worker, step, flag):
    """Let `step` last until the driver has decided to pause. It creates the file `flag`."""
    run_step, gate = SynchronousReplica.run_step, worker.client.heartbeat.gate

    def held(replica, segment, number):
        if number == step:
            flag.touch()
            wait_for_pause(gate)
        run_step(replica, segment, number)

    SynchronousReplica.run_step = held


@contextmanager
def holding_step(step, flag):
    stop_when = RayEngine.stop_when

    def hooked(engine, wants_stop):
        engine.ask(hold_step, step, flag)
        stop_when(engine, wants_stop)

    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(RayEngine, "stop_when", hooked)
        yield


def drain(monkeypatch, flag, is_own):
    """Once `flag` exists, announce the end of the driver's node, or of another with its address."""
    (own,) = ray.nodes()
    node = own if is_own else own | {"NodeID": "other", "Resources": {}}
    monkeypatch.setattr(draining, "_draining_ids", lambda: [node["NodeID"]] * flag.exists())
    monkeypatch.setattr(ray, "nodes", lambda: [own] if is_own else [own, node])


def make_due_once(monkeypatch, flag):
    """Make the timer overdue from the moment that `flag` exists until the next checkpoint."""
    was_due = has_saved = False

    def is_due(timer):
        nonlocal was_due
        was_due = flag.exists()
        return was_due and not has_saved

    def restart(timer):
        # `launch` also restarts the timer at the workers' first message. That is not a checkpoint,
        # even if `flag` already exists.
        nonlocal has_saved
        has_saved = was_due

    timer = checkpoint_timer.CheckpointTimer
    monkeypatch.setattr(timer, "is_due", property(is_due))
    monkeypatch.setattr(timer, "is_overdue", property(is_due))
    monkeypatch.setattr(timer, "restart", restart)


CAUSES = {"clock": make_due_once, "drain": partial(drain, is_own=False)}


@pytest.mark.parametrize("cause", CAUSES)
@pytest.mark.nightly_except("drain")
def test_a_run_saves_in_a_long_segment_and_continues(cluster, quick, tmp_path, monkeypatch, cause):
    quick |= {"engine": "ray", "workers": 2, "record": {"every": 12}, "ray": {"ahead_s": 1000}}
    quick |= {"algorithm": {"name": "gossip_pga", "period": 12}}
    flag, out, seen = tmp_path / "flag", tmp_path / "run", []

    def note_checkpoint(progress):
        checkpoints = Checkpoints(Storage(out / "checkpoints"))
        while not checkpoints.has_any():
            time.sleep(0.01)
        seen.append(checkpoints.folders())

    with monkeypatch.context() as patches, holding_step(4, flag):
        CAUSES[cause](patches, flag)
        result = decentral.run(quick, out=out, callbacks=[note_checkpoint])
    assert seen == [["step-00000005"], ["step-00000024"]]
    plain = decentral.run(quick)
    assert same_model(result, plain)
    assert_same_records(result.metrics, plain.metrics)


def test_a_run_stops_if_its_own_node_shuts_down(cluster, quick, tmp_path, monkeypatch):
    drain(monkeypatch, tmp_path / "flag", is_own=True)
    with holding_step(4, tmp_path / "flag"), pytest.raises(SystemExit, match="143"):
        decentral.run(quick, engine="ray", workers=2, out=tmp_path / "run")
    assert summary_of(tmp_path / "run")["status"] == "stopped"
    assert saved(tmp_path / "run") == ["step-00000005"]


def test_ray_can_be_asked_for_its_draining_nodes(cluster, said):
    assert [*draining._draining_ids()] == said == []


def loop(worker, folder, event=None):
    """Return the model, and the step of the checkpoint that exists after step 8."""
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1, dtype=torch.float64)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    optimizer = decentral.wrap(model, optimizer, "gossip_pga", "ring", period=4)
    metadata, saved_step = folder / "run/checkpoint/checkpoint.json", None
    extra = SavesOnlyAtTheEnd()
    for step, number in worker.steps(float, 12, extra=extra):
        extra.step = step if event == "bad state" else 0
        if step == 5 and event is not None:
            (folder / "flag").touch()
            if event == "error" and worker.number == 1:
                raise ValueError("a bug")
            if event == "hang" and worker.number == 1:
                os.kill(os.getpid(), signal.SIGSTOP)
            if event != "hang":  # a frozen worker proposes no step
                wait_for_pause(Launched.current.rendezvous.heartbeat.gate)
        if step == 8 and event == "pause":
            while not metadata.exists():
                time.sleep(0.01)
            saved_step = json.loads(metadata.read_text())["steps"]
        optimizer.zero_grad()
        model(torch.full((1, 4), number / 24, dtype=torch.float64)).square().sum().backward()
        optimizer.step()
    (folder / "after the loop").touch()
    return model.weight.tolist(), optimizer.bytes_sent, saved_step


@pytest.mark.parametrize("cause", CAUSES)
@pytest.mark.nightly_except("clock")
def test_a_launched_run_pauses_to_save_and_keeps_its_results(launch, tmp_path, monkeypatch, cause):
    plain = launch(partial(loop, folder=tmp_path), 2)
    CAUSES[cause](monkeypatch, tmp_path / "flag")
    results = launch(partial(loop, folder=tmp_path, event="pause"), 2, out=tmp_path / "run")
    assert results == [(model, sent, 6) for model, sent, _ in plain]


class SavesOnlyAtTheEnd:
    step = 0

    def state_dict(self):
        assert self.step in (0, 11), "not now"
        return {}

    def load_state_dict(self, state):
        pass


@pytest.mark.nightly
def test_an_error_in_an_automatic_checkpoint_does_not_end_a_launch(launch, tmp_path, monkeypatch):
    make_due_once(monkeypatch, tmp_path / "flag")
    launch(partial(loop, folder=tmp_path, event="bad state"), 2, out=tmp_path / "run")
    summary = summary_of(tmp_path / "run")
    assert summary["status"] == "done"
    assert any("no automatic checkpoint: not now" in each for each in summary["warnings"])


def test_the_healthy_workers_of_a_launched_run_save_after_an_error(launch, tmp_path):
    out = tmp_path / "run"
    with pytest.raises(WorkerError, match=r"(?s)worker 1 failed: ValueError: a bug.*with resume"):
        launch(partial(loop, folder=tmp_path, event="error"), 3, out=out)
    metadata = json.loads((out / "checkpoint/checkpoint.json").read_text())
    assert (metadata["workers"], metadata["steps"]) == (2, 6)
    assert not (tmp_path / "after the loop").exists()


@pytest.mark.nightly
def test_a_launched_run_stops_beside_a_frozen_worker(launch, tmp_path, monkeypatch):
    monkeypatch.setattr("decentral.engines.cluster.processes.watchdog.URGENT_S", 2.0)
    drain(monkeypatch, tmp_path / "flag", is_own=True)
    with pytest.raises(KeyboardInterrupt, match="stopped after step 6"):
        launch(partial(loop, folder=tmp_path, event="hang"), 3, out=tmp_path / "run")
    assert json.loads((tmp_path / "run/checkpoint/checkpoint.json").read_text())["workers"] == 2
