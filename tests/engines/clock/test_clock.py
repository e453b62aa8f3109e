"""The simulated clock against computations by hand and against measured step times."""

from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral import UserError
from decentral import topology as topologies
from decentral.config.reading import load
from decentral.core.events import Event
from decentral.engines.clock.jitter import Variation, exponential, lognormal, pareto, uniform
from decentral.engines.experiment import build
from decentral.topology.timing.clock import Clock
from decentral.topology.timing.links import AllReduce, Nodes, bytes_per_second
from decentral.topology.timing.tcp import carried, halvings, slow_start_s
from tests.helpers.published_times import (
    ALL_REDUCE_MS,
    BATCH,
    COMPUTE_MS,
    EPOCHS_AND_HOURS,
    IMAGES,
    MEASURED_MS,
    ONE_PEER_MS,
    PERIOD,
    WORKERS,
)

LATENCY_S = 1e-3
BANDWIDTH = 1e6  # bytes a second
SIZE = 1000  # bytes: a millisecond on such a link


def compute(step=0):
    return Event("compute", step, 0)


def neighbours(step=0, size=SIZE):
    return Event("neighbours", step, size)


def everyone(step=0, size=SIZE):
    return Event("everyone", step, size)


def group(step=0, size=SIZE):
    return Event("group", step, size)


def clock_of(topology, compute_s=0.0, latency_s=LATENCY_S, bandwidth=BANDWIDTH):
    return Clock(np.full(topology.n, compute_s), latency_s, bandwidth, topology)


def after(clock, *events):
    """Every worker's time after the events."""
    for event in events:
        clock.advance(event)
    return clock.now


def test_groups_wait_only_for_their_own_members():
    members = [np.array([0, 1, 2]), np.array([3])]
    clock = Clock(np.array([1.0, 2.0, 3.0, 4.0]), LATENCY_S, BANDWIDTH, groups=members)
    # A ring of three: four hops of a third of the message; nobody to wait for in one of one.
    three = 3.0 + 4 * (1e-3 / 3 + LATENCY_S)
    np.testing.assert_allclose(after(clock, compute(), group()), [three, three, three, 4.0])


def file_graph(folder, text):
    (folder / "graph.gml").write_text(text)
    return topologies.build(file=folder / "graph.gml")


def test_an_exchange_costs_the_latency_and_a_message_from_each_neighbour():
    ring = after(clock_of(topologies.build(5, "ring")), neighbours())
    np.testing.assert_allclose(ring, np.full(5, 3e-3))
    # A leaf has one neighbour, but the card of that one is shared by all.
    star = after(clock_of(topologies.build(4, "star")), neighbours())
    np.testing.assert_allclose(star, np.full(4, 4e-3))
    path = after(clock_of(topologies.build(6, "path")), neighbours())
    np.testing.assert_allclose(path, np.full(6, 3e-3))


def test_on_a_directed_graph_receivers_wait_for_the_latency():
    clock = clock_of(topologies.build(8, "exponential"))
    np.testing.assert_allclose(after(clock, neighbours()), np.full(8, 4e-3))  # hears from three
    clock = clock_of(topologies.build(8, "one_peer_exponential"))
    np.testing.assert_allclose(after(clock, neighbours()), np.full(8, 2e-3))


def test_links_of_a_file_have_the_attributes_of_its_edges():
    """On house5 a megabyte takes 8 ms over the floor's 1 Gbit/s.

    The roof's card has 2.5 Gbit/s, and takes 3.2 ms for each of two messages. The other links
    finish long before.
    """
    clock = clock_of(topologies.build(file="topologies/house5.gml"))
    ms = [20 + 8, 20 + 8, 5 + 2 * 3.2, 5 + 2 * 3.2, 5 + 2 * 3.2]
    np.testing.assert_allclose(after(clock, neighbours(size=10**6)), np.array(ms) * 1e-3)


def test_the_networks_values_replace_missing_edge_attributes(tmp_path):
    topology = file_graph(
        tmp_path,
        """graph [ node [ id 0 ] node [ id 1 ] node [ id 2 ] node [ id 3 ]
        edge [ source 0 target 1 latency_ms 7 ]
        edge [ source 1 target 2 bandwidth_gbps 0.004 ]
        edge [ source 2 target 3 ] ]""",
    )
    # 0.004 Gbit/s are half a megabyte a second, 2 ms for the message; that is also what is left
    # of the cards of 1 and 2, a megabyte a second, for either of their two messages.
    expected = np.array([7 + 2, 7 + 2, 1 + 2, 1 + 2]) * 1e-3
    np.testing.assert_allclose(after(clock_of(topology), neighbours()), expected)


def test_in_a_directed_file_receivers_wait_for_the_latency(tmp_path):
    topology = file_graph(
        tmp_path,
        """graph [ directed 1 node [ id 0 ] node [ id 1 ] node [ id 2 ]
        edge [ source 0 target 1 latency_ms 5 ]
        edge [ source 1 target 2 latency_ms 3 ]
        edge [ source 2 target 0 latency_ms 9 ] ]""",
    )
    np.testing.assert_allclose(after(clock_of(topology), neighbours()), [10e-3, 6e-3, 4e-3])


