"""Plans: step times against published ones and by hand, ranking, the race, and the command."""

import json
import math
import os
import signal
import subprocess
import sys
import time
from dataclasses import replace

import numpy as np
import pytest
import yaml

import decentral
from decentral.algorithms.outer_advice import outer_settings
from decentral.cli.tools.plan import search
from decentral.cli.tools.plan.advice import advise_diloco
from decentral.cli.tools.plan.candidates import HOST_METHODS, Candidate, candidates
from decentral.cli.tools.plan.cluster import Cluster
from decentral.cli.tools.plan.estimate import Estimate, estimate, rank
from decentral.cli.tools.plan.language_models import bytes_of_number, seconds_of_step
from decentral.cli.tools.plan.options import ClusterOptions, PlanOptions, Work
from decentral.cli.tools.plan.planning import plan
from decentral.cli.tools.plan.quality import reported
from decentral.cli.tools.plan.search import ArmProgress, Search, Target, race, undominated
from decentral.cli.tools.plan.worth import extra_steps
from decentral.config.reading import load
from decentral.engines.clock.backward import BACKWARD
from decentral.errors import RunError
from decentral.topology import build as topology
from decentral.topology import read
from decentral.topology.theory import Transient
from decentral.topology.timing.clock import Clock
from decentral.topology.timing.links import AllReduce
from tests.helpers.command_line import ROOT, call
from tests.helpers.in_process import InProcess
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

# ResNet-50 on ImageNet, as in the tests of the clock.

RESNET50 = 4 * 25_557_032  # bytes


def cluster_of(size=0, **options):
    return Cluster.build(ClusterOptions(**options), size)


@pytest.fixture(scope="module")
def imagenet():
    measured = {"all_reduce_ms": ALL_REDUCE_MS, "exchange_ms": ONE_PEER_MS, "send_early": False}
    cluster = cluster_of(workers=WORKERS, compute_ms=COMPUTE_MS, size=RESNET50, **measured)
    these = candidates(WORKERS, topologies=["one_peer_exponential"], periods=[PERIOD])
    return {c.method: estimate(c, cluster, RESNET50, IMAGENET) for c in these}


IMAGENET = Work(
    epochs={name: epochs for name, (epochs, _) in EPOCHS_AND_HOURS.items()},
    samples=IMAGES,
    batch=BATCH,
)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["parallel_sgd", "gossip_sgd", "gossip_pga"])
def test_measured_times_give_the_published_step_times_exactly(imagenet, method):
    assert imagenet[method].step_s * 1e3 == pytest.approx(MEASURED_MS[method], rel=1e-9)


