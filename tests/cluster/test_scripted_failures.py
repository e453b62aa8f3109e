"""Workers die and hang at chosen steps, in one process and under a manual clock.

A step takes a second and adds the worker's number to its model, and every fourth step averages.
All seconds here are those of the manual clock. test_worker_failures.py kills real processes.
"""

from itertools import pairwise

import pytest

from decentral.cluster import worker_group
from decentral.cluster.worker_group import MAX_RETRIES, RENDEZVOUS_GRACE_S
from decentral.elastic.rendezvous_server import OVERDUE_S
from decentral.errors import PeerError, WorkerError
from tests.helpers.scripted_cluster import NEVER_S, Worker, scripted

pytestmark = pytest.mark.slow


def failures(cluster):
    """The step of each recovery, and the workers that were lost before it."""
    return [(failure["step"], failure["lost"]) for failure in cluster.group.failures]


def waited_s(cluster):
    """For how long the one worker that was lost had not answered."""
    (failure,) = cluster.group.failures
    return int(failure["what"].split("has not answered for ")[1].split()[0])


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


def test_a_worker_that_hangs_is_lost_after_the_timeout_of_the_others_and_a_grace_period():
    with scripted(("hang", 1, "step", 5), timeout_s=20, on_failure="shrink") as cluster:
        (hanging,) = cluster.group.workers[1].actors
        assert cluster.train(8) == {0: 8.0, 2: 8.0}
        assert not hanging.is_alive
    assert cluster.broken == [(0, 8, "timeout"), (2, 8, "timeout")]
    assert failures(cluster) == [(8, [1])]
    assert waited_s(cluster) == OVERDUE_S


def test_a_worker_keeps_its_whole_timeout_if_the_death_of_another_ends_the_wait():
    faults = ("hang", 1, "step", 2), ("die", 2, "step", 2)
    with scripted(*faults, timeout_s=20, on_failure="shrink") as cluster:
        assert [*cluster.train(4)] == [0]
    assert cluster.broken == [(0, 4, "closed")]
    assert failures(cluster) == [(4, [1, 2])]
    assert waited_s(cluster) == 20 + OVERDUE_S


def test_a_worker_that_hangs_while_it_catches_up_is_lost():
    faults = ("die", 1, "average", 4), ("hang", 2, "step", 6)
    with scripted(*faults, timeout_s=20, on_failure="shrink") as cluster:
        assert [*cluster.train(8)] == [0]
    assert failures(cluster) == [(8, [1, 2])]
    assert waited_s(cluster) == 20 + OVERDUE_S


def test_the_driver_ends_the_wait_for_a_worker_that_hangs_if_no_timeout_does():
    with scripted(("hang", 1, "step", 2), on_failure="shrink") as cluster:
        assert cluster.train(4, limit_s=20) == {0: 4.0, 2: 4.0}
    assert cluster.broken == [(0, 4, "closed"), (2, 4, "closed")]
    assert waited_s(cluster) == pytest.approx(20 + RENDEZVOUS_GRACE_S, abs=1)


def test_a_worker_that_hangs_after_the_others_have_answered_is_lost_when_it_is_overdue():
    with scripted(("hang", 1, "step", 1), on_failure="shrink") as cluster:
        assert [*cluster.train(2, overdue_s=20)] == [0, 2]
        assert cluster.broken == []
        assert cluster.train(4) == {0: 4.0, 2: 4.0}
    assert waited_s(cluster) == pytest.approx(2 + 20 + RENDEZVOUS_GRACE_S, abs=1)


def test_a_run_whose_workers_all_hang_ends_after_a_long_wait(monkeypatch):
    monkeypatch.setattr(worker_group, "STALL_S", 100)
    with scripted(*[("hang", worker, "step", 2) for worker in range(3)]) as cluster:
        with pytest.raises(
            WorkerError, match="worker 2 has not answered for 100 s; no workers are left"
        ):
            cluster.train(4, limit_s=20)
        assert cluster.broken == []


def test_workers_that_all_stall_are_waited_for():
    with scripted(*[("stall", worker, "step", 2) for worker in range(3)]) as cluster:
        assert [*cluster.train(8, limit_s=20)] == [0, 1, 2]
    assert cluster.said[0].startswith("no worker has answered for 30 s")
    assert [lost for _, lost in failures(cluster)] == [[]]


def test_a_worker_whose_machine_vanishes_is_lost_before_any_timeout():
    with scripted(("vanish", 1, "step", 2), on_failure="shrink") as cluster:
        assert [*cluster.train(4)] == [0, 2]
    assert cluster.broken == [(0, 4, "closed"), (2, 4, "closed")]
    assert "worker 1 has vanished" in cluster.said[0]
    assert [missed.has_died for missed in cluster.group.missed] == [False], "no poison sample"


def test_the_others_go_on_without_a_new_worker_that_is_too_slow_to_join():
    """As in `decentral run`, the driver waits for the new worker too."""
    with scripted(("die", 2, "step", 2), ("stall", 2, "join", 4), timeout_s=20) as cluster:
        cluster.group._begin = lambda handle: handle.call(Worker.prepare)
        cluster.train(4)
        cluster.group.server.awaited = {0, 1, 2}
        limits = {"limit_s": NEVER_S, "overdue_s": 200, "patience": 2}
        assert [*cluster.group.ask([0, 1, 2], Worker.join, **limits)] == [0, 1]
        assert [*cluster.train(8)] == [0, 1]
    assert any("too slow to take over the state" in line for line in cluster.said)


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
        pytest.raises(WorkerError, match=f"{MAX_RETRIES} workers failed without a step"),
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
