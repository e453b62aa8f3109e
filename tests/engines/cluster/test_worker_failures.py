"""Workers of a run on Ray die, hang and join: the others go on, or the run explains why not.

These are real processes. test_scripted_failures.py has more cases, in one process.
"""

import functools
import json
import os
import re
import signal
import time

import numpy as np
import pandas
import psutil
import pytest
import torch
import yaml

import decentral
from decentral import PeerError
from decentral.engines.checkpoints.checkpoint_writer import CheckpointWriter
from decentral.engines.checkpoints.checkpoints import Checkpoints
from decentral.engines.cluster.calls import training
from decentral.engines.cluster.engine import RayEngine
from decentral.errors import WorkerError
from decentral.network.collectives import MeanExchange
from decentral.records.storage import Storage
from tests.helpers.command_line import call
from tests.helpers.manual_clock import ManualClock
from tests.helpers.running import running
from tests.helpers.runs import crash, summary_of

pytestmark = pytest.mark.slow


def before(engine, method, act, monkeypatch):
    """Call `act` once, before the next call of a method of the engine."""
    whole, acts = getattr(engine, method), [act]

    def hooked(*arguments, **options):
        while acts:
            acts.pop()()
        return whole(*arguments, **options)

    monkeypatch.setattr(engine, method, hooked)


def test_shrink_continues_without_a_killed_worker(cluster, quick):
    with running(quick, workers=3, on_worker_failure="shrink") as run:
        run.until(6)
        pid = run.pid(1)
        run.kill(1)
        run.end()
    assert [record["workers"] for record in run.records] == [3, 3, *[2] * 6]
    (failure,) = run.coordinator.failures
    assert failure.lost == [1]
    assert failure.left == 2
    assert failure.what.startswith(f"worker 1 (process {pid} on node ")
    assert 6 <= failure.step <= 9
    assert " died" in failure.what


@pytest.mark.parametrize("closes_sockets", [True, False], ids=["linux", "other systems"])
@pytest.mark.nightly_except("linux")
def test_a_death_in_the_middle_of_a_message_costs_no_timeout(cluster, quick, closes_sockets):
    """The model has 34 MB, which is more than the buffers of a connection hold."""

    def die_after_sending(worker):
        transport = worker.comm.transport
        start = transport.start_exchange

        def start_and_die(*arguments, **options):
            time.sleep(1)  # the neighbours' messages then begin as soon as the receives are posted
            start(*arguments, **options)
            os.kill(os.getpid(), signal.SIGKILL)

        transport.start_exchange = start_and_die

    def forget_sockets(worker):
        worker.client._connections.forget()

    task = quick["task"] | {"model": {"name": "mlp", "hidden": [2048, 2048]}}
    settings = {"task": task, "steps": 6, "record": {"every": 3}, "ray": {"timeout_s": 3600}}
    with running(quick, workers=3, on_worker_failure="shrink", **settings) as run:
        if not closes_sockets:
            run.engine.ask(forget_sockets)
        run.on(1, die_after_sending)
        run.end()
    assert [(failure.lost, failure.left) for failure in run.coordinator.failures] == [([1], 2)]


@pytest.mark.system
@pytest.mark.nightly
def test_replace_restores_the_number_of_workers(cluster, quick):
    """The others continue while the process of the new worker starts."""
    long = {"steps": 100_000, "record": {"every": 50}}
    with running(quick, workers=3, **long) as run:
        run.until(50)
        before_it = run.pid(1)
        run.kill(1)
        run.until(100)
        assert run.records[-1]["workers"] == 2
        while len(run.engine.members) < 3:
            run.until(run.coordinator.step + 1)
        came = run.coordinator.step
        run.until(came + 50)
        assert run.records[-1]["workers"] == 3
        assert run.pid(1) != before_it
        assert any(line.startswith("worker 1 joined at step") for line in run.lines)
        assert run.records[-1]["loss"] < run.records[0]["loss"]
        steps = [record["step"] for record in run.records]
        assert steps == list(range(50, steps[-1] + 1, 50))