def test_compute_scale_is_read_from_the_nodes():
    config = quadratic(workers=5, steps=1, dim=1) | {"algorithm": {"name": "gossip_sgd"}}
    house = build(load(config | {"topology": {"file": "topologies/house5.gml"}}))
    np.testing.assert_array_equal(house.clock["compute_scale"], [1.0, 1.0, 1.2, 0.8, 2.0])
    ring = build(load(config | {"topology": {"name": "ring"}}))
    np.testing.assert_array_equal(ring.clock["compute_scale"], np.ones(5))


def test_a_worker_computes_at_its_own_speed():
    clock = Clock(np.array([0.5, 1.0, 2.0]), LATENCY_S, BANDWIDTH)
    np.testing.assert_allclose(after(clock, compute(0), compute(1)), [1.0, 2.0, 4.0])
    assert clock.time_s == 4.0


def test_the_delay_of_a_slow_worker_spreads_by_one_hop_a_step():
    path = topologies.build(5, "path")
    clock = Clock(np.array([10.0, 1, 1, 1, 1]), 0.0, np.inf, path)
    for step, expected in enumerate([[10, 10, 1, 1, 1], [20, 20, 11, 2, 2], [30, 30, 21, 12, 3]]):
        np.testing.assert_array_equal(after(clock, compute(step), neighbours(step)), expected)


def test_everyone_waits_for_the_slowest_at_a_global_average():
    path = topologies.build(5, "path")
    clock = Clock(np.array([10.0, 1, 1, 1, 1]), 0.0, np.inf, path)
    np.testing.assert_array_equal(after(clock, compute(), everyone()), np.full(5, 10.0))


def test_a_time_varying_topology_waits_for_the_peer_of_the_step():
    """Worker i receives from i-1, then from i-2. A sender waits too."""
    one_peer = topologies.build(4, "one_peer_exponential")
    for step, expected in ((0, [10, 10, 1, 10]), (1, [10, 1, 10, 1]), (2, [10, 10, 1, 10])):
        clock = Clock(np.array([10.0, 1, 1, 1]), 0.0, np.inf, one_peer)
        np.testing.assert_array_equal(after(clock, compute(step), neighbours(step)), expected)


@pytest.mark.parametrize("topology", [None, "ring", "star"])
def test_an_all_reduce_of_near_workers_is_two_rounds_of_the_ring(topology):
    """2 (n-1) hops in sequence, each with 1/n of the message."""
    chosen = topologies.build(4, topology) if topology else None
    clock = Clock(np.zeros(4), 1e-4, BANDWIDTH, chosen)
    assert clock.all_reduce_s(SIZE) == pytest.approx(2 * 3 * (1e-3 / 4 + 1e-4))


@pytest.mark.parametrize("n", [2, 3, 7])
def test_an_all_reduce_takes_as_long_as_its_messages_do_one_by_one(n, tmp_path):
    """The latencies of the ring differ.

    In each of 2 (n-1) rounds, a worker forwards what it received in the previous round.
    """
    latency_s = np.random.default_rng(n).uniform(1, 9, n) * 1e-5
    edges = [(i, (i + 1) % n, 1e3 * seconds) for i, seconds in enumerate(latency_s)]
    nodes = "".join(f"node [ id {i} ] " for i in range(n))
    links = "".join(f"edge [ source {i} target {j} latency_ms {ms} ] " for i, j, ms in edges)
    heard = np.zeros(n)
    for _ in range(2 * (n - 1)):
        heard = np.maximum(heard, np.roll(heard + latency_s, 1))
    clock = clock_of(file_graph(tmp_path, f"graph [ directed 1 {nodes}{links}]"))
    assert clock.all_reduce_s(0) == pytest.approx(heard.max())


def test_a_single_worker_spends_no_time_on_communication():
    clock = clock_of(topologies.build(1, "ring"), compute_s=1.0)
    np.testing.assert_array_equal(after(clock, compute(), neighbours(), everyone()), [1.0])


def test_an_all_reduce_over_a_file_uses_the_paths_of_least_latency():
    """house5, ring 0-1-2-3-4-0: 0 to 1 goes 0-3-2-1, around the floor of 20 ms, and 4 to 0 goes
    4-3-0. The links of 2.5 Gbit/s to the roof set the pace; the floor's 1 Gbit/s would not.
    But TCP carries less than that over the longest hop, with its round trip of 12 ms."""
    clock = clock_of(topologies.build(file="topologies/house5.gml"))
    hops_ms = [1 + 0.5 + 1, 1, 0.5, 5, 5 + 1]
    latency_ms = 2 * sum(hops_ms) - (1 + 0.5)  # 8 hops on end: twice around, but for the two least
    size = 10**6
    expected = 2 * size * 4 / 5 / carried(12e-3) + latency_ms * 1e-3
    assert clock.all_reduce_s(size) == pytest.approx(expected)


