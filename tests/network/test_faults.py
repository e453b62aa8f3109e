"""Scripted faults: their effect on W, on the clock and on the members."""

from types import SimpleNamespace

import networkx as nx
import numpy as np
import pytest
import torch
import yaml
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import TypeAdapter

import decentral
from decentral import topology as topologies
from decentral.algorithms import PRESETS
from decentral.config.faults import Fault
from decentral.config.reading import dump, load
from decentral.core.events import Event
from decentral.core.mixing import Mixing
from decentral.core.stacked import StackedComm
from decentral.engines.experiment import build
from decentral.network.faults import Changes, Faults
from decentral.network.peer import PeerComm
from decentral.topology import GENERATORS, WEIGHTS, Topology
from decentral.topology.timing.clock import Clock
from decentral.training.model import module_gradient
from decentral.training.model.flat_model import FlatModel
from decentral.training.model.module_gradient import ModuleGradient
from tests.helpers import harness
from tests.helpers.processes import run_on_ranks

MANY = 20_000


def faults(*script, workers=8, seed=0):
    return Faults([TypeAdapter(Fault).validate_python(fault) for fault in script], seed, workers)


def lose(probability, of="exchanges", **window):
    return {"kind": "lose", "probability": probability, "of": of, **window}


def cut(*link, **window):
    return {"kind": "cut", "link": list(link), **window}


def delay(probability, steps, **window):
    return {"kind": "delay", "probability": probability, "steps": steps, **window}


def churn(leave, back, **window):
    return {"kind": "churn", "leave": leave, "return": back, **window}


def kill(worker, step):
    return {"kind": "kill", "worker": worker, "step": step}


def join(worker, step):
    return {"kind": "join", "worker": worker, "step": step}


def lost(script, step, senders, receivers):
    return script.of_messages(senders, receivers).lost(step)


def of(graph, weights):
    return Topology("by hand", (graph,), (WEIGHTS[weights](graph),), weights)


def dense(mixing, step):
    return mixing.matrix(step).toarray()


# What is drawn.


def test_an_exchange_is_lost_both_ways_and_a_message_one_way():
    low, high = np.zeros(MANY, dtype=np.int64), np.arange(1, MANY + 1)
    both = faults(lose(0.3), workers=MANY + 1)
    there, back = lost(both, 5, low, high), lost(both, 5, high, low)
    np.testing.assert_array_equal(there, back)
    each = faults(lose(0.3, "messages"), workers=MANY + 1)
    there, back = lost(each, 5, low, high), lost(each, 5, high, low)
    # Standard deviation sqrt(p (1-p) / 20,000), four of them.
    assert there.mean() == pytest.approx(0.3, abs=0.013)
    assert (there & back).mean() == pytest.approx(0.09, abs=0.0081)


@pytest.mark.slow
def test_draws_depend_only_on_seed_step_and_link():
    senders, receivers = np.divmod(np.arange(64), 8)

    loses = lose(0.4, "messages")

    def drawn(*script, step=3, seed=1):
        return lost(faults(*(script or [loses]), seed=seed), step, senders, receivers)

    one = drawn()
    np.testing.assert_array_equal(one, drawn(kill(0, 2), cut(0, 1, stop=1), loses))
    alone = faults(loses, seed=1)
    for at in range(64):
        assert lost(alone, 3, senders[at : at + 1], receivers[at : at + 1])[0] == one[at]
    for other in (drawn(step=4), drawn(seed=2)):
        assert 10 < (one != other).sum() < 54
    twice = drawn(loses, loses)
    assert (one <= twice).all()
    assert twice.sum() > one.sum()


def test_probability_one_loses_all_and_zero_nothing():
    ends = np.arange(8), (np.arange(8) + 1) % 8
    assert lost(faults(lose(1.0)), 0, *ends).all()
    assert not lost(faults(lose(0.0)), 0, *ends).any()


