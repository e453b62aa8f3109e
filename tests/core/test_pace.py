"""Slow workers take fewer steps between two exchanges."""

import numpy as np
import pytest
import torch

import decentral
from decentral import PeerError, UserError
from decentral.algorithms import PRESETS
from decentral.core.pace import pace_of, trains
from decentral.core.segment import Averaging, Segment
from decentral.wrapper.peers.pace import StepTimer
from tests.helpers.harness import N, Quadratic, replica_of
from tests.helpers.manual_clock import ManualClock
from tests.helpers.processes import run_on_ranks

PACE = 1.0, 0.5, 0.3, 1.0, 0.75


def test_each_worker_trains_in_its_share_of_the_steps():
    assert pace_of(np.array([2.0, 1.0, 3.0])) == (0.5, 1.0, 0.33)
    steps = np.array([trains(PACE, step) for step in range(400)])
    assert steps[0].all()
    np.testing.assert_array_equal(steps.sum(0), 400 * np.array(PACE))
    within = np.array([block.sum(0) for block in np.split(steps, 40)])  # any ten steps in a row
    assert (abs(within - 10 * np.array(PACE)) < 1).all()


def test_without_measured_times_all_workers_train():
    assert pace_of(np.array([0.0, 0.0])) == (1.0, 1.0)


def test_a_resting_worker_keeps_its_model_and_its_momentum():
    problem, steps = Quadratic(), 12
    replica = replica_of(PRESETS["local_sgd"](period=4), problem, momentum=0.9)
    reports = [
        replica.run_steps(
            Segment(start, start + 4, Averaging.NOBODY, True, record=False, pace=PACE)
        )
        for start in range(0, steps, 4)
    ]

    a, c = problem.a.numpy(), problem.c.numpy()
    x, m, losses = np.zeros_like(a), np.zeros_like(a), np.zeros(N)
    for step in range(steps):
        works = trains(PACE, step)
        if step >= steps - 4:  # of the last segment
            losses += works * 0.5 * (a * (x - c) ** 2).sum(1) / PACE
        m = np.where(works[:, None], 0.9 * m + a * (x - c), m)
        x = np.where(works[:, None], x - 0.1 * m, x)
        if step % 4 == 3:
            x = np.tile(x.mean(0), (N, 1))
    np.testing.assert_allclose(replica.x, x, rtol=1e-12)
    np.testing.assert_allclose(reports[-1].loss, losses, rtol=1e-12)


def slow(quick, **changes):
    """A run in which a step of worker 1 takes three times as long as those of the others."""
    algorithm = {"name": "diloco", "period": 12}
    faults = [{"kind": "slow", "worker": 1, "factor": 3.0}]
    return quick | {"algorithm": algorithm, "faults": faults, "topology": None} | changes


@pytest.mark.slow
def test_nobody_waits_for_a_slow_worker(quick):
    """24 steps of 2 ms, and for the slow one a third of them (0.33) of 6 ms."""
    seconds = {
        pace: decentral.run(slow(quick, pace=pace)).metrics.sim_time_s.iloc[-1]
        for pace in ("equal", "by_speed")
    }
    assert seconds["equal"] == pytest.approx(24 * 6e-3, rel=0.02)
    assert seconds["by_speed"] == pytest.approx(24 * 2e-3, rel=0.05)


@pytest.mark.slow
@pytest.mark.parametrize("workers", [2, 6])
def test_a_run_with_unequal_pace_resumes_with_other_workers(workers, quick, tmp_path):
    keys = slow(quick, pace="by_speed", checkpoint={"every": 12})
    decentral.run(keys, steps=12, out=tmp_path, optimizer={"name": "adam", "lr": 0.01})
    metrics = decentral.resume(tmp_path, steps=24, workers=workers).metrics
    assert metrics.workers.iloc[-1] == workers
    assert metrics.sim_time_s.iloc[-1] == pytest.approx(24 * 2e-3, rel=0.1)


HOUR = 3600.0


def timed_by_hand(optimizer):
    """The clock of the worker's steps. If they take hours by it, real waits hardly count."""
    clock = ManualClock()
    optimizer.strategy._timer = StepTimer(0, clock)
    return clock


def test_a_step_is_timed_without_its_wait_and_a_long_wait_is_reported_once(caplog):
    clock = ManualClock()
    timer = StepTimer(delay=1, clock=clock)
    for waited_s, warnings in ((0.25, 0), (5.0, 1), (5.0, 1)):
        clock.sleep(2 + waited_s)
        assert timer.end_step(waited_s) == 2
        assert len(caplog.messages) == warnings
    assert "With delay=4 it would not wait" in caplog.text