def test_an_all_reduce_over_a_directed_file_follows_its_arrows(tmp_path):
    """The ring 0-1-2-0 against arrows that run 0-2-1-0: each hop takes two links, and the 4 on end
    that take longest leave out 1 to 2 and 2 to 0. Each cable carries two messages."""
    topology = file_graph(
        tmp_path,
        """graph [ directed 1 node [ id 0 ] node [ id 1 ] node [ id 2 ]
        edge [ source 0 target 2 latency_ms 1 ]
        edge [ source 2 target 1 latency_ms 2 ]
        edge [ source 1 target 0 latency_ms 5 ] ]""",
    )
    hops_ms = [1 + 2, 5 + 1, 2 + 5]
    expected = 2 * 2e-3 * 2 / 3 + (2 * sum(hops_ms) - (3 + 6)) * 1e-3
    assert clock_of(topology).all_reduce_s(SIZE) == pytest.approx(expected)


def test_a_gigabit_is_125_million_bytes():
    assert bytes_per_second(10) == 1.25e9


@pytest.mark.slow
def test_the_time_of_a_run_is_that_of_its_events():
    """Gossip-PGA, H=3, on a ring of 4, float64 [2]: 16 bytes a message, 1 ms at 128 kbit/s."""
    result = decentral.run(
        quadratic(workers=4, steps=7, dim=2),
        algorithm={"name": "gossip_pga", "period": 3},
        topology={"name": "ring"},
        network={"latency_ms": 0.5, "bandwidth_gbps": 128e-6, "compute_ms": 10},
    )
    gossip, everyone = 0.5 + 2 * 1, 2 * 3 / 4 + 2  # an all-reduce waits for at least 2 ms here
    each = np.array([10 + (everyone if k in (3, 6) else gossip) for k in range(1, 8)])
    np.testing.assert_allclose(result.metrics.sim_time_s, each.cumsum() * 1e-3)


def test_a_run_computes_as_fast_as_the_nodes_of_its_file():
    """Three local steps on house5. The roof has half the usual speed and finishes last."""
    result = decentral.run(
        quadratic(workers=5, steps=3, dim=2),
        algorithm={"name": "local_sgd", "period": 9},
        topology={"file": "topologies/house5.gml"},
        network={"compute_ms": 10},
    )
    np.testing.assert_allclose(result.metrics.sim_time_s, [20e-3, 40e-3, 60e-3])


@pytest.mark.slow
def test_compute_time_is_measured_if_the_config_has_none():
    result = decentral.run(
        quadratic(workers=2, steps=4, dim=2),
        algorithm={"name": "local_sgd", "period": 2},
        topology={"name": "ring"},
        network={"latency_ms": 0, "bandwidth_gbps": 1e9},
    )
    seconds = result.metrics.sim_time_s
    assert 1e-6 < seconds[0] < 1
    np.testing.assert_allclose(seconds, seconds[0] * np.arange(1, 5), rtol=1e-6)


def hours(epochs, step_ms):
    return epochs * IMAGES / BATCH * step_ms * 1e-3 / 3600


@pytest.mark.slow
@pytest.mark.parametrize("name", ["parallel_sgd", "gossip_sgd", "gossip_pga"])
def test_the_clock_predicts_the_published_hours_from_measured_bandwidths(name):
    """An all-reduce moves 2 (n-1)/n = 1.992 messages; 278 ms are 1.853 times the 150 of one. So
    the all-reduce reaches a bandwidth of its own, 1.075 times the exchange's."""
    message = 8  # bytes: the model is one float64, and bandwidth is all that matters
    all_reduced = 2 * message * (WORKERS - 1) / WORKERS
    result = decentral.run(
        quadratic(workers=WORKERS, steps=2 * PERIOD, dim=1),
        algorithm={"name": name, **({"period": PERIOD} if name == "gossip_pga" else {})},
        topology={"name": "one_peer_exponential"},
        network={
            "latency_ms": 0,
            "bandwidth_gbps": message * 8e-6 / ONE_PEER_MS,
            "all_reduce_gbps": all_reduced * 8e-6 / ALL_REDUCE_MS,
            "compute_ms": COMPUTE_MS,
        },
    )
    step_ms = result.summary["final"]["sim_time_s"] * 1e3 / (2 * PERIOD)
    assert step_ms == pytest.approx(MEASURED_MS[name], rel=1e-9)
    epochs, published = EPOCHS_AND_HOURS[name]
    assert hours(epochs, step_ms) == pytest.approx(published, rel=0.02)


# 10 MB over gloo between hosts on cards of so many Gbit/s, measured before this clock knew of
# overhead: milliseconds.
@pytest.mark.parametrize(
    ("event", "topology", "n", "gbps", "measured_ms"),
    [
        (neighbours, "ring", 2, 0.2, 424),
        (neighbours, "one_peer_exponential", 4, 0.2, 424),
        (neighbours, "ring", 4, 0.2, 898),
        (neighbours, "ring", 2, 1.0, 84),
        (everyone, "ring", 4, 0.2, 667),
    ],
)
def test_the_clock_predicts_measured_exchanges_within_six_percent(
    event, topology, n, gbps, measured_ms
):
    graph = topologies.build(n, topology)
    clock = Clock(np.zeros(n), 1e-4, bytes_per_second(gbps), graph, overhead=0.068)
    times = after(clock, event(size=10**7))
    np.testing.assert_allclose(times * 1e3, measured_ms, rtol=0.06)


