"""Step rules of users that do not take one gradient and one average in each step."""

import numpy as np
import pytest

import decentral
from decentral.algorithms import StepRule


class Rule(StepRule):
    requires = "doubly stochastic"


def metrics_of(small, algorithm):
    config = small | {"steps": 8, "record": {"every": 1}, "checkpoint": {}}
    return decentral.run(config | {"algorithm": algorithm}).metrics


class Skips(Rule):
    def step(self, replica):
        replica.local_step()
        if replica.step % 2:
            replica.average()


def test_a_rule_need_not_average_in_every_step(small):
    expected = metrics_of(small, {"name": "gossip_sgd", "gossip_period": 2})
    found = metrics_of(small, {"name": Skips})
    for column in ("loss", "consensus_distance", "bytes_sent"):
        np.testing.assert_array_equal(found[column], expected[column])


class Twice(Rule):
    def step(self, replica):
        replica.gradient()
        replica.local_step()
        replica.average()


def test_two_gradients_in_a_step_take_twice_the_time_and_do_not_double_the_loss(small):
    expected, found = metrics_of(small, {"name": "gossip_sgd"}), metrics_of(small, {"name": Twice})
    np.testing.assert_array_equal(found.loss, expected.loss)
    np.testing.assert_allclose(found.sim_time_s - expected.sim_time_s, 1e-3 * found.step)


class Pauses(Rule):
    def step(self, replica):
        if replica.step % 2 == 0:
            replica.local_step()
        replica.average()


def test_a_step_without_a_gradient_has_the_loss_of_the_one_before(small):
    loss = metrics_of(small, {"name": Pauses}).loss.to_numpy()
    np.testing.assert_array_equal(loss[1::2], loss[::2])


class Rebinds(Rule):
    def step(self, replica):
        replica.x = replica.x - replica.lr * replica.gradient()


class RebindsData(Rule):
    def step(self, replica):
        replica.x.data = replica.x - replica.lr * replica.gradient()


class InPlace(Rule):
    def step(self, replica):
        replica.x -= replica.lr * replica.gradient()
        replica.average()


@pytest.mark.parametrize("rule", [Rebinds, RebindsData])
def test_a_rule_must_change_the_model_in_place(small, rule):
    small["optimizer"] = {"name": "sgd", "lr": 0.1}
    expected = metrics_of(small, {"name": "gossip_sgd"})
    np.testing.assert_allclose(metrics_of(small, {"name": InPlace}).loss, expected.loss, rtol=1e-12)
    with pytest.raises(decentral.UserError, match=r"replica\.x\.copy_"):
        metrics_of(small, {"name": rule})