def test_a_worker_killed_before_an_evaluation_is_noticed_at_once(cluster, quick, monkeypatch):
    """Workers that do not exchange with it learn of it from the others.

    The second one that is killed evaluates for all. The driver's clock stands still and exchanges
    may take an hour, so no deadline ends a wait.
    """
    with running(quick, ManualClock(), on_worker_failure="shrink", ray={"timeout_s": 3600}) as run:
        for worker, step in ((2, 12), (0, 24)):
            run.until(step - 9)
            before(run.engine, "evaluate", functools.partial(run.kill, worker), monkeypatch)
            run.until(step)
        run.end()
    assert [failure.lost for failure in run.coordinator.failures] == [[2], [0]]
    assert "eval_accuracy" in run.records[3]
    assert "eval_accuracy" in run.records[7]
    assert [record["workers"] for record in run.records] == [*[4] * 4, *[3] * 4]


@pytest.mark.nightly
def test_workers_may_be_killed_at_the_measurements_before_an_average(cluster, quick, monkeypatch):
    """One is killed before the average of step 5, and one before the evaluation of step 19."""
    method = {"name": "local_sgd", "period": 5}
    with running(quick, algorithm=method, on_worker_failure="shrink") as run:
        run.until(3)
        run.kill(2)
        run.until(12)
        before(run.engine, "evaluate_workers", functools.partial(run.kill, 0), monkeypatch)
        run.end()
    assert [failure.lost for failure in run.coordinator.failures] == [[2], [0]]
    distances = [record["consensus_before_average"] for record in run.records]
    assert min(distances) > 0
    assert distances[1] == run.records[1]["consensus_distance"]  # no average was measured
    assert distances[6] == distances[7] > run.records[6]["consensus_distance"]
    assert (
        len((run.coordinator.evaluator.worker_metrics or {})["eval_accuracy_before_average"]) == 2
    )


@pytest.mark.nightly
def test_a_worker_killed_at_a_checkpoint_does_not_affect_later_ones(
    cluster, quick, monkeypatch, tmp_path
):
    with running(quick, workers=3, on_worker_failure="shrink") as run:
        checkpoints = Checkpoints(Storage(tmp_path))
        writer = CheckpointWriter(checkpoints, keep=3)
        run.until(6)
        before(run.engine, "save", lambda: run.kill(1), monkeypatch)
        writer.begin(run.coordinator, run.engine)
        writer.finish()
        assert writer.failure is None
        assert checkpoints.newest().step == 6
        run.until(12)
        writer.begin(run.coordinator, run.engine)
        writer.finish()
        assert checkpoints.newest().step == 12
        run.end()
    assert run.records[-1]["workers"] == 2


@pytest.mark.system
@pytest.mark.nightly
def test_workers_may_be_killed_while_the_others_meet(cluster, quick):
    """One is killed before the others connect, and one while they do so."""
    with running(quick, workers=5, on_worker_failure="shrink") as run:
        run.until(6)
        run.on(3, die_as_groups_open)
        run.kill(2)
        run.end()
    assert {w for failure in run.coordinator.failures for w in failure.lost} == {2, 3}
    assert not any("has not answered" in failure.what for failure in run.coordinator.failures)
    assert run.records[-1]["workers"] == 3


def die_as_groups_open(worker):
    worker.client.connect = lambda *_: die()


AHEAD = {"ahead_s": 1000}  # all that is left is one call, once the first segment is over


def at_step(worker, step, act):
    """Call `act` on a worker when it computes the gradient of `step`."""
    gradient = worker.gradient._gradient

    def hooked(at):
        if at == step:
            act()
        return gradient(at)

    worker.gradient._gradient = hooked


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def fail():
    raise ValueError("a bad batch")


@pytest.mark.system
@pytest.mark.parametrize(
    ("method", "step", "noticed"),
    [
        ("gossip_pga", 10, 10),  # by the neighbours
        ("local_sgd", 10, 11),  # where the others wait for it
    ],
)
@pytest.mark.nightly
def test_a_worker_is_missed_at_its_step(cluster, quick, method, step, noticed):
    """Earlier segments are recorded for all. The later ones are as without running ahead."""
    config = {"workers": 4, "on_worker_failure": "shrink", "record": {"every": 3}} | {
        "algorithm": {"name": method, "period": 3}
    }
    seen = {}
    for name, ray_options in {"each": {"ahead_s": 0}, "ahead": AHEAD}.items():
        with running(quick, ray=ray_options, **config) as run:
            run.on(1, at_step, step, die)
            run.end()
        (failure,) = run.coordinator.failures
        assert failure.lost == [1]
        assert f"died at step {noticed}" in failure.what
        seen[name] = (run.records, failure.step)
    each, ahead = seen["each"][0], seen["ahead"][0]
    assert seen["each"][1] == seen["ahead"][1]
    for one, other in zip(each, ahead, strict=True):
        if one["step"] > step + 3:
            for key in {"loss", "consensus_distance", "eval_loss"} & one.keys():
                assert other[key] == pytest.approx(one[key], rel=1e-9)


