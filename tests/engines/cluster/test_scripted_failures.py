"""Workers die and hang at chosen steps, in one process and under a manual clock.

A step takes a second and adds the worker's number to its model, and every fourth step averages.
All seconds here are those of the manual clock. test_worker_failures.py kills real processes.
"""

import re
from functools import partial
from itertools import pairwise
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from decentral.engines.cluster.processes import worker_group
from decentral.engines.cluster.processes.watchdog import STALL_FACTOR, URGENT_RESPONSIVE_S
from decentral.engines.cluster.processes.worker_group import MAX_RETRIES
from decentral.errors import PeerError, WorkerError
from decentral.utils.activity import activity
from decentral.utils.states import save_state
from tests.helpers.scripted_cluster import STALLS_S, Group, Worker, scripted

pytestmark = pytest.mark.slow


def failures(cluster):
    """The step of each recovery, and the workers that were lost before it."""
    return [(failure.step, failure.lost) for failure in cluster.group.failures]


def lost(cluster):
    return sorted(worker for failure in cluster.group.failures for worker in failure.lost)


def test_without_a_fault_no_exchange_fails():
    with scripted() as cluster:
        assert cluster.train(8) == dict.fromkeys([0, 1, 2], 8.0)
    assert cluster.broken == cluster.said == failures(cluster) == []


def test_a_death_before_an_average_ends_the_wait_for_it_and_the_others_repeat_it():
    with scripted(("die", 1, "step", 6), workers=4, on_failure="shrink") as cluster:
        models = cluster.train(8)
    assert models == dict.fromkeys([0, 2, 3], pytest.approx(4 * 6 / 4 + 4 * 5 / 3))
    assert cluster.broken == [(0, 8, "closed"), (2, 8, "closed"), (3, 8, "closed")]
    assert failures(cluster) == [(8, [1])]
    assert cluster.said[0].startswith("worker 1 died at step 8; 3 workers continue from step 8")


def test_a_connection_that_closes_for_an_arrival_is_no_second_failure():
    """Under `launch`, the first worker to notice an arrival disconnects from a peer that sends."""
    with scripted(("die", 1, "step", 2)) as cluster:
        cluster.train(4)
        (slower,) = cluster.group.workers[2].actors
        slower._elastic.comm.failure = PeerError(1, 4, 0, "closed")
        cluster.admit()
    assert "worker 1 joined" in cluster.said[-1]
    assert failures(cluster) == [(4, [1])]


def test_after_a_death_in_an_average_those_who_missed_it_catch_up_alone():
    """Only worker 0 gets the average of step 4, so it is at step 8 when it misses the others."""
    with scripted(("die", 1, "average", 4), workers=4, on_failure="shrink") as cluster:
        models = cluster.train(12)
    assert cluster.broken == [(0, 8, "closed"), (2, 4, "closed"), (3, 4, "closed")]
    assert failures(cluster) == [(8, [1])]
    assert models == dict.fromkeys([0, 2, 3], pytest.approx((6 + 16 + 24) / 3 + 4 * 5 / 3))


def test_a_death_during_a_recovery_leads_to_another_rendezvous():
    """Only worker 0 gets the repeated average, and ends its call. So they average once more."""
    faults = ("die", 1, "step", 2), ("die", 2, "state", 4)
    with scripted(*faults, workers=4, on_failure="shrink") as cluster:
        assert cluster.train(4) == {0: pytest.approx(20 / 3), 3: 12.0}
        cluster.admit()
        assert cluster.train(4) == dict.fromkeys([0, 3], pytest.approx((20 / 3 + 12) / 2))
    assert failures(cluster) == [(4, [1, 2])]
    assert {event for _, _, event in cluster.broken} == {"closed"}


# Where worker 2 stalls, and the death of worker 1 that leads there.
PHASES = {
    "first step": (("step", 0), []),
    "later step": (("step", 5), []),
    "exchange": (("average", 4), []),
    "after the others have answered": (("step", 9), []),
    "after a death": (("step", 2), [("die", 1, "step", 2)]),
    "catching up": (("step", 6), [("die", 1, "average", 4)]),
    "state transfer": (("state", 4), [("die", 1, "step", 2)]),
    "evaluation or checkpoint": (("call", 10), []),
}


