"""The simulator has workers that exchange through a bucket, as sites do."""

import numpy as np
import pytest
import torch
from torch import nn

import decentral
from decentral.cli.tools.plan.buckets import distinct, estimate_for_bucket
from decentral.cli.tools.plan.candidates import Candidate
from decentral.topology.timing.clock import Clock

TOGETHER = {"quorum": 4, "grace_s": 0, "delay": 0}
DILOCO = {"name": "diloco", "period": 10, "momentum": 0.9}


def config(**changes):
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(128, 4, generator=generator, dtype=torch.float64)
    data = inputs, inputs.sin().sum(1, keepdim=True)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4, bias=False), nn.Tanh(), nn.Linear(4, 4, bias=False))
    return {
        "workers": 4,
        "steps": 60,
        "dtype": "float64",
        "task": decentral.Task(
            model, lambda out, y: (out.sum(1, keepdim=True) - y).square().mean(), data
        ),
        "optimizer": {"name": "adamw", "lr": 0.01},
        "algorithm": DILOCO,
        "network": {"compute_ms": 100, "latency_ms": 10, "bandwidth_gbps": 1},
        "record": {"every": 20},
    } | changes


def weights(result):
    return torch.cat([p.detach().flatten() for p in result.model.parameters()])


@pytest.mark.parametrize(
    "method",
    [
        DILOCO,
        {"name": "local_sgd", "period": 10},
        {"name": "local_sgd", "period": 10, "outer": {"name": "adamw", "lr": 0.1}},
        {"name": "isoloco", "period": 10},
        {"name": "streaming_diloco", "period": 10, "fragments": 2, "delay": 0, "keep": 0.0},
    ],
    ids=str,
)
def test_if_everyone_counts_and_waits_it_is_the_method_without_a_bucket(method):
    alone = decentral.run(config(algorithm=method))
    bucket = decentral.run(config(algorithm=method, over=TOGETHER))
    if "fragments" not in method:  # otherwise workers are ahead of the outer model
        assert weights(bucket).tolist() == pytest.approx(weights(alone).tolist(), abs=1e-9)
    np.testing.assert_allclose(bucket.metrics.loss, alone.metrics.loss, atol=1e-9)
    assert bucket.metrics.workers_per_round.iloc[-1] == 4


def test_with_a_schedule_and_steps_shorter_than_a_request_it_is_still_diloco():
    keys = {"lr_schedule": "linear_to_zero", "network": {"compute_ms": 1, "latency_ms": 30}}
    alone, bucket = (decentral.run(config(**keys, over=over)) for over in (None, TOGETHER))
    assert weights(bucket).tolist() == pytest.approx(weights(alone).tolist(), abs=1e-9)


def test_sites_average_their_buffers_as_diloco_does_also_after_a_resume(tmp_path):
    keys = config(steps=40, record={"every": 5})
    task = keys["task"]
    model = nn.Sequential(nn.BatchNorm1d(4), task.model)
    metrics = {"variance": lambda model, batch: model[0].running_var[0]}
    keys["task"] = decentral.Task(model, task.loss, task.train, task.train, metrics=metrics)

    def stop(progress):
        if progress.step == 25:
            progress.stop()

    alone = decentral.run(keys)
    decentral.run(keys, over=TOGETHER, out=tmp_path, callbacks=[stop])
    bucket = decentral.run(keys, over=TOGETHER, out=tmp_path, auto_resume=True)
    local = decentral.run(keys, over=TOGETHER, buffers="local")
    expected = alone.model[0].running_var[0].item()
    assert [*bucket.workers.eval_variance.iloc[-4:]] == pytest.approx([expected] * 4, abs=1e-9)
    assert local.workers.eval_variance.iloc[-4:].nunique() == 4


def test_nobody_waits_unless_asked_to():
    """Three workers take 10 steps a second, one takes 2.5."""
    slow = {"faults": [{"kind": "slow", "worker": 3, "factor": 4.0}]}
    free = decentral.run(config(over={"grace_s": 0.5}) | slow)
    assert free.metrics.sim_time_s.iloc[-2] == pytest.approx(4 * 40 / 32.5, rel=0.03)
    assert free.metrics.workers_per_round.iloc[-1] > 3
    waiting = decentral.run(config(over=TOGETHER) | slow)
    assert waiting.metrics.sim_time_s.iloc[-1] > 4 * 6
    plain = decentral.run(config() | slow)
    assert free.metrics.loss.iloc[-1] == pytest.approx(plain.metrics.loss.iloc[-1], rel=0.2)


