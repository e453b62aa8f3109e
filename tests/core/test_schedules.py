"""When workers average: gossip periods, groups, and schedules that adapt."""

from dataclasses import replace

import numpy as np
import pytest
import torch

import decentral
from decentral import topology as topologies
from decentral.algorithms import PRESETS
from decentral.algorithms.schedules import (
    ConsensusControl,
    Hierarchical,
    PostLocal,
    QuadraticRule,
)
from decentral.algorithms.selection import SCHEDULED_BY_PERIOD
from decentral.core.segment import Averaging, Segment
from tests.helpers.harness import D, N, Quadratic, local_steps, matching, replica_of, ring, run


def test_gossip_at_every_fourth_step_takes_the_topology_turn_by_turn():
    pairs, x = matching(), np.zeros((N, D))
    for turn in range(3):
        x = pairs.matrix(turn).toarray() @ local_steps(Quadratic(), x, 4)
    x = local_steps(Quadratic(), x, 2)
    algorithm = replace(PRESETS["gossip_sgd"](), gossip_period=4)
    replica = run(algorithm, Quadratic(), 14, pairs)
    np.testing.assert_allclose(replica.x, x, rtol=1e-12)


def test_hierarchical_by_hand():
    groups = np.zeros((N, N))
    groups[:3, :3], groups[3:, 3:] = 1 / 3, 1 / 2  # five workers in two groups
    x = np.zeros((N, D))
    for k in range(13):
        x = local_steps(Quadratic(), x, 1)
        if (k + 1) % 6 == 0:
            x = np.full((N, N), 1 / N) @ x
        elif (k + 1) % 2 == 0:
            x = groups @ x
    algorithm = PRESETS["hierarchical_sgd"](period=6, group_period=2, groups=2)
    replica = run(algorithm, Quadratic(), 13)
    np.testing.assert_allclose(replica.x, x, rtol=1e-12)
    # Two all-reduces of everyone, four of each group: 2 (k-1) messages' worth each.
    assert replica.comm.bytes_sent == (2 * 8 + 4 * (4 + 2)) * D * 8


def test_hierarchical_with_one_group_is_local_sgd():
    algorithm = PRESETS["hierarchical_sgd"](period=12, group_period=3, groups=1)
    local = run(PRESETS["local_sgd"](period=3), Quadratic(), 10)
    np.testing.assert_allclose(run(algorithm, Quadratic(), 10).x, local.x, rtol=1e-13)


def test_groups_may_gossip_in_between():
    mixing, groups, x = ring().matrix(0).toarray(), np.zeros((N, N)), np.zeros((N, D))
    groups[:3, :3], groups[3:, 3:] = 1 / 3, 1 / 2
    for k in range(7):
        x = (groups if (k + 1) % 3 == 0 else mixing) @ local_steps(Quadratic(), x, 1)
    schedule = Hierarchical(period=100, group_period=3, groups=2)
    replica = run(replace(PRESETS["gossip_sgd"](), schedule=schedule), Quadratic(), 7, ring())
    np.testing.assert_allclose(replica.x, x, rtol=1e-12)


def test_consensus_control_averages_when_the_distance_passes_its_fraction():
    schedule = ConsensusControl(fraction=2.0, every=3)
    assert [schedule.next_watch(k) for k in (0, 2, 3)] == [2, 2, 5]
    assert schedule.next_average(0) is None
    schedule.watch(2, consensus_distance=0.39, gradient_norm=2.0, lr=0.1)  # 2 x 0.1 x 2 = 0.4
    assert schedule.next_average(3) is None
    schedule.watch(5, consensus_distance=0.31, gradient_norm=0.0, lr=0.1)  # phi = 1.5: 0.3
    assert schedule.state["gradient_norm"] == 1.5
    assert schedule.next_average(6) == 6
    assert schedule.next_average(7) is None


def test_the_change_by_mixing_estimates_the_consensus_distance():
    """This is exact on the complete graph, and holds in expectation elsewhere.

    4,000 draws give a standard error of 1%.
    """
    x = torch.randn(N, 4000, dtype=torch.float64, generator=torch.Generator().manual_seed(5))
    distance = (x - x.mean(0)).square().sum(1).mean().sqrt()
    for name, tolerance in (("complete", 1e-12), ("ring", 0.02), ("star", 0.02)):
        topology = topologies.build(N, name)
        mixed = torch.from_numpy(topology.matrix(0).toarray()) @ x
        moved = (mixed - x).square().sum(1).mean().sqrt()
        np.testing.assert_allclose(moved * topology.disagreement(0), distance, rtol=tolerance)


