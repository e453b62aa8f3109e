"""A large model is averaged in pieces, with the results of a whole average and without its copy."""

import math
from itertools import count
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector

import decentral
from decentral.wrapper.peers import in_pieces
from tests.helpers.peak_bytes import PeakBytes
from tests.helpers.processes import run_on_ranks

pytestmark = pytest.mark.slow

METHODS = [
    (("local_sgd",), {"period": 3}),
    (("gossip_pga", "ring"), {"period": 3}),
    (("gossip_sgd", "one_peer_exponential"), {}),
    (("consensus_control", "ring"), {}),
    (("hierarchical_sgd",), {"period": 4, "group_period": 2, "groups": 3}),
]


def pieces_of(size):
    return mock.patch.object(in_pieces, "MIN_PIECE_BYTES", size)


def trained(rank, arguments, options, broken_step=None):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv2d(3, 5, 3), nn.BatchNorm2d(5), nn.Flatten(), nn.Linear(20, 7))
    model.double().to(memory_format=torch.channels_last if rank else torch.contiguous_format)
    model.scale = nn.Parameter(torch.tensor(1.0, dtype=torch.float64))
    bare = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)
    optimizer = decentral.wrap(model, bare, *arguments, **options)
    torch.manual_seed(rank)
    for step in range(8):
        optimizer.zero_grad()
        (model.scale * model[:4](torch.randn(6, 3, 4, 4).double())).square().mean().backward()
        if step == broken_step and rank == 1:
            model[3].bias.grad[2] = math.nan
        gradients = [each.grad.clone() for each in model.parameters()]
        optimizer.step()
        after = [each.grad for each in model.parameters()]
        torch.testing.assert_close(after, gradients, equal_nan=True)
        if step == 4:
            with torch.inference_mode():
                distance = optimizer.consensus_distance()
    own = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    with optimizer.averaged():
        mean = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    return own, mean, distance


def compare_with_whole_averages(rank):
    for method in METHODS:
        for broken_step in (None, 1, 2):
            whole = trained(rank, *method, broken_step)
            with pieces_of(8):
                torch.testing.assert_close(
                    trained(rank, *method, broken_step), whole, atol=1e-12, rtol=0, equal_nan=True
                )
            assert all(tensor.isfinite().all() for tensor in whole[0].values())


def test_pieces_give_the_result_of_whole_averages_also_if_a_worker_is_not_finite():
    run_on_ranks(3, compare_with_whole_averages)


def copies_of_the_model(rank):
    copies = []
    for arguments, options in METHODS[:2]:
        model = nn.Sequential(nn.Linear(700, 300), nn.Linear(300, 11))
        bare = torch.optim.SGD(model.parameters(), lr=0.1)
        for parameter in model.parameters():
            parameter.grad = torch.randn_like(parameter) + rank
        with pieces_of(8), PeakBytes() as memory:
            optimizer = decentral.wrap(model, bare, *arguments, **options)
            for step in range(8):
                if step == 2:
                    memory.peak = 0
                optimizer.step()
        copies.append(memory.peak / sum(each.nbytes for each in model.parameters()))
    return copies


def test_local_sgd_and_gossip_on_a_ring_need_at_most_half_a_model():
    for copies in run_on_ranks(3, copies_of_the_model):
        assert max(copies) <= 0.5


def with_a_failure_in_the_third_piece(rank):
    torch.manual_seed(0)
    model = nn.Linear(63, 2).double()  # 16 pieces of 8 values
    optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters(), 1), "local_sgd", period=2)
    start = parameters_to_vector(model.parameters()).detach()
    replica = optimizer.strategy.replica
    mix_, calls = replica.mix_, count(1)

    def failing(piece):
        if next(calls) == 3:
            replica.comm.leave(replica.step)
        mix_(piece)

    with pieces_of(8), mock.patch.object(replica, "mix_", failing):
        for _ in range(2):
            for parameter in model.parameters():
                parameter.grad = torch.full_like(parameter, rank + 1)
            optimizer.step()
    return (start - parameters_to_vector(model.parameters())).tolist()


def test_after_a_failed_exchange_each_value_is_the_average_or_the_workers_own():
    for rank, change in enumerate(run_on_ranks(2, with_a_failure_in_the_third_piece)):
        assert change == pytest.approx([3] * 16 + [2 * (rank + 1)] * 112)