def test_a_resumed_run_goes_on_as_if_it_had_not_stopped(tmp_path):
    """Also with pseudo-gradients on their way, of which one comes too late."""
    method = {"name": "streaming_diloco", "period": 10, "fragments": 2, "delay": 0}
    keys = {"task": {"name": "digits"}, "dtype": "float64", "workers": 4, "steps": 45} | {
        "optimizer": {"name": "adamw", "lr": 0.01},
        "algorithm": method,
        "over": {"grace_s": 0.1},
        "record": {"every": 5},
        "network": {"compute_ms": 100, "bandwidth_gbps": 1e-3},
        "faults": [{"kind": "slow", "worker": 3, "factor": 3.0}],
    }
    whole = decentral.run(keys, out=tmp_path / "whole")

    def stop(progress):
        if progress.step >= 20:
            progress.stop()

    decentral.run(keys, out=tmp_path / "halves", callbacks=[stop])
    resumed = decentral.resume(tmp_path / "halves")
    assert weights(resumed).tolist() == weights(whole).tolist()
    assert resumed.metrics.sim_time_s.iloc[-1] == whole.metrics.sim_time_s.iloc[-1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("hosts", "period", "fragments"), [(3, 55, 1), (3, 10, 1), (5, 10, 1), (3, 10, 2)]
)
@pytest.mark.nightly_except("3-10-1")
def test_a_plan_knows_how_often_rounds_really_close(hosts, period, fragments):
    """Steps take 1 s, and a model of 640 kB takes 10 s to or from the bucket."""
    layers = nn.Linear(4, 10_000, bias=False), nn.Linear(10_000, 4, bias=False)
    task = decentral.Task(
        nn.Sequential(*layers), lambda out, y: 0 * out.sum(), config()["task"].train
    )
    method = {"name": "streaming_diloco", "period": period, "fragments": fragments, "delay": 0}
    network = {"compute_ms": 1000, "latency_ms": 25, "bandwidth_gbps": 64e3 * 8e-9}
    keys = {"workers": hosts, "steps": 301, "task": task, "network": network, "over": {}}
    keys["record"] = {"every": 300}
    run = decentral.run(
        config(**keys, algorithm=method | {"wire": None}, optimizer={"name": "sgd", "lr": 0.1})
    )
    clock, candidate = (
        Clock(np.full(hosts, 1.0), 0.025, 64e3),
        Candidate("diloco", None, period, fragments),
    )
    estimate = estimate_for_bucket(candidate, clock, 64e4, 10_000, 0.5, 8e4, 8)
    last = run.metrics.iloc[-2]  # the end of the run closes further rounds
    assert estimate.every == pytest.approx(last.step / last.rounds_closed, rel=0.2)
    read = 6 if hosts == 3 else 8  # models in a round
    assert estimate.price == pytest.approx(10_000 / estimate.every * read * 64e-5 * 0.5)
    assert estimate.seconds == 10_000


def test_a_plan_leaves_out_periods_that_are_too_short():
    clock = Clock(np.full(4, 1.0), 0.05, 1e6)
    candidates = [Candidate("diloco", None, period) for period in (5, 20, 500)]
    made = [estimate_for_bucket(c, clock, 1e7, 1000, 0.09, 2.5e6, 4) for c in candidates]
    assert [e.candidate.period for e in distinct(made)] == [20, 500]
    assert distinct([estimate_for_bucket(candidates[0], clock, 1e7, 10, 0.09, 2.5e6, 4)]) == []


@pytest.mark.parametrize("steps", [7, 10])
def test_the_last_round_closes_and_the_run_can_go_on(steps, tmp_path):
    keys = config(algorithm={"name": "local_sgd", "period": 10}, steps=steps)
    bucket = decentral.run(keys, over={"quorum": 4}, out=tmp_path, auto_resume=True)
    assert weights(bucket).tolist() == pytest.approx(
        weights(decentral.run(keys)).tolist(), abs=1e-9
    )
    longer = decentral.run(
        keys, over={"quorum": 4}, out=tmp_path, auto_resume=True, steps=steps + 5
    )
    assert [*longer.metrics.rounds_closed] == [1, 2]