def test_a_watched_segment_reports_the_change_by_mixing_and_the_gradient():
    problem = Quadratic()
    replica = replica_of(PRESETS["gossip_sgd"](), problem, ring())
    replica.run_steps(Segment(0, 4, Averaging.NEIGHBOURS, False, False))
    x = replica.x.numpy().copy()
    report = replica.run_steps(
        Segment(4, 5, Averaging.NEIGHBOURS, False, False, informs_schedule=True)
    )
    half = local_steps(problem, x, 1)
    moved = ((ring().matrix(0) @ half - half) ** 2).sum(1)
    assert report.moved is not None
    assert report.gradient_square is not None
    np.testing.assert_allclose(report.moved, moved, rtol=1e-9)
    gradient = problem.a.numpy() * (x - problem.c.numpy())
    np.testing.assert_allclose(report.gradient_square, (gradient**2).sum(1), rtol=1e-12)
    silent = replica.run_steps(Segment(5, 6, Averaging.NEIGHBOURS, False, False))
    assert silent.moved is None
    assert silent.gradient_square is None


def test_post_local_starts_when_told_or_when_the_learning_rate_first_decays():
    told = PostLocal(period=4, start=6)
    told.observe(-1, 0.0, 0.1)
    averages = []
    for k in range(16):
        if told.next_average(k) == k:
            averages.append(k)
            told.observe(k, 1.0, 0.1)
    assert averages == [0, 1, 2, 3, 4, 5, 7, 11, 15]
    decayed = PostLocal(period=4)
    for step, lr in enumerate((0.05, 0.1, 0.1), start=-1):  # a warm-up is no decay
        decayed.observe(step, 1.0, lr)
    assert decayed.next_average(2) == 2
    decayed.observe(2, 1.0, 0.09)
    assert decayed.next_average(3) == 3
    assert decayed.next_average(4) == 7


def test_qsr_sets_the_period_from_the_next_learning_rate():
    schedule = QuadraticRule(base_period=4, alpha=0.2)
    for step, lr in ((-1, 0.01), (3, 0.03), (7, 0.05)):  # warming up: H_base
        schedule.observe(step, 1.0, lr)
        assert schedule.next_average(step + 1) == step + 4
    schedule.observe(11, 1.0, 0.05)
    assert schedule.period == 16  # (0.2 / 0.05)^2
    assert schedule.next_average(12) == 27
    schedule.observe(27, 1.0, 0.04)
    assert schedule.period == 25
    schedule.observe(52, 1.0, 0.15)
    assert schedule.period == 4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "averages"),
    [
        ({"name": "qsr", "base_period": 4, "alpha": 0.2}, 10),  # (0.2 / 0.1)^2 = 4 to the end
        ({"name": "post_local_sgd", "period": 8}, 30 + 2),  # 0 to 29, and then 31 and 39
    ],
)
def test_a_run_that_warms_up_averages_as_often_as_it_should(quick, algorithm, averages):
    """The learning rate rises over 20 steps and falls at step 30."""
    quick |= {
        "steps": 40,
        "algorithm": algorithm,
        "lr_schedule": {"name": "step", "milestones": [10], "gamma": 0.99, "warmup": 20},
    }
    result = decentral.run(quick)
    parameters = sum(p.numel() for p in result.model.parameters())
    all_reduce = 2 * (quick["workers"] - 1) * parameters * 8
    assert result.metrics.bytes_sent.iloc[-1] == averages * all_reduce


@pytest.mark.slow
@pytest.mark.parametrize("name", SCHEDULED_BY_PERIOD)
def test_a_schedule_replaces_the_period(name):
    config = {"workers": 3, "steps": 8, "task": "quadratic", "topology": "ring"}
    config["optimizer"] = {"name": "sgd", "lr": 0.01}
    schedule = {"name": "post_local", "period": 3, "start": 2}
    alone = decentral.run(config, algorithm={"name": name, "schedule": schedule})
    beside = decentral.run(config, algorithm={"name": name, "schedule": schedule, "period": 7})
    assert alone.summary["final"]["loss"] == beside.summary["final"]["loss"]
