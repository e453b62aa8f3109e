"""The simulator and separate processes compute the same averages, and count the same bytes."""

from datetime import timedelta
from unittest import mock

import numpy as np
import pytest
import torch
import torch.distributed as dist

from decentral import topology as topologies
from decentral.core import stacked
from decentral.core.comm import BLOCK_BYTES
from decentral.core.events import all_reduce_bytes
from decentral.core.measurements import squared_distance
from decentral.core.mixing import Mixing
from decentral.core.stacked import StackedComm
from decentral.network import gossip
from decentral.network.agreement import default_store
from decentral.network.headers import Header
from decentral.network.peer import PeerComm
from decentral.network.tcp import messages, pipelined
from decentral.network.tcp.groups import open_group
from decentral.network.tcp.messages import HEADER
from decentral.network.timeout import AdaptiveTimeout
from decentral.network.transport import Transport
from tests.helpers.processes import run_on_ranks

CASES = [
    ("ring", {}),
    ("path", {}),
    ("star", {}),
    ("complete", {}),
    ("exponential", {}),
    ("one_peer_exponential", {}),
]
DTYPES = [torch.float64, torch.float32, torch.bfloat16]


def start(n, dtype):
    generator = torch.Generator().manual_seed(1)
    return torch.randn(n, 7, generator=generator, dtype=torch.float64).to(dtype)


def twice(message):
    """What a code that is shorter than its values stands for."""
    return torch.cat([message, 2 * message, message], dim=-1)


def mixed(comm, x, step):
    """Average in place at step 0.

    Later, average a copy that changes during the exchange, and subtract the change.
    """
    finish = comm.start_mix_(x, step)
    if step == 0:
        finish(x)
        return x
    changed = x + 1
    finish(changed)
    return changed - 1


def in_pieces(rank, piece_bytes, function, *arguments):
    """`function(rank, *arguments)`, with messages in pieces of so many bytes."""
    least = mock.patch.object(messages, "MIN_BYTES", 8)
    with mock.patch.object(gossip, "GOSSIP_PIECE_BYTES", piece_bytes), least:
        return function(rank, *arguments)


def mix_on_peer(rank, n, connections):
    """Two steps of every case and dtype, and a mean, as this rank sees them."""
    seen, patience = {}, timedelta(seconds=60)
    for name, options in CASES:
        for dtype in DTYPES:
            store = dist.PrefixStore(f"{name} {dtype}", default_store())
            group = open_group(store, rank, n, patience, connections=connections)
            if connections > 1:
                pipelined.use_for(group, connections, around_ring=name == "ring")
            comm = PeerComm(Mixing(topologies.build(n, name, **options)), Transport(group))
            x = start(n, dtype)[rank].clone()
            for step in range(2):  # less than a period: circulant matrices commute
                x = mixed(comm, x, step).to(dtype)
            mean = comm.mean(x, 3)
            uncounted = comm.mean(x, 3, counted=False)
            assert torch.equal(mean, uncounted)
            x = comm.mix(x[:2], 5, twice).to(dtype)
            seen[name, str(dtype)] = (
                x.double().numpy(),
                torch.stack([mean, comm.minimum(start(n, dtype)[rank], 4)]).double().numpy(),
                comm.bytes_sent,
                list(comm.events),
            )
    return seen


@pytest.mark.slow
@pytest.mark.parametrize(
    ("n", "piece_bytes", "connections"),
    [(1, 2**20, 1), (2, 2**20, 1), (5, 2**20, 1), (5, 20, 1), (5, 20, 3)],
)
def test_the_simulator_and_separate_processes_average_alike(n, piece_bytes, connections):
    seen = run_on_ranks(n, in_pieces, piece_bytes, mix_on_peer, n, connections)
    for name, options in CASES:
        topology = topologies.build(n, name, **options)
        for dtype in DTYPES:
            comm = StackedComm(n, Mixing(topology), dtype)
            x = start(n, dtype)
            for step in range(2):
                x = mixed(comm, x, step).to(dtype)
            mean = comm.mean(x, 3)[0]
            x = comm.mix(x[:, :2], 5, twice).to(dtype)
            both = torch.stack([mean, comm.minimum(start(n, dtype), 4)[0]])
            tolerance = {torch.float64: 1e-14, torch.float32: 1e-6, torch.bfloat16: 2e-2}[dtype]
            for rank in range(n):
                peer_x, peer_both, _, events = seen[rank][name, str(dtype)]
                np.testing.assert_allclose(peer_x, x[rank].double(), atol=tolerance)
                np.testing.assert_allclose(peer_both, both.double(), atol=tolerance)
                assert events == comm.events
            assert sum(seen[rank][name, str(dtype)][2] for rank in range(n)) == comm.bytes_sent


def mix_with_one_that_leaves(rank, sends_a_piece):
    """On a path, worker 1 exchanges messages only with worker 0, and perhaps a piece with 2.


    Returns what the others report, and how much their models have changed.
    """

    store = dist.distributed_c10d._get_default_store()
    x = start(3, torch.float64)[rank]
    if rank == 1:
        first, second = (x[piece] for piece in gossip.tapered_pieces(x))
        notice = Header(0, "step", 0).encode()
        for other in (0, 2):
            answering = dist.irecv(notice.clone(), other, tag=HEADER)
            for work in (dist.isend(notice, other, tag=HEADER), answering):
                assert work is not None
                work.wait()
        for piece, other in [(first, 0), (second, 0), *[(first, 2)] * sends_a_piece]:
            for work in (dist.irecv(piece.clone(), other), dist.isend(piece, other)):
                assert work is not None
                work.wait()
        store.wait(["failed on 2"])
        return None
    connected = Transport(timeout=AdaptiveTimeout(1, 1))
    comm = PeerComm(Mixing(topologies.build(3, "path")), connected, survives_failure=True)
    sent, own = x, x + 1
    before = own.clone()
    comm.start_mix_(sent, 0)(own)
    if rank == 0:
        return comm.failure is None
    store.set("failed on 2", "")
    assert comm.failure is not None
    return comm.failure.peer, comm.bytes_sent, float((own - before).abs().max())


