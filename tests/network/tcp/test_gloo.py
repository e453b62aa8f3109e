"""What decentral changes in gloo: its socket threads, and its connections over long lines."""

import os
import socket
import struct
from datetime import timedelta
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from decentral.network.agreement import default_store
from decentral.network.tcp import gloo
from decentral.network.tcp.gloo_sockets import SO_MAX_PACING_RATE, OwnSockets
from decentral.network.tcp.groups import connections_of, for_distance, open_group
from decentral.network.transport import Transport
from tests.helpers.processes import run_on_ranks

pytestmark = pytest.mark.skipif(
    not hasattr(os, "SCHED_BATCH"), reason="only Linux has these scheduling policies"
)


def policies_with_a_transport(rank: int) -> tuple[list[int], int]:
    """The scheduling policies of the socket threads of two groups, and of the computing thread."""
    own = dist.new_group([0, 1])
    threads = gloo.socket_threads()
    if threads:
        os.sched_setscheduler(threads[0], os.SCHED_IDLE, os.sched_param(0))
    Transport()
    del own
    return [os.sched_getscheduler(thread) for thread in threads], os.sched_getscheduler(0)


@pytest.mark.slow
def test_a_transport_changes_the_policy_of_socket_threads_only():
    for policies, worker in run_on_ranks(2, policies_with_a_transport):
        assert policies, f"this version of torch has no threads named {gloo.THREAD_NAME}"
        assert policies[0] == os.SCHED_IDLE  # what the user has set stays
        assert set(policies[1:]) == {os.SCHED_BATCH}
        assert worker == os.SCHED_OTHER


def test_a_thread_that_has_ended_is_ignored(monkeypatch):
    with open("/proc/sys/kernel/pid_max") as file:
        missing = int(file.read())
    monkeypatch.setattr(gloo, "socket_threads", lambda: [missing])
    gloo.never_preempt()


def unpaced_connections(rank: int, round_trip_s: float) -> tuple[int, int]:
    """Of those that workers at such a distance open: how many there are, and how many send bursts.

    Linux spreads the packets of a connection if its rate has a limit, however high.
    """
    group, sockets = dist.group.WORLD, OwnSockets()
    assert group is not None
    with sockets:
        far = for_distance(group, [round_trip_s], default_store(), timedelta(seconds=60))
    rates = [
        struct.unpack("Q", own.getsockopt(socket.SOL_SOCKET, SO_MAX_PACING_RATE, 8))[0]
        for own in sockets._sockets
    ]
    dist.barrier()
    sockets.forget()
    del far
    return len(rates), rates.count(2**64 - 1)


@pytest.mark.slow
def test_connections_of_distant_workers_send_no_bursts():
    for opened, unpaced in run_on_ranks(2, unpaced_connections, 0.1):
        assert opened > 1
        assert unpaced == 0


def on_two_interfaces(rank: int) -> tuple[list[int], float]:
    """Connections of groups that ask for 1 and for 3, and a sum over the second."""
    timeout, total = timedelta(seconds=60), torch.tensor([rank + 1.0])
    with mock.patch.dict(os.environ, GLOO_SOCKET_IFNAME="lo,lo"):
        stores = {count: dist.PrefixStore(f"{count}", default_store()) for count in (1, 3)}
        groups = [open_group(s, rank, 2, timeout, connections=c) for c, s in stores.items()]
    groups[1].allreduce([total]).wait()
    dist.barrier()
    return [connections_of(group) for group in groups], float(total)


@pytest.mark.slow
def test_gloo_connects_on_each_interface_that_the_user_names():
    assert run_on_ranks(2, on_two_interfaces) == [([2, 3], 3.0)] * 2