# Distance: what TCP connections carry in a round trip.


def test_a_long_link_carries_what_fits_into_the_buffers_of_its_connections():
    """0.6 of 4 MiB a round trip on each connection. At 200 ms there are 8, for 101 MB/s."""
    most = 8 * 0.6 * 2**22 / 0.2
    path, size = topologies.build(3, "path"), 10**8
    fast = clock_of(path, latency_s=0.1, bandwidth=1.25e9)
    assert fast.link_s(0, 1, size) == pytest.approx(0.1 + size / most)
    # Half of them go to each of the two others, with a third of the message and then of the sum.
    assert fast.all_reduce_s(size) == pytest.approx(0.1 + 2 * size / 3 / (most / 2))
    # The worker in the middle has enough of its card for both others.
    np.testing.assert_allclose(after(fast, neighbours(size=size)), 0.1 + size / most)
    slow = clock_of(path, latency_s=0.1, bandwidth=most / 2)
    assert slow.link_s(0, 1, size) == pytest.approx(0.1 + size / (most / 2))
    np.testing.assert_allclose(after(slow, neighbours(size=size)), 0.1 + 2 * size / (most / 2))


def test_distant_workers_wait_once_for_the_latency_of_a_large_all_reduce():
    """And a round trip for a small one, however many they are. Near ones wait for each hop."""
    size, bandwidth = 64 * 2**20, 1e7
    far, near = (Clock(np.zeros(4), latency_s, bandwidth) for latency_s in (0.05, 1e-4))
    assert far.all_reduce_s(size) == pytest.approx(0.05 + 1.5 * size / bandwidth)
    assert far.all_reduce_s(4000) == pytest.approx(0.1 + 1.5 * 4000 / bandwidth)
    assert near.all_reduce_s(size) == pytest.approx(6e-4 + 1.5 * size / bandwidth)


def test_distant_nodes_with_several_workers_pass_pieces_around_a_ring():
    """Of the 6 hops of a piece, 3 are long. A shard of 2 MiB has 4 pieces."""
    nodes, size = Nodes(np.array([0, 0, 1, 1]), (0.0, np.inf)), 8 * 2**20
    fast, slow = (Clock(np.zeros(4), 0.1, bandwidth, nodes=nodes) for bandwidth in (1e8, 1e6))
    assert fast.all_reduce_s(size) == pytest.approx(3 * 0.1 + (1 + 5 / 4) * size / 4 / 1e8)
    assert slow.all_reduce_s(size) == pytest.approx(0.1 + 6 * size / 4 / 1e6)


def test_a_measured_all_reduce_of_distant_workers_takes_a_round_trip_and_its_bytes():
    clock = Clock(np.zeros(4), 0.05, 1e9, all_reduce=AllReduce("ring", 1e7))
    assert clock.all_reduce_s(10**8) == pytest.approx(0.1 + 15)


def test_messages_inside_a_node_need_no_connection():
    nodes = Nodes(np.array([0, 0, 1]), (1e-3, 1e12))
    clock = Clock(np.zeros(3), 0.1, 1e9, topologies.build(3, "path"), nodes=nodes)
    np.testing.assert_allclose(clock.link_s(0, 1, 10**9), 1e-3 + 1e-3)


def test_measured_links_carry_what_was_measured(tmp_path):
    """`decentral measure` writes the bandwidth of an all-reduce too."""
    links = "node [ id 0 ] node [ id 1 ] edge [ source 0 target 1 latency_ms 100 bandwidth_gbps 8 ]"
    line = clock_of(file_graph(tmp_path, f"graph [ {links} ]"))
    graph = file_graph(tmp_path, f"graph [ all_reduce_gbps 5 {links} ]")
    measured = clock_of(graph, compute_s=1.0)
    assert line.link_s(0, 1, 10**9) == pytest.approx(0.1 + 1e9 / (8 * 0.6 * 2**22 / 0.2))
    assert measured.link_s(0, 1, 10**9) == pytest.approx(0.1 + 1)
    # The measured latency is a whole round trip. So a second halves the windows three times.
    late = 0.1 * (3 - 1 + 2**-3)
    times = after(measured, compute(), neighbours(size=10**9))
    np.testing.assert_allclose(times, 1 + 0.1 + 1 + late)