@pytest.mark.parametrize("phase", PHASES)
@pytest.mark.parametrize(("timeout_s", "dropped"), [(STALLS_S, []), (STALLS_S - 12, [2])])
def test_a_live_worker_is_dropped_only_after_the_timeout(phase, timeout_s, dropped):
    moment, deaths = PHASES[phase]
    faults = ("stall", 2, *moment), *deaths
    with scripted(*faults, timeout_s=timeout_s, on_failure="shrink") as cluster:
        (stalling,) = cluster.group.workers[2].actors
        cluster.train(10)
        cluster.group.ask(cluster.group.members, Worker.reach, "call")
        assert len({*cluster.train(12).values()}) == 1
        assert stalling.is_alive != bool(dropped)
    assert lost(cluster) == [1] * len(deaths) + dropped


def test_a_start_has_no_timeout_and_is_reported():
    with scripted(("die", 1, "start", 0), ("stall", 1, "prepare", 0), timeout_s=3) as cluster:
        cluster.nodes[1] = "slow"
        assert sorted(cluster.train(4)) == [0, 1, 2]
    assert len(cluster.starts) == 4
    assert cluster.said[1].startswith("the start has waited for 30 s: worker 1")


def test_a_slow_worker_is_never_dropped_while_it_makes_progress():
    """The others wait for it for twice the timeout, both after a death and later."""
    with scripted(("die", 1, "step", 0), timeout_s=10, on_failure="shrink") as cluster:
        cluster.step_s[2] = 6
        assert [*cluster.train(12)] == [0, 2]
    assert (0, 8, "timeout") in cluster.broken
    assert lost(cluster) == [1]


def test_a_long_call_has_no_limit_even_after_an_early_death():
    with scripted(("die", 1, "step", 0), timeout_s=3, on_failure="shrink") as cluster:
        assert [*cluster.train(40)] == [0, 2]


def test_a_long_wait_is_reported_with_the_worker_its_line_and_the_remedy():
    with scripted(("stall", 1, "step", 2), timeout_s=600) as cluster:
        cluster.train(4)
    (line,) = cluster.said
    assert re.match(r"training has waited for 30 s: worker 1 is in \w+ \(\w+\.py:\d+\)\. ", line)
    assert line.endswith("after 600 s without progress; lower ray.timeout_s to wait less")


def test_the_longer_timeout_of_a_waiting_worker_applies():
    """`ray.patience` lengthens it after a long period, and `launch` takes it from `wrap`."""
    with scripted(("stall", 1, "step", 2), workers=2, timeout_s=5) as cluster:
        cluster.group.workers[0].actors[0].heartbeat.timeout._factor = 10  # x 4 steps
        assert [*cluster.train(4)] == [0, 1]


def test_a_run_whose_workers_all_hang_ends_after_a_longer_wait():
    with scripted(*[("hang", worker, "step", 2) for worker in range(3)], timeout_s=5) as cluster:
        message = f"worker 2 has not answered for {STALL_FACTOR * 5 + 2} s .*; no workers are left"
        with pytest.raises(WorkerError, match=message):
            cluster.train(4)
        assert cluster.broken == []


def test_a_stall_of_all_workers_does_not_count_against_the_last_to_recover():
    with scripted(*[("stall", worker, "step", 3) for worker in range(3)], timeout_s=10) as cluster:
        cluster.step_s[2] = 2
        assert [*cluster.train(8)] == [0, 1, 2]
    assert cluster.said[0].startswith("training has waited for 30 s")
    assert failures(cluster) == []


@pytest.mark.parametrize("faults", [[], [("die", 1, "step", 5)]])
def test_all_workers_stop_after_the_current_step_of_the_fastest(faults):
    with scripted(*faults, on_failure="shrink") as cluster:
        cluster.step_s |= {0: 2, 1: 2, 2: 3}
        first, _, last = (handle.actors[0] for handle in cluster.group.workers.values())

        def stop():
            if first.steps == 5:
                cluster.group.stops.stop()
            cluster.group.decide_stop()

        cluster.train(100, stop)
    assert first.steps == last.steps == 6


def test_a_worker_whose_machine_vanishes_is_lost_before_any_timeout():
    with scripted(("vanish", 1, "step", 2), on_failure="shrink") as cluster:
        assert [*cluster.train(4)] == [0, 2]
    assert cluster.broken == [(0, 4, "closed"), (2, 4, "closed")]
    assert "worker 1 has vanished" in cluster.said[0]
    assert [missed.has_died for missed in cluster.group.take_lost()] == [False], "no poison sample"


