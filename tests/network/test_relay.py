"""Joining workers get the mean of the others, and each worker sends the state at most once."""

from unittest import mock

import pytest
import torch

from decentral.core.averaging.checksums import checksum
from decentral.core.stacked import StackedComm
from decentral.network.peer import PeerComm
from tests.helpers.processes import run_on_ranks

NEW = torch.tensor([True, False, False, True, False])


def states():
    """A tensor of many pieces, one that all workers share, and one with a broken worker."""
    x = torch.randn(5, 20_011, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    tensors = [x, x[:1, :999].float().repeat(5, 1), x[:, :3].clone()]
    tensors[2][1, 2] = torch.nan
    return [torch.where(NEW[:, None], 7.0, tensor) for tensor in tensors]


def give(rank):
    comm, tensors = PeerComm(None), [tensor[rank] for tensor in states()]
    transport = comm.transport
    with mock.patch.object(transport, "start_exchange", wraps=transport.start_exchange) as start:
        comm.give_mean_(tensors, NEW[rank])
    sent = sum(call.args[0].nbytes * len(call.args[1]) for call in start.call_args_list)
    return [tensor.numpy() for tensor in tensors], sent / sum(t.nbytes for t in tensors)


@pytest.mark.slow
def test_new_workers_get_the_mean_of_the_finite_others_and_exact_copies():
    expected, simulated = states(), states()
    for tensor, rows in zip(expected, ([1, 2, 4], [1], [2, 4]), strict=True):
        tensor[NEW] = tensor[rows].mean(0)
    StackedComm(5, None, torch.float64, "cpu").give_mean_(simulated, NEW)
    rows, sent = zip(*run_on_ranks(5, give), strict=True)
    real = [torch.stack([*map(torch.tensor, each)]) for each in zip(*rows, strict=True)]
    for found in simulated, real:
        torch.testing.assert_close(found, expected, rtol=0, atol=1e-14, equal_nan=True)
    assert sent == pytest.approx([1, 1, 1, 0, 1], abs=0.01)


def test_differences_of_rounding_do_not_cancel_in_a_checksum():
    x = torch.tensor([0.3, 0.7])
    assert checksum(x) != checksum(x.nextafter(torch.tensor([1.0, 0.0])))
