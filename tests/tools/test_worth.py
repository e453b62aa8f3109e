"""The constants behind the advice are those of the benchmark's results."""

import json
import runpy
from collections import defaultdict
from statistics import fmean

import pytest
from command_line import ROOT

from decentral.tools.plan.worth import KEPT, WORTH_OF_TWO, Range, ddp_worth

WORKERS = {"gpt_2": 2, "gpt_2_short": 2, "cnn": 2, "lora": 2, "gpt_8": 8}
length_for = runpy.run_path(str(ROOT / "benchmarks/worth.py"))["length_for"]


def measured_worths(task):
    """Return the worth of each method, from its mean loss at the rate that has several seeds."""
    losses = defaultdict(list)
    for run in json.loads((ROOT / "benchmarks/results/equal_steps.json").read_text())["runs"]:
        if run["task"] == task:
            losses[run["method"], run["length"], run["rate"]].append(run["loss"])
    means = {key[:2]: fmean(seeds) for key, seeds in losses.items() if len(seeds) > 1}
    alone = {length: loss for (method, length), loss in means.items() if method == "one machine"}
    return {method: length_for(loss, alone) for (method, _), loss in means.items()}


def test_a_length_is_interpolated_in_its_logarithm_and_never_extrapolated():
    losses = {1: 3.0, 4: 2.0, 8: 1.9}
    assert [length_for(loss, losses) for loss in (3.1, 2.5, 1.9, 1.8)] == [None, 2, 8, None]


def test_the_worth_of_ddp_is_the_measured_one():
    of_two = [measured_worths(task)["ddp"] for task, n in WORKERS.items() if n == 2]
    assert pytest.approx(WORTH_OF_TWO, abs=0.05) == (min(of_two), max(of_two))
    assert ddp_worth(2) == pytest.approx(WORTH_OF_TWO)
    assert ddp_worth(8).high == pytest.approx(measured_worths("gpt_8")["ddp"], rel=0.05)


@pytest.mark.parametrize("workers", KEPT)
def test_the_discounts_are_the_measured_ones(workers):
    tasks = [measured_worths(task) for task, n in WORKERS.items() if n <= workers]
    for remedy, kept in KEPT[workers].items():
        name = remedy if remedy == "diloco" else f"{remedy} bit{'s' * (remedy > 1)}"
        shares = [min(1, (w[name] - 1) / (w["ddp"] - 1)) for w in tasks if name in w]
        assert kept == pytest.approx((min(shares), max(shares)), abs=0.015), name


def test_a_range_is_written_with_two_digits():
    ranges = Range(0.456, 1.23), Range(0.999, 1.0), Range(9.71, 14.2)
    assert [*map(str, ranges)] == ["46 to 120%", "100%", "970 to 1,400%"]
