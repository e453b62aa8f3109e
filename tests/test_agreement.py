"""Every method gives the same run on processes that exchange messages as in the simulator.

This is the one comparison of all methods. test_engines.py repeats it for some of them on Ray, and
test_wrapper.py through `decentral.wrap`.
"""

from typing import Any
from unittest import mock

import numpy as np
import pandas
import pytest
import torch.distributed as dist
from meeting import hosting, meetings
from processes import run_on_ranks
from runs import small_config

from decentral.algorithms import PRESETS
from decentral.config.reading import load
from decentral.coordinator import Coordinator
from decentral.engines.member import Member
from decentral.engines.sim import Simulator
from decentral.experiment import build
from decentral.training.segment import joined

pytestmark = pytest.mark.slow

WORKERS = 4
CONFIG = small_config() | {
    "steps": 16,
    "lr_schedule": {"name": "step", "milestones": [7], "gamma": 0.5},
    "record": {"every": 4},
    "checkpoint": {},
}
PLAIN_SGD = {"optimizer": {"name": "sgd", "lr": 0.1}}  # for methods with a momentum of their own
PATH = {"topology": {"name": "path"}}
PUSH = {"topology": {"name": "star", "weights": "push"}}  # not regular, so that weights matter
MLP = {"name": "digits", "model": {"name": "mlp", "hidden": [6, 6]}, "batch_size": 4}
# The options of each method, and what else differs from CONFIG.
METHODS = {
    "parallel_sgd": ({}, {}),
    "local_sgd": ({"period": 5}, {}),
    "post_local_sgd": ({"period": 4}, {}),
    "qsr": ({"base_period": 2, "alpha": 0.2}, {}),
    "hierarchical_sgd": ({"period": 8, "group_period": 2, "groups": 2}, {}),
    "slowmo": ({"period": 5}, {}),
    "diloco": ({"period": 5}, {}),
    "streaming_diloco": (
        {"period": 6, "fragments": 2, "delay": 2, "wire": {"name": "int8"}},
        {},
    ),
    "sparseloco": ({"period": 4, "density": 0.4, "clip_changes": 1.0}, {}),
    "isoloco": ({"period": 5}, {"task": MLP}),
    "gossip_sgd": ({"wire": {"name": "int8"}, "gossip_period": 2}, {}),
    "gossip_pga": (
        {"period": 5, "clip_changes": 1.0},
        {"topology": {"name": "one_peer_exponential"}},
    ),
    "gossip_aga": ({"initial_period": 2, "warmup": 6}, {}),
    "consensus_control": ({"fraction": 0.05, "every": 3}, {}),
    "gossip_cta": ({}, {}),
    "gradient_tracking": ({}, {}),
    "gt_pga": ({"period": 5}, {}),
    "d2": ({}, PATH),
    "qg_dsgdm": ({}, PLAIN_SGD),
    "momentum_tracking": ({}, PLAIN_SGD),
    "gut": ({}, PLAIN_SGD),
    "qg_gutm": ({}, PLAIN_SGD),
    "dpa": ({"steps": 16, "a": 0.5}, PLAIN_SGD),
    "dpa_1g": ({"steps": 16, "a": 0.5, "pause": 3}, PLAIN_SGD),
    "decentlam": ({}, PLAIN_SGD),
    "sgp": ({}, PUSH),
    "relay_sgd": ({}, PATH),
    "noloco": ({"period": 3}, {}),
    "gasloc": (
        {"period": 6, "fragments": 2, "delay": 2, "wire": {"name": "int8"}},
        {"topology": {"name": "random_matchings"}},
    ),
    "choco_sgd": (
        {"compression": {"name": "random_k", "fraction": 0.4}, "consensus_step": 0.4},
        {},
    ),
    "zo_sgd": ({"directions": 3, "mu": 0.01}, {}),
    "cbo": ({"neighbours": True}, PLAIN_SGD),
}
FAULTS = {
    "lost exchanges": {
        "algorithm": {"name": "gradient_tracking", "gossip_period": 2},
        "topology": {"name": "random_matchings"},
        "faults": [{"kind": "lose", "probability": 0.3, "of": "exchanges"}],
    },
    "lost messages": {
        "algorithm": {"name": "sgp"},
        "faults": [{"kind": "lose", "probability": 0.3, "of": "messages"}],
        **PUSH,
    },
}
OPTIMIZERS = {
    "muon": {
        "algorithm": {"name": "gossip_pga", "period": 5},
        "task": MLP,
        "optimizer": {
            "matrices": {"name": "muon", "lr": 0.02},
            "others": {"name": "adamw", "lr": 0.003},
        },
    },
    "all that changes a gradient or its step": {
        "algorithm": {"name": "gossip_pga", "period": 5},
        "task": MLP,
        "optimizer": {
            "name": "adamw",
            "lr": 0.01,
            "weight_decay": 0.1,
            "weight_decay_exclude": "norms_and_biases",
        },
        "lr_schedule": {"name": "linear_to_zero", "warmup": 5},
        "gradient": {"clip_norm": 0.5, "accumulate": 2},
        "scale_lr": {"rule": "sqrt", "reference_batch": 8},
    },
    "unequal pace": {
        "algorithm": {"name": "local_sgd", "period": 5},
        "optimizer": {"name": "adamw", "lr": 0.01},
        "faults": [{"kind": "slow", "worker": 1, "factor": 2.5}],
        "pace": "by_speed",
    },
    "unequal pace with muon": {
        "algorithm": {"name": "streaming_diloco", "period": 6, "fragments": 3, "delay": 2},
        "task": MLP,
        "optimizer": {
            "matrices": {"name": "muon", "lr": 0.02},
            "others": {"name": "adamw", "lr": 0.003},
        },
        "faults": [{"kind": "slow", "worker": 1, "factor": 2.5}],
        "pace": "by_speed",
    },
    "outer adamw": {
        "algorithm": {
            "name": "streaming_diloco",
            "period": 4,
            "fragments": 2,
            "delay": 1,
            "outer": {"name": "adamw", "lr": 0.01},
        },
    },
}
OWN_MODELS = {
    "own layers": {
        "algorithm": {"name": "gossip_cta"},
        "task": {"name": "own_layers:task", "batch_size": 6},
    },
    "own layers in a module for each worker": {
        "algorithm": {"name": "gossip_pga", "period": 5, "wire": {"name": "int8"}},
        "task": {"name": "own_layers:task", "stacks": False, "batch_size": 6},
        "optimizer": {"name": "sgd", "lr": 0.01},
    },
}
ASYNCHRONOUS = ("ad_psgd", "a2cid2")  # the machine decides who meets when: test_asynchronous.py