@pytest.mark.nightly
def test_a_worker_that_missed_an_average_rejoins_the_others(cluster, quick):
    """By then, the others are ahead by a whole period."""
    config = {"workers": 4, "on_worker_failure": "shrink", "record": {"every": 3}} | {
        "algorithm": {"name": "local_sgd", "period": 3}
    }
    with running(quick, ray=AHEAD, **config) as run:
        run.on(1, miss_average, 8)
        run.until(24)
        first, *others = (run.on(worker, own_model) for worker in range(4))
    (failure,) = run.coordinator.failures
    assert failure.lost == []
    assert "lost the connection to the others at step 8" in failure.what
    assert failure.step == 12
    assert {record["workers"] for record in run.records} == {4}
    for model in others:  # all have taken all steps, of which the last averages
        torch.testing.assert_close(model, first)


def own_model(worker):
    return worker.replica.x


def miss_average(worker, step):
    """Let the average of `step` fail on this worker, while the others get it."""
    comm, finish = worker.comm, MeanExchange.finish

    def cut_off(exchange, into=None):
        own = exchange._x.clone()
        mean = finish(exchange, into)
        if exchange._comm is not comm or exchange._step != step:
            return mean
        comm.failure = PeerError(comm.rank, step, None, "cut off")
        return own if into is None else into.copy_(own)

    MeanExchange.finish = cut_off


@pytest.mark.nightly
def test_an_error_ahead_of_the_reports_keeps_earlier_records(cluster, quick):
    with running(quick, workers=3, ray=AHEAD, record={"every": 3}) as run:
        run.on(1, at_step, 13, fail)
        with pytest.raises(WorkerError, match="worker 1 failed at step 13: ValueError: a bad") as e:
            run.end()
    assert re.search(
        rf'\n  File "{__file__}", line \d+, in fail\n    raise ValueError', str(e.value)
    )
    assert [record["step"] for record in run.records] == [3, 6, 9, 12]


def test_an_error_in_an_evaluation_is_reported_with_its_line(cluster, quick):
    with running(quick, workers=2) as run:
        run.on(1, fail_to_evaluate)
        run.end()
    (warning,) = [line for line in run.lines if line.startswith("warning")]
    assert "the evaluation at step 12 has failed: worker 1: ValueError: a bad" in warning
    assert re.search(rf'\n  File "{__file__}", line \d+, in fail\n    raise ValueError', warning)
    assert "eval_loss" in run.records[-1]


def fail_to_evaluate(worker):
    """Fail once, after the exchange for which the others wait."""

    def hooked():
        del worker.evaluation.averaged
        fail()

    worker.evaluation.averaged = hooked


def test_running_ahead_does_not_change_the_records(cluster, quick):
    config = {"workers": 3, "record": {"every": 3, "evaluate_every": 12}}
    records = []
    for ray_options in ({"ahead_s": 0}, AHEAD):
        with running(quick, ray=ray_options, **config) as run:
            run.end()
        records.append(pandas.DataFrame(run.records))
    each, ahead = records
    timed = ["time_s", "samples_per_s"]
    assert ahead.drop(columns=timed).equals(each.drop(columns=timed))
    for frame in records:
        assert frame.time_s.is_monotonic_increasing
        assert frame.time_s.is_unique  # each when it was over, not when it was heard of


@pytest.mark.system
def test_a_hanging_worker_is_lost_after_a_timeout(cluster, quick):
    """The driver's clock stands still until the others have come by their own timeouts."""
    clock = ManualClock()

    def wait_once_the_others_do(workers):
        if 1 in workers and workers[2].is_waiting and workers[3].is_waiting:
            clock.sleep(1)

    with running(quick, clock, on_worker_failure="shrink", ray={"timeout_s": 3600}) as run:
        run.until(6)
        run.kill(0)
        while not run.coordinator.failures:
            run.until(run.coordinator.step + 1)
        run.engine.ask(set_timeout, 1.0)
        pid = run.pid(1)
        os.kill(pid, signal.SIGSTOP)
        run.at_each_turn(wait_once_the_others_do)
        run.end()
    (failure,) = [failure for failure in run.coordinator.failures if failure.lost == [1]]
    assert f"(process {pid} on node" in failure.what
    assert "has not answered for" in failure.what
    _, alive = psutil.wait_procs([psutil.Process(pid)] if psutil.pid_exists(pid) else [], 20)
    assert not alive  # Ray ends it, once it has not heeded the order to go


