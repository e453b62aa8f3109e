"""A CPU worker releases its buckets in a thread, and counts only the waits that delay it."""

import threading

import pytest

from decentral.network.stopwatch import Stopwatch
from decentral.training.background import Background
from tests.helpers.manual_clock import ManualClock


def test_the_caller_continues_while_a_function_waits_and_that_wait_is_not_counted():
    clock, has_continued = ManualClock(), threading.Event()
    waits = Stopwatch(clock=clock)
    waits.reset(100.0)

    def exchange():
        with waits:
            assert has_continued.wait(timeout=60)
            clock.sleep(10**6)

    with (background := Background(waits)):
        wait = background.start(exchange)
        has_continued.set()
        wait()
    assert 100 < waits.take() < 10**6


def test_an_exception_reaches_the_caller_and_the_thread_ends():
    with pytest.raises(ZeroDivisionError), (background := Background(Stopwatch())):
        background.start(lambda: 1 / 0)()
    assert not [each for each in threading.enumerate() if each.name.startswith("buckets")]