@pytest.mark.slow
def test_local_sgd_pays_for_an_all_reduce_every_sixth_step(imagenet):
    expected = COMPUTE_MS + ALL_REDUCE_MS / 6
    assert imagenet["local_sgd"].step_s * 1e3 == pytest.approx(expected, rel=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("method", EPOCHS_AND_HOURS)
def test_the_published_epochs_give_the_published_hours_within_two_percent(imagenet, method):
    seconds = imagenet[method].seconds
    assert seconds is not None
    assert seconds / 3600 == pytest.approx(EPOCHS_AND_HOURS[method][1], rel=0.02)


@pytest.mark.slow
def test_the_published_hours_rank_the_methods(imagenet):
    ranked = [e.candidate.method for e in rank(list(imagenet.values()))]
    known = sorted(EPOCHS_AND_HOURS, key=lambda name: EPOCHS_AND_HOURS[name][1])
    assert ranked == [*known, "local_sgd", "diloco"]  # without epochs, they come after


def test_measured_times_include_the_latencies_that_are_given_too():
    """e = a + S / bandwidth and t = 2 (n-1) (a + S / n / bandwidth), turned around and back."""
    cluster = cluster_of(
        workers=5, latency_ms=2, compute_ms=1, all_reduce_ms=100, exchange_ms=30, size=1000
    )
    clock = Clock(
        np.zeros(5),
        2e-3,
        cluster.network["bandwidth_gbps"] / 8 * 1e9,
        all_reduce=AllReduce("ring", cluster.network["all_reduce_gbps"] / 8 * 1e9),
    )
    assert clock.link_s(0, 1, 1000) == pytest.approx(30e-3, rel=1e-9)
    assert clock.all_reduce_s(1000) == pytest.approx(100e-3, rel=1e-9)


# By hand. Three workers on equal links: 10 ms of compute, messages of 1 MB that take 8 ms at
# 1 Gbit/s, latency 1 ms. An all-reduce: 2 hops of 16/3 + 1 ms, 12.667 ms; gossip on the ring
# of three, two neighbours on one card: 16 + 1 = 17 ms.

MB = 1_000_000
ALL_REDUCE = 2 * (16 / 3 + 1) * 1e-3
RING = 17e-3


def toy(**changes):
    options = {"workers": 3, "latency_ms": 1.0, "bandwidth_gbps": 1.0, "compute_ms": 10.0}
    return cluster_of(**(options | changes))


BY_HAND = {
    Candidate("parallel_sgd"): 10e-3 + ALL_REDUCE,
    Candidate("local_sgd", None, 4): 10e-3 + ALL_REDUCE / 4,
    Candidate("gossip_sgd", "ring"): 10e-3 + RING,
    Candidate("gossip_pga", "ring", 4): 10e-3 + (3 * RING + ALL_REDUCE) / 4,
    Candidate("gossip_aga", "ring", 4): 10e-3 + (10 * RING + ALL_REDUCE) / 11,
}


@pytest.mark.parametrize("candidate", BY_HAND, ids=str)
def test_steps_of_three_workers_by_hand(candidate):
    late, early = (estimate(candidate, toy(send_early=each), MB).step_s for each in (False, True))
    assert late == pytest.approx(BY_HAND[candidate], rel=1e-9)
    # The link is busy from the first bucket on, so the rest of the backward pass is hidden.
    hidden = 2 / 3 * 10e-3 * (1 - 2**18 / MB) / (4 if candidate.method == "local_sgd" else 1)
    assert early == pytest.approx(late - hidden, rel=1e-9)


@pytest.mark.slow
def test_a_quantized_model_has_the_buckets_of_the_whole_model():
    """Its message alone would fill one bucket, which cannot leave early."""

    def step_s(send_early):
        options = {"workers": 2, "parameters": 2**19, "compute_ms": 10, "bandwidth_gbps": 0.1}
        options["latency_ms"] = 0
        found = plan(PlanOptions(**options, method=["parallel_sgd"], send_early=send_early))
        (quantized,) = (each for each in found.estimates if each.candidate.bits)
        return quantized.step_s

    assert step_s(True) < step_s(False) - 5e-3  # seven eighths of the backward pass are 5.8 ms


@pytest.mark.parametrize(
    ("candidate", "sent"),
    [
        (Candidate("parallel_sgd"), 4 / 3 * MB),  # 2 (n-1)/n
        (Candidate("local_sgd", None, 4), MB / 3),
        (Candidate("gossip_sgd", "ring"), 2 * MB),
        (Candidate("gossip_pga", "ring", 4), (3 * 2 + 4 / 3) / 4 * MB),
    ],
)
def test_bytes_of_three_workers_by_hand(candidate, sent):
    assert estimate(candidate, toy(), MB).bytes_per_worker_and_step == pytest.approx(sent, rel=1e-9)


def test_the_parts_of_a_step_by_hand():
    """gossip_pga, H = 4: gossip three times, 16 and 1 ms; an all-reduce once, 10.667 and 2 ms."""
    terms = estimate(Candidate("gossip_pga", "ring", 4), toy(), MB).terms_s
    expected = {
        "compute": 10e-3,
        "neighbours": 3 / 4 * 16e-3,
        "all_reduce": 2 * 8 * 2 / 3 / 4 * 1e-3,
        "latency": (3 * 1 + 2) / 4 * 1e-3,
    }
    assert terms == pytest.approx(expected, rel=1e-9)


@pytest.mark.parametrize(
    ("changes", "method", "dominated_by"),
    [
        ({}, "gossip_sgd", "neighbours"),  # 16 ms of 27
        ({"compute_ms": 17.0}, "gossip_sgd", "compute"),  # 17 against 16
        ({"latency_ms": 18.0}, "gossip_sgd", "latency"),
        ({}, "parallel_sgd", "all_reduce"),  # 10.667 against 10
        ({"compute_ms": 11.0}, "parallel_sgd", "compute"),
        ({"latency_ms": 8.0}, "parallel_sgd", "latency"),  # two hops of it, 16 ms
    ],
)
def test_what_dominates_a_step_by_hand(changes, method, dominated_by):
    graph = "ring" if method == "gossip_sgd" else None
    assert estimate(Candidate(method, graph), toy(**changes), MB).dominated_by == dominated_by


@pytest.mark.slow
def test_an_asynchronous_step_takes_the_longer_of_computing_and_exchanging():
    """Two workers, an exchange a step: 10 ms of compute hide 9 ms of it, or are hidden by 29."""
    pair = Candidate("ad_psgd", "ring")
    network = {"workers": 2, "latency_ms": 1.0, "compute_ms": 10.0}
    fast = estimate(pair, cluster_of(bandwidth_gbps=1.0, **network), MB)
    slow = estimate(pair, cluster_of(bandwidth_gbps=8 / 28, **network), MB)
    assert fast.step_s == pytest.approx(10e-3, rel=0.02)  # the last exchange ends alone
    assert slow.step_s == pytest.approx(29e-3, rel=0.02)
    assert slow.dominated_by == "neighbours"
    assert fast.bytes_per_worker_and_step == MB


SYNCHRONOUS = [
    Candidate("parallel_sgd"),
    Candidate("local_sgd", None, 4),
    Candidate("gossip_sgd", "one_peer_exponential"),
    Candidate("gossip_pga", "ring", 4),
    Candidate("diloco", None, 4),
]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("candidate", "file"),
    [
        *((candidate, file) for candidate in SYNCHRONOUS for file in ("house5", "homes8")),
        (Candidate("ad_psgd", "ring"), "homes8"),
    ],
    ids=str,
)
def test_a_run_takes_the_time_and_sends_the_bytes_of_its_estimate(candidate, file):
    """On unequal links and workers; the clock of the run is told by the method itself."""
    cluster = cluster_of(cluster=ROOT / f"topologies/{file}.gml", compute_ms=3)
    n, dim = cluster.workers, 1000
    made = estimate(candidate, cluster, 8 * dim)
    # A whole number of periods and turns, as in the estimate; random pairs take a longer mean.
    steps = 30 if candidate.method == "ad_psgd" else 12
    result = decentral.run(
        {
            "workers": n,
            "steps": 4 * steps,
            "task": {"name": "quadratic", "dim": dim, "samples_per_worker": 1, "batch_size": 1},
            "optimizer": {"name": "sgd", "lr": 0.1},
            "dtype": "float64",
            "network": cluster.section,
            "record": {"every": 2 * steps},
            **candidate.config,
        }
    )
    half, whole = (result.metrics.iloc[k] for k in (0, 1))
    # Rounds have other pairs there and here, and all wait for all at a record.
    tolerance = 0.15 if candidate.method == "ad_psgd" else 1e-9
    step_s = (whole["sim_time_s"] - half["sim_time_s"]) / (2 * steps)
    assert made.step_s == pytest.approx(step_s, rel=tolerance)
    sent = (whole["bytes_sent"] - half["bytes_sent"]) / (2 * steps) / n
    assert made.bytes_per_worker_and_step == pytest.approx(sent, rel=tolerance)


def test_the_plan_of_choco_has_the_time_and_the_bytes_of_its_run():
    network = {"latency_ms": 1, "bandwidth_gbps": 0.001, "compute_ms": 3}
    options = {"workers": 5, "task": "digits", "method": ["choco_sgd"], "topology": ["ring"]}
    made = plan(PlanOptions(**options, **network, steps=6))
    last = decentral.run(made.best).metrics.iloc[-1]
    assert last.sim_time_s == pytest.approx(6 * made.estimates[0].step_s, rel=1e-9)
    assert last.bytes_sent == 5 * 6 * made.estimates[0].bytes_per_worker_and_step


# A cluster's cables under a topology of another shape.