def test_after_a_pause_the_window_doubles_until_it_fills_the_line():
    """10 MB a round trip of 100 ms fill this line. After three halvings, 1.25 MB are under way,
    then 2.5 and 5. These take 12.5, 25 and 50 ms, and the line is idle for the rest."""
    line = 1e-8, 0.1
    assert slow_start_s(10**9, *line, 3) == pytest.approx(0.0875 + 0.075 + 0.05)
    assert slow_start_s(10**9, *line, 3) == pytest.approx(0.1 * (3 - 1 + 2**-3))
    assert slow_start_s(2 * 10**6, *line, 3) == pytest.approx(0.0875)  # sent in two round trips
    assert slow_start_s(10**6, *line, 3) == 0
    # Never less than 10 packets of 1448 bytes: 0.1448 ms, doubled 10 times.
    assert slow_start_s(10**9, *line, 99) == pytest.approx(10 * 0.1 - (2**10 - 1) * 0.1448e-3)
    assert slow_start_s(10**9, *line, 99, 4) == pytest.approx(8 * 0.1 - (2**8 - 1) * 0.5792e-3)
    assert slow_start_s(10**9, 1e-8, 1e-4, 99) == 0  # 10 kB fill a short line
    # Halved after each 0.2 s and a round trip.
    np.testing.assert_array_equal(halvings(np.array([0.1, 0.31, 0.61, 0.5]), 0.1), [0, 1, 2, 1])


@pytest.mark.parametrize("kind", ["ring", "tree", "hierarchical"])
def test_workers_that_have_computed_send_slowly_at_first(kind):
    """A second of computing halves the windows three times, at a round trip of 100 ms."""
    pair, late = topologies.build(2, "path"), 0.1 * (3 - 1 + 2**-3)

    def clock():
        nodes = Nodes(np.arange(2), (0.0, np.inf))
        line = 0.05, 1e8
        return Clock(np.ones(2), *line, pair, all_reduce=AllReduce(kind), nodes=nodes)

    size = 10**8
    message_s = 0.05 + 1
    np.testing.assert_allclose(
        after(clock(), compute(), neighbours(size=size)), 1 + message_s + late
    )
    # Those that follow at once find full windows.
    twice = after(clock(), compute(), neighbours(size=size), neighbours(size=size))
    np.testing.assert_allclose(twice, 1 + 2 * message_s + late)
    reduced_s = clock().all_reduce_s(size)
    hops = 2 if kind == "tree" else 1  # up on one worker's connections, down on the other's
    times = after(clock(), compute(), everyone(size=size), everyone(size=size))
    np.testing.assert_allclose(times, 1 + 2 * reduced_s + hops * late)


# Shares of computing time on four GPUs in a data centre, in percent, as measured by
# github.com/Adnan082/diloco-measured: 30.8M parameters in float32, averaged by NCCL over TCP every
# H steps of 26.2 ms. Their cards were limited to so many Mbit/s.
MBIT = (50, 200, 1000, 5000)
COMPUTING = {  # H: steps that were measured, averages among them, and the shares
    8: (140, 17, (0.55, 2.48, 12.35, 40.24)),
    32: (140, 4, (2.41, 10.01, 36.01, 68.10)),
    128: (180, 1, (11.55, 36.09, 71.52, 87.00)),
}


@pytest.mark.parametrize("period", COMPUTING)
def test_the_clock_predicts_the_computing_time_on_a_strangers_cluster(period):
    steps, averages, measured = COMPUTING[period]
    shares = []
    for mbit in MBIT:
        line = 1e-4, bytes_per_second(mbit * 1e-3)
        clock = Clock(np.full(4, 26.2e-3), *line, overhead=0.068)
        for step in range(steps):
            clock.advance(compute(step))
            if step % period == 0 and step // period < averages:
                clock.advance(everyone(step, 4 * 30_846_720))
        shares.append(100 * steps * 26.2e-3 / clock.time_s)
    ratios = np.divide(shares, measured)
    assert np.all((ratios[1:] > 0.97) & (ratios[1:] < 1.1))
    assert 1.1 < ratios[0] < 1.25  # at 50 Mbit/s, their averages took longer than the line needs


# How compute times vary.


DRAWS = np.arange(200_000)


@pytest.mark.parametrize(
    ("jitter", "deviation", "probe", "below"),
    [
        # P(factor <= probe), by each distribution's own formula
        (lognormal(0.5), np.sqrt(np.exp(0.25) - 1), np.exp(-0.125), 0.5),
        (exponential(0.4), 0.4, 0.6 + 0.4 * np.log(2), 0.5),
        (uniform(0.3), 0.3 / np.sqrt(3), 1.15, 0.75),
        (pareto(4.0), np.sqrt(1 / (4 * 2)), 0.75 * 10**0.25, 0.9),
    ],
)
def test_jitter_has_mean_one_and_the_distribution_of_its_name(jitter, deviation, probe, below):
    factors = Variation(0, jitter).factors(DRAWS, 3)
    error = 4 / np.sqrt(len(DRAWS))  # four standard errors
    assert factors.mean() == pytest.approx(1, abs=error * deviation)
    assert factors.std() == pytest.approx(deviation, rel=0.06)  # Pareto's fourth moment is infinite
    assert (factors <= probe).mean() == pytest.approx(below, abs=error / 2)


@pytest.mark.slow
def test_stragglers_come_with_their_probability_and_independently_of_jitter():
    slow = Variation(0, None, 0.1, 5.0).factors(DRAWS, 0)
    assert set(slow) == {1.0, 5.0}
    assert (slow == 5).mean() == pytest.approx(0.1, abs=4 * np.sqrt(0.09 / len(DRAWS)))
    jittered = Variation(0, uniform(0.5)).factors(DRAWS, 0)
    both = Variation(0, uniform(0.5), 0.1, 5.0).factors(DRAWS, 0)
    np.testing.assert_array_equal(both, jittered * slow)
    assert jittered[slow == 5].mean() == pytest.approx(1, abs=4 * 0.29 / np.sqrt(20_000))


