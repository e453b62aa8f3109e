"""SCAFFOLD, ProxSkip, FedProx and EXTRA, each against its paper's own form of the equations."""

from dataclasses import replace

import numpy as np
import pytest
import torch

import decentral
from decentral import UserError
from decentral import topology as topologies
from decentral.algorithms import PRESETS
from decentral.algorithms.other_names import OTHER_NAMES
from decentral.algorithms.schedules import AtRandom
from decentral.algorithms.selection import choose_algorithm
from decentral.config.reading import load, parse_overrides
from decentral.core.schedules import Every
from decentral.core.segment import Segment
from decentral.engines.experiment import build
from tests.helpers.command_line import call
from tests.helpers.harness import D, N, Quadratic, replica_of, ring, run

LR, W = 0.1, ring().matrix(0).toarray()
A, C = Quadratic().a.numpy(), Quadratic().c.numpy()
OPTIMUM = (A * C).sum(0) / A.sum(0)
CONFIG = {"workers": N, "steps": 1, "task": "quadratic", "optimizer": {"name": "sgd", "lr": LR}}


def gradient(x):
    return A * (x - C)


def with_rates(algorithm, rates):
    """The replica after a step with each of these learning rates."""
    replica = replica_of(algorithm, Quadratic())
    for step, lr in enumerate(rates):
        replica.optimizer.param_groups[0]["lr"] = lr
        everyone = algorithm.schedule.next_average(step) == step
        replica.run_steps(Segment(step, step + 1, algorithm.between, everyone, False))
    return replica


@pytest.mark.parametrize("rates", [[LR] * 12, np.linspace(0.3, 0.02, 12)])
def test_scaffold_by_hand_with_the_control_variates_of_a_server(rates):
    x, own, server = np.zeros(D), np.zeros((N, D)), np.zeros(D)
    for of_round in np.reshape(rates, (4, 3)):
        y = np.tile(x, (N, 1))
        for lr in of_round:
            y = y - lr * (gradient(y) - own + server)
        new = own - server + (x - y) / of_round.sum()
        x, own, server = y.mean(0), new, server + (new - own).mean(0)
    replica = with_rates(PRESETS["scaffold"](period=3), rates)
    np.testing.assert_allclose(replica.x, np.tile(x, (N, 1)), rtol=1e-12)
    np.testing.assert_allclose(replica.state["correction"], server - own, rtol=1e-10)


def test_proxskip_by_hand():
    algorithm, p, averages = PRESETS["proxskip"](probability=0.3), 0.3, 0
    x, h = np.zeros((N, D)), np.zeros((N, D))
    for step in range(20):
        x = z = x - LR * (gradient(x) - h)
        if algorithm.schedule.next_average(step) == step:
            x, averages = np.tile(z.mean(0), (N, 1)), averages + 1
        h = h + p / LR * (x - z)
    replica = run(algorithm, Quadratic(), 20)
    np.testing.assert_allclose(replica.x, x, rtol=1e-12)
    assert 2 < averages < 12
    assert replica.comm.bytes_sent == averages * 2 * (N - 1) * D * 8


def test_fedprox_by_hand():
    x = np.zeros((N, D))
    for step in range(11):
        if step % 4 == 0:
            x = last = np.tile(x.mean(0), (N, 1))
        x = x - LR * (gradient(x) + 0.7 * (x - last))
    replica = run(PRESETS["fedprox"](period=4, mu=0.7), Quadratic(), 11)
    np.testing.assert_allclose(replica.x, x, rtol=1e-12)


def test_extra_by_hand_in_its_form_with_two_steps():
    old, twice = np.zeros((N, D)), np.eye(N) + W
    x = W @ old - LR * gradient(old)
    for _ in range(8):
        old, x = x, twice @ x - twice / 2 @ old - LR * (gradient(x) - gradient(old))
    np.testing.assert_allclose(run(PRESETS["extra"](), Quadratic(), 9, ring()).x, x, rtol=1e-12)