def test_the_others_go_on_without_a_new_worker_that_is_too_slow_to_join():
    """As in `decentral run`, the driver waits for the new worker too."""
    with scripted(("die", 2, "step", 2), ("stall", 2, "join", 4), timeout_s=20) as cluster:
        cluster.group._begin = lambda handle: handle.call(Worker.prepare)
        cluster.train(4)
        cluster.group.server.awaited = {0, 1, 2}
        assert [*cluster.group.ask([0, 1, 2], Worker.join)] == [0, 1]
        assert [*cluster.train(8)] == [0, 1]
    assert any(line.startswith("worker 2 has not answered") for line in cluster.said)


def test_a_new_worker_that_dies_while_it_joins_ends_the_wait_for_it():
    with scripted(("die", 2, "step", 2), ("die", 2, "join", 4)) as cluster:
        cluster.train(4)
        cluster.admit()
    assert {event for _, _, event in cluster.broken} == {"closed"}


def test_replacements_that_die_are_tried_later_and_later_while_the_others_train(monkeypatch):
    monkeypatch.setattr(worker_group, "MAX_PAUSE_S", 8)
    with scripted(("die", 1, "step", 2), workers=2) as cluster:
        cluster.train(1)
        cluster.faults += [("die", 1, "start", 0)] * (MAX_RETRIES + 2)
        assert [*cluster.train(100)] == [0]
        cluster.admit()
        assert [*cluster.train(104)] == [0, 1]
    times = [time for _, _, time in cluster.starts[2:]]
    assert [round(b - a) for a, b in pairwise(times)] == [0, 2, 4] + [8] * (MAX_RETRIES - 1)
    assert "worker 1 died; another will be tried in 4 s" in cluster.said


def test_a_replacement_that_dies_in_its_first_steps_counts_as_one_that_failed():
    deaths = [("die", 1, "step", step) for step in (2, 4, 8)]
    with scripted(*deaths, workers=2) as cluster:
        for steps in (4, 8):
            cluster.train(steps)
            cluster.admit()
        cluster.train(10)
        assert [*cluster.group.workers] == [0]
        assert cluster.group.absent["workers_waiting"] == 1


def test_after_two_failed_replacements_on_a_machine_another_one_is_tried():
    with scripted(("die", 1, "step", 2), workers=2) as cluster:
        cluster.train(1)
        cluster.nodes[1], cluster.free_nodes = "bad", ["bad", "good"]
        cluster.faults += [("die", 1, "prepare", 0)] * 2
        cluster.train(8)
    assert [node for _, node, _ in cluster.starts[2:]] == ["bad", "bad", "good"]
    assert any(line.endswith("will be tried on another machine") for line in cluster.said)


def test_a_replacement_joins_between_two_calls_and_the_others_do_not_wait_for_it():
    with scripted(("die", 2, "step", 2)) as cluster:
        assert cluster.train(8) == {0: 4.0, 1: 4.0}
        assert cluster.group.absent == {"workers_lost": 1, "workers_waiting": 1}
        cluster.admit()
        assert cluster.train(12) == dict.fromkeys([0, 1, 2], 8.0)
    assert cluster.said[-1] == "worker 2 joined at step 8 with the others' mean"
    assert cluster.group.absent == {"workers_lost": 1, "workers_waiting": 0}


def test_a_worker_that_dies_at_its_start_is_replaced_even_if_the_run_may_shrink():
    with scripted(("die", 1, "start", 0), on_failure="shrink") as cluster:
        assert cluster.train(4) == dict.fromkeys([0, 1, 2], 4.0)
    assert cluster.said == ["worker 1 died; another will be tried"]


def test_a_run_ends_if_a_worker_dies_again_and_again_before_the_first_step():
    with (
        scripted(*[("die", 1, "start", 0)] * (MAX_RETRIES + 1)) as cluster,
        pytest.raises(WorkerError, match="worker 1 has failed 11 times without finishing a step"),
    ):
        cluster.train(4)


@pytest.mark.parametrize(
    ("needs", "told"),
    [
        ({"on_failure": "stop"}, "^worker 1 died$"),
        ({"min_workers": 3}, "^worker 1 died; 2 workers are left, and it needs 3$"),
    ],
)
def test_a_death_ends_the_run_if_the_config_says_so(needs, told):
    with (
        scripted(("die", 1, "step", 2), **needs) as cluster,
        pytest.raises(WorkerError, match=told),
    ):
        cluster.train(4)