@pytest.mark.slow
@pytest.mark.parametrize("sends_a_piece", [False, True])
def test_a_failed_exchange_changes_nothing_and_is_not_counted(sends_a_piece):
    half_a_message = 28
    seen = run_on_ranks(3, in_pieces, half_a_message, mix_with_one_that_leaves, sends_a_piece)
    assert seen == [True, None, (1, 0, 0.0)]


@pytest.mark.parametrize("name", ["ring", "exponential", "one_peer_exponential"])
def test_stacked_mixing_is_the_matrix_product_of_its_step(name):
    topology = topologies.build(5, name)
    comm = StackedComm(5, Mixing(topology), torch.float64)
    x = start(5, torch.float64)
    for step in range(4):
        expected = topology.matrix(step).toarray() @ x.numpy()
        x = comm.mix(x, step)
        np.testing.assert_allclose(x, expected, atol=1e-15)


# Whole, one block, two to four, up to seven.
BLOCKS = [(2**21, 2**18, 2**10), (0, 2**18, 2**10), (0, 96, 8), (0, 8, 8)]


@pytest.mark.slow
@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("name", ["ring", "exponential", "one_peer_exponential"])
def test_averaging_in_place_does_not_depend_on_the_block_size(name, dtype, monkeypatch):
    topology = topologies.build(6, name)
    # A sum may be taken with or without an intermediate rounding of its products.
    rtol = {torch.float64: 1e-15, torch.float32: 1e-6, torch.bfloat16: 1e-2}[dtype]
    for whole, block, row in BLOCKS:
        monkeypatch.setattr(stacked, "WHOLE_BYTES", whole)
        monkeypatch.setitem(BLOCK_BYTES, "cpu", block)
        monkeypatch.setattr(stacked, "MIN_ROW_BYTES", row)
        comm = StackedComm(6, Mixing(topology), dtype)
        other = StackedComm(6, Mixing(topology), dtype)
        x, expected = start(6, dtype), start(6, dtype)
        for step in range(4):
            comm.start_mix_(x, step)(x)
            expected = other.mix(expected, step).to(dtype)
        assert comm.bytes_sent == other.bytes_sent
        assert comm.events == other.events
        torch.testing.assert_close(x, expected, rtol=rtol, atol=rtol)


@pytest.mark.slow
def test_sums_of_bfloat16_are_rounded_once():
    """Each sum is rounded once, to 8 bits. Adding 64 numbers in 8 bits would be far less exact."""
    topology = topologies.build(64, "complete")
    comm = StackedComm(64, Mixing(topology), torch.bfloat16)
    x = 1 + start(64, torch.bfloat16).abs()
    exact = topology.matrix(0).toarray() @ x.double().numpy()
    mean, mixed = comm.mean(x, 0), x.clone()
    comm.start_mix_(mixed, 0)(mixed)
    assert mixed.dtype == mean.dtype == torch.bfloat16
    for rounded in (mixed, mean.expand_as(x)):
        np.testing.assert_allclose(rounded.double(), exact, rtol=2.0**-8)
    naive = torch.zeros(7, dtype=torch.bfloat16)
    for row in x:
        naive += row
    assert np.abs(naive.double().numpy() / 64 / exact[0] - 1).max() > 2.0**-7


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("block", [2**18, 100, 1])
def test_distances_do_not_depend_on_the_block_size(block, dtype, monkeypatch):
    monkeypatch.setitem(BLOCK_BYTES, "cpu", block)
    x = start(9, dtype)
    for other in (x.mean(0, keepdim=True), x.flip(0)):
        exact = (x.double() - other.double()).square().sum(1)
        distance = squared_distance(x, other)
        assert distance.dtype == torch.float64
        rtol = 1e-14 if dtype == torch.float64 else 1e-6
        torch.testing.assert_close(distance, exact, rtol=rtol, atol=rtol)
        each = [squared_distance(*pair) for pair in zip(x, other.expand_as(x), strict=True)]
        torch.testing.assert_close(torch.stack(each), exact, rtol=rtol, atol=rtol)


def test_bytes_are_those_of_the_messages():
    comm = StackedComm(6, Mixing(topologies.build(6, "ring")), torch.float32)
    x = torch.zeros(6, 10)
    comm.mix(x, 0)
    assert comm.bytes_sent == 6 * 2 * 40  # six workers, two neighbours each, ten floats
    comm.mean(x, 1)
    assert comm.bytes_sent == 480 + 2 * 5 * 40  # a ring all-reduce: 2 (n-1) messages' worth
    comm.mean(x, 2, counted=False)
    assert comm.bytes_sent == 880
    comm.minimum(x, 3)
    assert comm.bytes_sent == 880 + 2 * 5 * 40
    assert all_reduce_bytes(40, 1) == 0
