"""Gossip in parts, through a window of small buffers, equals gossip of whole messages."""

from unittest import mock

import pytest
import torch
import torch.distributed as dist

from decentral import topology as topologies
from decentral.network import gossip
from decentral.network.gossip import InPlaceGossip
from decentral.network.mixing import Mixing
from decentral.network.peer import PeerComm
from decentral.network.timeout import FixedTimeout
from decentral.network.transport import Transport
from tests.helpers import pretended_gpu
from tests.helpers.processes import run_on_ranks

pytestmark = pytest.mark.slow

SIZE = 1003
PARTS = slice(700, SIZE), slice(690, 700), slice(0, 690)


def values(rank, size=SIZE):
    return torch.randn(size, generator=torch.Generator().manual_seed(rank))


def in_parts(comm, x, parts=PARTS):
    """Start averaging `x`, and check that each part overwrites only its range of the scratch."""
    scratch = torch.zeros_like(x)
    with mock.patch.object(gossip, "MIN_SMALL_PIECE_BYTES", 64):
        exchange = InPlaceGossip(comm, x, 0, in_parts=True, scratch=scratch)
    for part in parts:
        exchange.send(part)
        assert not scratch[: part.start].any()
    return exchange


def both_ways(rank, name):
    comm = PeerComm(Mixing(topologies.build(4, name)))
    whole, x = values(rank), values(rank)
    comm.start_mix_(whole, 0)(whole)
    sent, events = comm.bytes_sent, comm.take_events()
    in_parts(comm, x).finish(x)
    assert (comm.bytes_sent, comm.events) == (2 * sent, events)
    return torch.equal(x, whole), x.numpy()


@pytest.mark.parametrize("name", ["star", "exponential", "one_peer_exponential"])
def test_parts_give_the_bits_of_a_whole_message(name):
    expected = topologies.build(4, name).matrix(0) @ torch.stack([*map(values, range(4))]).numpy()
    for (is_equal, x), row in zip(run_on_ranks(4, both_ways, name), expected, strict=True):
        assert is_equal
        assert x == pytest.approx(row, abs=1e-6)


def with_a_worker_that_stops(rank):
    """Worker 2 sends only its first two parts."""
    transport = Transport(dist.new_group(), timeout=FixedTimeout(2))
    comm = PeerComm(Mixing(topologies.build(3, "ring")), transport, survives_failure=True)
    x = values(rank)
    exchange = in_parts(comm, x, PARTS[:2] if rank == 2 else PARTS)
    if rank != 2:
        exchange.finish(x)
    dist.barrier()
    transport.close()
    return comm.failure is not None, comm.bytes_sent, torch.equal(x, values(rank))


def test_no_part_is_applied_unless_all_have_arrived():
    assert run_on_ranks(3, with_a_worker_that_stops)[:2] == [(True, 0, True)] * 2


def on_different_devices(rank):
    device = "cuda" if rank else "cpu"
    comm = PeerComm(Mixing(topologies.build(2, "ring")), Transport(device=device))
    x = values(rank, 2**20).to(device)
    comm.start_mix_(x, 0)(x)
    return torch.equal(x.cpu(), values(0, 2**20) / 2 + values(1, 2**20) / 2)


@pretended_gpu.needs_compiler
def test_a_cpu_and_a_gpu_cut_a_large_message_alike():
    assert pretended_gpu.run_on_gpus(2, on_different_devices, backend="gloo") == [True, True]
