"""The simulator has workers that exchange through a bucket, as sites do."""

import numpy as np
import pytest
import torch
from torch import nn

import decentral
from decentral.clock.clock import Clock
from decentral.clock.site_queue import SiteQueue
from decentral.sites import Bucket
from decentral.sites.outer import Turn
from decentral.tools.plan.buckets import distinct, estimate_for_bucket
from decentral.tools.plan.candidates import Candidate

TOGETHER = {"quorum": 4, "grace_s": 0, "delay": 0}
DILOCO = {"name": "diloco", "period": 10}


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


def events(async_events, kind):
    return [(m.worker, m.round) for m in async_events if m.kind == kind]


def test_rounds_by_hand():
    """Steps take 1 and 3 s. A round takes 4 steps, and the slow worker joins in with what it has.

    look_s is 1, so a file is seen after 0.5 s. An upload needs 0.25 s.
    """
    over = Bucket("", quorum=1, grace_s=5)
    queue = SiteQueue(2, [Turn(0)], 4, over, lambda i, _: [1, 3][i], lambda i, size: size / 4, [1])
    # The fast worker sends at 4. At 4.75 the slow one sees it, and sends after its second step, at
    # 6. The round is closed at 4.75 + 5. Both have read the other's file at 9.75 + 0.5 + 0.25.
    async_events = queue.run(6)
    assert events(async_events, "send") == [(0, 0), (1, 0)]
    assert queue.time_s == 9
    assert queue.rounds == 0
    async_events = queue.run(8)  # until 12 s
    assert events(async_events, "count") == [(0, 0), (1, 0)]
    assert next(m.worker for m in async_events if m.kind == "take") == 0
    # At 11 the fast worker has 7 steps since it last sent, so it sends at once.
    assert events(async_events, "send")[0] == (0, 1)
    assert queue.workers_per_round == 2


def test_nobody_waits_unless_asked_to():
    """Three workers take 10 steps a second, one takes 2.5."""
    slow = {"faults": [{"kind": "slow", "worker": 3, "factor": 4.0}]}
    free = decentral.run(config(over={"grace_s": 0.5}) | slow)
    assert free.metrics.sim_time_s.iloc[-1] == pytest.approx(4 * 60 / 32.5, rel=0.03)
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


@pytest.mark.parametrize(("period", "fragments"), [(200, 1), (20, 1), (20, 4)])
def test_a_plan_knows_how_often_rounds_really_close(period, fragments):
    """4 hosts take steps of 1 s, and read 3 messages of 10 MB with 1 MB/s: 30 s."""
    clock = Clock(np.full(4, 1.0), 0.05, 1e6)
    candidate = Candidate("diloco", None, period, fragments)
    estimate = estimate_for_bucket(candidate, clock, 1e7, 10_000, price_per_gb=0.5)
    turns = [Turn(period - (fragment + 1) * candidate.every) for fragment in range(fragments)]
    sizes = [round(1e7 / fragments)] * fragments
    seconds = clock.compute_s_of, clock.bucket_s
    queue = SiteQueue(4, turns, period, Bucket(""), *seconds, sizes)
    queue.run(2000)
    assert estimate.every == pytest.approx(2000 / queue.rounds, rel=0.15)
    assert estimate.price == pytest.approx(10_000 / estimate.every * 4 * 3 * 0.01 * 0.5)
    assert estimate.seconds == 10_000


def test_a_plan_leaves_out_periods_that_are_too_short():
    clock = Clock(np.full(4, 1.0), 0.05, 1e6)
    candidates = [Candidate("diloco", None, period) for period in (5, 20, 500)]
    made = [estimate_for_bucket(c, clock, 1e7, 1000, 0.09) for c in candidates]
    assert [e.candidate.period for e in distinct(made)] == [20, 500]
    assert distinct([estimate_for_bucket(candidates[0], clock, 1e7, 10, 0.09)]) == []
