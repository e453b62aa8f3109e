"""The rule for DiLoCo's outer settings, and the warning about the defaults."""

import json
import re
from collections import defaultdict
from statistics import mean

import pytest
import yaml

from decentral.algorithms.outer_advice import against_defaults, outer_settings
from decentral.cli.tools.plan.quality import cost_in_words
from tests.helpers.command_line import ROOT, call


@pytest.mark.parametrize(
    ("method", "steps", "workers"),
    [
        ({"name": "diloco", "period": 10}, 10_000, 2),
        ({"name": "diloco", "period": 10}, 9, 2),
        ({"name": "diloco", "period": 10}, 200, 1),
        ({"name": "diloco", "period": 10, "lr": 0.7}, 200, 2),
        ({"name": "diloco", "period": 10, "momentum": 0.0}, 200, 2),
        ({"name": "diloco", "schedule": {"name": "every", "period": 1}}, 10_000, 2),
        ({"name": "diloco", "period": 10, "outer": {"name": "slowmo"}}, 200, 2),
        ({"name": "local_sgd", "period": 10}, 200, 2),
    ],
)
def test_nothing_speaks_against_long_runs_and_settings_that_the_user_has_chosen(
    method, steps, workers
):
    assert against_defaults(method, steps, workers) is None


def test_the_arguments_in_a_warning_are_the_settings_of_the_rule_for_the_default_period():
    found = against_defaults({"name": "diloco", "period": None, "momentum": None}, 10_499, 8)
    assert "diloco has 20 rounds" in found.reason
    assert eval(f"dict({found.arguments})") == outer_settings(20, 8)._asdict()


@pytest.mark.slow
def test_a_short_run_warns_once_with_keys_that_end_the_warning(small, tmp_path, capsys):
    config = small | {"steps": 80, "algorithm": {"name": "diloco", "period": 8}, "topology": None}
    (tmp_path / "short.yaml").write_text(yaml.safe_dump(config))

    def said(*words):
        return " ".join(call(capsys, "run", *words).split())

    first = said(str(tmp_path / "short.yaml"), "--out", str(tmp_path / "a"), "checkpoint.every=40")
    keys = against_defaults(config["algorithm"], 80, config["workers"]).keys
    assert first.count("warning:") == 1
    assert "warning: diloco has 10 rounds" in first
    assert f"; set {keys}" in first
    assert "warning" not in said("--resume", str(tmp_path / "a"), "steps=88")
    better = said(str(tmp_path / "short.yaml"), "--out", str(tmp_path / "b"), *keys.split())
    assert "warning" not in better
    stored = yaml.safe_load((tmp_path / "b" / "config.yaml").read_text())["algorithm"]
    assert (stored["lr"], stored["momentum"]) == outer_settings(10, config["workers"])


def measured_gaps():
    """The increase of the loss over parallel_sgd, mean of the seeds, by task, rounds and workers,
    and then by the outer settings of diloco."""
    results = json.loads((ROOT / "benchmarks/results/methods/outer_settings.json").read_text())
    losses = {run["run"]: run["loss"] for run in results["runs"]}
    gaps = defaultdict(lambda: defaultdict(list))
    for name, loss in losses.items():
        if found := re.match(r"(\w+), (\d+) x .*, (\d) workers, (diloco .*?), .*beta2 0.99,", name):
            task, rounds, workers, method = found.groups()
            outer = tuple(map(float, method.split()[1:]))
            base = losses[name.replace(method, "parallel_sgd")]
            gaps[task, int(rounds), int(workers)][outer].append(loss / base - 1)
    return {
        cell: {outer: mean(own) for outer, own in row.items()}
        for cell, row in gaps.items()
        if outer_settings(*cell[1:]) in row  # the benchmark may be unfinished
    }


def test_the_rule_beats_the_defaults_and_is_mostly_within_a_point_of_the_best_measurement():
    gaps = measured_gaps()
    assert len(gaps) == 20
    misses = {}
    for (task, rounds, workers), row in gaps.items():
        own = row[outer_settings(rounds, workers)]
        assert own < row[0.7, 0.9], (task, rounds, workers)
        if own >= min(row.values()) + 0.01:
            misses[task, rounds, workers] = round(own - min(row.values()), 3)
    assert misses == {("lora", 300, 8): 0.012}  # the benchmark's page explains this one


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
