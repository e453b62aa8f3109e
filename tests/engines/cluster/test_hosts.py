"""The hosts of hosts.py, on which other tests run, do what they promise."""

import re
import signal
import subprocess
import sys

import pytest

from tests.helpers import hosts
from tests.helpers.distance import far_hosts

REASON = hosts.why_not()
pytestmark = [pytest.mark.system, pytest.mark.skipif(REASON is not None, reason=str(REASON))]


def test_hosts_leave_nothing_behind_after_a_failure():
    started = []

    def fail():
        with hosts.hosts(2) as made:
            started.append((made, made.start(1, "sleep", "1000")))
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        fail()
    ((made, sleeper),) = started
    assert sleeper.returncode == -signal.SIGKILL
    listed = subprocess.run(["ip", "netns", "list"], capture_output=True, text=True, check=True)
    assert not any(name in listed.stdout for name in made.names)


def test_a_card_holds_back_what_exceeds_its_rate():
    """The kernel counts how often a packet had to wait for the rate."""
    with hosts.hosts(2, rate_mbit=20) as made:
        sink = made.start(1, sys.executable, "-c", SINK)
        assert sink.stdout is not None
        assert sink.stdout.readline() == "listening\n"
        made.run(0, sys.executable, "-c", SOURCE, made.addresses[1])
        assert sink.wait(timeout=10) == 0
        queue = made.run(0, "tc", "-s", "qdisc", "show", "dev", "eth0").stdout
    assert "rate 20Mbit" in queue
    assert re.search(r"overlimits [1-9]", queue)


SINK = """
import socket
server = socket.create_server(("0.0.0.0", 5555))
print("listening", flush=True)
connection, _ = server.accept()
got = 0
while got < 10**6:
    got += len(connection.recv(1 << 16))
connection.send(b"x")
"""

SOURCE = """
import socket, sys
connection = socket.create_connection((sys.argv[1], 5555))
connection.sendall(bytes(10**6))
connection.recv(1)
"""


@pytest.mark.parametrize("mbit", [2, 1000])
@pytest.mark.nightly
def test_the_bytes_that_are_counted_are_on_the_wire(mbit):
    """Outer steps with int4 between three hosts, beside what their network cards count."""
    with hosts.hosts(3, rate_mbit=mbit) as made:
        arguments = made.addresses[0], "3"
        started = [
            made.start(i, sys.executable, "-c", OUTER_STEPS, str(i), *arguments) for i in range(3)
        ]
        outputs = [process.communicate(timeout=120) for process in started]
    for process, (printed, error) in zip(started, outputs, strict=True):
        assert process.returncode == 0, error
        counted, sent, warnings = map(int, printed.split()[-3:])
        assert counted > 3_000_000
        # Headers take 5%. Acknowledgements of what a host receives count as sent, too.
        assert counted < sent < 1.12 * counted
        if mbit == 2:  # an exchange takes longer than a step, also on a busy machine
            assert warnings == 1, "workers are told once that they wait"


OUTER_STEPS = """
import os, pathlib, sys
os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
import torch, torch.distributed as dist
import decentral, logging

warnings = []
logging.getLogger("decentral").addHandler(logging.Handler())
logging.getLogger("decentral").handlers[0].emit = warnings.append
rank, address, n = int(sys.argv[1]), sys.argv[2], int(sys.argv[3])
dist.init_process_group("gloo", f"tcp://{address}:5555", rank=rank, world_size=n)
torch.manual_seed(rank)
model = torch.nn.Linear(1000, 1000)
code = {"name": "int4"}
options = {"period": 2, "fragments": 2, "delay": 1, "wire": code}
optimizer = torch.optim.SGD(model.parameters(), 0.1)
optimizer = decentral.wrap(model, optimizer, "streaming_diloco", **options)
card = pathlib.Path("/sys/class/net/eth0/statistics/tx_bytes")
for step in range(11):
    if step == 1:  # after the first step, which compares weights and gradients
        dist.barrier()
        before = int(card.read_text())
    optimizer.zero_grad()
    model(torch.randn(4, 1000)).square().mean().backward()
    optimizer.step()
dist.barrier()  # the last message may still be in the socket, where the card has not counted it
print(optimizer.bytes_sent, int(card.read_text()) - before, len(warnings))
"""


LOOP = """
import os, sys
import torch
import torch.distributed as dist
import decentral
from decentral.network.tcp.groups import connections_of

rank, os.environ["GLOO_SOCKET_IFNAME"] = int(sys.argv[1]), "eth0"
store = dist.TCPStore("10.77.0.1", 5001, 2, is_master=rank == 0)
dist.init_process_group("gloo", store=store, rank=rank, world_size=2)
model = torch.nn.Linear(100, 100, bias=False)
torch.nn.init.constant_(model.weight, 1.0)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
optimizer = decentral.wrap(model, optimizer, "gossip_pga", topology="ring", period=3)
for step in range(5):
    model.weight.grad = torch.full_like(model.weight, rank)
    optimizer.step()
with optimizer.averaged():
    print(connections_of(optimizer.strategy.comm.transport.group), model.weight.unique().tolist())
"""


@pytest.mark.nightly
def test_workers_that_are_far_apart_have_several_connections():
    for round_trip_ms, connections in ((1, 1), (50, 3)):
        with far_hosts(2, round_trip_ms) as made:
            made.start(1, sys.executable, "-c", LOOP, "1")
            done = made.run(0, sys.executable, "-c", LOOP, "0")
        assert done.stdout.strip() == f"{connections} [-1.5]"


HOOK = """
import os, pathlib, sys
os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
import torch, torch.distributed as dist
import decentral

rank, n, os.environ["GROUP_RANK"] = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3]
dist.init_process_group("gloo", "tcp://10.77.0.1:5555", rank=rank, world_size=n)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1024, 1024))
compression = decentral.compress_gradients(model)
card = pathlib.Path("/sys/class/net/eth0/statistics/tx_bytes")
dist.barrier()
before = int(card.read_text())
for step in range(10):
    model(torch.randn(4, 1024)).square().mean().backward()
dist.barrier()  # the last message may still be in the socket, where the card has not counted it
print(compression.bytes_sent, int(card.read_text()) - before)
dist.barrier()
"""


@pytest.mark.parametrize("places", ["01", "012", "0123", "0011"])
@pytest.mark.nightly
def test_the_bytes_of_quantized_gradients_are_those_on_the_wire(places):
    """`places` has the host of each process."""
    count = len({*places})
    with hosts.hosts(count) as made:
        started = [
            made.start(int(host), sys.executable, "-c", HOOK, str(rank), str(len(places)), host)
            for rank, host in enumerate(places)
        ]
        printed = [process.communicate(timeout=200)[0] for process in started]
    all_reduce = 10 * 2 * (count - 1) / count * 4 * 1025 * 1024
    for host in {*places}:
        counted, sent = map(int, printed[places.index(host)].split())
        assert 14 < all_reduce / counted < 15
        # Headers take up to 5%. Acknowledgements of what a host receives count as sent, too.
        assert counted < sent < 1.12 * counted
