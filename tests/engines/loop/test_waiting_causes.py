"""The advice tells the network, a slow worker and varying steps apart. All times are synthetic."""

import re
from dataclasses import replace
from functools import cache
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from decentral import Task
from decentral.config.reading import load
from decentral.core.events import Event
from decentral.core.segment import Report, combine_reports, merge_workers
from decentral.engines.experiment import build
from decentral.engines.loop import waiting_advice
from decentral.utils.messages import sent_to

PERIOD = 8
PGA = {"name": "gossip_pga", "period": PERIOD}
METHODS = {
    "parallel": {"algorithm": "parallel_sgd"},
    "pga": {"algorithm": PGA, "topology": "one_peer_exponential"},
    "local": {"algorithm": {"name": "local_sgd", "period": PERIOD}},
    "overlap": {"algorithm": PGA | {"overlap": True}, "topology": "one_peer_exponential"},
    "accumulating": {"algorithm": "parallel_sgd", "gradient": {"accumulate": 2}},
    "sampled": {"algorithm": {"name": "local_sgd", "period": PERIOD}, "participation": 0.5},
}
VARIES = "varies from step to step"
SLOW = 1  # the id of the slow worker

each_method = pytest.mark.parametrize("method", ["parallel", "pga", "local"])
each_size = pytest.mark.parametrize("workers", [2, 4, 8, 64])


@pytest.fixture(autouse=True)
def large_model(monkeypatch):
    monkeypatch.setattr(waiting_advice, "MIN_QUANTIZED_BYTES", 0)


@cache
def experiment_of(method, workers):
    task = Task(torch.nn.Linear(3, 3), torch.nn.MSELoss(), (torch.ones(256, 3),) * 2)
    config = {"workers": workers, "steps": 1000, "engine": "ray", "optimizer": {"name": "sgd"}}
    config["task"] = {"name": task, "batch_size": 1}
    return build(load(config | METHODS[method], {"optimizer.lr": 0.1}))


def lognormal(workers, sigma, seed, slowdown=1.0, steps=160):
    """Return the seconds of each step, [workers, steps], with a mean of 1 except for `SLOW`."""
    seconds = np.random.default_rng(seed).lognormal(-(sigma**2) / 2, sigma, (workers, steps))
    seconds[SLOW] *= slowdown
    return seconds


def report_of(stop, events, step_s, wait_s):
    zeros = np.zeros(len(step_s))
    report = Report(stop, zeros, zeros, None, stop, events, 0.1, 0.1)
    return replace(report, step_compute_s=step_s, busy_s=step_s.sum(axis=1), wait_s=wait_s)


def reports(method, step_s, link_s, every):
    """Yield the steps and the report of each segment, with waiting times that use no `Clock`."""
    workers, steps = step_s.shape
    topology = experiment_of(method, workers).topology
    now, wait_s, events, start = np.zeros(workers), np.zeros(workers), [], 0
    for step in range(steps):
        ready = now = now + step_s[:, step]
        events.append(Event("compute", step, 0))
        has_period = experiment_of(method, workers).algorithm.name != "parallel_sgd"
        is_global = not has_period or (step + 1) % PERIOD == 0
        if is_global:
            now = np.full(workers, ready.max() + link_s)
            events.append(Event("everyone", step, 48))
        elif topology is not None:
            hears = topology.matrices[step % topology.period].toarray() != 0
            now = np.where(hears, ready, 0).max(axis=1) + link_s
            events.append(Event("neighbours", step, 48))
        wait_s = wait_s + now - ready
        if (step + 1) % every == 0 or (is_global and has_period):
            yield step + 1 - start, report_of(step + 1, events, step_s[:, start : step + 1], wait_s)
            wait_s, events, start = np.zeros(workers), [], step + 1


def adviser_of(method, workers):
    machines = {worker: str(worker) for worker in range(workers)}
    engine: Any = SimpleNamespace(experiment=experiment_of(method, workers), machines=machines)
    return engine, waiting_advice.WaitingAdvice(engine)


def advice(method, step_s, link_s=0.01, every=10):
    """Return all messages of a run whose workers take `step_s`, and `link_s` for an exchange."""
    _, adviser = adviser_of(method, len(step_s))
    said = []
    with sent_to(said.append):
        for steps, report in reports(method, step_s, link_s, every):
            adviser.observe(steps, report)
    return "\n".join(said)


def blamed(text):
    return [int(worker) for worker in re.findall(r"[Ww]orker (\d+)", text)]


