"""Gossip in parts, through a window of small buffers, equals gossip of whole messages."""

import threading
from datetime import timedelta
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from decentral import topology as topologies
from decentral.core.mixing import Mixing
from decentral.network import gossip
from decentral.network.collectives import MeanExchange
from decentral.network.gossip import InPlaceGossip
from decentral.network.peer import PeerComm
from decentral.network.rendezvous.neighbours import connect_neighbours
from decentral.network.stream_gossip import StreamGossip
from decentral.network.tcp.groups import open_group, start_communicator
from decentral.network.timeout import FixedTimeout
from decentral.network.transport import Transport
from tests.helpers import pretended_gpu
from tests.helpers.processes import run_on_ranks

pytestmark = pytest.mark.slow

SIZE = 1003
PARTS = slice(700, SIZE), slice(690, 700), slice(0, 690)


def values(rank, size=SIZE):
    return torch.randn(size, generator=torch.Generator().manual_seed(rank))


def in_parts(comm, x, parts=PARTS, kind=InPlaceGossip):
    """Start averaging `x`, and check that each part overwrites only its range of the scratch."""
    scratch = torch.zeros_like(x)
    with mock.patch.object(gossip, "MIN_SMALL_PIECE_BYTES", 64):
        exchange = kind(comm, x, 0, in_parts=True, scratch=scratch)
    for part in parts:
        exchange.send(part)
        assert x.is_cuda or not scratch[: part.start].any()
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


def through_nccl(rank, name, timeout_s=60):
    store = dist.PrefixStore(name, dist.distributed_c10d._get_default_store())
    group = open_group(store, rank, 4, timedelta(seconds=60), "nccl")
    start_communicator(group, torch.device("cuda", 0), timedelta(seconds=60))
    options = {"owns_group": True, "disconnected": threading.Event()}
    transport = Transport(group, "cuda", FixedTimeout(timeout_s), "nccl", **options)
    return PeerComm(Mixing(topologies.build(4, name)), transport, survives_failure=True)


def addresses_and_counts(rank):
    """Return the addresses of all messages modulo 16, and the pieces of a whole message."""
    comm = through_nccl(rank, "exponential")
    post, addresses = comm.transport._post_together, set()

    def watched(incoming, outgoing):
        addresses.update(tensor.data_ptr() % 16 for _, tensor in (*incoming, *outgoing))
        return post(incoming, outgoing)

    comm.transport._post_together = watched
    x = values(rank).to("cuda")
    parts = slice(701, SIZE), slice(699, 701), slice(698, 699), slice(0, 698)
    in_parts(comm, x, parts, StreamGossip).finish(x)
    large = values(rank, 2**22 + 1).to("cuda")
    ring = through_nccl(rank, "ring")
    whole = StreamGossip(ring, large, 0, False, torch.empty_like(large))
    pieces = len(whole._pieces_of(slice(0, len(large))))

    from_all = [rank]
    with mock.patch.object(
        ring.transport, "_post_together", wraps=ring.transport._post_together
    ) as m:
        connect_neighbours(ring, ring.mixing.matrices, 0, to_everyone=True)
        from_all += [peer for peer, _ in m.call_args.args[0]]
    return addresses, pieces, sorted(from_all), ring.failure is None, x.cpu().numpy()


@pretended_gpu.needs_compiler
def test_nccl_gets_few_aligned_pieces_and_can_connect_everyone():
    W = topologies.build(4, "exponential").matrix(0)
    expected = W @ torch.stack([*map(values, range(4))]).numpy()
    results = pretended_gpu.run_on_gpus(4, addresses_and_counts, backend="gloo")
    for (*facts, x), row in zip(results, expected, strict=True):
        assert facts == [{0}, 33, [0, 1, 2, 3], True]
        assert x == pytest.approx(row, abs=1e-6)


def in_stream_order(rank):
    for name in ("ring", "star", "exponential"):
        comm, on_cpu = through_nccl(rank, name), PeerComm(Mixing(topologies.build(4, name)))
        comm.mixing.masks_non_finite = on_cpu.mixing.masks_non_finite = True
        for is_finite in (True, False, True):
            expected = values(rank)
            if rank == 1 and not is_finite:
                expected[5], expected[900] = torch.nan, torch.inf
            x = expected.to("cuda")
            on_cpu.start_mix_(expected, 0)(expected)
            pretended_gpu.waits()
            exchange = in_parts(comm, x, kind=StreamGossip)  # a part is larger than the window
            assert pretended_gpu.waits() == 0
            exchange.finish(x)
            assert comm.failure is None, comm.failure
            waits = pretended_gpu.waits()
            assert waits == 1 or not is_finite, (name, waits)
            torch.testing.assert_close(x.cpu(), expected, rtol=0, atol=0 if is_finite else 1e-6)
            assert (comm.bytes_sent, comm.masked is None) == (on_cpu.bytes_sent, not on_cpu.masked)
        dist.barrier()


@pretended_gpu.needs_compiler
def test_with_nccl_the_host_waits_only_at_the_end_and_still_masks_values():
    pretended_gpu.run_on_gpus(4, in_stream_order, backend="gloo")


def with_a_gpu_that_stops(rank):
    comm, x = through_nccl(rank, "complete", timeout_s=2), values(rank).to("cuda")
    exchange = in_parts(comm, x, PARTS[:2] if rank == 3 else PARTS, StreamGossip)
    if rank != 3:
        exchange.finish(x)
    dist.barrier()
    comm.close()
    return comm.failure is not None, comm.bytes_sent, torch.equal(x.cpu(), values(rank))


@pretended_gpu.needs_compiler
@pytest.mark.nightly
def test_with_nccl_no_part_is_applied_unless_all_have_arrived():
    seen = pretended_gpu.run_on_gpus(4, with_a_gpu_that_stops, backend="gloo")
    assert seen[:3] == [(True, 0, True)] * 3


def pinned_sizes(rank):
    comm = PeerComm(Mixing(topologies.build(4, "ring")), Transport(device="cuda"))
    x = values(rank).to("cuda")
    with mock.patch.object(torch, "empty", wraps=torch.empty) as empty:
        for parts in (PARTS, [slice(0, SIZE)]):
            in_parts(comm, x, parts).finish(x)
            mean = MeanExchange(comm, x, 0, scratch=x.new_empty(SIZE + 1))
            for part in parts:
                mean.send(part)
            mean.finish(x)
    torch.testing.assert_close(x.cpu(), sum(map(values, range(4))) / 4)
    return [call.args[0] for call in empty.call_args_list if call.kwargs.get("pin_memory")]


@pretended_gpu.needs_compiler
def test_a_ring_of_gpus_over_gloo_pins_one_buffer():
    assert pretended_gpu.run_on_gpus(4, pinned_sizes, backend="gloo") == [[1024]] * 4