def set_timeout(worker, seconds):
    worker._timeout._min_s, worker._timeout._factor = seconds, 0.0


@pytest.mark.nightly
def test_a_long_evaluation_does_not_time_out(cluster, quick, tmp_path):
    """The first worker evaluates the averaged model for two minutes after the other is done."""
    clock, began, may_end = ManualClock(), tmp_path / "began", tmp_path / "may_end"
    end = clock.now() + 120

    def pass_time(workers):
        if clock.now() >= end:
            may_end.touch()
        elif began.exists() and workers[1].has_answered:
            clock.sleep(2)

    with running(quick, clock, workers=2) as run:
        run.until(6)
        run.on(0, evaluate_slowly, began, may_end)
        run.at_each_turn(pass_time)
        run.end()
    assert may_end.exists()
    assert not run.coordinator.failures


def evaluate_slowly(worker, began, may_end):
    """Evaluate slowly once, after the exchange for which the others wait."""

    def hooked():
        del worker.evaluation.averaged
        mean = worker.evaluation.averaged()
        began.touch()
        while not may_end.exists():
            time.sleep(0.01)
        return mean

    worker.evaluation.averaged = hooked


@pytest.mark.nightly
def test_a_run_whose_workers_all_hang_ends(cluster, quick):
    clock = ManualClock()
    with running(quick, clock, workers=2) as run:
        run.until(6)
        for worker in run.engine.members:
            os.kill(run.pid(worker), signal.SIGSTOP)
        run.at_each_turn(lambda workers: clock.sleep(10))
        with pytest.raises(
            WorkerError, match=r"worker . .* has not answered .*no workers are left"
        ):
            run.end()


@pytest.mark.nightly
def test_workers_reconnect_after_a_timeout(cluster, quick):
    with running(quick, workers=3, on_worker_failure="shrink") as run:
        run.until(6)
        run.on(1, lose_patience)
        run.end()
    assert [failure.lost for failure in run.coordinator.failures] == [[]]
    assert any("lost the connection to" in line and "reconnected" in line for line in run.lines)
    assert run.records[-1]["workers"] == 3


def lose_patience(worker):
    """Let the next exchange fail."""
    comm = worker.comm
    comm.failure = PeerError(comm.rank, worker.steps, 0, "cut off")


DEADLY = """
import os
from pathlib import Path

import torch

import decentral

POISON = Path(__file__).with_name("poison")


class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 600

    def __getitem__(self, index):
        if POISON.exists() and index == int(POISON.read_text()):
            os.kill(os.getpid(), 9)
        return torch.ones(2), torch.ones(1)


def task(workers, seed):
    return decentral.Task(torch.nn.Linear(2, 1), torch.nn.functional.mse_loss, Samples())
"""


@pytest.mark.parametrize(
    ("workers", "ending"),
    [
        pytest.param(5, "Correct or remove them; stopped after", marks=pytest.mark.nightly),
        (3, "check whether reading them kills a process"),
    ],
)
@pytest.mark.nightly
def test_a_sample_that_kills_its_process_is_named_and_the_work_is_saved(
    cluster, quick, tmp_path, monkeypatch, workers, ending
):
    """Five workers stop after some deaths. Of three, the last one saves before it dies too."""
    (tmp_path / f"deadly_{workers}.py").write_text(DEADLY)  # Python keeps an imported module
    monkeypatch.syspath_prepend(tmp_path)
    quick |= {"workers": workers, "steps": 2000, "engine": "ray", "on_worker_failure": "shrink"}
    task = {"name": f"deadly_{workers}:task", "batch_size": 3}
    quick |= {"algorithm": {"name": "gossip_sgd"}, "task": task}

    def poison(progress):  # after the task has been checked
        (tmp_path / "poison").write_text("77")

    with pytest.raises(WorkerError, match=ending) as error:
        decentral.run(quick, record={"every": 5}, out=tmp_path / "run", callbacks=[poison])
    named = re.search(r"training samples: ([\d, ]+)\.", str(error.value))
    assert named is not None
    assert "77" in named[1].split(", ")
    (checkpoint,) = (tmp_path / "run").glob("checkpoints/*/checksums.json")
    last = summary_of(tmp_path / "run")["failures"][-1]
    assert int(checkpoint.parent.name.removeprefix("step-")) >= last["step"]


