"""A user's step rule is the same method in the simulator, on a cluster and after a resume."""

from collections import deque

import pytest
import torch
from torch import nn

import decentral
from decentral.algorithms import PRESETS, StepRule, typical
from decentral.algorithms.independence import require_independent_workers
from decentral.errors import UserError

RUN = {
    "workers": 3,
    "steps": 8,
    "task": {"name": "quadratic", "dim": 3},
    "optimizer": {"name": "sgd", "lr": 0.1},
    "topology": "ring",
    "record": {"every": 2},
}


def rule_with(direction):
    class Own(StepRule):
        requires = "doubly stochastic"

        def step(self, replica):
            replica.descend(direction(replica.gradient(), replica))
            replica.average()

    return Own


def mean_norm(gradient, replica):
    replica.mean_(norm := gradient.norm(dim=-1, keepdim=True))
    return norm


@pytest.mark.parametrize(
    "direction",
    [
        lambda g, _: g / g.norm(),
        lambda g, _: g - g.mean(dim=0),
        lambda g, _: g * (100 / g.norm()).clamp(max=1),
        lambda g, _: g / g.abs().max() + torch.randn_like(g),
        lambda g, _: g / g.numel(),
        lambda g, replica: g / mean_norm(g, replica).sum(),
    ],
)
def test_a_rule_that_couples_the_rows_is_refused(direction):
    with pytest.raises(UserError, match="depends on the other rows"):
        decentral.run(RUN, algorithm=rule_with(direction))


@pytest.mark.parametrize(
    "direction",
    [
        lambda g, _: g / g.norm(dim=-1, keepdim=True),
        lambda g, _: g.sign() + torch.randn_like(g),
        lambda g, replica: g / replica.comm.n,
        lambda g, replica: g / mean_norm(g, replica).max(),
        lambda g, replica: replica.comm.mix(g, replica.step),
    ],
)
def test_a_rule_for_the_last_axis_runs(direction):
    assert decentral.run(RUN, algorithm=rule_with(direction)).summary["status"] == "done"


@pytest.mark.parametrize("name", PRESETS)
def test_the_built_in_rules_pass_the_check(name):
    algorithm = PRESETS[name](**typical(PRESETS[name]))
    if not algorithm.rule.asynchronous:
        require_independent_workers(algorithm)


def inside_mixing(replica):
    with replica.mixing(replica.x):
        pass


@pytest.mark.parametrize(
    "average", [lambda r: r.mix_(r.x), lambda r: r.mean_(r.x), inside_mixing], ids=range(3)
)
def test_averaging_x_by_hand_measures_it_and_averages_the_buffers(average):
    class Own(StepRule):
        requires = "doubly stochastic"

        def step(self, replica):
            replica.local_step()
            average(replica)

    x = torch.randn(48, 4, generator=torch.Generator().manual_seed(0))
    model = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 1))
    task = decentral.Task(model, nn.MSELoss(), (x, x[:, :1]), (x, x[:, :1]))
    keys = {"task": task, "task.batch_size": 4, "dtype": "float64"}
    own, built_in = (decentral.run(RUN, algorithm=each, **keys) for each in (Own, "gossip_sgd"))
    for column in "consensus_distance", "eval_loss_workers":
        assert own.summary["final"][column] == pytest.approx(built_in.summary["final"][column])


class Remembering(StepRule):
    requires = "doubly stochastic"

    def __init__(self):
        self.count = 0
        self.recent = deque(maxlen=2)

    def step(self, replica):
        self.count += 1
        self.recent.append(replica.gradient().clone())
        replica.descend(sum(self.recent) / self.count)
        replica.average()


def test_a_resume_continues_the_attributes_of_a_rule(tmp_path):
    config = RUN | {"algorithm": Remembering, "checkpoint": {"every": 4}}
    decentral.run(config, steps=4, out=tmp_path)
    resumed = decentral.run(config, out=tmp_path, auto_resume=True)
    assert resumed.metrics.loss.tolist() == decentral.run(config).metrics.loss.tolist()