def test_draws_depend_only_on_seed_worker_and_step():
    variation = Variation(7, lognormal(0.3))
    clock = Clock(np.array([1.0, 2, 3]), 0.0, np.inf, variation=variation)
    at = [clock.compute_s_at(step) for step in (4, 5)]
    assert len({*at[0] / [1, 2, 3], *at[1] / [1, 2, 3]}) == 6
    assert clock.compute_s_of(2, 5) == at[1][2]
    other = Clock(np.array([1.0, 2, 3]), 0.0, np.inf, variation=Variation(8, lognormal(0.3)))
    assert not np.any(other.compute_s_at(4) == at[0])
    np.testing.assert_allclose(after(clock, compute(4), compute(5)), at[0] + at[1])


@pytest.mark.slow
def test_a_run_has_the_jitter_and_the_stragglers_of_its_config():
    network = {
        "compute_ms": 10,
        "jitter": {"kind": "uniform", "spread": 0.5},
        "stragglers": {"probability": 0.3, "slowdown": 4},
    }
    config = quadratic(workers=3, steps=6, dim=1)
    algorithm = {"name": "local_sgd", "period": 9}
    seconds = decentral.run(config, network=network, algorithm=algorithm).metrics.sim_time_s
    variation = Variation(0, uniform(0.5), 0.3, 4.0)
    each = np.array([variation.factors(np.arange(3), step) for step in range(6)]) * 10e-3
    np.testing.assert_allclose(seconds, each.cumsum(axis=0).max(axis=1))


@pytest.mark.slow
def test_a_resumed_run_reports_the_same_time_as_one_without_interruption(tmp_path):
    config = quadratic(workers=3, steps=12, dim=1) | {
        "algorithm": {"name": "gossip_pga", "period": 4},
        "topology": {"name": "path"},
        "network": {"compute_ms": 10, "jitter": {"kind": "lognormal", "sigma": 0.5}},
        "checkpoint": {"every": 5},
    }
    whole = decentral.run(config).metrics.sim_time_s
    decentral.run(config, steps=7, out=tmp_path / "run")
    resumed = decentral.resume(tmp_path / "run", steps=12).metrics.sim_time_s
    np.testing.assert_array_equal(resumed, whole)


# Exchanges behind the computing.


def overlapping(compute_s):
    path = topologies.build(3, "path")
    return Clock(np.array(compute_s), LATENCY_S, BANDWIDTH, path, overlap=True)


def test_with_overlap_a_step_takes_the_longer_of_computation_and_exchange():
    """The exchange takes 1 + 2 ms for all workers, because two messages share the middle one's
    card.
    """
    expected = np.array([3, 3, 4]) * 1e-3
    clock = overlapping([1e-3, 2e-3, 4e-3])
    np.testing.assert_allclose(after(clock, compute(), neighbours()), expected)
    # Next: the middle waits for 2, of the 4 ms; 0 for nobody but the middle, of the 3.
    expected = np.array([3 + 3, 4 + 3, 4 + 4]) * 1e-3
    np.testing.assert_allclose(after(clock, compute(1), neighbours(1)), expected)


@pytest.mark.parametrize(("computing", "takes"), [(5e-3, 6e-3), (9e-3, 9e-3)])
def test_overlapped_exchanges_run_one_after_the_other(computing, takes):
    """Each exchange takes 3 ms. Those of the next step start when this step has ended."""
    clock = overlapping([computing] * 3)
    times = after(clock, compute(), neighbours(), neighbours())
    np.testing.assert_allclose(times, np.full(3, takes))
    times = after(clock, compute(1), neighbours(1))
    np.testing.assert_allclose(times, np.full(3, takes + computing))


def test_a_global_average_overlaps_with_the_computation_too():
    all_reduce = 2 * (2e-3 / 3 + 1e-3)
    np.testing.assert_allclose(
        after(overlapping([9e-3, 1e-3, 1e-3]), compute(), everyone()),
        [9e-3, all_reduce, all_reduce],
    )


def test_gradients_may_be_sent_during_the_last_part_of_a_step():
    """An all-reduce of 4/3 + 2 ms starts after 3 of 9 ms, or after the 9 ms of the slowest."""
    all_reduce = 2 * (2e-3 / 3 + 1e-3)

    def finished(compute_s):
        clock = Clock(np.array(compute_s), LATENCY_S, BANDWIDTH, overlap=2 / 3)
        return after(clock, compute(), everyone())

    np.testing.assert_allclose(finished([9e-3] * 3), 9e-3)
    np.testing.assert_allclose(finished([3e-3] * 3), 1e-3 + all_reduce)
    np.testing.assert_allclose(finished([3e-3, 3e-3, 12e-3]), [4e-3 + all_reduce] * 2 + [12e-3])