def test_a_window_includes_start_and_excludes_stop():
    ends = np.array([2, 1]), np.array([1, 2])
    script = faults(
        cut(2, 1, start=5, stop=7), {"kind": "slow", "worker": 3, "factor": 4, "start": 6}
    )
    assert [bool(lost(script, step, *ends).all()) for step in range(4, 9)] == [0, 1, 1, 0, 0]
    assert [script.touches_links(step) for step in range(4, 9)] == [0, 1, 1, 0, 0]
    assert [script.slowdown(step, np.array([3, 2])).tolist() for step in (5, 6)] == [[1, 1], [4, 1]]
    assert script.slowdown_of(2) is None
    slowdown = script.slowdown_of(3)
    assert slowdown is not None
    assert (slowdown(5), slowdown(6)) == (1, 4)


# What it does to W.


T, Q = 1 / 3, 1 / 4
# 0 -> 1 -> 2 -> 0 and 0 -> 2. The cut is of both directions, so 2 -> 0 is out as well.
CYCLE = nx.DiGraph([(0, 1), (1, 2), (2, 0), (0, 2)])
BY_HAND = {
    # All weights of a ring of four are 1/3. Workers 0 and 1 keep the weight of their link.
    "ring": (
        Mixing(topologies.build(4, "ring"), faults(cut(0, 1, start=2, stop=4))),
        [[2 * T, 0, 0, T], [0, 2 * T, T, 0], [0, T, T, T], [T, 0, T, T]],
    ),
    # Workers 1, 4 and 6 form a ring, so the link between 4 and 6 is that of rows 1 and 2.
    "members": (
        Mixing(topologies.build(3, "ring"), faults(cut(6, 4)), [1, 4, 6]),
        [[T, T, T], [T, 2 * T, 0], [T, 0, 2 * T]],
    ),
    # Metropolis on a star: each link has 1/4, the hub keeps 1/4, and a leaf 3/4.
    "star": (
        Mixing(topologies.build(4, "star"), faults(cut(2, 0))),
        [[2 * Q, Q, 0, Q], [Q, 3 * Q, 0, 0], [0, 0, 1, 0], [Q, 0, 0, 3 * Q]],
    ),
    "receiver keeps": (
        Mixing(of(CYCLE, "uniform"), faults(cut(2, 0))),
        [[1, 0, 0], [1 / 2, 1 / 2, 0], [0, 1 / 3, 2 / 3]],
    ),
    "sender keeps": (
        Mixing(of(CYCLE, "push"), faults(cut(2, 0)), sender_keeps=True),
        [[2 / 3, 0, 0], [1 / 3, 1 / 2, 0], [0, 1 / 2, 1]],
    ),
}


@pytest.mark.parametrize("case", BY_HAND)
def test_the_weight_of_a_cut_link_stays_with_its_workers(case):
    mixing, expected = BY_HAND[case]
    np.testing.assert_allclose(dense(mixing, 2), expected, atol=1e-15)


@pytest.mark.slow
@settings(max_examples=12, deadline=None)
@given(data=st.data())
@pytest.mark.parametrize("name", GENERATORS)
@pytest.mark.nightly_except("ring", "star", "one_peer_exponential", "groups", "erdos_renyi")
def test_any_losses_leave_the_sums_of_a_mixing_matrix(name, data):
    topology = data.draw(st.sampled_from(harness.topologies_of(name)))
    n = topology.n
    workers = st.integers(0, n - 1)
    script = [
        lose(data.draw(st.floats(0, 1)), data.draw(st.sampled_from(["exchanges", "messages"])))
    ]
    if n > 1:
        link = data.draw(st.tuples(workers, workers).filter(lambda ends: ends[0] != ends[1]))
        script.append(cut(*link))
    drawn = faults(*script, workers=n, seed=data.draw(st.integers(0, 99)))
    kept = all(fault.get("of") != "messages" for fault in script)
    for sender_keeps in (False, True):
        mixing = Mixing(topology, drawn, None, 1, sender_keeps)
        for step in range(topology.period):
            W, whole = dense(mixing, step), topology.matrix(step).toarray()
            assert (W >= 0).all()
            np.testing.assert_allclose(W.sum(axis=0 if sender_keeps else 1), 1, atol=1e-12)
            if kept and not topology.graph(step).is_directed():
                np.testing.assert_allclose(W.sum(axis=1 if sender_keeps else 0), 1, atol=1e-12)
                np.testing.assert_allclose(W, W.T, atol=1e-12)
            off = ~np.eye(n, dtype=bool)
            assert ((whole == W) | (W == 0))[off].all()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["ring", "random_matchings"])
