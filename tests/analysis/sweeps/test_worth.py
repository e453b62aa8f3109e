"""The constants behind the advice are those of the benchmark's results."""

import json
from statistics import fmean

import pytest
from scipy.optimize import brentq

from benchmarks.methods import equal_steps
from benchmarks.networks import headline
from decentral.analysis.results.worth import length_for
from decentral.cli.tools.plan.candidates import Candidate
from decentral.cli.tools.plan.options import PlanOptions
from decentral.cli.tools.plan.planning import plan
from decentral.cli.tools.plan.worth import (
    DRIFT_RANGE,
    KEPT,
    LOCAL_DRIFT,
    WORTH_OF_TWO,
    Range,
    ddp_worth,
    drift,
    worth,
)
from tests.helpers.command_line import ROOT

WORKERS = {name: job.workers for name, job in equal_steps.JOBS.items()}
RUNS = json.loads((ROOT / "benchmarks/results/methods/equal_steps.json").read_text())["runs"]
NETWORKS = ROOT / "benchmarks/results/networks"
HEADLINE = json.loads((NETWORKS / "headline.json").read_text())["runs"]
HOSTS = 4  # of both whole jobs


def steps_ratio(method, reference):
    """Return the steps that a row of the headline needs, divided by those of another row."""
    return headline.needed_steps(HEADLINE, method) / headline.needed_steps(HEADLINE, reference)


def measured_worths(task):
    return {name: each for name, (_, each) in equal_steps.losses_and_worths(RUNS, task).items()}


def test_a_length_is_interpolated_in_its_logarithm_and_never_extrapolated():
    losses = {1: 3.0, 4: 2.0, 8: 1.9}
    assert [length_for(loss, losses) for loss in (3.1, 2.5, 1.9, 1.8)] == [None, 2, 8, None]


def test_the_worth_of_ddp_is_the_measured_one():
    of_two = [measured_worths(task)["ddp"] for task, n in WORKERS.items() if n == 2]
    assert pytest.approx(WORTH_OF_TWO, abs=0.05) == (min(of_two), max(of_two))
    assert ddp_worth(2) == pytest.approx(WORTH_OF_TWO)
    assert ddp_worth(8).high == pytest.approx(measured_worths("gpt_8")["ddp"], rel=0.05)


@pytest.mark.parametrize("bits", KEPT)
def test_the_discounts_are_the_measured_ones(bits):
    name, tasks = f"{bits} bit{'s' * (bits > 1)}", map(measured_worths, WORKERS)
    shares = [min(1, (w[name] - 1) / (w["ddp"] - 1)) for w in tasks if name in w]
    if bits in headline.BITS:
        ddp = ddp_worth(HOSTS).high  # the headline has no run on one machine
        shares.append((ddp / steps_ratio(f"parallel_sgd, {name}", headline.FP16) - 1) / (ddp - 1))
    assert KEPT[bits] == pytest.approx((min(shares), max(shares)), abs=0.015)


def test_the_highest_drift_of_a_local_step_is_that_of_the_headline():
    """Solve for the drift whose typical extra steps are those of Local SGD over gradients."""
    measured = fmean(
        steps_ratio(f"local_sgd, {bits} bits", f"parallel_sgd, {bits} bits")
        for bits in headline.BITS
    )
    local_steps = headline.ALGORITHMS["local_sgd"]["period"] - 1

    def excess(of_step):
        ends = zip(DRIFT_RANGE.times(local_steps * of_step), ddp_worth(HOSTS), strict=True)
        return Range(*(1 + each * (ddp - 1) for each, ddp in ends)).typical - measured

    assert LOCAL_DRIFT.high == pytest.approx(brentq(excess, 0, 1), abs=0.0005)


def transformer_seconds(slowdown):
    """Return the measured time of each of our methods on a link of the headline."""
    methods = {name: each.algorithm for name, each in headline.METHODS.items() if each.algorithm}
    return [(each, headline.training_s(HEADLINE, name, slowdown)) for name, each in methods.items()]