def test_a_topologys_messages_take_the_path_of_least_latency_over_the_cables(tmp_path):
    """Cables 0 - 1 - 2: what 0 and 2 exchange on the ring goes over both, 1 + 2 ms."""
    (tmp_path / "line.gml").write_text(
        "graph [ node [ id 0 ] node [ id 1 ] node [ id 2 ]"
        " edge [ source 0 target 1 latency_ms 1.0 bandwidth_gbps 1.0 ]"
        " edge [ source 1 target 2 latency_ms 2.0 bandwidth_gbps 0.5 ] ]"
    )
    cables = read(tmp_path / "line.gml")
    clock = Clock(np.zeros(3), 9.0, 9.0, topology(3, "ring"), cluster=cables)
    assert clock.link_s(0, 2, MB) == pytest.approx(3e-3 + 16e-3)
    # Two messages each way on a card: 16 ms at 1 Gbit/s, at 2 of half the speed 32 ms.
    cluster = cluster_of(cluster=tmp_path / "line.gml", compute_ms=0)
    ring = estimate(Candidate("gossip_sgd", "ring"), cluster, MB)
    assert ring.step_s == pytest.approx(32e-3 + 3e-3, rel=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["house5", "homes8", "abilene"])
def test_a_cluster_whose_cables_are_the_topology_is_that_topology(name):
    file = str(ROOT / f"topologies/{name}.gml")
    n = len(read(file))
    config = {
        "workers": n,
        "steps": 9,
        "task": {"name": "quadratic"},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "algorithm": {"name": "gossip_pga", "period": 4},
        "topology": {"file": file},
        "network": {"compute_ms": 1},
        "record": {"every": 1},
    }
    alone = decentral.run(config).metrics.sim_time_s
    both = decentral.run(config | {"network": {"compute_ms": 1, "file": file}}).metrics.sim_time_s
    np.testing.assert_array_equal(alone, both)


# Ranking.


def row(name, step_s, transient):
    both = None if transient is None else Transient(transient, 10 * transient)
    return Estimate(
        Candidate("local_sgd", name), step_s, 0.0, {"compute": step_s}, None, both, Work()
    )


ROWS = [
    row("quick", 1.0, 900.0),
    row("nearly as quick", 1.09, 90.0),
    row("slower", 1.2, 9.0),
    row("slow", 3.0, 0.0),
    row("unknown", 0.5, None),
]


def test_a_plan_ranks_by_the_time_to_the_same_loss():
    drifts = {"quick": 2.0, "nearly as quick": 1.2, "slower": 1.0, "slow": 1.0, "unknown": None}
    rows = [replace(row, drift_steps=drifts[row.candidate.topology]) for row in ROWS]
    order = ["slower", "nearly as quick", "quick", "slow", "unknown"]  # 1.2, 1.31, 2 and 3 seconds
    assert [e.candidate.topology for e in rank(rows)] == order
    for step_s, place in (1.25, 0), (1.27, 1):  # DDP may take 5% longer than the best
        ddp = replace(ROWS[0], candidate=Candidate("parallel_sgd"), step_s=step_s)
        assert rank([*rows, ddp]).index(ddp) == place


def test_a_near_tie_goes_to_gradients_and_then_to_benchmarked_settings():
    gossip = Candidate("gossip_pga", "one_peer_exponential", 8, bits=2)
    seconds = {
        Candidate("parallel_sgd", bits=2): 1.04,
        gossip: 1.03,
        replace(gossip, overlap=True): 1.0,
        replace(gossip, period=32): 1.01,
        Candidate("parallel_sgd"): 1.06,
    }
    rows = [replace(ROWS[0], candidate=each, step_s=step_s) for each, step_s in seconds.items()]
    assert rank(rows[::-1]) == rows


def test_a_long_period_costs_gossip_with_two_bits_more_steps():
    gossip = Candidate("gossip_pga", "one_peer_exponential", 8, bits=2)
    short, long = (extra_steps(replace(gossip, period=each), 4, memory=2) for each in (8, 32))
    assert long.typical / short.typical == pytest.approx(1.04, abs=0.01)


def test_only_dominated_candidates_are_removed():
    beaten = row("beaten", 1.1, 95.0)
    rows = [*ROWS, beaten]
    assert [e.candidate.topology for e in undominated(rows)] == [
        "quick", "nearly as quick", "slower", "slow", "unknown",
    ]  # fmt: skip


# The race.


def racing(curves, max_time=1e9):
    """Arms whose shortfall is a function of time; they are looked at once a second."""
    costs = dict.fromkeys(curves, 0)

    def advance(arms, budget_s):
        made = []
        for arm in arms:
            for now in range(costs[arm] + 1, math.floor(min(budget_s, max_time)) + 1):
                costs[arm] = now
                if curves[arm](now) <= 0:
                    break
            now = costs[arm]
            short = curves[arm](now) if now else None
            there = short is not None and short <= 0
            over = there or now >= max_time
            made.append(ArmProgress(short, float(now) if there else None, over, now))
        return made

    return advance, costs


def test_halving_keeps_the_best_and_spends_little():
    """Arm i closes a gap of 1 at 1 / (40 + 10 i) a second: arm 0 is there at 40."""
    curves = {i: lambda t, i=i: 1 - t / (40 + 10 * i) for i in range(32)}
    advance, costs = racing(curves)
    latest = race(list(curves), advance, 2.0)
    there = {arm: p.reached_s for arm, p in latest.items() if p.reached_s is not None}
    assert min(there.values()) == there[0] == 40
    assert sum(costs.values()) < sum(40 + 10 * i for i in range(32)) / 10


def test_an_arm_too_slow_to_be_looked_at_is_not_dropped():
    """`late` shows nothing before 50 s, and is there then; the others end at half the way."""
    curves = {i: lambda t: 1 - 0.5 * t / 200 for i in range(16)}

    def late(t):
        return 0.0 if t >= 50 else None

    advance, _ = racing(curves)
    before = ArmProgress()

    def with_late(arms, budget_s):
        others = iter(advance([arm for arm in arms if arm != "late"], budget_s))
        done = ArmProgress(0.0, 50.0, True, 1) if late(budget_s) is not None else before
        return [done if arm == "late" else next(others) for arm in arms]

    latest = race([*curves, "late"], with_late, 2.0)
    assert latest["late"].reached_s == 50


def test_dropped_arms_resume_if_none_reaches_the_target():
    """Eight lead early and stall; the last begins slowly and alone arrives."""
    curves = {i: lambda t: max(0.2, 1 - t / 5) for i in range(8)}
    curves[8] = lambda t: 1 - (t / 60) ** 3
    advance, _ = racing(curves, max_time=100)
    latest = race(list(curves), advance, 2.0)
    assert latest[8].reached_s == 60
    assert all(latest[i].reached_s is None for i in range(8))