EXACT = {
    "scaffold": PRESETS["scaffold"](period=5),
    "proxskip": PRESETS["proxskip"](probability=0.2),
    "extra": PRESETS["extra"](),
    "extra with global averages": replace(PRESETS["extra"](), schedule=Every(7)),
}
BIASED = {
    "local_sgd": PRESETS["local_sgd"](period=5),
    "fedprox": PRESETS["fedprox"](period=5, mu=1.0),
    "gossip_sgd": PRESETS["gossip_sgd"](),
}


@pytest.mark.parametrize("name", EXACT | BIASED)
def test_with_exact_gradients_only_corrected_methods_reach_the_optimum(name):
    x = run((EXACT | BIASED)[name], Quadratic(), 600, ring()).x.numpy()
    off = np.abs(x - OPTIMUM).max()
    assert off < 1e-10 if name in EXACT else np.abs(x.mean(0) - OPTIMUM).max() > 1e-3


@pytest.mark.parametrize("name", ["scaffold", "proxskip"])
def test_corrections_whose_mean_is_not_zero_leave_no_bias(name):
    """That is what remains when a worker has left, or after rounding."""
    replica = replica_of(algorithm := EXACT[name], Quadratic())
    replica.state["correction"] = torch.ones(N, D, dtype=torch.float64)
    for step in range(600):
        everyone = algorithm.schedule.next_average(step) == step
        replica.run_steps(Segment(step, step + 1, algorithm.between, everyone, False))
    np.testing.assert_allclose(replica.x.mean(0), OPTIMUM, rtol=1e-10)


@pytest.mark.parametrize("name", ["scaffold", "proxskip"])
def test_steps_with_a_learning_rate_of_zero_keep_the_corrections(name):
    before = with_rates(EXACT[name], [LR] * 20).state["correction"]
    after = with_rates(EXACT[name], [LR] * 20 + [0.0] * 20).state["correction"]
    assert before.any()
    assert torch.equal(before, after)


def test_the_consensus_distance_is_that_of_the_corrected_models():
    replica = run(EXACT["scaffold"], Quadratic(), 600)
    report = replica.run_steps(Segment(600, 605, EXACT["scaffold"].between, True, record=True))
    assert report.deviation.max() < 1e-20


def test_the_coin_has_its_probability_and_follows_the_seed():
    def averages(seed):
        config = load(
            CONFIG | {"seed": seed, "algorithm": {"name": "proxskip", "probability": 0.1}}
        )
        schedule, found = choose_algorithm(config).schedule, [-1]
        while len(found) <= 1000:
            found.append(schedule.next_average(found[-1] + 1))
        assert all(schedule.next_average(step) == step for step in found[1:20])
        return found

    assert averages(1) != averages(0) == averages(0)
    assert averages(0)[-1] == pytest.approx(10_000, rel=0.1)  # three standard deviations
    assert [AtRandom(1.0).next_average(step) for step in range(5)] == [*range(5)]


def test_extra_takes_any_symmetric_matrix_without_the_eigenvalue_minus_one():
    build(load(CONFIG | {"workers": 4, "algorithm": "extra", "topology": "ring"}))  # d2 refuses it
    with pytest.raises(UserError, match="extra needs a symmetric W"):
        build(load(CONFIG | {"algorithm": "extra", "topology": "exponential"}))
    swap = replace(topologies.build(2, "ring"))
    swap.matrices[0].data[:] = [0, 1, 1, 0]
    with pytest.raises(UserError, match="all eigenvalues of W above -1, but"):
        topologies.require(swap, PRESETS["extra"]().rule.requires, "extra")


@pytest.mark.parametrize("other", OTHER_NAMES, ids=lambda other: other.names[0])
def test_a_name_of_other_papers_gets_keys_that_work(other):
    for name in other.names:
        assert name not in PRESETS
        with pytest.raises(UserError, match=f"another name here.*{other.keys[0]}"):
            decentral.run(CONFIG, algorithm=name.upper().replace("_", "-"))
    keys = parse_overrides([*other.keys])
    config = load(CONFIG | {"topology": {"name": "ring"}}, keys)
    assert build(config).algorithm.name == keys["algorithm.name"]


def test_the_command_methods_knows_these_names(capsys):
    assert "algorithm.name=gradient_tracking" in call(capsys, "methods", "DIGing", code=2)
