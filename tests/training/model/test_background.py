"""A CPU worker releases its buckets in a thread, and counts only the waits that delay it."""

import threading
import time

import pytest

from decentral.config.reading import load
from decentral.engines.experiment import build
from decentral.network.stopwatch import Stopwatch
from decentral.training.model.background import Background
from decentral.training.model.module_gradient import ModuleGradient
from tests.helpers.layered import LAYERED
from tests.helpers.manual_clock import ManualClock


def test_the_caller_continues_while_a_function_waits_and_that_wait_is_not_counted():
    clock, has_continued = ManualClock(), threading.Event()
    waits = Stopwatch(clock=clock)
    waits.reset(100.0)

    def exchange():
        with waits:
            assert has_continued.wait(timeout=60)
            clock.sleep(10**6)

    with Background().running(waits) as start:
        wait = start(exchange)
        has_continued.set()
        wait()
    assert 100 < waits.take() < 10**6


def test_an_exception_reaches_the_caller_and_no_job_outlives_the_context():
    has_begun, has_ended = threading.Event(), threading.Event()

    def slow():
        has_begun.set()
        time.sleep(0.02)
        has_ended.set()

    with Background().running(Stopwatch()) as start:
        fail = start(lambda: 1 / 0)
        start(slow)
        has_begun.wait(timeout=60)
        with pytest.raises(ZeroDivisionError):
            fail()
    assert has_ended.is_set()


def test_buckets_are_released_in_the_thread_and_a_wait_after_the_pass_is_counted():
    experiment, clock, threads = build(load(LAYERED)), ManualClock(), []
    gradient = ModuleGradient(
        experiment.flat_model(), experiment.task, experiment.data.sampler([0])
    )
    waits = Stopwatch(clock=clock)
    with gradient.releasing(lambda _: threads.append(threading.current_thread()), waits):
        gradient(0)  # verifies the buckets, and releases them at its end
        threads.clear()
        gradient(1)
        gradient(2)
        with waits:  # as for the mean of parallel_sgd
            clock.sleep(10**6)
    assert (len(threads), len({*threads})) == (6, 1)
    assert threading.current_thread() not in threads
    assert waits.take() >= 10**6