@pytest.mark.slow
def test_overlap_requires_messages_that_need_no_gradient():
    config = quadratic(workers=3, steps=2, dim=2) | {
        "topology": {"name": "path"},
        "network": {"overlap": True, "compute_ms": 1, "latency_ms": 3},
    }
    seconds = decentral.run(config, algorithm={"name": "gossip_cta"}).metrics.sim_time_s
    np.testing.assert_allclose(seconds, [3e-3, 6e-3], rtol=1e-4)
    for name in ("gossip_sgd", "gradient_tracking", "d2"):
        with pytest.raises(decentral.UserError, match=rf"network\.overlap: {name} cannot exchange"):
            build(load(config, {"algorithm": {"name": name}}))


@pytest.mark.slow
def test_the_clock_overlaps_as_the_engines_do_by_default():
    config = quadratic(workers=3, steps=1, dim=2) | {"topology": {"name": "path"}}
    for name, overlap, takes_s in (
        ("gossip_cta", None, 3e-3),
        ("gossip_cta", False, 4e-3),
        ("gossip_sgd", None, 4e-3),
        ("gossip_sgd", False, 4e-3),
    ):
        network = {"overlap": overlap, "compute_ms": 1, "latency_ms": 3}
        result = decentral.run(config, algorithm={"name": name}, network=network)
        np.testing.assert_allclose(result.metrics.sim_time_s, takes_s, rtol=1e-4)


# All-reduces of other kinds, and where workers share a node.


def reduced(n, kind, nodes=None, bandwidth=None):
    clock = Clock(
        np.zeros(n), LATENCY_S, BANDWIDTH, all_reduce=AllReduce(kind, bandwidth), nodes=nodes
    )
    return clock.all_reduce_s(SIZE)


FAST = Nodes(np.array([0, 0, 0, 0, 1, 1, 1, 1, 2, 2]), (1e-4, 1e7))  # .1 ms, and .1 ms a message


@pytest.mark.parametrize(("n", "rounds"), [(1, 0), (2, 1), (3, 2), (4, 2), (5, 3), (8, 3), (9, 4)])
def test_a_tree_goes_up_and_down_in_log_n_rounds(n, rounds):
    assert reduced(n, "tree") == pytest.approx(2 * rounds * (1 + 1) * 1e-3)


def test_a_hierarchical_all_reduce_is_a_ring_inside_a_ring_over_and_a_broadcast_inside():
    inside = 2 * 3 * (0.1 / 4 + 0.1)  # of the nodes of four
    over = 2 * 2 * (1 / 3 + 1)
    back = 0.1 + 3 * 0.1
    assert reduced(10, "hierarchical", FAST) == pytest.approx((inside + over + back) * 1e-3)


def test_a_ring_over_nodes_goes_through_each_of_them_once():
    """However the workers are numbered: three hops between nodes, and seven inside.
    18 hops on end are twice around but for two inside."""
    ring = (2 * 1 * 9 / 10 + 2 * (3 * 1 + 7 * 0.1) - 2 * 0.1) * 1e-3
    assert reduced(10, "ring", FAST) == pytest.approx(ring)
    scattered = Nodes(np.array([0, 1, 0, 1, 0, 1, 0, 1, 2, 2]), FAST.link)
    assert reduced(10, "ring", scattered) == pytest.approx(ring)


def test_a_measured_all_reduce_bandwidth_applies_between_nodes():
    assert reduced(4, "ring", bandwidth=BANDWIDTH / 2) == pytest.approx(2 * (3 * 2 / 4 + 1) * 1e-3)
    inside, back = 2 * 3 * (0.1 / 4 + 0.1), 0.1 + 3 * 0.1
    over = 2 * 2 * (2 / 3 + 1)
    slower = reduced(10, "hierarchical", FAST, bandwidth=BANDWIDTH / 2)
    assert slower == pytest.approx((inside + over + back) * 1e-3)


def test_messages_inside_a_node_do_not_use_its_network_card():
    """On the path 0-1-2-3 with two workers per node, only one message uses the card."""
    nodes = Nodes(np.array([0, 0, 1, 1]), (1e-4, 1e7))
    path = topologies.build(4, "path")
    clock = Clock(np.zeros(4), LATENCY_S, BANDWIDTH, path, nodes=nodes)
    expected = [0.1 + 0.1, 1 + 1, 1 + 1, 0.1 + 0.1]
    np.testing.assert_allclose(after(clock, neighbours()), np.array(expected) * 1e-3)


@pytest.mark.slow
def test_nodes_come_from_the_config_or_from_the_graph_file(tmp_path):
    text = """graph [ node [ id 0 node "b" ] node [ id 1 node "a" ] node [ id 2 node "b" ]
        edge [ source 0 target 1 ] edge [ source 1 target 2 ] ]"""
    (tmp_path / "graph.gml").write_text(text)
    config = quadratic(workers=3, steps=1, dim=1) | {
        "algorithm": {"name": "gossip_sgd"},
        "topology": {"file": str(tmp_path / "graph.gml")},
        "network": {"all_reduce": "hierarchical", "nodes": {"bandwidth_gbps": 100}},
    }

    def groups(**changes):
        experiment = build(load(config, changes))
        return experiment.clock["nodes"].groups(range(experiment.config.workers))

    assert groups() == [[1], [0, 2]]
    assert groups(**{"network.nodes.workers_per_node": 2}) == [[0, 1], [2]]
    with pytest.raises(decentral.UserError, match=r"network\.nodes: .*worker 0.*workers_per_node"):
        groups(topology={"name": "path"})
    with pytest.raises(decentral.UserError, match=r"network\.all_reduce: .*workers_per_node: 8"):
        groups(**{"network.nodes": None})


