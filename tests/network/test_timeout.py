"""When a worker counts as waiting for its peers."""

from concurrent.futures import Future
from types import SimpleNamespace

from decentral.network.timeout import FixedTimeout


def test_a_worker_may_be_waiting_while_its_stream_waits_for_an_exchange():
    now = [0.0]
    timeout = FixedTimeout(10.0, SimpleNamespace(now=lambda: now[0]))
    assert not timeout.may_be_waiting
    timeout.watch(exchange := Future())
    assert timeout.may_be_waiting
    exchange.set_result(None)
    assert not timeout.may_be_waiting  # so a worker that hangs in its backward pass is found

    timeout.watch(Future())
    now[0] = 11.0
    assert not timeout.may_be_waiting
