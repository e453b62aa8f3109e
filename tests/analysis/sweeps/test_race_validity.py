"""A sweep runs what was asked, and says when a result means nothing."""

import math
import re

import numpy as np
import pandas as pd
import pytest
import torch

import decentral
from decentral import UserError
from decentral.analysis.results.groups import Group
from decentral.analysis.results.stored_sweep import StoredPoint, StoredSweep
from decentral.analysis.results.sweep_config import CompareConfig
from decentral.analysis.results.worth import worths_of
from decentral.analysis.sweeps.spec import read_sweep, unreached_keys
from decentral.analysis.sweeps.warnings import config_warnings
from decentral.config.reading import load
from decentral.training.optim.lr_schedules import (
    LR_SCHEDULES,
    check_schedule,
    lr_schedule,
    stretch_options,
)
from tests.helpers.fake_runs import in_memory, record

PARALLEL = {"algorithm": {"name": "parallel_sgd"}}
LOCAL = {"algorithm": {"name": "local_sgd", "period": 10}}


def race(**compare):
    return {
        "workers": 4,
        "task": {"name": "digits", "batch_size": 4, "model": {"name": "mlp", "hidden": [8]}},
        "optimizer": {"name": "sgd", "lr": 0.4},
        "network": {"compute_ms": 5, "latency_ms": 1, "bandwidth_gbps": 0.001},
        "compare": {"processes": 1, "budget": {"seconds": 0.5}, **compare},
    }


def test_a_grid_key_that_a_section_replaces_is_reported_where_it_would_matter():
    methods = {
        "without_period": PARALLEL,
        "section": LOCAL,
        "default": {"algorithm": {"name": "diloco"}, "optimizer": {"name": "adam", "lr": 0.01}},
        "dotted": {"algorithm.name": "local_sgd"},
        "on_purpose": LOCAL | {"algorithm.period": 10},
    }
    grid = {"algorithm.period": [4, 16], "optimizer.lr": [0.1, 0.2]}
    assert [*unreached_keys(read_sweep(race(methods=methods, grid=grid)))] == [
        ("section", "algorithm.period"),
        ("default", "algorithm.period"),
        ("default", "optimizer.lr"),
    ]


@pytest.mark.slow
def test_a_grid_key_that_misses_a_method_is_refused_unless_the_sweep_has_begun(tmp_path, runner):
    methods = {"section": LOCAL, "dotted": {"algorithm.name": "local_sgd"}}
    config = race(methods=methods, grid={"algorithm.period": [2, 4]}, budget=None) | {"steps": 10}
    with pytest.raises(UserError, match="section: the grid's algorithm"):
        decentral.compare(config, out=tmp_path)
    assert not runner.jobs
    (tmp_path / "compare.yaml").write_text(read_sweep(config).dump())
    assert len(decentral.compare(config, out=tmp_path, resume=True).table) == 3
    assert "does not reach it" in (tmp_path / "warnings.yaml").read_text()


@pytest.mark.slow
def test_a_method_keeps_its_whole_grid_if_another_method_has_the_same_settings(tmp_path, runner):
    methods = {"fixed": LOCAL | {"optimizer.lr": 0.2}, "tuned": LOCAL}
    config = race(methods=methods, grid={"optimizer.lr": [0.1, 0.2]}, budget=None) | {"steps": 10}
    result = decentral.compare(config, out=tmp_path)
    rows = result.table[["method", "optimizer.lr"]].to_numpy().tolist()
    assert rows == [["fixed", 0.2], ["tuned", 0.1], ["tuned", 0.2]]
    assert result.table.eval_loss[0] == result.table.eval_loss[2]
    assert decentral.compare(config, out=tmp_path, resume=True).table.equals(result.table)


def test_accumulated_batches_take_their_time_and_a_larger_batch_needs_its_own():
    ten = PARALLEL | {"gradient.accumulate": 10}
    methods = {"one": PARALLEL, "ten": ten, "measured": ten | {"network.compute_ms": 30}}
    sweep = read_sweep(race(methods=methods))
    assert [point.config.network.compute_ms for point in sweep.points] == [5, 50, 30]
    assert not [*config_warnings(sweep)]
    methods["larger"] = PARALLEL | {"task.batch_size": 40}
    with pytest.raises(UserError, match="one seed=0 and larger seed=0 differ"):
        read_sweep(race(methods=methods))
    methods["larger"] |= {"network.compute_ms": 5}  # a GPU may take no longer
    assert len(read_sweep(race(methods=methods)).points) == 4


def test_a_huge_grid_is_refused_before_it_is_built():
    grid = dict.fromkeys(["optimizer.lr", "task.batch_size", "workers"], range(1, 1001))
    with pytest.raises(UserError, match="got 1,000,000,000"):
        read_sweep(race(grid={key: [*values] for key, values in grid.items()}))