QUADRATIC = {
    "workers": 3,
    "dtype": "float64",
    "task": {"name": "quadratic", "dim": 1, "noise": 0.0, "heterogeneity": 0.0, "condition": 1},
}


def searching(lr, **options):
    """A search for a loss of 0.01 on the toy cluster."""
    base = QUADRATIC | {"network": toy().section, "optimizer": "sgd", "steps": options["max_steps"]}
    return Search(base, Target("loss", 0.01), PlanOptions(lr=lr, jobs=1, **options))


@pytest.fixture
def here(monkeypatch):
    """A search runs in this process."""
    monkeypatch.setattr(search, "Processes", lambda jobs, threads: InProcess())


@pytest.mark.slow
def test_a_search_finds_the_time_that_the_closed_form_has(here):
    """f = (x - 1)^2 / 2 from 0 in steps of lr 0.1: f_k = 0.9^2k / 2 <= 0.01 from k = 19 on."""
    cluster = toy()
    these = [Candidate("parallel_sgd"), Candidate("local_sgd", None, 4)]
    estimates = [estimate(c, cluster, 8) for c in these]
    made = searching([0.01, 0.1], seeds=2, max_steps=40, every=1)
    found, steps = made.fastest(estimates)
    assert (found[0].candidate, found[0].lr) == (Candidate("local_sgd", None, 4), 0.1)
    all_reduce = 2 * (1e-3 + 16 / 3 / 1.25e8)
    assert found[0].times_s == pytest.approx([19 * 10e-3 + 4 * all_reduce] * 2)  # at 4, 8, 12, 16
    assert found[0].spread_s == pytest.approx(0)
    assert steps <= 4 * 40


@pytest.mark.slow
def test_a_search_says_who_never_gets_there(here):
    cluster = toy()
    estimates = [estimate(Candidate("parallel_sgd"), cluster, 8)]
    made = searching([0.01], max_steps=20, every=5)
    found, steps = made.fastest(estimates)
    assert found[0].time_s is None
    assert not found[0].dropped
    assert steps == found[0].steps == 20
    assert found[0].shortfall == pytest.approx(0.99**40 / 2 - 0.01, rel=1e-6)


@pytest.mark.slow
def test_a_search_stops_a_longer_training_at_its_last_evaluation(here):
    made = searching([0.01], max_steps=23, every=5, steps=1000)
    made.base.update(steps=1000)
    (found,), _ = made.fastest([estimate(Candidate("parallel_sgd"), toy(), 8)])
    assert (found.steps, found.dropped) == (20, False)


@pytest.mark.slow
def test_a_search_goes_on_without_a_run_that_diverges(here):
    """The first runs end after two steps, and one of them has no model to go on from then."""
    cluster = toy()
    estimates = [estimate(Candidate("parallel_sgd"), cluster, 8)]
    made = searching([0.1, 1e200], max_steps=40, every=1)
    found, _ = made.fastest(estimates)
    assert found[0].lr == 0.1
    assert found[0].time_s is not None


@pytest.mark.slow
def test_a_search_ends_with_the_error_of_a_run(here):
    made = searching([0.1], max_steps=20, every=5)
    made.base.update(faults=[{"kind": "kill", "worker": 1, "step": 4}], on_worker_failure="stop")
    with pytest.raises(RunError, match=r"parallel_sgd lr=0.1 seed=0 has failed: .*worker 1 died"):
        made.fastest([estimate(Candidate("parallel_sgd"), toy(), 8)])


@pytest.mark.slow
def test_a_search_names_a_metric_that_the_task_does_not_have(here):
    made = replace(searching([0.1], max_steps=5, every=5), target=Target("accuracy", 0.9))
    with pytest.raises(decentral.UserError, match="--target: the task has no test accuracy"):
        made.fastest([estimate(Candidate("parallel_sgd"), toy(), 8)])


# The command.

CLUSTER = [
    "--workers", "4", "--bandwidth-gbps", "1", "--latency-ms", "0.5", "--compute-ms", "2",
]  # fmt: skip
FAST = ["--method", "gossip_pga", "--method", "local_sgd", "--topology", "ring", "--period", "4"]
DIGITS = ["--task", "digits", "task.model={name: mlp, hidden: [8]}"]


@pytest.mark.slow
def test_json_has_everything(capsys):
    said = json.loads(call(capsys, "plan", *CLUSTER, "--parameters", "1e6", "--json"))
    assert set(said) == {
        "workers", "network", "message_bytes", "work", "estimates", "search", "best",
    }  # fmt: skip
    assert (said["workers"], said["message_bytes"]) == (4, 4_000_000)
    assert said["network"] == {"compute_ms": 2.0, "latency_ms": 0.5, "bandwidth_gbps": 1.0}
    assert said["search"] is said["best"] is None
    keys = {
        "method", "topology", "period", "bits", "step_s", "bytes_per_worker_and_step", "terms_s",
        "dominated_by", "beta", "transient_steps", "seconds", "too_short", "seconds_to_loss",
        "overlap", "ddp_recipe", "warmup_step_s",
    }  # fmt: skip
    assert all(set(row) == keys for row in said["estimates"])
    assert {row["method"] for row in said["estimates"]} == {
        "parallel_sgd", "local_sgd", "gossip_sgd", "gossip_pga", "gossip_aga", "ad_psgd",
        "diloco", "choco_sgd",
    }  # fmt: skip
    (ring,) = [
        r for r in said["estimates"] if (r["method"], r["topology"]) == ("gossip_sgd", "ring")
    ]
    assert ring["beta"] == pytest.approx(1 / 3)
    assert ring["transient_steps"]["iid"] == pytest.approx(4**3 / 3**4 / (2 / 3) ** 2)


@pytest.mark.slow
def test_a_table_marks_steps_that_the_transient_stage_may_outlast(capsys):
    said = call(capsys, "plan", *CLUSTER, *FAST, "--parameters", "1e6", "--steps", "700")
    local = next(line for line in said.splitlines() if line.strip().startswith("local_sgd"))
    pga = next(line for line in said.splitlines() if line.strip().startswith("gossip_pga"))
    assert "1,000*" in local  # 4^3 4^2 = 1024
    assert "*" not in pga


