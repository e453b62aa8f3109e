"""Properties of the simulated clock that hold for all methods."""

from functools import cache
from itertools import pairwise

import networkx as nx
import numpy as np
import pytest
import torch

import decentral
from decentral.config.reading import load
from decentral.engines.coordinator.run_coordinator import RunCoordinator
from decentral.engines.coordinator.simulated_time import clock_of
from decentral.engines.experiment import build
from decentral.engines.preflight import prepare
from decentral.engines.simulator.engine import Simulator
from tests.helpers.method_cases import ASYNCHRONOUS, METHODS

pytestmark = pytest.mark.slow

N, STEPS = 6, 16
MAIN_CASES = "gossip_pga", "local_sgd", "parallel_sgd", "parallel_sgd bits", "gradient_tracking"
CASES = {
    name: {"algorithm": {"name": name, **options}, "topology": keys.get("topology", "ring")}
    for name, (options, keys) in METHODS.items()
}
CASES |= {
    " ".join([name, *options]): {"algorithm": {"name": name, **options}, "topology": "ring"}
    for name, options in [
        ("parallel_sgd", {"bits": 2}),
        ("gossip_pga", {"period": 4, "bits": 2}),
        ("gossip_pga", {"period": 4, "overlap": True}),
        ("gossip_pga", {"period": 4, "bits": 2, "overlap": True}),
        ("local_sgd", {"period": 2, "bits": 2, "overlap": True}),
        ("streaming_diloco", {"period": 4, "fragments": 2, "delay": 0}),
        ("noloco", {"period": 8, "fragments": 4, "delay": 5}),
        *((name, {}) for name in ASYNCHRONOUS),
    ]
}


def task(workers, seed):
    sizes = (3, 40), (40, 9), (9, 1)
    model = torch.nn.Sequential(*(torch.nn.Linear(*each) for each in sizes))
    model.register_buffer("statistics", torch.ones(5))
    return decentral.Task(model, torch.nn.functional.mse_loss, torch.randn(24, 4).split(3, 1))


def config_of(case, buffers, **network):
    common = {"workers": N, "steps": STEPS, "task": {"name": task, "batch_size": 2}}
    common |= {"optimizer": {"name": "sgd", "lr": 0.01}, "buffers": buffers}
    return load(common | CASES[case], {"network": {"compute_ms": 0.001, "latency_ms": 0} | network})


@cache
def traced(case, buffers):
    """Return the events and the bytes of a run. A synchronous run has the same on all networks."""
    experiment, events = prepare(config_of(case, buffers)), []

    class Tracing(Simulator):
        def train(self, *arguments):
            report = super().train(*arguments)
            events.extend(report.events)
            return report

    *_, last = RunCoordinator(experiment, Tracing(experiment)).records()
    return events, last["bytes_sent"]


def seconds(case, buffers="average", scale=1, **network):
    config = config_of(case, buffers, **network)
    if case in ASYNCHRONOUS:
        return decentral.run(config).metrics.sim_time_s.iloc[-1]
    clock = clock_of(build(config), np.full(N, 1e-6))
    for event in traced(case, buffers)[0]:
        clock.advance(event._replace(size=event.size * scale))
    return clock.time_s


@pytest.mark.parametrize("case", CASES)
def test_no_worker_sends_faster_than_its_link(case):
    in_flight = 2 / STEPS * (case in ASYNCHRONOUS)  # counted, but not waited for at the end
    sent = traced(case, "average")[1] / N * (1 - in_flight)
    assert sent / seconds(case, bandwidth_gbps=0.001) <= 125_000 * (1 + 1e-9)


@pytest.mark.parametrize("case", CASES)
@pytest.mark.nightly_except(*MAIN_CASES)
def test_a_worse_network_is_never_faster(case):
    """The latencies surround those at which the all-reduce and the connections change."""
    for scale in (1, 10_000):
        times = [
            seconds(case, scale=scale, latency_ms=latency_ms, bandwidth_gbps=gbps)
            for latency_ms, gbps in [(0.19, 100), (0.21, 100), (10, 100), (11, 100), (11, 0.1)]
        ]
        assert all(better <= worse for better, worse in pairwise(times)), scale


@pytest.mark.parametrize("case", [c for c in CASES if not CASES[c]["algorithm"].get("delay")])
@pytest.mark.nightly_except(*MAIN_CASES)
def test_buffers_add_no_latency(case):
    """With a `delay`, buffers are averaged when the last fragment is merged, so they do add one."""
    network = {"latency_ms": 5, "bandwidth_gbps": 1000}
    one_hop = case == "sparseloco"  # its all-gather is shorter than the buffers' all-reduce
    limit = seconds(case, "local", **network) * (1.01 + one_hop)
    assert seconds(case, **network) <= limit


@pytest.mark.parametrize("case", ["parallel_sgd", "parallel_sgd bits", "gradient_tracking"])
def test_an_average_takes_two_hops_and_gossip_one(case):
    hops = seconds(case, latency_ms=5, bandwidth_gbps=1000) / STEPS / 0.005
    assert hops == pytest.approx(2 if "parallel" in case else 1, rel=0.01)


@pytest.mark.parametrize("shared", ["card", "cable"])
@pytest.mark.parametrize("case", CASES)
def test_what_leaves_a_machine_shares_its_card_and_its_cable(case, shared, tmp_path):
    """Even and odd workers are on two machines, so nearly all gossip passes between these."""
    graph = nx.Graph()
    graph.add_nodes_from((worker, {"node": worker % 2}) for worker in range(N))
    graph.add_edges_from([(i, i + 2) for i in range(N - 2)], bandwidth_gbps=1000)
    between = [(i, j) for i in range(0, N, 2) for j in range(1, N, 2)]
    graph.add_edges_from(between if shared == "card" else between[:1], bandwidth_gbps=0.001)
    nx.write_gml(graph, tmp_path / "machines.gml")
    network = {"file": str(tmp_path / "machines.gml")}
    if shared == "card":
        network["nodes"] = {"bandwidth_gbps": 1000, "latency_ms": 0}
    experiment, (events, sent) = build(config_of(case, "average")), traced(case, "average")
    leaving = sent / 2 * (1 - 4 / STEPS) if case in ASYNCHRONOUS else 0
    for event in events:
        messages = {"compute": 0, "direct": 9, "everyone": 2 * (N - 1) / N, "group": 2 * 4 / 3}
        if event.kind == "neighbours":
            messages[event.kind] = experiment.mixing().matrix(event.step)[1::2, ::2].nnz
        leaving += messages[event.kind] * event.size
    assert leaving / seconds(case, **network) <= 125_000 * (1 + 1e-9)


@pytest.mark.parametrize(
    ("case", "averages"),
    [
        ("parallel_sgd", 0),
        ("parallel_sgd bits", STEPS),
        ("gossip_pga period bits", STEPS),
        ("gossip_sgd", STEPS / 2),  # with a wire format, at every second step
        ("choco_sgd", STEPS),
    ],
)
def test_the_codec_takes_its_time_once_for_each_encoded_average(case, averages):
    assert seconds(case, codec_ms=3) - seconds(case) == pytest.approx(0.003 * averages, rel=1e-3)