@pytest.mark.nightly
def test_a_run_stops_below_the_minimum_of_workers(cluster, quick, monkeypatch, tmp_path, capsys):
    """Workers die while they write the checkpoints of steps 6 and 9, and no other one joins."""
    save = RayEngine.save

    def killing(engine, storage, folder):
        files = save(engine, storage, folder)
        if (engine._step, len(engine.members)) in ((6, 3), (9, 2), (6, 1)):
            os.kill(engine._worker_group.workers[engine.members[-1]].pid, signal.SIGKILL)
        return files

    monkeypatch.setattr(RayEngine, "save", killing)
    monkeypatch.setattr(RayEngine, "replacements", lambda *_: ())
    quick |= {"workers": {"min": 2, "max": 3}, "engine": "ray", "steps": 12}
    quick |= {"record": {"every": 1, "evaluate_every": 3}, "checkpoint": {"every": 3}}
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(quick))
    out = tmp_path / "run"
    told = call(capsys, "run", str(tmp_path / "config.yaml"), "--out", str(out), code=1)
    assert "1 workers are left, and it needs 2" in " ".join(told.split())
    assert Checkpoints(Storage(out / "checkpoints")).newest().step == 9
    summary = json.loads((out / "summary.json").read_text())
    assert summary["status"] == "failed"
    assert "stopped after 9 steps" in summary["error"]
    failure = summary["failures"][0]
    assert list(failure) == ["step", "lost", "what", "left", "recovery_s"]
    assert (failure["lost"], failure["left"]) == ([2], 2)
    assert failure["step"] == 6
    assert re.match(r"worker 2 \(process \d+ on node \S+\) died", failure["what"])
    with pytest.raises(WorkerError, match="no workers are left"):
        decentral.run(quick, workers=1, out=tmp_path / "alone")


# Both engines, by one script.