@pytest.mark.slow
def test_a_written_config_loads_runs_and_is_the_best(capsys, place):
    said = call(capsys, "plan", *CLUSTER, *FAST, *DIGITS, "--json", "--write", "best.yaml",
                "--max-steps", "8", "task.batch_size=4", "--lr", "0.2",
                "--codec-ms", "100")  # fmt: skip
    best = json.loads(said)["estimates"][0]
    config = load("best.yaml")
    assert config.algorithm.name == best["method"]
    assert (config.network.codec_ms, best["bits"]) == (100, None)
    assert (config.task.batch_size, config.steps) == (4, 8)
    assert config.optimizer.options == {"lr": 0.2}
    assert yaml.safe_load((place / "best.yaml").read_text())["network"]["latency_ms"] == 0.5
    result = decentral.run("best.yaml")
    final = result.summary["final"]
    assert final["sim_time_s"] == pytest.approx(8 * best["step_s"], rel=1e-9)
    assert final["bytes_sent"] == pytest.approx(8 * 4 * best["bytes_per_worker_and_step"])


ADAMW = "optimizer={name: adamw, lr: 0.01}"
SLOW_LOCAL = [
    "--workers=4", "--bandwidth-gbps=0.001", "--latency-ms=0.1", "--compute-ms=20", "--steps=90",
    "--method=local_sgd", "--period=9", "--json",
]  # fmt: skip


@pytest.mark.slow
def test_a_written_config_with_the_recipe_takes_the_time_of_its_plan(capsys, place):
    said = call(capsys, "plan", *SLOW_LOCAL, *DIGITS, ADAMW, "--write", "best.yaml")
    best = json.loads(said)["estimates"][0]
    assert load("best.yaml").algorithm.options == {"period": 9, "bits": 4, "ddp_recipe": True}
    seconds = decentral.run("best.yaml").summary["final"]["sim_time_s"]
    assert seconds == pytest.approx(9 * best["warmup_step_s"] + 81 * best["step_s"])
    assert best["seconds_to_loss"] == pytest.approx(
        seconds * extra_steps(Candidate("local_sgd", None, 9, bits=4), 4).typical
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "words",
    [
        ["optimizer={name: sgd, lr: 0.1}"],
        [ADAMW, "weighting=samples"],
        [ADAMW, "--epochs=local_sgd=2"],
        [ADAMW, "--compute-ms=1"],  # the warm-up would take most of the time
        [ADAMW, "--target=accuracy=0", "--seeds=1"],
    ],
    ids=lambda words: words[-1],
)
def test_the_recipe_is_left_out_where_it_does_not_apply(words, capsys, here):
    said = json.loads(call(capsys, "plan", *SLOW_LOCAL, *DIGITS, *words))
    assert not any(row["ddp_recipe"] for row in said["estimates"])


@pytest.mark.slow
def test_ddp_wins_if_its_backward_pass_hides_the_all_reduce(capsys):
    words = ["plan", "--workers=2", "--bandwidth-gbps=1", "--latency-ms=0.5", "--compute-ms=2"]
    words += [*DIGITS, "--method=parallel_sgd", "--method=local_sgd", "--period=2", "--json"]
    assert json.loads(call(capsys, *words))["estimates"][0]["method"] == "local_sgd"
    said = json.loads(call(capsys, *words, "--ddp-overlap"))
    assert said["estimates"][0]["step_s"] == pytest.approx(2e-3)
    assert said["best"]["algorithm"] == {"name": "parallel_sgd"}
    assert said["best"]["network"]["overlap"] is True


def group_lives(group):
    try:
        os.killpg(group, 0)
    except ProcessLookupError:
        return False
    return True