SCHEDULES = {
    "constant": {},
    "cosine": {"T_max": 900},
    "cosine_warm_restarts": {"T_0": 300},
    "cyclic": {"base_lr": 0.1, "max_lr": 1.0},
    "exponential": {"gamma": 0.998},
    "linear": {},
    "linear_to_zero": {},
    "one_cycle": {"max_lr": 1.0, "total_steps": 900},
    "plateau": {},
    "polynomial": {},
    "step": {"milestones": [450, 898], "gamma": 0.5},
    "every": {"step_size": 100, "gamma": 0.8},
    "wsd": {"decay_ratio": 1.0, "min_lr_ratio": 0.1},
}


@pytest.mark.parametrize("steps", [101, 3001])
@pytest.mark.parametrize("name", LR_SCHEDULES)
def test_a_stretched_schedule_keeps_its_shape_and_its_final_rate(name, steps):
    def rates(options, steps):
        make = lr_schedule(name, options, steps)
        return torch.tensor(check_schedule(make, lambda x: torch.optim.SGD(x, 1.0, 0.9), steps))

    options = SCHEDULES[name] | {"warmup": 100}
    written = rates(options, 1000)
    stretched = rates(options | stretch_options(name, options, 1000, steps), steps)
    assert abs(stretched[-1] - written[-1]) <= 0.011  # one step of a linear decay
    positions = torch.linspace(0, 999, steps).round().long()
    assert (stretched - written[positions]).abs().mean() < 0.002 + 2 / steps


def worth_of(loss, alone, column="loss"):
    """`loss` and the values of `alone`, by length, are numbers or lists with one for each seed."""
    config = load(race() | PARALLEL, {"compare": None, "steps": 1})
    points, runs = {}, []
    sweep = StoredSweep(CompareConfig(), points)
    for length, losses in {None: loss, **alone}.items():
        for seed, value in enumerate(np.atleast_1d(losses).tolist()):
            name = f"{length}-{seed}"
            points[name] = StoredPoint(method=f"x{length}", length=length, initial_loss=2.3)
            rows = [record(1, 9.0) | {column.removeprefix("best_"): 9.0} | {column: value}]
            runs.append(in_memory(name, load(config, {"seed": seed}), rows, sweep=sweep))
    group = Group("", "", {}, [run for run in runs if not run.point.length])
    worths = worths_of([group], runs)
    return worths.of(group).bound or worths.of(group).value, " ".join(worths.warnings)


def test_the_worth_uses_the_best_models_and_the_shared_seeds():
    assert worth_of(0.6, {1: 0.8, 4: 0.4}, "best_eval_loss")[0] == pytest.approx(2)
    assert worth_of([0.5, 0.7, 2.0], {1: [0.7, 0.9], 4: [0.3, 0.5]})[0] == pytest.approx(2)


def test_no_worth_is_based_on_a_machine_that_overfits_or_diverges():
    assert worth_of(0.3, {1: 0.6, 2: 0.5}) == ("> 2", "")
    worth, warning = worth_of(0.3, {1: 0.5, 2: 0.6})
    assert math.isnan(worth)
    assert "overfitting" in warning
    worth, warning = worth_of(0.6, {1: 0.8, 2: 50.0, 4: 0.4})
    assert worth == pytest.approx(2)
    assert "x2 has diverged" in warning
    assert worth_of(1.0, {1: 50.0, 2: 0.5})[0] == "< 2"


@pytest.mark.nightly
def test_each_network_has_its_own_baseline_and_winner_among_methods_that_average(tmp_path):
    methods = {"Parallel": PARALLEL, "Local": LOCAL, "Never": {"algorithm": {"name": "diloco"}}}
    config = race(methods=methods, seeds=2, grid={"network.bandwidth_gbps": [0.1, 0.001]})
    config["network"]["stragglers"] = {"probability": 0.01, "slowdown": 5}
    result = decentral.compare(config, out=tmp_path)
    assert (result.table.status == "done").all()
    assert (result.table.sim_time_s <= 0.5 + 1e-9).all()
    page = result.report(figures=False).read_text()
    assert "Never: in 4 runs the workers never averaged" in page
    answers = page.partition('<div class="verdict">')[2].partition("</table>")[0]
    winners = re.findall(r'colspan="7">(.*)</th></tr>\s*<tr>\s*<th scope="row">(.*)</th>', answers)
    assert len(winners) == answers.count(">never averaged<") == 2
    assert winners[0] == ("bandwidth_gbps 0.001", "Local")
    losses = result.table.groupby(["method", "network.bandwidth_gbps"]).eval_loss.mean()
    shown = pd.read_csv(tmp_path / "report/table.csv").set_index(["figure", "group"]).difference
    for gbps in (0.1, 0.001):
        expected = losses["Local", gbps] - losses["Parallel", gbps]
        assert shown["eval_loss", f"Local, bandwidth_gbps {gbps}"] == pytest.approx(expected)
    with pytest.raises(UserError, match=r"optimizer.lr is 0.4 there and 0.2 now"):
        decentral.compare(config, out=tmp_path, **{"optimizer.lr": 0.2})