@each_method
@each_size
@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 11), marks=pytest.mark.slow)])
def test_varying_steps_never_blame_a_worker_or_the_network(method, workers, seeds):
    for seed in seeds:
        for sigma, every in (0.3, 1), (0.3, 50), (0.5, 1), (0.5, 50):
            text = advice(method, lognormal(workers, sigma, seed, steps=100), every=every)
            assert not blamed(text)
            assert "bits" not in text
            assert text.count(VARIES) == bool(text)
            if sigma == 0.5 and (workers == 64 or (workers > 2 and method == "parallel")):
                assert text  # these wait for about 30% of the time or more


@pytest.mark.slow
@each_method
@pytest.mark.parametrize("workers", [4, 8, 64])
@pytest.mark.parametrize("slowdown", [1.5, 2.0])
@pytest.mark.parametrize("sigma", [0.0, 0.3, 0.5])
def test_a_worker_that_is_always_slower_is_found(method, workers, slowdown, sigma):
    for seed, every in enumerate([1, 10, 50]):
        text = advice(method, lognormal(workers, sigma, seed, slowdown, steps=240), every=every)
        assert blamed(text) == [SLOW]
        assert "bits" not in text
        assert sigma or VARIES not in text


@each_method
@pytest.mark.parametrize("sigma", [0.0, 0.3])
def test_the_slower_of_two_workers_is_the_only_cause(method, sigma):
    text = advice(method, lognormal(2, sigma, seed=0, slowdown=2.0))
    assert "mostly for slower workers. Worker 1 is the slowest" in text
    assert VARIES not in text


@each_method
def test_a_slow_link_and_varying_steps_name_the_larger_cause(method):
    step_s = lognormal(64, 0.5, seed=0)
    assert VARIES in advice(method, step_s, link_s=0.3)
    text = advice(method, step_s, link_s=8.0)
    assert "algorithm.bits=4" in text
    assert VARIES not in text


def test_steps_that_vary_on_all_workers_together_explain_no_waiting():
    step_s = np.tile(lognormal(2, 0.8, seed=0)[0], (8, 1))
    assert "algorithm.bits=4" in advice("parallel", step_s, link_s=0.4)


def test_workers_that_are_not_sampled_do_not_count_as_varying_steps():
    is_drawn = np.random.default_rng(0).permuted(np.tile([0.0, 1.0], (30, 4)), axis=1)
    step_s = is_drawn.T.repeat(PERIOD, axis=1)
    assert advice("sampled", step_s) == ""
    assert "of the training time" in advice("sampled", step_s, link_s=20.0)


def test_one_long_step_does_not_make_a_slow_worker():
    step_s = lognormal(8, 0.05, seed=0)
    step_s[SLOW, 15] = 30
    assert not blamed(advice("parallel", step_s))


@pytest.mark.parametrize(
    ("method", "keys"),
    [
        ("parallel", ["gradient.accumulate=4"]),
        ("accumulating", ["gradient.accumulate=8"]),
        ("pga", ["gradient.accumulate=4", "algorithm.overlap=true"]),
        ("local", ["gradient.accumulate=4", "algorithm.overlap=true"]),
        ("overlap", ["gradient.accumulate=4"]),
    ],
)
def test_varying_steps_get_only_keys_that_the_run_accepts_and_lacks(method, keys):
    text = advice(method, lognormal(64, 0.5, seed=0))
    assert "batches of equal cost" in text
    assert re.findall(r"\S+=\S*\w", text) == keys
    assert ("more steps" in text) == ("more models" in text) == (len(keys) == 2)


def test_a_slow_worker_keeps_its_id_after_another_worker_has_left():
    engine, adviser = adviser_of("pga", 5)
    said = []
    with sent_to(said.append):
        adviser.observe(*next(reports("pga", np.ones((5, PERIOD)), 0.01, 10)))
        del engine.machines[0]
        for steps, report in reports("pga", lognormal(4, 0.0, 0, slowdown=2.0), 0.01, 10):
            adviser.observe(steps, report)
    assert blamed("".join(said)) == [SLOW + 1]


def test_merged_reports_keep_the_time_of_each_worker_and_step():
    def report(*seconds):
        return report_of(len(seconds), [], np.array([seconds]), np.zeros(1))

    merged = merge_workers([combine_reports(report(1, 2), report(3)), report(4, 5, 6)])
    np.testing.assert_array_equal(merged.step_compute_s, [[1, 2, 3], [4, 5, 6]])
    assert merge_workers([report(1, 2), report(3)]).step_compute_s is None