@pytest.mark.system
@pytest.mark.nightly
def test_an_interrupted_search_ends_its_processes_and_shows_no_traceback():
    words = [*CLUSTER, *DIGITS, "--target", "accuracy=0.999", "--max-steps", "4000"]
    words += [*FAST, "--lr", "0.1"]
    process = subprocess.Popen(
        [sys.executable, "-m", "decentral", "plan", *words, "--jobs", "2"],
        cwd=ROOT,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    try:
        assert process.stderr is not None
        for line in process.stderr:  # the second budget: the processes are there
            if line.startswith("up to"):
                break
        os.killpg(process.pid, signal.SIGINT)  # as a terminal does
        _, said = process.communicate(timeout=60)
    finally:
        process.kill()
    assert process.returncode == 130
    assert "Traceback" not in said
    deadline = time.monotonic() + 20
    while group_lives(process.pid):  # soon nobody is left of it
        assert time.monotonic() < deadline
        time.sleep(0.1)


@pytest.mark.nightly
def test_a_search_from_the_command_line_writes_what_it_found(capsys, place):
    said = call(capsys, "plan", *CLUSTER, *FAST, *DIGITS, "--json", "--write", "best.yaml",
                "--target", "accuracy=0.5", "--max-steps", "60", "--seeds", "2", "--lr", "0.3",
                "--jobs", "2")  # fmt: skip
    found = json.loads(said)["search"]["found"][0]
    config = load("best.yaml")
    assert config.algorithm.name == found["method"]
    metrics = decentral.run(config, record={"every": 5, "evaluate_every": 5}).metrics
    there = metrics[metrics.eval_accuracy >= 0.5].iloc[0]
    assert there["sim_time_s"] == found["times_s"][0]


SIZED = [*CLUSTER, "--parameters", "10"]
WRONG = {
    "--epochs: unknown method ['pga']": [*SIZED, "--epochs", "pga=9"],
    "--epochs: must be METHOD=NUMBER": [*SIZED, "--epochs", "gossip_pga=many"],
    "--samples: is needed with --epochs": [*SIZED, "--epochs", "gossip_pga=9"],
    "--parameters: give 25.5e6": CLUSTER,
    "--target: needs a task": [*SIZED, "--target", "accuracy=0.9"],
    "--write: needs a task": [*SIZED, "--write", "best.yaml"],
    "--task: task.batch_size is a key of": [*SIZED, "task.batch_size=3"],
    "--parameters: remove it: --task has a model": [*SIZED, "--task", "digits"],
    "--target: must be like accuracy=0.95": [*CLUSTER, *DIGITS, "--target", "f1=0.9"],
    "algorithm.name: cannot be set here; use --method": [*CLUSTER, *DIGITS, "algorithm.name=d2"],
    "--steps: is 9, but the config has 12 steps": [*CLUSTER, *DIGITS, "epochs=1", "--steps", "9"],
    "--write: good.yaml exists": [*CLUSTER, *DIGITS, "--write", "good.yaml"],
    "--method: there is no method to plan with 'd2'": [*SIZED, "--method", "d2"],
    "--cluster: give a graph file": ["--parameters", "9", "--compute-ms", "1"],
    "--bandwidth-gbps: says the same as --exchange-ms": [*SIZED, "--exchange-ms", "3"],
    "--exchange-ms: must be longer than the 418 ms that this message needs": [
        "-n", "4", "--latency-ms", "100", "--exchange-ms", "400", "--compute-ms", "1",
        "--parameters", "8e6",
    ],
    "--exchange-ms: must be longer than the 9 ms": [
        "-n", "4", "--latency-ms", "9", "--exchange-ms", "3", "--compute-ms", "1",
        "--parameters", "9",
    ],
    "--compute-ms: give the time": ["-n", "4", "--parameters", "9"],
    "--data: must be 'iid' or 'non_iid'; got 'skewed'": [
        *SIZED, "--data", "skewed",
    ],
    "--latency-ms: must be at least 0; got -1": [
        *SIZED, "--latency-ms", "-1",
    ],
    "--cluster: 4 of the 4 edges of square4.gml have no latency_ms": [
        "--cluster", str(ROOT / "topologies/square4.gml"), "--parameters", "9",
        "--compute-ms", "1",
    ],
    "--cluster: there is no topology file": [
        "--cluster", "nowhere.gml", "--parameters", "9", "--compute-ms", "1"
    ],
}  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("message", WRONG)
def test_what_is_wrong_is_said_with_its_option(message, capsys, place):
    assert f"error: {message}" in call(capsys, "plan", *WRONG[message], code=2)


@pytest.mark.slow
@pytest.mark.nightly
def test_a_plan_may_measure_first(capsys, place, monkeypatch):
    """The file that is measured is the cluster of the plan; measuring itself has its own tests."""
    from decentral.cli.tools import measure
    from decentral.utils.messages import say

    def measured(config, out):
        say(f"measuring {config.workers} workers")
        text = (ROOT / "topologies/racks16.gml").read_text()
        out.write_text(text.replace("graph [", "graph [\n compute_ms 5.5", 1))

    monkeypatch.setattr(measure, "measure_command", measured)
    words = (
        "plan",
        "--measure",
        "good.yaml",
        "--cluster",
        "new.gml",
        "--parameters",
        "9",
        "--json",
    )
    said = json.loads(call(capsys, *words))
    assert said["network"]["compute_ms"] == 5.5
    assert "--cluster: new.gml exists already" in call(capsys, *words, code=2)
    alone = ("plan", "--measure", "good.yaml", "--parameters", "9")
    assert "--measure: needs a graph file" in call(capsys, *alone, code=2)


@pytest.mark.slow
def test_attributes_that_a_file_lacks_may_come_from_options(capsys):
    file = str(ROOT / "topologies/square4.gml")
    said = call(capsys, "plan", "--cluster", file, "--parameters", "9", "--compute-ms", "1",
                "--latency-ms", "1", "--bandwidth-gbps", "1", "--json")  # fmt: skip
    assert json.loads(said)["network"]["file"] == file


@pytest.mark.slow
def test_a_measured_file_brings_its_compute_time_and_all_reduce(tmp_path):
    text = (ROOT / "topologies/racks16.gml").read_text()
    file = tmp_path / "measured.gml"
    file.write_text(text.replace("graph [", "graph [\n compute_ms 5.5\n all_reduce_gbps 2.5", 1))
    cluster = cluster_of(cluster=file)
    assert cluster.network == {"compute_ms": 5.5, "all_reduce_gbps": 2.5}
    told = cluster_of(cluster=file, compute_ms=7.0, all_reduce_gbps=1.0)
    assert told.network == {"compute_ms": 7.0, "all_reduce_gbps": 1.0}
    file.write_text(text.replace("graph [", "graph [\n compute_ms -1", 1))
    with pytest.raises(decentral.UserError, match=r"--cluster: compute_ms of measured.gml must be"):
        cluster_of(cluster=file)


# Language models on machines with slow links.

# Gbit/s for 50, 80 and 95% of the time computing: Douillard et al. 2025, arXiv 2501.18512, table 4,
# 1B parameters, 0.1 s a step. Its numbers are points of a grid: 50 bandwidths from 0.1 to 1000
# Gbit/s, each 21% above the last one. So they are exact to about 10%.
GRID_GBPS = np.logspace(-1, 3, 50)
PUBLISHED_GBPS = {
    Candidate("parallel_sgd"): (86.8, 152.6, 222.3),
    Candidate("diloco", None, 100): (1.4, 6.2, 23.3),
    Candidate("streaming_diloco", None, 88, 8, 1): (
        0.4,
        0.9,
        2.0,
    ),  # a part every 11 steps, in 4 bits
}


def gbps_for(computing, candidate, bits):
    """The bandwidth with which two hosts spend this share of their time computing."""
    low, high = 1e-2, 1e4
    while high / low > 1.001:
        gbps = math.sqrt(low * high)
        # The paper sends in the backward pass with every method. It does not say what a parameter
        # and a gigabit are: 16 bits and 2^30 bits fit its numbers best.
        clock = Clock(np.full(2, 0.1), 0, gbps * 2**30 / 8, overlap=BACKWARD, delay=candidate.delay)
        size = 10**9 * bits // 32
        is_enough = 0.1 / seconds_of_step(candidate, clock, 4 * size) >= computing
        low, high = (low, gbps) if is_enough else (gbps, high)
    return high


@pytest.mark.slow
@pytest.mark.parametrize("candidate", PUBLISHED_GBPS, ids=lambda candidate: candidate.method)
def test_the_clock_gives_the_published_bandwidths(candidate):
    bits = 4 if candidate.method == "streaming_diloco" else 16
    for computing, printed in zip((0.5, 0.8, 0.95), PUBLISHED_GBPS[candidate], strict=True):
        published = GRID_GBPS[np.abs(np.log(GRID_GBPS / printed)).argmin()]
        # The paper's parts are single layers. For one number, this makes a little more than 10%.
        tolerance = 0.11 if printed == 0.9 else 0.1
        assert gbps_for(computing, candidate, bits) == pytest.approx(published, rel=tolerance)


@pytest.mark.slow
@pytest.mark.parametrize(
    "candidate",
    [
        Candidate("diloco", None, 6),
        Candidate("streaming_diloco", None, 10, 5, 0, "int4"),
        Candidate("streaming_diloco", None, 10, 5, 5),
        Candidate("streaming_diloco", None, 10, 5, 5, "int4"),
        Candidate("streaming_diloco", None, 30, 5, 4, "int8"),
        Candidate("streaming_diloco", None, 10, 2, 1, "bfloat16"),
    ],
    ids=str,
)
@pytest.mark.parametrize("bandwidth_gbps", [0.01, pytest.param(0.1, marks=pytest.mark.system)])
def test_a_run_takes_the_time_of_its_plan_for_hosts(candidate, bandwidth_gbps):
    """The method itself tells the clock what it sends."""
    hosts, dim = 4, 4 * 10 * 1024
    clock = Clock(np.full(hosts, 5e-3), 1e-3, bandwidth_gbps * 1e9 / 8, delay=candidate.delay)
    planned = seconds_of_step(candidate, clock, dim * bytes_of_number(candidate.code or "float32"))
    metrics = decentral.run(
        {
            "workers": hosts,
            "steps": 120,
            "task": {"name": "quadratic", "dim": dim, "samples_per_worker": 1, "batch_size": 1},
            "optimizer": {"name": "sgd", "lr": 0.1},
            "network": {"compute_ms": 5, "latency_ms": 1, "bandwidth_gbps": bandwidth_gbps}
            | {"codec_ms": 0},
            "record": {"every": 60},
            "algorithm": {"name": candidate.method, **candidate.options},
        }
    ).metrics
    step_s = (metrics.sim_time_s.iloc[1] - metrics.sim_time_s.iloc[0]) / 60
    assert planned == pytest.approx(step_s, rel=1e-6)


HOSTS = ["--hosts", "8", "--gpus-per-host", "8", "--wan-gbps", "1", "--parameters", "1.3e9"]


def for_hosts(**options):
    return plan(PlanOptions(**({"hosts": 8, "wan_gbps": 1.0, "parameters": 1.3e9} | options)))


@pytest.mark.slow
def test_a_data_parallel_step_by_hand():
    """6 x 1e9 x 2^20 operations on 16 GPUs of 100 TFLOP/s, half used: 7.86 s. All-reduces of 4 GB
    over two hosts take 32 s at 1 Gbit/s, and 10 ms of latency; a third of the step is not hidden.
    After it, a window of 14,480 bytes, or 0.116 ms, grows until it fills a round trip of 20 ms.
    """
    made = for_hosts(hosts=2, parameters=1e9, gpu_tflops=100, utilization=0.5, tokens=2**30)
    (data_parallel,) = [e for e in made.estimates if e.candidate.is_ddp]
    compute_s = 6e9 * 2**20 / (16 * 50e12)
    slow_start_s = 8 * 0.02 - (2**8 - 1) * 14480 * 8e-9
    assert made.cluster.compute_s == pytest.approx(compute_s)
    assert data_parallel.step_s == pytest.approx(compute_s / 3 + 32 + 0.01 + slow_start_s)
    assert data_parallel.seconds == pytest.approx(1024 * data_parallel.step_s)
    assert data_parallel.bytes_per_gpu == 4 * 4e9 / 8


@pytest.mark.slow
@pytest.mark.parametrize(("hosts", "errors"), [(2, 1), (5, 1.2)])
def test_the_memory_of_two_bits_includes_the_errors_in_bfloat16(hosts, errors):
    made = for_hosts(hosts=hosts, parameters=1e9, method=["parallel_sgd"])
    memory = {each.candidate.bits: each.bytes_per_gpu for each in made.estimates}
    assert memory[8] == memory[4] == memory[1]
    assert memory[2] == pytest.approx(memory[4] + errors * 2e9 / 8)


@pytest.mark.slow
def test_slow_links_need_streaming_and_fast_links_do_not():
    assert for_hosts().estimates[0].candidate.method == "streaming_diloco"
    fast = for_hosts(wan_gbps=400.0, latency_ms=0.01)
    assert fast.estimates[0].candidate.is_ddp


@pytest.mark.slow
def test_between_them_hosts_get_the_mildest_quantization_that_hardly_waits(capsys, monkeypatch):
    def first(wan_gbps, **options):
        return for_hosts(wan_gbps=wan_gbps, latency_ms=0.1, **options).estimates[0].candidate

    assert [first(gbps).bits for gbps in (200.0, 25.0)] == [4, 2]
    assert first(100.0, compute_ms=1000.0, dtype="bfloat16").bits is None, "DDP hides this link"
    assert first(25.0, codec_ms=500.0).method == "streaming_diloco"
    monkeypatch.setenv("COLUMNS", "80")
    said = call(capsys, "plan", *HOSTS, "--wan-gbps", "25", "--latency-ms", "0.1")
    assert max(len(line.rstrip()) for line in said.splitlines()) <= 80
    assert '"parallel_sgd", mesh=mesh["worker"],\n        bits=2,' in said
    assert "decentral.compress_gradients(model, bits=2)" in " ".join(said.split())
    assert "baseline" in said


@pytest.mark.slow
@pytest.mark.parametrize(("gbps", "bits"), [(100, None), (10, 4), (3, 2), (1, 2)])
def test_a_plan_adds_the_mildest_quantization_that_removes_most_of_the_waiting(gbps, bits):
    """Two workers compute for 100 ms. Their 50 MB take 400 ms at 1 Gbit/s."""
    link = {"bandwidth_gbps": gbps, "latency_ms": 0, "compute_ms": 100, "send_early": False}
    link["codec_ms"] = 0
    made = plan(
        PlanOptions(workers=2, parameters=12.5e6, method=["parallel_sgd"], steps=10, **link)
    )
    best, *others = made.estimates
    assert (best.candidate.bits, len(others)) == (bits, bits is not None)
    share = 1 if bits is None else (bits + 24 / 128) / 32
    assert best.step_s == pytest.approx(0.1 + 0.4 / gbps * share)
    assert best.seconds == pytest.approx(10 * best.step_s * extra_steps(best.candidate, 2).typical)


@pytest.mark.slow
@pytest.mark.parametrize("workers", ["2", "5"])
def test_a_run_with_quantized_gradients_takes_the_time_of_its_plan(workers, capsys, place):
    link = (
        "--workers",
        workers,
        "--bandwidth-gbps",
        "0.1",
        "--latency-ms",
        "0.1",
        "--compute-ms",
        "2",
    )
    task = (
        "--task",
        "digits",
        "--max-steps",
        "4",
        "--method",
        "parallel_sgd",
        "--write",
        "best.yaml",
    )
    best = json.loads(call(capsys, "plan", *link, *task, "--json"))["estimates"][0]
    assert load("best.yaml").algorithm.options == {"bits": best["bits"]}
    final = decentral.run("best.yaml").summary["final"]
    assert final["sim_time_s"] == pytest.approx(4 * best["step_s"], rel=1e-9)
    assert final["bytes_sent"] == 4 * int(workers) * best["bytes_per_worker_and_step"]


@pytest.mark.slow
@pytest.mark.nightly
def test_a_plan_says_first_if_one_machine_is_likely_to_be_as_good(capsys):
    two = "plan", "--workers", "2", "--latency-ms", "0", "--compute-ms", "9", "--parameters", "1e7"
    assert call(capsys, *two, "--bandwidth-gbps", "0.01").startswith("One machine alone is likely")
    assert "One machine alone" not in call(capsys, *two, "--bandwidth-gbps", "1000")
    assert call(capsys, "plan", *HOSTS, "--wan-gbps", "0.001").startswith("One machine alone")


@pytest.mark.parametrize(
    ("method", "parameters", "workers", "period", "expected"),
    [
        ("diloco", 1.2e9, 8, 30, (2.493 / 2.460 - 1, 8, 30, False)),
        ("diloco", 1.2e9, 6, 30, (2.472 / 2.460 - 1, 4, 30, True)),
        ("diloco", 1.2e9, 8, 500, (2.493 / 2.460 - 1, 8, 30, True)),
        ("streaming_diloco", 0.9e9, 4, 100, (2.53 / 2.49 - 1, 4, 100, False)),
        ("streaming_diloco", 0.9e9, 2, 10, (2.48 / 2.49 - 1, 2, 30, False)),
    ],
)
def test_the_loss_is_that_of_the_most_similar_report(method, parameters, workers, period, expected):
    found = reported(method, parameters, workers, period)
    assert found is not None
    assert (found.increase, found.workers, found.period, found.is_milder) == expected


def test_no_loss_is_invented():
    assert reported("local_sgd", 1e9, 8, 30) is None


@pytest.mark.slow
def test_the_command_for_hosts_shows_the_best_and_how_to_start_it(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    said = call(capsys, "plan", *HOSTS, "--top", "3")
    assert max(len(line.rstrip()) for line in said.splitlines()) <= 80
    assert all(f"\n {method} " in said for method in HOST_METHODS)
    assert "H100" in said
    start, stop = said.index("decentral.wrap("), said.index("examples/pretrain.py")

    def wrap(model, optimizer, method, mesh, **options):
        return method, options

    names = {"model": 0, "optimizer": 0, "mesh": {"worker": 0}, "wrap": wrap}
    method, options = eval(said[start:stop].replace("decentral.", ""), names)
    best = json.loads(call(capsys, "plan", *HOSTS, "--json"))["estimates"][0]
    assert method == best["method"]
    assert options == {
        "period": best["period"],
        "fragments": best["fragments"],
        "delay": best["delay"],
        "wire": {"name": best["code"]},
    }
    load({**QUADRATIC, "optimizer": {"name": "sgd", "lr": 1}, "steps": 1,
          "algorithm": {"name": method, **options}})  # fmt: skip


def test_a_plan_for_hosts_has_the_outer_settings_of_the_rule(capsys):
    words = "plan", *HOSTS, "--method", "diloco", "--period", "100", "--tokens-per-step", "1e6"
    said = call(capsys, *words, "--tokens", "3e9")
    code = said[said.index("period=100") : said.index("examples/pretrain.py")]
    assert eval(f"dict({code}") == {"period": 100, **outer_settings(30, 8)._asdict()}
    assert "steps: set lr={}, momentum={}".format(*outer_settings(30, 8)) in " ".join(said.split())
    best = json.loads(call(capsys, *words, "--tokens", "3e9", "--json"))["estimates"][0]
    assert best["outer"] == outer_settings(30, 8)._asdict()
    assert "momentum=0.8" in call(capsys, *words, "--tokens", "31e9")


@pytest.mark.parametrize(
    ("gbps", "steps", "period"),
    [(100, 1000, 10), (0.2, None, 50), (0.2, 400, 30), (0.001, None, 500), (0.2, 50, 10)],
)
def test_the_advice_is_the_shortest_period_that_hardly_waits_and_leaves_ten_rounds(
    gbps, steps, period
):
    """Two hosts that average 10 MB send 80 Mbit each. At 0.2 Gbit/s, that takes four steps."""
    cluster = Cluster(2, 0.1, {"latency_ms": 0.0, "bandwidth_gbps": gbps})
    found = advise_diloco(cluster, 1e7, steps)
    outer = outer_settings(steps and steps / period, 2)
    assert found.candidate.config == {
        "algorithm": {"name": "diloco", "period": period, **outer._asdict()}
    }
    assert found.step_s == pytest.approx(0.1 + 0.08 / gbps / period, rel=1e-3)


WRONG_FOR_HOSTS = {
    "--wan-gbps: give the bandwidth": ["--hosts", "8", "--parameters", "9"],
    "--parameters: give the size": ["--hosts", "8", "--wan-gbps", "1"],
    "--workers: cannot be used with --hosts": [*HOSTS, "--workers", "8"],
    "--wan-gbps: needs --hosts": [*SIZED, "--wan-gbps", "1"],
    "--method: there is no method to plan with for --hosts 'd2'": [*HOSTS, "--method", "d2"],
    "--period: must be a multiple of 5": [
        *HOSTS, "--method", "streaming_diloco", "--period", "32",
    ],
}  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("message", WRONG_FOR_HOSTS)
def test_wrong_options_for_hosts_are_named(message, capsys):
    assert f"error: {message}" in call(capsys, "plan", *WRONG_FOR_HOSTS[message], code=2)


@pytest.mark.slow
def test_the_table_has_ddp_and_no_near_duplicates(capsys):
    words = "--workers 4 --bandwidth-gbps 10 --latency-ms 0.1 --compute-ms 450 --parameters 340e6"
    said = call(capsys, "plan", *words.split(), "--top", "4")
    assert "a model of 1.36 GB" in said
    assert "exact, as in DDP" in said
    assert said.count(" gossip_pga ") <= 2
