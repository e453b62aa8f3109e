"""What limits the number of workers: the traffic of the driver's store, and open files.

benchmarks/faults/many_workers.py runs 64 workers.
"""

import socket
import struct
import sys
from datetime import timedelta
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from decentral.network.rendezvous.control_channel import ControlChannel
from decentral.network.rendezvous.rendezvous import Assignment, RendezvousClient
from decentral.network.tcp import groups, pipelined, sockets
from decentral.network.tcp.gloo_sockets import OwnSockets
from decentral.network.tcp.sockets import LOCAL, open_store, why_unreachable
from tests.helpers.processes import run_on_ranks
from tests.helpers.runs import python

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads Linux's socket counters")

BYTES_RECEIVED = struct.Struct("128xQ")  # the field `tcpi_bytes_received` of TCP_INFO
WORKERS = 3


def bytes_received(connection):
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, BYTES_RECEIVED.size)
    return BYTES_RECEIVED.unpack(info)[0]


def client_of(store):
    return RendezvousClient(0, ControlChannel(store, "worker"), store, store)


def traffic_with_other_sockets(rank, port, others):
    """Return the bytes that a worker reads from the store while it connects.

    During the rendezvous, worker 0 opens `others` further connections.
    """
    with OwnSockets() as to_store:
        store = dist.TCPStore(LOCAL, port, is_master=False)
    client, opened = client_of(store), []
    server = sockets.listen(LOCAL)

    def open_more(*arguments):
        count = others if rank == 0 else 0
        opened.extend(socket.create_connection(server.getsockname()) for _ in range(count))
        return groups.open_groups(*arguments)

    with server, mock.patch("decentral.network.rendezvous.rendezvous.open_groups", open_more):
        connected = client.connect(Assignment(0, others, (*range(WORKERS),)), rank, [])
        assert connected is not None
        received = sum(map(bytes_received, to_store._sockets))
        dist.barrier()
        for connection in opened:
            connection.close()
    client.end()
    to_store.forget()
    return received


@pytest.mark.slow
def test_a_worker_reads_nothing_about_the_sockets_of_other_workers():
    _store, port = open_store(LOCAL, timedelta(seconds=60))
    few = run_on_ranks(WORKERS, traffic_with_other_sockets, port, 0)
    many = run_on_ranks(WORKERS, traffic_with_other_sockets, port, 200)
    assert many[0] > few[0] + 200
    assert max(many[1:]) < max(few[1:]) + 200  # less than one byte for each socket


def connect_at_distance(rank, port, round_trip_s):
    """Return the number of groups opened, the connections per pair, and a pipelined sum."""
    client = client_of(dist.TCPStore(LOCAL, port, is_master=False))
    with (
        mock.patch.object(OwnSockets, "round_trips_s", return_value=[round_trip_s]),
        mock.patch.object(groups, "send_buffer", return_value=4 * 2**20),
        mock.patch.object(groups, "open_group", wraps=groups.open_group) as open_group,
    ):
        connected = client.connect(Assignment(0, 1, (*range(WORKERS),)), rank, [])
    assert connected is not None
    group, _ = connected
    total = torch.full((7,), rank + 1.0)
    reducer = pipelined.of(group)
    assert reducer is not None
    reducer.start(group, total, dist.ReduceOp.SUM, timedelta(seconds=60)).wait()
    dist.barrier()
    client.end()
    return open_group.call_count, groups.connections_of(group), total.tolist()


@pytest.mark.slow
@pytest.mark.parametrize(("round_trip_s", "opened", "connections"), [(0.002, 1, 1), (0.03, 2, 2)])
def test_workers_connect_twice_only_for_more_connections(round_trip_s, opened, connections):
    _store, port = open_store(LOCAL, timedelta(seconds=60))
    results = run_on_ranks(WORKERS, connect_at_distance, port, round_trip_s)
    assert results == [(opened, connections, [6.0] * 7)] * WORKERS


def test_a_worker_stays_reachable_if_255_peers_probe_it_after_each_attempt(monkeypatch):
    if int(Path("/proc/sys/net/core/somaxconn").read_text()) < 256:
        pytest.skip("the kernel allows only a short queue of connections")
    monkeypatch.setattr(sockets, "BACKLOG", min(sockets.BACKLOG, 256))
    store = dist.HashStore()
    client = client_of(store)
    try:
        for number in (1, 2):
            assignment = Assignment(0, number, (0,))
            client.connect(assignment, 0, [])
            port = int(client.store_of(assignment).get("port/0").split()[0])
            for _ in range(255):
                assert why_unreachable((LOCAL, port)) is None
    finally:
        client.end()


SOFT_LIMIT, HARD_LIMIT = 40, 110
LOW_LIMITS = f"""
import resource, sys
resource.setrlimit(resource.RLIMIT_NOFILE, ({SOFT_LIMIT}, {HARD_LIMIT}))
import decentral, psutil, torch

def train(worker):
    assert resource.getrlimit(resource.RLIMIT_NOFILE)[0] == {HARD_LIMIT}
    model = torch.nn.Linear(4, 1)
    optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters()), "local_sgd", period=2)
    for _, number in worker.steps(float, 4):
        model(torch.full((1, 4), number)).sum().backward()
        optimizer.step()
    return psutil.Process().num_fds()

sys.stderr = sys.stdout
print(min(decentral.launch(train, 4)))
"""


@pytest.mark.system
@pytest.mark.nightly
def test_workers_exceed_a_low_soft_limit_on_open_files_and_warn_about_a_low_hard_limit(tmp_path):
    output = python("-c", LOW_LIMITS, cwd=tmp_path, RAY_ADDRESS="")
    assert int(output.split()[-1]) > SOFT_LIMIT
    assert output.count("each of 4 workers may need 112 open files") == 1
    assert output.count("the driver of 4 worker processes may need 132 open files") == 1
    assert "a node allows only 110;" in output
    assert "only 110 are allowed;" in output
