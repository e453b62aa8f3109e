"""A simulated run may wait for a run in another thread, and both keep their random numbers."""

import hashlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

import decentral
from decentral.engines.loop import threads
from tests.helpers.runs import Diary, same_model

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]


@pytest.fixture(autouse=True)
def impatient(monkeypatch):
    monkeypatch.setattr(threads, "MAX_CALLBACK_IDLE_S", 0.1)
    monkeypatch.setattr(threads, "MAX_IDLE_S", 3600)


def run(config, hooks=None, **keys):
    """Train with dropout. The function `hooks[place]` is called once from that place."""
    hooks = dict(hooks or {})

    def reach(place):
        hooks.pop(place, lambda: None)()

    def metric(output, target):
        reach("metric")
        return torch.rand(())

    def task(workers, seed):
        reach("factory")
        model = torch.nn.Sequential(torch.nn.Dropout(), torch.nn.Linear(3, 3))
        data = (torch.randn(200, 3),) * 2
        return decentral.Task(model, torch.nn.MSELoss(), data, data, metrics={"drawn": metric})

    def callback(progress):
        reach("callback")
        return {"drawn": torch.rand(())}

    class Watcher(Diary):
        def advance(self, step, record):
            reach("watcher")

    keys = {"callbacks": [callback], "watcher": Watcher(), **keys}
    result = decentral.run(config, task=task, **keys)
    assert not hooks
    return result


def assert_same(result, expected):
    assert same_model(result, expected)
    columns = [name for name in expected.metrics if name.endswith("drawn")]
    assert result.metrics[columns].equals(expected.metrics[columns])


def in_thread(function, polls=False):
    results = []
    (thread := threading.Thread(target=lambda: results.append(function()), daemon=True)).start()
    while polls and thread.is_alive():
        time.sleep(0.01)
    thread.join()
    return results[0]


@pytest.mark.parametrize("place", ["callback", "watcher", "factory", "metric"])
def test_user_code_may_wait_for_a_run_in_another_thread(small, place, monkeypatch):
    if place in ("factory", "metric"):
        monkeypatch.setattr(threads, "MAX_IDLE_S", 0.5)
    inner = []
    outer = run(small, {place: lambda: inner.append(in_thread(lambda: run(small, seed=5)))})
    assert_same(outer, run(small))
    assert_same(inner[0], run(small, seed=5))


def test_user_code_may_poll_for_a_run_in_another_thread(small, monkeypatch):
    monkeypatch.setattr(threads, "MAX_IDLE_S", 0.5)
    outer = run(small, {"factory": lambda: in_thread(lambda: run(small, seed=5), polls=True)})
    assert_same(outer, run(small))


def test_a_callback_may_wait_for_a_run_while_a_third_thread_computes(small):
    has_ended = threading.Event()

    def compute():
        while not has_ended.is_set():
            hashlib.sha256(bytes(2**22))

    threading.Thread(target=compute, daemon=True).start()
    try:
        outer = run(small, {"callback": lambda: in_thread(lambda: run(small, seed=5))})
    finally:
        has_ended.set()
    assert_same(outer, run(small))


@pytest.mark.parametrize("place", ["callback", "factory"])
def test_a_callback_that_computes_and_a_task_that_waits_keep_their_turn(small, place, monkeypatch):
    monkeypatch.setattr(threads, "MAX_CALLBACK_IDLE_S", 0.3)
    monkeypatch.setattr(threads, "IDLE_LOAD", 0.01)  # a busy machine may grant little more
    events = []
    with ThreadPoolExecutor(1) as pool:

        def slow():
            pool.submit(run, small, {"factory": lambda: events.append("other run")})
            end = time.monotonic() + 3 * threads.MAX_CALLBACK_IDLE_S
            while time.monotonic() < end:
                if place == "factory":
                    time.sleep(0.1)
            events.append(place)

        run(small, {place: slow})
    assert events == [place, "other run"]


def test_two_runs_may_meet_at_every_record(small):
    barrier = threading.Barrier(2)

    def meet(progress):
        barrier.wait()

    with ThreadPoolExecutor(2) as pool:
        results = [*pool.map(lambda seed: run(small, seed=seed, callbacks=[meet]), range(2))]
    for seed, result in enumerate(results):
        assert_same(result, run(small, seed=seed, callbacks=[]))