def test_an_idle_link_takes_its_latency_and_the_time_of_the_message():
    clock = clock_of(topologies.build(file="topologies/house5.gml"))
    assert clock.link_s(0, 1, 10**6) == pytest.approx(20e-3 + 8e-3)  # its own, not the way around
    assert clock.link_s(4, 0, 10**6) == pytest.approx(
        (5 + 1) * 1e-3 + 1e6 / carried(12e-3)
    )  # 4-3-0
    assert clock_of(topologies.build(3, "path")).link_s(0, 2, SIZE) == pytest.approx(2e-3)


def test_every_message_has_the_protocols_overhead():
    path = topologies.build(3, "path")
    clock = Clock(np.zeros(3), LATENCY_S, BANDWIDTH, path, overhead=0.5)
    assert clock.link_s(0, 1, SIZE) == pytest.approx(1e-3 + 1.5e-3)
    assert clock.all_reduce_s(SIZE) == pytest.approx(2 * (2 * 1.5e-3 / 3 + 1e-3))
    np.testing.assert_allclose(after(clock, neighbours()), np.full(3, 1e-3 + 2 * 1.5e-3))
    network = {"overhead": 0.5, "all_reduce_gbps": 8e-3, "latency_ms": 0}
    config = load(quadratic(3, 1, 1) | {"algorithm": {"name": "parallel_sgd"}, "network": network})
    measured = Clock(np.zeros(3), **build(config).clock)
    assert measured.all_reduce_s(SIZE) == pytest.approx(2 * 1e-3 * 2 / 3)  # a measurement holds it


@pytest.mark.parametrize(
    ("network", "says"),
    [
        ({"jitter": {"kind": "normal"}}, r"network\.jitter\.kind: .*lognormal"),
        ({"jitter": {"kind": "pareto", "tail": 1.0}}, r"network\.jitter\.tail: .*greater than 1"),
        ({"jitter": {"kind": "uniform"}}, r"network\.jitter\.spread"),
        ({"jitter": {"kind": "uniform", "sigma": 1.0}}, "takes no option 'sigma'"),
        ({"stragglers": {"probability": 2, "slowdown": 2}}, r"network\.stragglers\.probability"),
        ({"stragglers": {"probability": 0.1, "slowdown": 0.5}}, "slowdown"),
        ({"all_reduce": "butterfly"}, r"network\.all_reduce"),
        ({"nodes": {"workers_per_node": 2}}, r"network\.nodes\.bandwidth_gbps"),
    ],
)
def test_impossible_networks_are_rejected_with_their_key(network, says):
    config = quadratic(workers=3, steps=1, dim=1) | {"algorithm": {"name": "parallel_sgd"}}
    with pytest.raises(decentral.UserError, match=says):
        build(load(config, {"network": network}))


def quadratic(workers, steps, dim):
    return {
        "workers": workers,
        "steps": steps,
        "dtype": "float64",
        "task": {"name": "quadratic", "dim": dim, "samples_per_worker": 2, "batch_size": 1},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "record": {"every": 1},
    }


@pytest.mark.parametrize(
    ("columns", "is_known"),
    [
        ("Quelle;Ziel;Latenz;Bandbreite", False),
        ("source;target;Verzug;Bandbreite", False),
        ("source;target;Kabel;bandwidth_gbps", True),
        ("source;target;Kabel;weight", True),
    ],
)
def test_a_table_of_links_needs_a_column_that_decentral_knows(
    quick, tmp_path, monkeypatch, caplog, columns, is_known
):
    """Or else the clock would take the latencies of the section without a word."""
    monkeypatch.chdir(tmp_path)
    Path("links.csv").write_text(f"{columns}\nBern;Genf;4,5;10\nGenf;Chur;0,5;10\n")
    quick |= {"workers": 3, "topology": {"file": "links.csv"}}
    for _ in range(2):
        build(load(quick))
    assert caplog.text.count("bandbreite of links.csv; it takes lat") == (not is_known)  # once
    config = load(quick, {"network.file": "links.csv"})
    if is_known:
        build(config)
        return
    with pytest.raises(UserError, match=r"named latency_ms or .*, bandbreite; rename") as refused:
        build(config)
    assert refused.value.key == "network.file"


def test_a_worker_does_not_return_before_it_left():
    clock = Clock(np.array([3.0, 1.0, 0.5]), 0.0, 1.0)
    clock.advance(compute(0))
    clock.regroup([1], None)
    clock.advance(compute(1))
    clock.regroup([0, 1, 2], None)
    assert clock.now.tolist() == [3.0, 2.0, 2.0]
