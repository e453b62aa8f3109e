"""`wrap` warns of outer settings that cost loss, and of gossip that saves no traffic."""

import math
from contextlib import contextmanager

import pytest
import torch
import torch.distributed as dist
from torch import nn

import decentral
from decentral.algorithms import PRESETS, typical
from decentral.algorithms.outer_advice import outer_settings
from decentral.config.reading import load
from decentral.engines.experiment import build
from decentral.utils.messages import sent_to
from decentral.wrapper import advice
from tests.helpers.processes import run_on_ranks

pytestmark = pytest.mark.slow


@contextmanager
def listening():
    """Yield a list of the warnings, as in a process that has given none before."""
    with sent_to(print, (said := []).append):
        yield said


def wrapped(*method, **options):
    model = nn.Linear(3, 2)
    return decentral.wrap(model, torch.optim.SGD(model.parameters(), lr=0.1), *method, **options)


def warnings_of_gossip(rank, cases):
    found = []
    for topology, options in cases:
        with listening() as said:
            for _ in range(2):
                wrapped("gossip_pga", topology, period=8, **options)
        found.append(said)
    return found


def test_the_first_rank_warns_once_of_gossip_that_sends_no_less_than_ddp():
    less = [
        ("one_peer_exponential", {}),
        ("ring", {"gossip_period": 2}),
        ("ring", {"wire": {"name": "bfloat16"}}),
    ]
    (ring, *silent), *others = run_on_ranks(3, warnings_of_gossip, [("ring", {}), *less])
    (text,) = ring
    assert "gossip_pga on ring sends no less than DDP" in text
    assert "sends 200% of its model's size in a step, and 133% with DDP" in text
    assert silent == [[]] * 3
    assert others == [[[]] * 4] * 2


def warnings_of_adam(rank, beta2s):
    found = []
    for beta2 in beta2s:
        model = nn.Sequential(nn.Embedding(4096, 2), nn.Linear(2, 2))
        groups = [{"params": model[0].parameters(), "betas": (0.9, beta2)}]
        groups.append({"params": model[1].parameters()})
        with listening() as said:
            optimizer = torch.optim.AdamW(groups, betas=(0.9, 0.95))
            decentral.wrap(model, optimizer, "local_sgd", period=8)
        found.append(said)
    return found


def test_the_first_rank_warns_of_a_short_second_moment_in_the_group_of_the_embedding():
    ((text,), silent), other = run_on_ranks(2, warnings_of_adam, [0.9, 0.999])
    assert text.startswith("With beta2=0.9 in Adam, local_sgd learns rare tokens worse")
    assert [silent, *other] == [[]] * 3


def test_two_workers_that_gossip_send_as_much_as_ddp_and_one_sends_nothing():
    ((text,),), _ = run_on_ranks(2, warnings_of_gossip, [("ring", {})])
    assert "sends 100% of its model's size in a step, and 100% with DDP" in text
    assert run_on_ranks(1, warnings_of_gossip, [("ring", {})]) == [[[]]]


@pytest.mark.parametrize("name", PRESETS)
def test_the_traffic_in_the_warning_is_what_the_simulator_counts(name):
    options = typical(PRESETS[name]) | ({"period": 100} if name.endswith("_pga") else {})
    keys = {
        "workers": 2,  # so both are the busiest, and the ring is a tree
        "steps": 4,
        "task": {"name": "quadratic", "dim": 1000, "samples_per_worker": 2},
        "optimizer": {"name": "sgd", "lr": 1e-4},
        "algorithm": {"name": name, **options},
        "topology": {"name": "ring", **({"weights": "lazy"} if name == "d2" else {})},
        "record": {"every": 1},
    }
    experiment = build(load(keys))
    models = advice.models_sent(experiment.algorithm, experiment.topology, torch.float32)
    less = {"choco_sgd", "noloco", "gasloc", "ad_psgd", "a2cid2"}
    assert (models is None) == (name in less or not experiment.algorithm.needs_topology)
    if models is not None:
        in_a_step = decentral.run(keys).metrics.bytes_sent.diff().iloc[-2]
        # Some methods send a number beside the model.
        assert in_a_step / 2 / 4000 == pytest.approx(models, rel=3e-3)


def warnings_of_a_trainer(rank, cases):
    found = []
    for algorithm, options, steps in cases:
        with listening() as said:
            optimizer = wrapped(algorithm, **options)
            for _ in range(2):
                advice.warn_of_outer_defaults(optimizer, algorithm, options, steps)
        found.append(said)
    return found


def test_a_trainer_warns_once_if_it_knows_that_its_run_is_short():
    short = [("diloco", {"period": 10}, 200), ({"name": "diloco", "period": 10}, {"seed": 1}, 200)]
    others = [("diloco", {"period": 10}, steps) for steps in (-1, math.inf, 1e6)]
    first, second = run_on_ranks(2, warnings_of_a_trainer, short + others)
    (text,), (same,), *silent = first
    assert "diloco has 20 rounds" in text
    assert text.endswith("Add lr={}, momentum={}.".format(*outer_settings(20, 2)))
    assert (same, silent, second) == (text, [[]] * 3, [[]] * 5)


@pytest.fixture
def folder(tmp_path):
    """For a site in this process."""
    yield str(tmp_path / "run")
    dist.destroy_process_group()


def test_a_site_warns_of_a_short_job_only_before_its_first_round(folder):
    over = decentral.Bucket(folder, total_steps=200)
    with listening() as said:
        optimizer = wrapped("diloco", period=5, over=over)
        advice.warn_of_outer_defaults(optimizer, "diloco", {"period": 5}, 200)  # as a trainer does
    (text,) = said
    assert "With 2 sites, diloco has 20 rounds" in text
    for _ in range(5):
        for parameter in optimizer.param_groups[0]["params"]:
            parameter.grad = torch.ones_like(parameter)
        optimizer.step()
    optimizer.close()
    with listening() as said:
        wrapped("diloco", period=5, over=over).close()
    assert said == []


@pytest.mark.parametrize(("steps", "options"), [(None, {}), (200, {"momentum": 0.9})])
def test_a_site_without_an_end_or_with_settings_of_its_own_is_not_warned(folder, steps, options):
    with listening() as said:
        over = decentral.Bucket(folder, total_steps=steps)
        wrapped("diloco", period=5, over=over, **options).close()
    assert said == []
