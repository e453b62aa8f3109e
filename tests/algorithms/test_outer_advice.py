"""The rule for DiLoCo's outer settings."""

import json
import re
from collections import defaultdict
from statistics import mean

import pytest

from decentral.algorithms.outer_advice import outer_settings
from decentral.cli.tools.plan.quality import cost_in_words
from tests.helpers.command_line import ROOT


def measured_gaps():
    """The increase of the loss over parallel_sgd, mean of the seeds, by task, rounds and workers,
    and then by the outer settings of diloco."""
    results = json.loads((ROOT / "benchmarks/results/methods/outer_settings.json").read_text())
    losses = {run["run"]: run["loss"] for run in results["runs"]}
    gaps = defaultdict(lambda: defaultdict(list))
    for name, loss in losses.items():
        if found := re.match(r"(\w+), (\d+) x .*, (\d) workers, (diloco .*?),", name):
            task, rounds, workers, method = found.groups()
            outer = tuple(map(float, method.split()[1:]))
            base = losses[name.replace(method, "parallel_sgd")]
            gaps[task, int(rounds), int(workers)][outer].append(loss / base - 1)
    return {
        cell: {outer: mean(own) for outer, own in row.items()}
        for cell, row in gaps.items()
        if outer_settings(*cell[1:]) in row  # the benchmark may be unfinished
    }


def test_the_rule_beats_the_papers_settings_and_is_within_a_point_of_the_best_measurement():
    gaps = measured_gaps()
    assert len(gaps) == 20
    for (task, rounds, workers), row in gaps.items():
        own = row[outer_settings(rounds, workers)]
        assert own < row[0.7, 0.9], (task, rounds, workers)
        assert own < min(row.values()) + 0.01, (task, rounds, workers)


@pytest.mark.parametrize(("workers", "nearest"), [(2, 2), (4, 2), (8, 8), (64, 8)])
def test_the_cost_that_plan_names_is_the_measured_one(workers, nearest):
    gaps = measured_gaps().items()
    own = [row[outer_settings(rounds, n)] for (_, rounds, n), row in gaps if n == nearest]
    assert f"With {nearest} workers" in cost_in_words(workers)
    assert f"was {min(own):.1%} to {max(own):.1%} above" in cost_in_words(workers)
    assert ("Expect more" in cost_in_words(workers)) == (workers > nearest)


def test_the_page_has_the_rule():
    page = (ROOT / "docs/plan.md").read_text()
    for label, workers in (("up to 4 workers", 4), ("more workers", 5)):
        for lengths in ((1, 20, 60), (19, 59, 10_000)):
            row = " | ".join(f"{outer_settings(rounds, workers).momentum}" for rounds in lengths)
            assert f"| {label} | {row} |" in page
