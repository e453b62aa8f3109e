"""`wrap` warns of settings that cost loss."""

import copy
import shutil
from contextlib import contextmanager

import pytest
import torch
import torch.distributed as dist
from torch import nn

import decentral
from decentral.sites import joining
from decentral.utils.messages import sent_to
from decentral.wrapper.core.position import Position
from decentral.wrapper.peers import method_state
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


@pytest.fixture
def folder(tmp_path):
    """For a site in this process."""
    yield str(tmp_path / "run")
    dist.destroy_process_group()


def first_step(optimizer, closes=False):
    """Take a step with gradients of 1, and return how far the bias has moved."""
    bias = optimizer.param_groups[0]["params"][1]
    before = bias.detach().clone()
    for parameter in optimizer.param_groups[0]["params"]:
        parameter.grad = torch.ones_like(parameter)
    optimizer.step()
    if closes:
        optimizer.close()
    return (before - bias.detach())[0].item()


def test_a_site_that_omits_the_outer_momentum_has_that_of_its_bucket(folder):
    def first_outer_step(**options):
        optimizer = wrapped("diloco", period=1, over=decentral.Bucket(folder), **options)
        return first_step(optimizer, closes=True)

    # Nesterov's first step is lr (1 + momentum) times the pseudo-gradient of 0.1.
    assert first_outer_step() == pytest.approx(0.07 * 1.5, rel=1e-4)
    with pytest.raises(decentral.UserError, match=r"momentum is 0\.5 there but 0\.9 here"):
        first_outer_step(momentum=0.9)
    shutil.rmtree(folder)
    first_outer_step(momentum=0.9)
    assert first_outer_step() == pytest.approx(0.07 * (1 + 0.9 * 1.9), rel=1e-4)


@pytest.mark.parametrize(("is_earlier", "momentum"), [(False, 0.5), (True, 0.9)])
def test_a_site_has_the_momentum_with_which_its_bucket_began(
    folder, monkeypatch, is_earlier, momentum
):
    def site(**outer):
        outer = {"name": "diloco", **outer}
        return wrapped("local_sgd", period=1, outer=outer, over=decentral.Bucket(folder))

    with monkeypatch.context() as patch:
        if is_earlier:
            patch.setattr(joining, "method_defaults", lambda *arguments: {})
        site().close()
    with pytest.raises(decentral.UserError, match=r"algorithm\.outer is"):
        site(lr=0.1)
    assert first_step(site(), closes=True) == pytest.approx(0.07 * (1 + momentum), rel=1e-4)


@pytest.mark.parametrize(
    ("release", "name", "momentum"),
    [
        ((0, 14), "diloco", 0.9),
        ((0, 15), "diloco", 0.5),
        ((0, 15), "isoloco", 0.9),
        (None, "isoloco", 0.5),
    ],
)
def test_a_loop_keeps_the_momentum_of_the_release_that_began_it(
    group_of_one, monkeypatch, release, name, momentum
):
    def position(*arguments):
        made = Position(*arguments)
        made.release = release or made.release
        return made

    with monkeypatch.context() as patch:
        patch.setattr(method_state, "Position", position)
        optimizer = wrapped(name, period=3)
    for _ in range(2):  # the mark must survive a second save
        first_step(optimizer)
        state = optimizer.state_dict()
        optimizer = wrapped(name, period=3)
        optimizer.load_state_dict(state)
    bias = optimizer.param_groups[0]["params"][1]
    expected = wrapped(name, period=3, momentum=momentum)
    expected.load_state_dict(copy.deepcopy(state))
    expected.param_groups[0]["params"][1].data.copy_(bias)
    assert first_step(optimizer) == first_step(expected)