def test_a_run_says_once_what_it_lacks_for_another_worker():
    with scripted(room=2) as cluster:
        cluster.train(2)
        assert cluster.said == []
        assert [*cluster.train(16)] == [0, 1]
    lacks = "each worker needs 4 CPU, and 2 are free; add machines"
    assert cluster.said == [f"waiting for room for worker 2: {lacks}"]


def test_many_workers_may_die_at_once():
    deaths = [("die", worker, "step", 1) for worker in range(1, MAX_RETRIES + 3)]
    with scripted(*deaths, workers=MAX_RETRIES + 3, on_failure="shrink") as cluster:
        assert [*cluster.train(4)] == [0]


def stop_at(cluster, step):
    """Return an `on_poll` that stops the run once worker 0 has begun `step`, and notes when."""
    (first,) = cluster.group.workers[0].actors

    def stop():
        if first.steps == step and not cluster.group.stops.is_stopping:
            cluster.stopped_at = cluster.clock.now()
            cluster.group.stops.stop()
        cluster.group.decide_stop()

    return stop


@pytest.mark.parametrize("moment", [("step", 5), ("average", 8)])
def test_a_stop_does_not_wait_for_a_hanging_worker(moment):
    with scripted(("hang", 1, *moment)) as cluster:
        assert [*cluster.train(100, stop_at(cluster, 7))] == [0, 2]
        assert cluster.clock.now() - cluster.stopped_at < URGENT_RESPONSIVE_S + 10
    assert len(cluster.starts) == 3, "a run that stops needs no replacement"


def test_a_stop_waits_for_a_worker_whose_steps_are_long():
    with scripted() as cluster:
        cluster.step_s[1] = 2 * URGENT_RESPONSIVE_S
        cluster.train(4)
        assert [*cluster.train(100, stop_at(cluster, 6))] == [0, 1, 2]


@pytest.mark.parametrize(("step_s", "cpu_share"), [(25, 0), (50, 1)])
def test_a_stop_waits_for_a_step_that_is_longer_than_all_before(monkeypatch, step_s, cpu_share):
    with scripted() as cluster:
        processor = SimpleNamespace(process_time=lambda: cpu_share * cluster.clock.now())
        monkeypatch.setattr("decentral.network.rendezvous.heartbeat.time", processor)
        cluster.train(4)
        cluster.step_s[1] = step_s
        assert [*cluster.train(100, stop_at(cluster, 4))] == [0, 1, 2]


def test_a_worker_that_writes_one_large_tensor_shows_progress():
    seen = set()
    file = SimpleNamespace(write=lambda data: len(data) > 10**5 and seen.add(activity()), flush=int)
    save_state(torch.zeros(2**20), file)
    assert len(seen) == 4


def test_a_long_first_step_does_not_delay_a_stop_for_ever():
    faults = ("stall", 1, "step", 0), ("hang", 1, "step", 170)
    with scripted(*faults) as cluster:
        assert [*cluster.train(200, stop_at(cluster, 170))] == [0, 2]
        assert cluster.clock.now() - cluster.stopped_at < URGENT_RESPONSIVE_S + 10


def test_workers_continue_after_a_pause_and_can_then_be_stopped():
    with scripted() as cluster:
        group = cluster.group
        cluster.train(2)
        actors = [handle.actors[0] for handle in group.workers.values()]
        for request in group.stops.pause, group.stops.pause, group.stops.stop:
            before = actors[0].steps
            request()
            cluster.train(100, partial(group.decide_stop, before + 1))
            assert [actor.steps for actor in actors] == [before + 1] * 3
            group.end_pause()
            for actor in actors:
                actor.heartbeat.gate.reopen(group.stops.ended)
        assert group.stops.is_decided


def test_the_time_in_which_the_driver_is_suspended_counts_for_no_timeout():
    with scripted(("stall", 1, "step", 1), timeout_s=STALLS_S + 10) as cluster:
        watchdog = cluster.group._watchdog

        def suspend():
            if 20 <= cluster.clock.now() - began < 20.25:
                watchdog._checked_at -= 1000

        cluster.train(1)
        began = cluster.clock.now()
        assert [*cluster.train(4, suspend)] == [0, 1, 2]


def test_deaths_in_successive_recoveries_do_not_count_as_failed_recoveries():
    deaths = [("die", worker, "step", 4 * worker - 6) for worker in range(2, 9)]
    with (
        mock.patch.object(Group, "_has_exchanged", False),
        scripted(*deaths, workers=9, on_failure="shrink") as cluster,
    ):
        assert [*cluster.train(32)] == [0, 1]
    assert len(failures(cluster)) == len(deaths)