def test_lossy_gossip_keeps_the_mean_for_a_thousand_steps(name):
    """The tolerance of 1e-12 allows for the rounding of a thousand steps, each 1e-16 of x."""
    topology = topologies.build(8, name)
    mixing = Mixing(topology, faults(lose(0.3), cut(0, 1, start=100, stop=300)))
    comm = StackedComm(8, mixing, torch.float64)
    x = torch.randn(8, 5, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    mean = x.mean(0)
    for step in range(1000):
        x = comm.mix(x, step)
    np.testing.assert_allclose(x.mean(0), mean, atol=1e-12)
    np.testing.assert_allclose(x, mean.expand(8, 5), atol=1e-12)  # and they agreed on it


@pytest.mark.slow
def test_losing_single_messages_keeps_the_mean_only_in_expectation():
    """E[W'] = (1 - p) W + p I, but the mean moves in each step."""
    topology = topologies.build(5, "exponential")
    mixing = Mixing(topology, faults(lose(0.25, "messages"), workers=5))
    draws = 4000
    mean = sum(dense(mixing, step) for step in range(draws)) / draws
    expected = 0.75 * topology.matrices[0].toarray() + 0.25 * np.eye(5)
    # An entry is W_ij times a coin, or for W_ii a sum of two to three: at most 0.0055 of deviation.
    np.testing.assert_allclose(mean, expected, atol=0.02)
    assert abs(dense(mixing, 0).sum(axis=0) - 1).max() > 0.1


@pytest.mark.slow
@pytest.mark.parametrize("of_what", ["exchanges", "messages"])
def test_push_sum_finds_the_mean_under_losses(of_what):
    graph = nx.DiGraph([(0, 1), (1, 2), (2, 3), (3, 4), (4, 0), (0, 3), (1, 4)])
    mixing = Mixing(of(graph, "push"), faults(lose(0.2, of_what)), sender_keeps=True)
    comm = StackedComm(5, mixing, torch.float64)
    mass = torch.arange(15, dtype=torch.float64).view(5, 3)
    mass = torch.cat([mass, torch.ones(5, 1, dtype=torch.float64)], dim=1)
    total = mass.sum(0)
    for step in range(300):
        mass = comm.mix(mass, step)
    np.testing.assert_allclose(mass.sum(0), total, rtol=1e-13)
    np.testing.assert_allclose(mass[:, :3] / mass[:, 3:], (total[:3] / 5).expand(5, 3), rtol=1e-12)


@pytest.mark.slow
def test_push_sum_averages_running_statistics_as_means():
    """Running statistics are not mass: on a star, P alone would give the hub more."""
    problem = harness.Quadratic()
    problem.buffers = torch.arange(10, dtype=torch.float64).view(5, 2)
    mean = problem.buffers.mean(0)
    star = topologies.build(5, "star", weights="push")
    replica = harness.run(PRESETS["sgp"](), problem, 200, star)
    np.testing.assert_allclose(replica.buffers, mean.expand(5, 2), rtol=1e-12)


@pytest.mark.slow
def test_only_push_sum_lets_the_sender_keep_the_weight(quick):
    quick |= {"faults": [lose(0.5, "messages")], "topology": {"name": "exponential"}}
    for method, axis in (({"name": "sgp"}, 0), ({"name": "gossip_sgd"}, 1)):
        mixing = build(load(quick | {"algorithm": method})).mixing()
        assert mixing is not None
        sums = np.array([mixing.matrix(step).sum(axis=axis) for step in range(9)])
        np.testing.assert_allclose(sums, 1, atol=1e-15)
        others = np.array([mixing.matrix(step).sum(axis=1 - axis) for step in range(9)])
        assert abs(others - 1).max() > 0.1


def test_lost_messages_are_not_counted():
    mixing = Mixing(topologies.build(6, "ring"), faults(cut(0, 1, stop=1), lose(1.0, start=2)))
    comm = StackedComm(6, mixing, torch.float64)
    x = torch.zeros(6, 10, dtype=torch.float64)
    sent = []
    for step in range(3):
        before = comm.bytes_sent
        comm.mix(x, step)
        sent.append(comm.bytes_sent - before)
    assert sent == [10 * 80, 12 * 80, 0]


# Late messages.


def late_by_hand(W, drawn, start, steps):
    """x_i <- sum_j W_ij x_j, message by message.

    A late message has x_j of d steps ago. A lost message, or one from before the start, counts as
    x_i.
    """
    x, past = start.copy(), []
    for step in range(steps):
        past.append(x.copy())
        mixed = np.zeros_like(x)
        for i, j in np.argwhere(W):
            heard = x[j]
            if i != j:
                message = drawn.of_messages(np.array([j]), np.array([i]))
                d = int(message.late(step)[0])
                heard = x[i] if d > step else past[step - d][j]
                if message.lost(step)[0]:
                    heard = x[i]
            mixed[i] += W[i, j] * heard
        x = mixed
    return x


@pytest.mark.slow
def test_late_messages_agree_with_a_hand_written_loop():
    drawn = faults(delay(0.3, 2), delay(0.3, 3, start=4), lose(0.1, "messages"))
    topology = topologies.build(5, "star")
    start = np.random.default_rng(0).standard_normal((5, 3))
    comm = StackedComm(5, Mixing(topology, drawn), torch.float64)
    x, other = torch.from_numpy(start), torch.from_numpy(start[:, :2]) ** 2
    for step in range(20):
        x = comm.mix(x, step)  # two mixings a step, each with a history of its own
        other = comm.mix(other, step)
    W = topology.matrices[0].toarray()
    np.testing.assert_allclose(x, late_by_hand(W, drawn, start, 20), atol=1e-14)
    np.testing.assert_allclose(other, late_by_hand(W, drawn, start[:, :2] ** 2, 20), atol=1e-14)
    assert sorted(comm.history) == [0, 1]
    assert len(comm.history[0]) == 3


def test_a_late_message_is_the_newest_that_is_old_enough():
    """Two workers with weights 1/2 exchange at steps 0, 4 and 8, and all messages are three steps
    late. At step 4 each receives the other's model of step 0, and at step 8 that of step 4. At
    step 0 there is no older model.
    """
    mixing = Mixing(topologies.build(2, "ring"), faults(delay(1.0, 3), workers=2))
    comm = StackedComm(2, mixing, torch.float64)
    x = torch.tensor([[0.0], [16.0]], dtype=torch.float64)
    x = comm.mix(x, 0)
    assert x.flatten().tolist() == [0, 16]
    x = comm.mix(x, 4)
    assert x.flatten().tolist() == [8, 8]  # (0 + 16) / 2 and (16 + 0) / 2
    x = comm.mix(x + torch.tensor([[0.0], [8.0]]), 8)
    assert x.flatten().tolist() == [(8 + 16) / 2, (16 + 0) / 2]


# Who is there.


@pytest.mark.slow
def test_scripted_workers_leave_and_join_at_their_steps():
    script = faults(kill(3, 10), kill(5, 10), join(3, 20), join(6, 10), kill(1, 30))
    everyone = range(8)
    assert script.changes_members
    assert not faults(lose(0.1), cut(0, 1)).changes_members
    assert script.next_change(0, everyone) == 10
    assert script.changes(10, everyone) == Changes(killed=(3, 5))  # worker 6 is there already
    assert script.changes(9, everyone) == Changes()
    left = [0, 1, 2, 4, 6, 7]
    assert script.next_change(10, [*left, 5]) == 10  # unless it is done
    assert script.next_change(11, left) == 20
    assert script.changes(20, left) == Changes(joined=(3,))
    assert script.next_change(21, [0, 1, 2, 3]) == 30
    assert script.next_change(31, [0, 1, 2, 3]) is None
    assert faults().next_change(0, [0]) is None


def members_by_search(script, members, steps):
    """(step, members after its changes), by next_change."""
    story, step, now = [], 0, set(members)
    while (step := script.next_change(step, now)) is not None and step < steps:
        changes = script.changes(step, now)
        now = now - set(changes.killed) - set(changes.left) | set(changes.joined)
        story.append((step, tuple(sorted(now))))
        step += 1
    return story


def members_step_by_step(script, members, steps):
    story, now = [], set(members)
    for step in range(steps):
        changes = script.changes(step, now)
        if changes != Changes():
            now = now - set(changes.killed) - set(changes.left) | set(changes.joined)
            story.append((step, tuple(sorted(now))))
    return story


@pytest.mark.slow
@pytest.mark.parametrize(
    "script",
    [
        [churn(0.02, 0.05)],
        [churn(0.3, 0.1, start=50, stop=400), kill(0, 60), join(0, 300)],
        [churn(0.001, 0.0), churn(0.5, 0.5, start=1200, stop=1210)],
        [churn(0.9, 0.0), kill(1, 900), join(4, 950)],
        [churn(0.0, 0.5), kill(2, 700)],
    ],
)
def test_the_search_ahead_finds_every_change_of_churn(script):
    """At least one worker always remains."""
    script = faults(*script, workers=5, seed=4)
    story = members_by_search(script, range(5), 1500)
    assert story == members_step_by_step(script, range(5), 1500)
    assert story
    assert all(members for _, members in story)


def test_churn_comes_and_goes_as_often_as_it_says():
    script = faults(churn(0.1, 0.3), workers=2000, seed=3)
    half = range(1000)
    changes = script.changes(7, half)
    # Standard deviations sqrt(1000 p (1-p)): 9.5 and 14.5, four of each.
    assert len(changes.left) == pytest.approx(100, abs=38)
    assert len(changes.joined) == pytest.approx(300, abs=58)
    assert set(changes.left) <= set(half)
    assert not set(changes.joined) & set(half)


def test_churn_never_removes_the_last_worker():
    script = faults(churn(1.0, 0.0), workers=4)
    assert script.next_change(3, [2]) is None
    changes = script.changes(3, range(4))
    assert len(changes.left) == 3
    script = faults(churn(1.0, 1.0), kill(0, 5), kill(1, 5), kill(2, 5), workers=4)
    assert script.changes(5, range(4)) == Changes(killed=(0, 1, 2))


def test_the_search_for_the_next_change_is_bounded():
    assert faults(churn(0.0, 0.5)).next_change(0, range(8)) is None
    assert faults(churn(0.5, 0.5, stop=10)).next_change(10, range(8)) is None
    far = faults(churn(1e-12, 0.0)).next_change(100, range(8))
    assert far is not None  # as far as it looked
    assert 100_000 < far < 10_000_000


# The clock.


def test_lost_messages_take_no_time_and_no_bandwidth():
    """A star of four with 1 ms of latency and 1 ms per message.

    Three messages share the hub's card, and two after a link is cut. The leaf of that link then
    waits for nobody.
    """
    topology = topologies.build(4, "star")
    clock = Clock(np.zeros(4), 1e-3, 1e6, topology, faults=faults(cut(0, 3, start=1)))
    clock.advance(Event("neighbours", 0, 1000))
    np.testing.assert_allclose(clock.now, np.full(4, 4e-3))
    clock.advance(Event("neighbours", 1, 1000))
    np.testing.assert_allclose(clock.now, [7e-3, 7e-3, 7e-3, 4e-3])


def test_a_cut_link_does_not_slow_a_network_card():
    graph = nx.path_graph(3)
    graph.edges[0, 1]["bandwidth_gbps"], graph.edges[1, 2]["bandwidth_gbps"] = 0.016, 0.008
    drawn = faults(cut(0, 1))
    clock = Clock(np.zeros(3), 0.0, 1e9, of(graph, "metropolis"), faults=drawn)
    clock.advance(Event("neighbours", 0, 1000))
    np.testing.assert_allclose(clock.now, [0, 1e-3, 1e-3])  # 0.008 Gbit/s are a byte a microsecond


def test_the_clock_slows_a_worker_by_its_id():
    drawn = faults({"kind": "slow", "worker": 5, "factor": 3.0, "start": 1, "stop": 2})
    clock = Clock(np.array([9.0, 9, 1, 9, 9, 2]), 0.0, np.inf, faults=drawn)
    clock.regroup([2, 5], None)
    times = []
    for step in range(3):
        clock.advance(Event("compute", step, 0))
        times.append(clock.now[[2, 5]].tolist())
    assert times == [[1, 2], [2, 8], [3, 10]]
    assert clock.compute_s_of(5, 1) == 6
    assert clock.now.tolist() == [0, 0, 3, 0, 0, 10]


# Both engines.


def test_a_slow_worker_sleeps_to_make_its_step_longer(quick, monkeypatch):
    """A gradient takes 2 s by this clock.

    To make it three times as long, the worker sleeps for 4 s.
    """
    ticks, slept = iter(range(0, 100, 2)), []
    fake = SimpleNamespace(perf_counter=lambda: next(ticks), sleep=slept.append)
    monkeypatch.setattr(module_gradient, "time", fake)
    experiment = build(load(quick))
    model = FlatModel(experiment.task.model, experiment.dtype)
    gradient = ModuleGradient(model, experiment.task, experiment.data.sampler([0]))
    gradient(0)
    assert slept == []
    gradient.slowdown = {1: 3.0, 2: 1.0}.__getitem__
    gradient(1)
    gradient(2)
    gradient.losses(1)
    assert slept == [4, 4]


SCRIPTS = {
    "cut": ("star", [cut(0, 2, start=1, stop=3)]),
    "exchanges": ("complete", [lose(0.4)]),
    "messages": ("exponential", [lose(0.4, "messages"), cut(0, 1, start=2)]),
}


def mix_on_peer(rank, n):
    seen = {}
    for name, (graph, script) in SCRIPTS.items():
        comm = PeerComm(Mixing(topologies.build(n, graph), faults(*script)))
        x = torch.arange(n * 3, dtype=torch.float64).view(n, 3)[rank].clone()
        for step in range(6):
            x = comm.mix(x, step)
            x = comm.mix(x, step)
        seen[name] = x.numpy(), comm.bytes_sent
    return seen


@pytest.mark.slow
def test_separate_processes_agree_with_the_simulator_under_faults():
    n = 4
    seen = run_on_ranks(n, mix_on_peer, n)
    for name, (graph, script) in SCRIPTS.items():
        topology = topologies.build(n, graph)
        comm = StackedComm(n, Mixing(topology, faults(*script)), torch.float64)
        x = torch.arange(n * 3, dtype=torch.float64).view(n, 3)
        for step in range(6):
            x = comm.mix(comm.mix(x, step), step)
        for rank in range(n):
            np.testing.assert_allclose(seen[rank][name][0], x[rank], atol=1e-13)
        assert sum(seen[rank][name][1] for rank in range(n)) == comm.bytes_sent
        messages = int(sum(W.nnz for W in topology.matrices)) - n
        assert comm.bytes_sent < 12 * messages * 24


def test_a_script_survives_writing_and_reading(quick):
    script = [kill(1, 2), join(1, 4), churn(0.1, 0.25, start=3), cut(0, 1, stop=9), delay(0.1, 2)]
    config = load(quick | {"faults": [*script, {"kind": "slow", "worker": 0, "factor": 2}]})
    assert load(yaml.safe_load(dump(config))) == config
    assert load(config.model_dump()) == config
    assert getattr(config.faults[2], "return") == 0.25


@pytest.mark.parametrize("option", ["fragments", "delay"])
def test_late_messages_are_refused_where_they_would_mix_different_tensors(small, option):
    task = decentral.Task(torch.nn.BatchNorm1d(2), torch.dist, (torch.randn(200, 2),) * 2)
    method = {"name": "gasloc", "period": 4, option: 2}
    late = [{"kind": "delay", "probability": 0.5, "steps": 1}]
    with pytest.raises(decentral.UserError, match=f"algorithm.{option} .* use the fault lose"):
        decentral.run(small, task=task, algorithm=method, topology="ring", faults=late)
