"""A worker stops waiting for an operation that gloo would end only with its timeout."""

import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

from decentral.network.tcp import pipelined
from decentral.network.tcp.groups import open_group
from decentral.network.tcp.sockets import LOCAL
from decentral.network.tcp.waiter import Disconnected, Waiter
from decentral.network.timeout import FixedTimeout
from decentral.network.transport import Transport, TransportError

pytestmark = pytest.mark.slow

EXCHANGES = {
    "send": lambda transport, x: transport.start_exchange(x, [1], []).wait(),
    "receive": lambda transport, x: transport.start_exchange(x, [], [1]).wait(),
    "header": lambda transport, x: transport.start_header(x, [1], [1]).wait(),
    "all-reduce": lambda transport, x: transport.start_sum(x).wait(),
    "broadcast": lambda transport, x: transport.broadcast(x, root=1),
}


def two_groups():
    """Return both ends of a group with two ranks."""
    store = dist.HashStore()

    def connect(rank):
        return open_group(store, rank, 2, timedelta(hours=1), address=LOCAL)

    with ThreadPoolExecutor(2) as threads:
        return [*threads.map(connect, range(2))]


def join_new_threads(earlier):
    """Wait for the threads that decentral has started since `earlier`, and for no others."""
    for thread in set(threading.enumerate()) - earlier:
        if thread.name.startswith("decentral-"):
            thread.join()


@pytest.mark.parametrize("kind", EXCHANGES)
def test_an_exchange_with_a_silent_peer_fails_when_the_worker_is_disconnected(kind):
    """The connection stays open, so nothing else ends the wait. Closing must not block either."""
    earlier = set(threading.enumerate())
    groups = two_groups()
    disconnected = threading.Event()
    transport = Transport(
        groups.pop(0), "cpu", FixedTimeout(3600), "gloo", owns_group=True, disconnected=disconnected
    )
    threading.Timer(0.15, disconnected.set).start()
    with pytest.raises(TransportError, match="closed during a message"):
        EXCHANGES[kind](transport, torch.ones(5))
    transport.close()
    del transport
    groups.clear()
    join_new_threads(earlier)


def test_a_pipelined_all_reduce_is_abandoned_even_if_its_thread_stays_blocked(monkeypatch):
    released = threading.Event()
    monkeypatch.setattr(pipelined.PipelinedAllReduce, "_reduce", lambda *_: released.wait())
    earlier = set(threading.enumerate())
    groups = two_groups()
    pipelined.use_for(groups[0], connections=1, around_ring=False)
    disconnected = threading.Event()
    disconnected.set()
    transport = Transport(groups[0], backend="gloo", disconnected=disconnected)
    with pytest.raises(TransportError, match="closed during a message"):
        transport.start_sum(torch.ones(5)).wait()
    del transport
    released.set()
    join_new_threads(earlier)


def test_a_waiter_returns_results_and_errors_until_a_call_blocks():
    disconnected, released = threading.Event(), threading.Event()
    waiter = Waiter(disconnected)
    assert waiter.wait(lambda: released.wait(0.25)) is False
    with pytest.raises(ZeroDivisionError):
        waiter.wait(lambda: 1 / 0)
    disconnected.set()
    with pytest.raises(Disconnected):
        waiter.wait(released.wait)
    released.set()