class OneProcess:
    """The engine of a process that is one worker. Each process runs its own coordinator."""

    ahead_s, absent = 0.0, {}
    members = tuple(range(WORKERS))

    def __init__(self, member):
        self._member = member

    def run(self, segment, ahead=()):
        reports = [None] * WORKERS
        dist.all_gather_object(reports, self._member.run([segment])[0][0])
        return joined(reports)

    def evaluate(self):
        return {}, {}


@mock.patch("decentral.algorithms.selection.check_topology")  # slow, and the simulator does it too
def run_all(rank, configs, ports, _):
    """The records of each run, and this worker's model at its end."""
    ends = []
    for config, port in zip(configs, ports, strict=True):
        experiment = build(load(config))
        member = Member(experiment, rank, meetings(port, rank))
        member.meet()
        engine: Any = OneProcess(member)
        records = list(Coordinator(experiment, engine).run())
        ends.append((records, member._trained.x.numpy()))
    return ends


CASES = {
    name: CONFIG | changes | {"algorithm": {"name": name, **options}}
    for name, (options, changes) in METHODS.items()
} | {name: CONFIG | changes for name, changes in (FAULTS | OPTIMIZERS | OWN_MODELS).items()}


@pytest.fixture(scope="module")
def processes():
    """By case: the records, and the workers' models, [n, D]."""
    with hosting(WORKERS, len(CASES)) as ports:
        ends = run_on_ranks(WORKERS, run_all, list(CASES.values()), ports)
    return {
        name: (ends[0][number][0], np.stack([end[number][1] for end in ends]))
        for number, name in enumerate(CASES)
    }


def test_all_methods_are_compared():
    assert [*METHODS, *ASYNCHRONOUS] == list(PRESETS)


@pytest.mark.parametrize("name", CASES)
def test_processes_give_the_simulated_run(processes, name):
    simulator = Simulator(experiment := build(load(CASES[name])))
    simulated = list(Coordinator(experiment, simulator).run())
    records, x = processes[name]
    np.testing.assert_allclose(x, simulator.replica.x, rtol=1e-9, atol=1e-11)
    ours, theirs = (
        pandas.DataFrame([record for record in each if record is not None])
        for each in (records, simulated)
    )
    for column in ("step", "period", "lr", "bytes_sent", "sim_time_s"):
        assert list(ours[column]) == list(theirs[column]), column
    assert ours.consensus_distance.max() > 1e-6 or name in ("parallel_sgd", "zo_sgd")
    for column in ("loss", "consensus_distance"):
        np.testing.assert_allclose(ours[column], theirs[column], rtol=1e-9, atol=1e-11)
