"""The all-reduce of distant workers: its sums, its order, and how it ends."""

import threading
from datetime import timedelta
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from decentral.errors import PeerError, UserError
from decentral.network.agreement import default_store
from decentral.network.peer import PeerComm
from decentral.network.tcp import messages, pipelined
from decentral.network.tcp.groups import for_distance
from decentral.network.timeout import FixedTimeout
from decentral.network.transport import Transport
from decentral.topology.timing import tcp
from tests.helpers.processes import run_on_ranks

pytestmark = pytest.mark.slow
NEAR, ALL_FAR, SOME_FAR = [1e-4, 1e-3], [0.002, 0.005], [1e-4, 0.05]  # round trips
SIZES = (0, 1, 3, 101, 1013)  # some have fewer numbers than there are workers


def connected(round_trips_s, timeout_s=3600):
    group = for_distance(dist.group.WORLD, round_trips_s, default_store(), timedelta(seconds=60))
    return PeerComm(None, Transport(group, timeout=FixedTimeout(timeout_s)))


def numbers(n, size, turn):
    return torch.randn(n, size, generator=torch.Generator().manual_seed(size + turn))


def averages(rank, n, round_trips_s):
    """Means of all sizes, twice, all in flight together. Then a minimum, by another transport."""
    comm = connected(round_trips_s)
    in_pieces = mock.patch.object(tcp, "SHARD_PIECE_BYTES", 100)
    no_gloo = mock.patch.object(dist.ProcessGroup, "allreduce", None)
    equal_hashes = mock.patch.object(messages, "SLOTS", 1)
    with in_pieces, mock.patch.object(messages, "MIN_BYTES", 8), no_gloo, equal_hashes:
        sent = [numbers(n, size, turn)[rank] for turn in range(2) for size in SIZES]
        pending = [comm.start_mean(x, 0) for x in sent]
        found = [finish() for finish in pending]
        other = PeerComm(None, Transport(comm.transport.group))
        with torch.inference_mode():
            found.append(other.minimum(numbers(n, 102, 0)[rank], 1))
    dist.barrier()
    return [x.numpy() for x in found]


@pytest.mark.parametrize("round_trips_s", [ALL_FAR, SOME_FAR])
@pytest.mark.parametrize("n", [2, 5])
def test_all_workers_get_the_same_bits_of_the_mean(n, round_trips_s):
    first, *others = run_on_ranks(n, averages, n, round_trips_s)
    right = [numbers(n, size, turn).double().mean(dim=0) for turn in range(2) for size in SIZES]
    for found, expected in zip(first, [*right, numbers(n, 102, 0).amin(dim=0)], strict=True):
        torch.testing.assert_close(torch.from_numpy(found), expected.float())
    for theirs in others:
        assert [x.tobytes() for x in theirs] == [x.tobytes() for x in first]


def stages_at(rank, round_trips_s):
    """Only worker 0 has these round trips. Those of the others are like its longest."""
    group = connected(round_trips_s if rank == 0 else round_trips_s[1:]).transport.group
    all_reduce = pipelined.of(group)
    dist.barrier()
    return all_reduce and len(all_reduce._stages)


@pytest.mark.parametrize(("round_trips_s", "stages"), [(NEAR, None), (ALL_FAR, 2), (SOME_FAR, 4)])
def test_workers_choose_the_same_all_reduce_by_their_distances(round_trips_s, stages):
    assert run_on_ranks(3, stages_at, round_trips_s) == [stages] * 3


def one_computes_meanwhile(rank):
    comm = connected(ALL_FAR)
    finish = comm.start_mean(torch.full((9,), float(rank)), 0)
    if rank == 0:
        default_store().wait(["finished"])
    mean = finish()
    default_store().set("finished", "")
    dist.barrier()
    return mean.unique().tolist()


def test_it_goes_on_while_a_worker_computes():
    assert run_on_ranks(3, one_computes_meanwhile) == [[1.0]] * 3


def threads():
    return [each for each in threading.enumerate() if each.name == "decentral-all-reduce"]


def one_leaves(rank):
    """Worker 2 never takes part, and keeps its connections. Worker 0 gives up; 1 must notice."""
    comm = connected(ALL_FAR)
    comm.transport.header_group = None  # by which it would notice that earlier
    comm.mean(torch.ones(9), 0)
    dist.barrier()
    if rank == 0:
        comm.start_mean(torch.ones(9), 1)
        comm.close()
    elif rank == 1:
        with pytest.raises(PeerError):
            comm.minimum(torch.ones(4), 1)
    dist.barrier()
    return len(threads())


def test_a_worker_that_leaves_ends_its_thread_and_wakes_the_others():
    assert run_on_ranks(3, one_leaves) == [0, 0, 0]


def of_different_things(rank):
    comm = connected(ALL_FAR)
    with comm.doing(["step", "averaged"][rank]), pytest.raises(UserError) as raised:
        comm.mean(torch.ones(9 + rank), 0)
    dist.barrier()
    with mock.patch.object(pipelined, "EXIT_S", 0.0):
        pipelined._end_threads()
    return str(raised.value), len(threads())


def test_workers_that_average_different_things_are_told_so_and_can_exit():
    for message, left in run_on_ranks(2, of_different_things):
        assert "averaged()" in message
        assert left == 0
