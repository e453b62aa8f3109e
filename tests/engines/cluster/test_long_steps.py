"""Real workers whose steps, evaluations and streams take long, compared with the timeouts.

test_scripted_failures.py tests the rule for hanging workers in each phase, under a manual clock.
"""

import time

import pytest
import torch

import decentral
from decentral.engines.cluster.engine import RayEngine
from decentral.engines.cluster.stream_replay import catch_up
from decentral.records.progress import Watcher
from decentral.tasks import Reader, Stream
from decentral.tasks.sampling.sampler import StreamSampler
from decentral.utils.messages import sent_to
from tests.helpers.manual_clock import ManualClock
from tests.helpers.running import running
from tests.helpers.runs import WALL_CLOCK, same_model

pytestmark = pytest.mark.slow


def hold_step(worker, step, reached):
    """Let the gradient of `step` last until the workers have agreed on a stop."""
    gradient = worker.gradient._gradient

    def hooked(at):
        if at == step:
            reached.touch()
            while worker.client.heartbeat.gate.decision is None:
                time.sleep(0.01)
        return gradient(at)

    worker.gradient._gradient = hooked


class StopsOnce(Watcher):
    """Asks to stop a single time, when the file `reached` exists."""

    def __init__(self, reached):
        self._reached, self._has_asked = reached, False

    def wants_stop(self):
        asks = self._reached.exists() and not self._has_asked
        self._has_asked |= asks
        return asks


def assert_same_run(resumed, whole):
    found, expected = (
        each.metrics.drop(columns=WALL_CLOCK, errors="ignore") for each in (resumed, whole)
    )
    assert [*found] == [*expected]
    # The sum of the losses of the interrupted record has another order.
    assert found.to_numpy(float) == pytest.approx(expected.to_numpy(float), rel=1e-12, nan_ok=True)
    assert same_model(resumed, whole)


STOPPED = {
    "in flight": {"algorithm": {"name": "gossip_pga", "period": 4, "bits": 4, "overlap": True}},
    "long period": {"algorithm": {"name": "local_sgd", "period": 20}, "topology": None},
    "two processes": {"ray": {"processes_per_worker": 2, "ahead_s": 1000}},
    "asynchronous": {"algorithm": {"name": "ad_psgd"}},
}


@pytest.mark.parametrize("case", STOPPED)
@pytest.mark.nightly_except("in flight")
def test_a_stop_on_ray_saves_after_the_current_step(cluster, quick, tmp_path, monkeypatch, case):
    quick |= {"engine": "ray", "workers": 2, "record": {"every": 12}, "ray": {"ahead_s": 1000}}
    quick |= STOPPED[case]
    reached, stop_when = tmp_path / "reached", RayEngine.stop_when

    def hooked(engine, wants_stop):
        engine.ask(hold_step, 4, reached)
        stop_when(engine, wants_stop)

    with monkeypatch.context() as first:
        first.setattr(RayEngine, "stop_when", hooked)
        stopped = decentral.run(quick, out=tmp_path / "run", watcher=StopsOnce(reached))
    assert (stopped.summary["status"], stopped.summary["failures"]) == ("stopped", [])
    (checkpoint,) = (tmp_path / "run" / "checkpoints").iterdir()
    resumed = decentral.resume(tmp_path / "run")
    if case == "asynchronous":  # exchanges may be a step ahead, and real runs are not repeatable
        assert checkpoint.name in ("step-00000005", "step-00000006")
        assert [*resumed.metrics.sim_time_s] == [*decentral.run(quick).metrics.sim_time_s]
    else:
        assert checkpoint.name == "step-00000005"
        assert_same_run(resumed, decentral.run(quick))


def test_a_stop_ends_a_long_segment_of_the_simulator(quick, tmp_path, monkeypatch):
    monkeypatch.setattr("decentral.engines.simulator.engine.STOP_DELAY_S", 0)
    quick |= STOPPED["long period"] | {"record": {"every": 12}}
    decentral.run(quick, out=tmp_path / "run", watcher=StopsOnce(tmp_path))
    assert [each.name for each in tmp_path.glob("run/checkpoints/*")] == ["step-00000001"]
    assert_same_run(decentral.resume(tmp_path / "run"), decentral.run(quick))


def read_slowly(worker, done):
    """Read data until the file `done` exists, as a long evaluation does."""
    while worker.number == 0 and not done.exists():
        decentral.tasks.fetch(worker.experiment.task.train, torch.arange(1))
        time.sleep(0.01)


def test_a_worker_that_reads_data_does_not_hang(cluster, quick, tmp_path):
    """Each heartbeat takes 200 s on the driver's clock, and the call takes twice the timeout."""
    clock, beats = ManualClock(), set()
    with running(quick, clock, workers=2) as run:
        group = run.engine._worker_group

        def pass_time(workers):
            if (beat := group._status_of(f"{workers[0].incarnation}/0").beat) not in beats:
                beats.add(beat)
                clock.sleep(200)
            if len(beats) > 7:
                (tmp_path / "done").touch()

        run.at_each_turn(pass_time)
        run.engine.ask(read_slowly, tmp_path / "done")
        assert run.engine.members == (0, 1)


def counting_task(workers, seed):
    def samples(worker, epoch):
        return ((torch.ones(1), torch.ones(1)) for _ in range(10**9))

    return decentral.Task(torch.nn.Linear(1, 1), torch.nn.functional.mse_loss, Stream(samples))


def open_stream(worker):
    reading = worker.experiment.task.train._open[worker.number]
    vars(worker).setdefault("first_reading", (reading, worker.gradient._read))
    return reading.place, worker.first_reading == (reading, worker.gradient._read)


@pytest.mark.nightly
def test_a_replacement_has_replayed_its_stream_before_it_joins(cluster, quick):
    with running(quick, workers=2, task={"name": counting_task, "batch_size": 4}) as run:
        run.until(6)
        run.on(0, open_stream)
        run.kill(1)
        run.until(9)
        run.engine._worker_group.wait_for([1])
        assert run.engine.members == (0,)
        assert run.on(1, open_stream) == (4 * 9, True)
        run.end()
        assert run.engine.ask(open_stream) == [(4 * 24, True)] * 2


def test_prefetching_skips_through_a_stream_without_starting_it_again():
    data, sampler, forks = counting_task(1, 0).train, StreamSampler(4, 0, [0]), []
    reader = Reader(data, sampler, processes=1, before_fork=lambda: forks.append(1))
    for step in 5, 6, 20:
        torch.testing.assert_close(reader(step), Reader(data, sampler)(step))
    assert forks == [1]


@pytest.mark.parametrize(
    ("step", "read_s", "behind", "warns"),
    [(900, 0.5, 0, False), (40, 1, 40, False), (900, 1, 0, True)],
)
def test_a_replay_ends_when_the_peers_need_not_wait_long(step, read_s, behind, warns):
    """The run takes a step per second, until it pauses at step 5,000."""
    clock, positions, said = ManualClock(), [0], []
    began = clock.now()

    def skip_to(batch):
        clock.sleep(read_s * (batch - positions[-1]))
        positions.append(batch)

    def next_batch():
        return min(5000, step + int(clock.now() - began))

    with sent_to(said.append):
        catch_up(1, skip_to, next_batch, clock)
    assert next_batch() - positions[-1] == pytest.approx(behind, abs=1)
    assert ["worker 1 cannot join" in line for line in said] == [True] * warns
