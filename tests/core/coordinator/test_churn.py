"""Under churn and losses, the mean of the live workers follows its closed forms.

`tests/helpers/churn.py` checks them at every mixing and at every change of the members.
The tests run it for 1,000 steps.
"""

import pytest
import torch

from decentral.config.reading import load
from decentral.engines.coordinator.run_coordinator import RunCoordinator
from decentral.engines.preflight import prepare
from tests.helpers import churn

STEPS = 1_000
ROUND_OFF = 1e-12  # 1e-16 of the largest parameter for each of 16 summands, and to spare


@pytest.mark.system
def test_lost_exchanges_and_churn_keep_the_live_mean():
    row = churn.measure("ring", "rare", "exchanges", STEPS)
    assert row["steps"] == STEPS
    assert row["changes"] > 100
    # Away: 5% on average; the time between two changes of a worker is 10 steps away, 200 there, so
    # 16 workers are 16,000 worker-steps of some 75 absences: a deviation of about 0.008.
    assert row["away"] == pytest.approx(0.05, abs=0.025)
    assert 0 < row["mixing_error"] < ROUND_OFF
    assert 0 < row["change_error"] < ROUND_OFF


@pytest.mark.system
@pytest.mark.nightly
def test_lost_messages_move_the_mean_as_far_as_their_variance_says():
    """The squared drift of ten coordinates, in units of its variance, is chi-squared with ten
    degrees of freedom. Divided by ten, it is between 0.2 and 2.6 in 99% of the cases.
    """
    row = churn.measure("ring", "rare", "messages", STEPS)
    assert 0.2 < row["drift_deviations"] ** 2 < 2.6
    assert row["drift"] > 1e-3
    assert row["change_error"] < ROUND_OFF


@pytest.mark.slow
def test_the_check_sees_a_mean_that_moves():
    """Losing single messages moves the mean, by far more than round-off."""
    script = [{"kind": "lose", "probability": 0.05, "of": "messages"}]
    config = churn.CONFIG | {"steps": 50, "topology": {"name": "ring"}, "faults": script}
    engine = churn.WatchedSimulator(prepare(load(config)), 50)
    list(RunCoordinator(engine.experiment, engine).records())
    assert engine.mixing_error > 1e-6


@pytest.mark.slow
def test_without_learning_the_live_workers_reach_consensus():
    """With lr 0, lost exchanges, and six workers that leave one by one."""
    script = [{"kind": "kill", "worker": w, "step": 3 * w + 2} for w in range(6)]
    script += [{"kind": "lose", "probability": 0.05}]
    config = churn.CONFIG | {
        "steps": 400,
        "topology": {"name": "ring"},
        "optimizer": {"name": "sgd", "lr": 0.0},
        "faults": script,
        "on_worker_failure": "shrink",
    }
    engine = churn.WatchedSimulator(prepare(load(config)), 400)
    start = torch.randn(16, 10, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    engine.replica.x.copy_(start)
    list(RunCoordinator(engine.experiment, engine).records())
    assert engine.members == tuple(range(6, 16))
    assert engine.change_error < ROUND_OFF
    assert engine.mixing_error < ROUND_OFF
    assert engine.left == 6
    x = engine.replica.x
    torch.testing.assert_close(x, x.mean(0).expand(10, 10), rtol=0, atol=1e-9)
    assert (x.mean(0) - start.mean(0)).abs().max() > 1e-3  # the leavers took their deviation along
