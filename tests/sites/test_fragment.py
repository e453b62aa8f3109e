"""The equations of a round, by hand, and that pieces change nothing."""

import math

import pytest
import torch

from decentral.algorithms.fragments import cut_between_tensors
from decentral.algorithms.outer import TorchOptimizer, diloco
from decentral.core.layout import Layout
from decentral.network.codecs.compression import Int8, TopK
from decentral.records.storage import Damaged
from decentral.sites import closing, fragment
from decentral.sites.files import FragmentFiles
from decentral.sites.fragment import Fragment, weights_of
from decentral.sites.manifests import Contribution, Head
from decentral.sites.plan import RoundPlan
from decentral.sites.simulated.simulated_store import SimulatedStore
from decentral.sites.simulated.stacked import FlatWeights
from decentral.sites.standing import _have_same_data
from decentral.sites.transfers import Merging, Sending
from decentral.training.clipping import Clipping


def numbers(*values):
    return torch.tensor(values, dtype=torch.float64)


def fragment_of(phi, outer=None, piece=100, **options):
    place = slice(0, len(phi))
    plan = RoundPlan(outer or diloco(lr=1.0, momentum=0.0), 10, [place], **options)
    made = Fragment(plan, place, phi.dtype, piece)
    made.state = plan.outer.start(phi)
    return made


@pytest.mark.parametrize(
    ("k", "keep", "expected"),
    [
        (0.0, 0.0, 0.8 + (0.7 - 0.9)),
        (0.5, 0.0, 0.8 + (0.7 - 0.9) + 0.5 * (0.9 - 0.6)),
        (0.0, 0.25, 0.25 * 0.7 + 0.75 * 0.6),
        (0.5, 0.25, 0.25 * 0.7 + 0.75 * 0.6 + 0.25 * (0.9 - 0.6)),
        (None, 0.25, 0.7 + (0.8 - 1)),  # too late: the distance to the outer model stays
    ],
)
def test_an_outer_step_by_hand(k, keep, expected):
    """phi is 1, s is 0.9, and theta has become 0.7. The mean pseudo-gradient is 0.4: S is 0.6."""
    own = fragment_of(numbers(1), diloco(lr=0.5, momentum=0.0), keep=keep)
    theta = FlatWeights(numbers(0.9))
    assert own.send(theta)
    theta.x.fill_(0.7)
    assert own.step(numbers(0.4), False, theta, k)
    assert (own.phi.item(), theta.x.item()) == pytest.approx((0.8, expected))


@pytest.mark.parametrize(("k", "factor"), [(0.0, 1.0), (0.5, 0.5)])
def test_k_shrinks_the_spread_of_sites_whose_rounds_stay_open(k, factor):
    """In each period two sites come near their own optimum, 1 and -1. Without k, what they send
    changes its sign in each round, and never decays."""
    sites = [(fragment_of(numbers(0)), FlatWeights(numbers(x))) for x in (1, -1)]
    for own, theta in sites:
        own.send(theta)
    for own, theta in sites:
        own.step(numbers(0), False, theta, k)  # the period has left theta where it was
    assert [theta.x.item() for _, theta in sites] == [1 - factor, factor - 1]


def test_a_short_round_takes_the_plain_average_and_keeps_the_momentum():
    own, seen = fragment_of(numbers(0), diloco(lr=1.0, momentum=0.5)), []
    for short, gradient in [(False, 1.0), (True, 0.25), (False, 1.0)]:
        own.step(numbers(gradient), short)
        seen.append(own.phi.item())
    # The momentum is 1, stays so, and becomes 0.5 + 1.
    assert seen == [-(1 + 0.5), -1.5 - 0.25, -1.75 - (1 + 0.5 * 1.5)]


def test_an_outer_optimizer_counts_one_step_for_all_blocks(monkeypatch):
    monkeypatch.setattr(fragment, "BLOCK", 2)
    own = fragment_of(numbers(1, 2, 3, 4, 5), TorchOptimizer("adamw", {"lr": 0.1}))
    x = own.phi.clone()
    plain = torch.optim.AdamW([x], lr=0.1)
    for step in range(3):
        x.grad = numbers(1, -2, 3, step, 0.5)
        own.step(x.grad, False)
        plain.step()
    assert own.phi.tolist() == pytest.approx(x.tolist(), abs=1e-12)


def round_of(thetas, steps=(1, 1, 1), spoil=None, **options):
    """Sites send their thetas, from phi = 0. Returns the round, its mean, and their fragments."""
    files, contributions = FragmentFiles(SimulatedStore({}), "run", 0), []
    fragments = [fragment_of(torch.zeros_like(theta), **options) for theta in thetas]
    for number, (own, theta) in enumerate(zip(fragments, thetas, strict=True)):
        own.sent, id = theta, f"{number:012x}"
        if spoil is not None:
            own.messages[0] = spoil(own.message(0, torch.tensor(0)))
        told = Contribution(id=id, site="a", steps=steps[number])
        sending = Sending(told, f"{files.work(0)}/{id}", 0)
        while not sending.is_done(own):
            sending.step(files.store, own)
        contributions.append(sending.manifest(own))
    closed = closing.closed_round(Head(), "f" * 12, contributions, fragments[0], None)
    merging, mean = Merging(closed, fragments[0].empty_sum(), contributions[0].id), None
    while closed.counted and mean is None:
        mean = merging.step(files, fragments[0])
    return closed, mean, fragments