def first_choice(parameters, steps, step_ms, gbps):
    cluster = {"workers": HOSTS, "compute_ms": step_ms, "latency_ms": 0.1, "bandwidth_gbps": gbps}
    return plan(PlanOptions(parameters=parameters, steps=steps, **cluster)).estimates[0]


@pytest.mark.parametrize("slowdown", [1, 4])
@pytest.mark.nightly
def test_the_first_choice_for_the_transformer_is_among_the_fastest_whole_jobs(slowdown):
    # A step sleeps for 400 ms, and takes 420 ms in a plain loop.
    first = first_choice(333_184, 600, 420, 0.0111 / slowdown)
    rows = transformer_seconds(slowdown)
    chosen_s = [
        each for algorithm, each in rows if algorithm == first.candidate.config["algorithm"]
    ]
    assert chosen_s, f"{first.candidate} was not measured"
    assert first.candidate.topology in (None, "one_peer_exponential")
    assert chosen_s[0] <= 1.05 * min(seconds for _, seconds in rows)
    assert first.seconds_to_loss == pytest.approx(chosen_s[0], rel=0.15)


@pytest.mark.slow
def test_the_first_choice_for_the_resnet_is_among_the_fastest():
    runs = json.loads((NETWORKS / "beside_ray_train.json").read_text())["runs"]
    seconds = {run["method"]: run["parts_s"]["training"] for run in runs}
    first = first_choice(322_000, 120, 400, 0.0314).candidate
    assert seconds[f"{first.method}, {first.precision}"] <= 1.05 * min(seconds.values())


@pytest.mark.parametrize("task", WORKERS)
def test_the_range_for_diloco_has_the_worth_of_other_models(task):
    measured, typical = measured_worths(task), drift(Candidate("diloco", period=30), WORKERS[task])
    low, high = worth(measured["ddp"], Range(1, 1), typical)
    assert 0.95 * low < measured["diloco"] < 1.05 * high


@pytest.mark.parametrize("data", ["iid", "non_iid"])
@pytest.mark.parametrize(
    ("method", "candidate", "memory"),
    [
        ("Local-SGD-8", Candidate("local_sgd", period=8), 1),
        ("Local-SGD-32", Candidate("local_sgd", period=32), 1),
        ("DiLoCo-32", Candidate("diloco", period=32), 1),
        ("Local-SGD-H2-2-bits-overlap", Candidate("local_sgd", period=2, overlap=True), 1),
        ("Local-SGD-H8-2-bits-overlap", Candidate("local_sgd", period=8, overlap=True), 1),
        ("Gossip-ring", Candidate("gossip_sgd", "ring"), 1 / (1 - 0.805)),
        ("Gossip-2-bits-overlap", Candidate("choco_sgd", "ring", overlap=True), 1 / (1 - 0.805)),
    ],
)
def test_the_drift_of_a_method_is_that_of_the_map(method, candidate, memory, data):
    runs = json.loads((ROOT / "benchmarks/results/methods/map_runs.json").read_text())["runs"]
    runs = [run for run in runs if run["task"] == "mlp"]
    alone = {run["steps"] / 1024: run["loss"] for run in runs if run["workers"] == 1}
    worths = {
        run["method"]: length_for(run["loss"], alone)
        for run in runs
        if (run["workers"], run["data"], run["steps"]) == (8, data, 1024)
    }
    ddp = worths["Parallel-SGD"]
    predicted = ddp / (1 + drift(candidate, 8, data, memory) * (ddp - 1))
    assert 1 / 1.4 < predicted / worths[method] < 1.4


def test_a_range_is_written_with_two_digits():
    ranges = Range(0.456, 1.23), Range(0.999, 1.0), Range(9.71, 14.2)
    assert [*map(str, ranges)] == ["46 to 120%", "100%", "970 to 1,400%"]
