"""`wrap` warns of settings that cost loss."""

import math
from contextlib import contextmanager

import pytest
import torch
import torch.distributed as dist
from torch import nn

import decentral
from decentral.algorithms.outer_advice import outer_settings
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