def train(rank, method, options):
    """Rank 1 needs four times as long for a step as the others. Returns how many steps each trained
    in the last 60 of 120, and the model."""
    torch.manual_seed(rank)
    model = torch.nn.Linear(4, 1)
    bare = torch.optim.AdamW(model.parameters(), lr=0.01)
    optimizer = decentral.wrap(model, bare, method, pace="by_speed", **options)
    trained, clock = 0, timed_by_hand(optimizer)
    for step in range(120):
        if step == 60:
            trained = 0
        if not optimizer.rests():
            clock.sleep(4 * HOUR if rank == 1 else HOUR)
            optimizer.zero_grad()
            x = torch.randn(8, 4)
            (model(x) - x.sum(1, keepdim=True)).square().mean().backward()
            optimizer.step()
            trained += 1
    assert optimizer.steps == 120
    optimizer.average()
    return trained, model.weight.detach()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "options"),
    [
        ("diloco", {"period": 20}),
        ("streaming_diloco", {"period": 20, "fragments": 2, "delay": 3, "wire": {"name": "int8"}}),
    ],
)
def test_in_ones_own_loop_a_slow_worker_rests(method, options):
    ends = run_on_ranks(3, train, method, options)
    trained, models = zip(*ends, strict=True)
    assert trained == (60, 15, 60)
    assert torch.equal(models[0], models[1])


def count_steps(rank, folder):
    """Return the steps that this worker has trained, and Adam's counter after save and load."""

    def wrapped():
        model = torch.nn.Linear(4, 1)
        bare = torch.optim.Adam(model.parameters(), lr=0.01)
        return model, bare, decentral.wrap(model, bare, "local_sgd", period=8, pace="by_speed")

    model, _, optimizer = wrapped()
    trained, clock = 0, timed_by_hand(optimizer)
    for _ in range(40):
        if not optimizer.rests():
            clock.sleep(4 * HOUR if rank == 1 else HOUR)
            optimizer.zero_grad()
            model(torch.ones(4) + rank).square().sum().backward()
            optimizer.step()
            trained += 1
    decentral.save(folder, model, optimizer).result()
    model, bare, optimizer = wrapped()
    decentral.load(folder, model, optimizer)
    return trained, int(bare.state[model.weight]["step"])


@pytest.mark.slow
def test_in_ones_own_loop_adam_counts_only_the_steps_that_a_worker_takes(tmp_path):
    fast, (trained, counted) = run_on_ranks(2, count_steps, tmp_path / "checkpoint")
    assert fast == (40, 40)
    assert trained == counted < 40


def forget_to_rest(rank):
    torch.manual_seed(rank)
    model = torch.nn.Linear(4, 1)
    bare = torch.optim.SGD(model.parameters(), lr=0.01)
    optimizer = decentral.wrap(model, bare, "local_sgd", period=4, pace="by_speed", timeout_s=5)
    clock = timed_by_hand(optimizer)
    try:
        for _ in range(16):
            clock.sleep((3 * rank + 1) * HOUR)
            optimizer.zero_grad()
            model(torch.randn(8, 4)).square().mean().backward()
            optimizer.step()
    except UserError as error:
        return str(error)
    except PeerError:
        return "the other has left"


@pytest.mark.slow
def test_a_loop_that_does_not_rest_is_told_so():
    assert "under `if not optimizer.rests():`" in run_on_ranks(2, forget_to_rest)[1]


def change_weights(rank):
    """Change the weights by hand before each average, at a learning rate of 0. Returns how far they
    have moved after each, and whether this worker rested in its step."""
    torch.manual_seed(rank)
    model = torch.nn.Linear(4, 1)
    bare = torch.optim.SGD(model.parameters(), lr=0.0)
    optimizer = decentral.wrap(model, bare, "local_sgd", period=4, pace="by_speed")
    clock = timed_by_hand(optimizer)
    start, seen = model.weight.detach().clone(), []
    for step in range(48):
        averages = step % 4 == 3
        if averages:
            model.weight.data += rank
        rested = optimizer.rests()
        if not rested:
            clock.sleep((3 * rank + 1) * HOUR)
            optimizer.zero_grad()
            model(torch.randn(8, 4)).square().mean().backward()
            optimizer.step()
        if averages:
            seen.append((float((model.weight - start).mean()), rested))
    return seen


@pytest.mark.slow
def test_a_resting_worker_takes_part_in_the_average_with_its_present_model():
    for seen in (ends := run_on_ranks(2, change_weights)):
        np.testing.assert_allclose([moved for moved, _ in seen], np.arange(1, 13) / 2, rtol=1e-5)
    assert any(rested for _, rested in ends[1])


@pytest.mark.nightly
def test_the_trainer_of_transformers_cannot_skip_steps():
    pytest.importorskip("transformers")
    from decentral.hf import Average

    with pytest.raises(UserError, match="pace: the trainer's loop cannot skip steps"):
        Average("diloco", period=10, pace="by_speed")