BY_SCRIPT = {  # test_agreement.py has lost messages, on plain processes
    "shrink": (
        {"name": "gossip_pga", "period": 4},
        {"name": "ring"},
        [{"kind": "kill", "worker": 2, "step": 7}, {"kind": "join", "worker": 2, "step": 14}],
    ),
    "replace": (
        {"name": "gradient_tracking"},
        {"name": "ring"},
        [{"kind": "kill", "worker": 0, "step": 7}],
    ),
    "with a message in flight": (
        {
            "name": "streaming_diloco",
            "period": 6,
            "fragments": 2,
            "delay": 2,
            "wire": {"name": "int8"},
        },
        None,
        [{"kind": "kill", "worker": 2, "step": 7}, {"kind": "join", "worker": 2, "step": 14}],
    ),
    "cut and slow": (
        {"name": "gossip_pga", "period": 5},
        {"name": "ring"},
        [
            {"kind": "cut", "link": [0, 1], "start": 3, "stop": 15},
            {"kind": "slow", "worker": 2, "factor": 3.0, "start": 4},
        ],
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "case",  # the quick ones have a loss on a ring, and a worker that joins again
    [pytest.param(c, marks=pytest.mark.system if c == "shrink" else ()) for c in BY_SCRIPT],
)
@pytest.mark.nightly_except("replace")
def test_engines_agree_under_faults(cluster, quick, case):
    algorithm, topology, script = BY_SCRIPT[case]
    quick |= {"algorithm": algorithm, "topology": topology, "faults": script}
    quick["workers"] = 4 if case in ("shrink", "replace") else 3
    if case == "shrink":
        quick["on_worker_failure"] = "shrink"
    if case == "replace":
        quick["optimizer"] = {"name": "adam", "lr": 0.01}
    sim, launched = (decentral.run(quick, engine=engine).metrics for engine in ("sim", "ray"))
    assert list(sim.bytes_sent) == list(launched.bytes_sent)
    assert list(sim.workers) == list(launched.workers)
    np.testing.assert_allclose(sim.sim_time_s, launched.sim_time_s, rtol=1e-12)
    for column in ("loss", "consensus_distance", "eval_loss"):
        a, b = sim[column].dropna(), launched[column].dropna()
        np.testing.assert_allclose(a, b, rtol=1e-9, atol=1e-13, err_msg=column)
    without = decentral.run(quick, faults=[]).metrics
    assert not np.allclose(without.loss.iloc[-1], sim.loss.iloc[-1], rtol=1e-6)
    if case == "cut and slow":
        assert without.sim_time_s.iloc[-1] != sim.sim_time_s.iloc[-1]
        assert without.bytes_sent.iloc[-1] > sim.bytes_sent.iloc[-1]


@pytest.mark.slow
@pytest.mark.parametrize("workers", [2, 4])
@pytest.mark.nightly_except("4")
def test_a_run_on_ray_resumes_with_another_number_of_workers(cluster, quick, tmp_path, workers):
    """It gives the simulator's run, which test_membership.py compares with a hand-written loop."""
    results = {}
    for engine in ("sim", "ray"):
        config = quick | {"engine": engine, "workers": 3, "checkpoint": {"every": 12}, "steps": 12}
        decentral.run(config, out=tmp_path / engine)
        results[engine] = decentral.resume(tmp_path / engine, workers=workers, steps=24).metrics
        state = tmp_path / engine / "checkpoints/step-00000024/coordinator.json"
        assert json.loads(state.read_text())["members"] == [*range(workers)]
    for column in ("loss", "consensus_distance", "workers", "bytes_sent"):
        a, b = results["sim"][column], results["ray"][column]
        np.testing.assert_allclose(a, b, rtol=1e-9, err_msg=column)


@pytest.mark.nightly
def test_records_from_before_a_failure_count_the_worker_that_failed_later(cluster, quick):
    """Workers are ahead of their reports, and those of the failed one are lost."""
    keys = {"workers": 3, "steps": 60, "on_worker_failure": "shrink", "ray": {"ahead_s": 1000}}
    with running(quick | {"record": {"every": 4}}, **keys) as run:
        run.until(4)
        run.on(2, dies_at, 40)
        run.end()
    counts = {r["step"]: (r["workers"], r["workers_lost"]) for r in run.records}
    assert (counts[36], counts[44]) == ((3, 0), (2, 1))


def dies_at(worker, step):
    take_steps = training._take_steps

    def hooked(worker, segment):
        if segment.start >= step:
            os.kill(os.getpid(), signal.SIGKILL)
        return take_steps(worker, segment)

    training._take_steps = hooked


def anchor_of(worker):
    return worker.replica.anchor.tolist()


@pytest.mark.nightly
def test_workers_that_die_with_messages_in_flight_spoil_no_model_or_anchor(cluster, quick):
    """They die in the first stage of a global average, in the second, and in gossip."""
    method = {"name": "gossip_pga", "period": 4, "bits": 2, "overlap": True}
    changes = {"workers": 6, "steps": 36, "algorithm": method, "on_worker_failure": "shrink"}
    with running(quick, **changes) as run:
        for worker, step in (1, 8), (3, 17), (4, 22):
            run.on(worker, functools.partial(at_step, step=step, act=die))
        run.until(33)
        first, *others = run.engine.ask(anchor_of)
        assert others == [first] * 2
        run.end()
    undisturbed = decentral.run(quick | changes).metrics.eval_loss.iloc[-1]
    assert run.records[-1]["eval_loss"] < 1.3 * undisturbed


@pytest.mark.nightly
def test_ray_resumes_an_average_in_flight_and_agrees_with_the_simulator(cluster, quick, tmp_path):
    faults = [{"kind": "kill", "worker": 1, "step": 13}, {"kind": "join", "worker": 1, "step": 16}]
    method = {"name": "gossip_pga", "period": 4, "bits": 2, "overlap": True}
    config = quick | {"algorithm": method, "faults": faults, "on_worker_failure": "shrink"}
    config["checkpoint"] = {"every": 9}  # between the two stages of a global average
    crash(config | {"engine": "ray"}, tmp_path / "run", 12)
    resumed, simulated = decentral.resume(tmp_path / "run"), decentral.run(config)
    for column in "loss", "consensus_distance", "bytes_sent", "eval_loss":
        np.testing.assert_allclose(resumed.metrics[column], simulated.metrics[column], 1e-9)