@pytest.mark.parametrize("piece", [1, 2, 100])
def test_the_mean_is_weighted_by_steps_and_has_nothing_that_is_not_finite(piece):
    thetas = numbers(1, 2, 3), numbers(4, 2, 0), numbers(0, math.inf, 0)
    closed, mean, _ = round_of(thetas, steps=(1, 2, 1), piece=piece)
    assert mean.tolist() == pytest.approx([-3, -2, -1])
    assert [each.norm for each in closed.counted] == pytest.approx([14**0.5, 20**0.5])
    assert len(closed.left_out) == 1


@pytest.mark.parametrize("piece", [1, 2, 3, 100])
def test_clipping_takes_the_norms_of_whole_tensors(piece):
    layout = Layout({"a": torch.zeros(3), "empty": torch.zeros(0), "b": torch.zeros(2)})
    thetas = numbers(1, 0, 0, 3, 4), numbers(0, 2, 0, 0, 1), numbers(0, 6, 8, 2, 0)
    _, mean, _ = round_of(thetas, piece=piece, clips=Clipping(2.0, layout))
    clipped = [-theta for theta in thetas]
    Clipping(2.0, layout).together(clipped, 0)
    assert not torch.equal(clipped[2], -thetas[2])
    assert mean.tolist() == pytest.approx((sum(clipped) / 3).tolist())


def test_what_a_codec_loses_is_sent_in_the_next_round():
    _, mean, [own] = round_of([numbers(1, 5, 2, 3)], wire=TopK(0.5), piece=2)
    assert mean.tolist() == [0, -5, 0, -3]
    own.step(mean, False, FlatWeights(own.sent.clone()), 0.0)
    assert own.error.tolist() == [-1, 0, -2, 0]
    own.forget_sent()
    own.sent = own.phi.clone()
    assert own.decoded(0, own.message(0, torch.tensor(0))).tolist() == [-1, 0]


def test_pieces_of_whole_blocks_quantize_as_the_whole_does():
    theta = torch.randn(5000, generator=torch.Generator().manual_seed(0))
    means = [round_of([theta, -2 * theta], wire=Int8(), piece=n)[1] for n in (2048, 5000)]
    assert torch.equal(*means)


def test_a_message_that_names_places_outside_of_the_model_does_not_count():
    closed, *_ = round_of([numbers(0, 2, 3, 0)], spoil=lambda m: m.fill_(60), wire=TopK(0.5))
    assert (len(closed.counted), len(closed.left_out)) == (0, 1)


def test_a_round_that_names_a_contribution_of_another_model_is_damaged():
    closed, *_ = round_of([numbers(1, 2, 3)], piece=1)
    other = fragment_of(numbers(0, 0, 0))
    with pytest.raises(Damaged, match="belongs to another model"):
        Merging(closed, other.empty_sum()).step(FragmentFiles(SimulatedStore({}), "run", 0), other)


def test_sites_count_by_their_steps_unless_all_tell_their_tokens():
    a, b, c = (
        Contribution(id="0" * 12, site="a", steps=steps, tokens=tokens)
        for steps, tokens in ((10, 1000), (20, 4000), (20, 0))
    )
    assert weights_of([a, b]) == [(1000**2 / 10) / (4000**2 / 20), 1]
    assert weights_of([a, c]) == [0.5, 1]


def test_one_site_merges_from_four_on_unless_a_codec_makes_messages_small():
    assert [closing.merges(sites, 8, 8) for sites in (2, 3, 4, 16)] == [False, False, True, True]
    assert [closing.merges(sites, 1, 8) for sites in (4, 8, 16)] == [False, False, True]


def test_fragments_end_between_tensors():
    assert cut_between_tensors([4, 4, 2, 6], 1) == [slice(0, 16)]
    assert cut_between_tensors([4, 4, 2, 6], 2) == [slice(0, 8), slice(8, 16)]
    assert cut_between_tensors([10, 1, 1], 3) == [slice(0, 10), slice(10, 11), slice(11, 12)]


def test_only_pseudo_gradients_that_are_nearly_the_same_have_the_same_data():
    """Most rows of an embedding only decay, and so are equal at all sites."""
    decay, own, other = torch.randn(3, 6400, generator=torch.Generator().manual_seed(0)).double()
    own[:6000] = other[:6000] = 0.01 * decay[:6000]
    first, same, different = round_of([own, 1.001 * own, other])[0].counted
    assert _have_same_data(first, same)
    assert not _have_same_data(first, different)
